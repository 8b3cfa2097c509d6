//! Moving data from and to etcd. Both directions end by comparing the copy, and fail if the source has changed.

pub(crate) mod export;
pub(crate) mod import;
mod users;

use std::collections::BTreeMap;
use std::time::Duration;

use consensusctl_client::{Client, Consistency, Error, Options, User};
use consensusctl_cluster::Connector;
use consensusctl_kv::{KeyRange, KeyValue, LeaseOp, LeaseResult, RangeRequest};
use indicatif::ProgressBar;

use crate::kv::failure::{KvFailure, explained};
use crate::kv::pages::each_page;
use crate::{CliError, CliResult};

/// How long a single request to etcd may take.
const ETCD_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The data that an import or export copies between etcd and a cluster.
#[derive(Debug, Default, PartialEq)]
struct Contents {
    revision: i64,
    keys: Vec<KeyValue>,
    /// The ids of all leases, and their times to live in seconds.
    leases: BTreeMap<i64, i64>,
}

/// A connection to the source or the destination of an import or export.
struct Side {
    connector: Connector,
    client: Client,
}

impl Side {
    async fn connect(connector: Connector) -> CliResult<Self> {
        // A slow answer is no reason to ask another member for the same page. etcd has no sessions.
        let options = Options {
            timeout: ETCD_REQUEST_TIMEOUT,
            attempt_timeout: ETCD_REQUEST_TIMEOUT / 2,
            sessions: false,
            ..Options::default()
        };
        let client = explained(connector.connect(options).await.map_err(KvFailure::from), &connector).await?;
        Ok(Self { connector, client })
    }

    /// Logs in with etcd's own call. Returns whether auth is enabled.
    async fn authenticate(&self, user: Option<&User>) -> CliResult<bool> {
        let cluster = self.explained(self.client.maintenance().await).await?;
        self.explained(cluster.authenticate(user).await).await
    }

    async fn explained<T>(&self, read: Result<T, Error>) -> CliResult<T> {
        explained(read.map_err(|error| KvFailure::from(error).of_read()), &self.connector).await
    }

    /// Reads everything as of `revision`, or else as of the current revision.
    async fn read(&self, revision: Option<i64>, bar: ProgressBar) -> CliResult<Contents> {
        explained(read_from(&self.client, revision, &bar).await.map_err(KvFailure::of_read), &self.connector)
            .await
    }

    /// Fails if this source, which errors call `name`, has changes or leases that `copied` lacks.
    async fn check_unchanged(&self, name: &str, copied: &Contents) -> CliResult {
        let unknown = |error| {
            CliError::unknown(format!(
                "{name} may have changed during the copy, and no longer answers: {error}"
            ))
        };
        let leases = self.client.lease(LeaseOp::List).await.map_err(unknown)?;
        let revision = self.client.revision().await.map_err(unknown)?;
        let has_no_new_lease =
            matches!(leases, LeaseResult::Listed(ids) if ids.iter().all(|id| copied.leases.contains_key(id)));
        let change = if revision != copied.revision {
            format!("it has gone from revision {} to {revision}", copied.revision)
        } else if has_no_new_lease {
            return Ok(());
        } else {
            "it has a new lease".to_owned()
        };
        Err(CliError::failed(format!("{name} has changed during the copy: {change}"))
            .hint("stop the programs that write to it, let their short leases end, and try again"))
    }
}

/// A request for the number of all keys at `revision`, or with 0 at the current one.
fn count_all(revision: i64) -> RangeRequest {
    let KeyRange { key, range_end } = KeyRange::ALL;
    RangeRequest { key, range_end, revision, count_only: true, ..RangeRequest::default() }
}

async fn read_from(client: &Client, revision: Option<i64>, bar: &ProgressBar) -> Result<Contents, KvFailure> {
    let mut contents = Contents::default();
    let all = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        revision: revision.unwrap_or_default(),
        ..RangeRequest::default()
    };
    let get = |range| client.get(range, Consistency::Linearizable);
    let read = each_page(all, get, |mut page| {
        // The later pages are read at the revision of the first one.
        if contents.revision == 0 {
            contents.revision = revision.unwrap_or(page.revision);
            bar.set_length(page.count.max(0) as u64);
        }
        contents.keys.append(&mut page.kvs);
        bar.set_position(contents.keys.len() as u64);
        Ok(())
    });
    read.await??;
    contents.leases = leases(client, bar).await?;
    // If a lease has ended since, so have its keys.
    let Contents { keys, leases, .. } = &mut contents;
    keys.retain(|kv| kv.lease == 0 || leases.contains_key(&kv.lease));
    Ok(contents)
}

async fn leases(client: &Client, bar: &ProgressBar) -> Result<BTreeMap<i64, i64>, KvFailure> {
    let unexpected = || CliError::failed("unexpected answer to a question about leases");
    let LeaseResult::Listed(ids) = client.lease(LeaseOp::List).await? else {
        return Err(unexpected().into());
    };
    let mut leases = BTreeMap::new();
    bar.reset();
    bar.set_length(ids.len() as u64);
    bar.set_message("reading leases");
    for id in ids {
        let LeaseResult::Shown(lease) = client.lease(LeaseOp::Show { id, keys: false }).await? else {
            return Err(unexpected().into());
        };
        leases.extend(lease.map(|lease| (id, lease.ttl)));
        bar.inc(1);
    }
    Ok(leases)
}
