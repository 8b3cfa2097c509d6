//! The key browser.

use bytes::Bytes;
use consensusctl_client::{Client, Consistency};
use consensusctl_cluster::{AnyCluster, Error, Result};
use consensusctl_kv::{KeyRange, KeyValue, LeaseOp, LeaseResult, RangeRequest};
use consensusctl_telemetry::scene::{KeyListing, KeyQuery, KeyVersion};

use super::actions::{client, failed};

/// Answers a [`KeyQuery`]. The reads of keys are serializable: they need no quorum, and show what this node has.
pub(super) async fn list(cluster: &mut AnyCluster, body: &[u8]) -> Result<KeyListing> {
    let KeyQuery { node, prefix, history_of } =
        serde_json::from_slice(body).map_err(|error| Error::usage(format!("invalid request: {error}")))?;
    let client = client(cluster, node).await?;
    let KeyRange { key, range_end } = KeyRange::prefix(Bytes::from(prefix));
    let range = RangeRequest { key, range_end, limit: KeyListing::KEYS as i64, ..RangeRequest::default() };
    let range =
        client.get(range, Consistency::Serializable).await.map_err(|error| failed(error.of_read()))?;
    let mut history = Vec::new();
    let mut next = history_of.and_then(|position| range.kvs.get(position).cloned());
    while let Some(kv) = next.take().filter(|_| history.len() < KeyListing::VERSIONS) {
        history.push(version(&kv));
        if kv.version > 1 {
            let earlier =
                RangeRequest { key: kv.key, revision: kv.mod_revision - 1, ..RangeRequest::default() };
            // It fails if that revision is compacted.
            next = client.get(earlier, Consistency::Serializable).await.ok().and_then(|mut it| it.kvs.pop());
        }
    }
    let keys = range.kvs.iter().map(version).collect();
    let leases = leases(&client, &range.kvs).await;
    Ok(KeyListing { revision: range.revision, count: range.count, keys, history, leases })
}

fn version(kv: &KeyValue) -> KeyVersion {
    KeyVersion::new(&kv.key, &kv.value, (kv.mod_revision, kv.version), kv.lease)
}

/// The leases of these keys. Reading a lease needs a quorum, so the first one that fails ends the list.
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
