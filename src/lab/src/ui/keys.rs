//! The key browser.

use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::{Client, Consistency};
use consensusctl_cluster::{Cluster, Error, Result};
use consensusctl_kv::{KeyRange, KeyValue, LeaseOp, LeaseResult, RangeRequest};
use consensusctl_telemetry::scene::{KeyListing, KeyQuery, KeyVersion};
use tokio::time::timeout;

use super::actions::{client, failed};

/// The limit on the total size of the values that the web UI reads for one key listing, in bytes.
///
/// The limit is low because the UI shows only the start of each value, and reloads the listing every second while the
/// store changes.
const MAX_BYTES: usize = 1 << 20;
/// How long the key browser waits for a node's own values. A node that takes longer has probably been paused.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Answers a [`KeyQuery`]. The reads of keys are serializable: they need no quorum, and show what this node has.
pub(super) async fn list(cluster: &mut Cluster, body: &[u8]) -> Result<KeyListing> {
    let KeyQuery { node, prefix, history_of } =
        serde_json::from_slice(body).map_err(|error| Error::usage(format!("invalid request: {error}")))?;
    let client = client(cluster, node).await?;
    let KeyRange { key, range_end } = KeyRange::prefix(Bytes::from(prefix));
    let limit = KeyListing::KEYS as i64;
    let names = RangeRequest { key, range_end, limit, keys_only: true, ..RangeRequest::default() };
    let range = client.get(names, Consistency::Serializable).await.map_err(|error| {
        failed(error.of_read())
            .hint("the web UI does not log in: if auth is enabled, use `kv get --user NAME`")
    })?;
    let mut values = Values { client: &client, bytes: 0 };
    let mut history = Vec::new();
    if let Some(newest) = history_of.and_then(|position| range.kvs.get(position)) {
        let mut revision = newest.mod_revision;
        while history.len() < KeyListing::VERSIONS
            && let Some(kv) = values.get(&newest.key, revision).await
        {
            history.push(version(&kv));
            revision = kv.mod_revision - 1;
        }
    }
    let mut keys = Vec::new();
    for name in &range.kvs {
        let unread = || KeyVersion { value: "…".to_owned(), ..version(name) };
        keys.push(values.get(&name.key, range.revision).await.as_ref().map_or_else(unread, version));
    }
    let leases = leases(&client, &range.kvs).await;
    Ok(KeyListing { revision: range.revision, count: range.count, keys, history, leases })
}

/// A reader that fetches the values of keys for the web UI. It stops once it has read [`MAX_BYTES`] in total.
struct Values<'a> {
    client: &'a Client,
    bytes: usize,
}

impl Values<'_> {
    /// Reads a key at a revision. `None` if no more values may be read, the key did not exist then, or the revision is
    /// compacted. After a slow read, no more values are read.
    async fn get(&mut self, key: &Bytes, revision: i64) -> Option<KeyValue> {
        if self.bytes >= MAX_BYTES {
            return None;
        }
        let range = RangeRequest { key: key.clone(), revision, ..RangeRequest::default() };
        let Ok(read) = timeout(READ_TIMEOUT, self.client.get(range, Consistency::Serializable)).await else {
            self.bytes = MAX_BYTES;
            return None;
        };
        let kv = read.ok()?.kvs.pop()?;
        self.bytes += kv.value.len();
        Some(kv)
    }
}

fn version(kv: &KeyValue) -> KeyVersion {
    KeyVersion::new(&kv.key, &kv.value, (kv.mod_revision, kv.version), kv.lease)
}

/// Returns the hexadecimal id, the TTL and the number of keys of each lease that `kvs` are attached to.
///
/// Stops at the first lookup that fails, because every lookup needs a quorum, which may be unavailable.
async fn leases(client: &Client, kvs: &[KeyValue]) -> Vec<(String, i64, usize)> {
    let ids: std::collections::BTreeSet<_> = kvs.iter().map(|kv| kv.lease).filter(|id| *id != 0).collect();
    let mut leases = Vec::new();
    for id in ids.into_iter().take(KeyListing::VERSIONS) {
        let Ok(LeaseResult::Shown(shown)) = client.lease(LeaseOp::Show { id, keys: true }).await else {
            break;
        };
        leases.extend(shown.map(|lease| (format!("{id:x}"), lease.ttl, lease.keys.len())));
    }
    leases
}
