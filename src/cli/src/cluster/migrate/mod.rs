//! Moving data from and to etcd. Both directions end by reading the copy, and comparing it.

pub(crate) mod export;
pub(crate) mod import;

use std::collections::BTreeMap;
use std::time::Duration;

use consensusctl_client::{Client, Consistency, Error, Options, User};
use consensusctl_cluster::Connector;
use consensusctl_kv::{KeyValue, LeaseOp, LeaseResult, RangeRequest};
use indicatif::ProgressBar;

use crate::kv::failure::{KvFailure, explained};
use crate::kv::pages::each_page;
use crate::{CliContext, CliError, CliResult};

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

    /// Warns if the source has changed since the `revision` that was copied. The warning calls the source `name`.
    async fn warn_of_changes(&self, context: &mut CliContext<'_>, name: &str, revision: i64) {
        match self.client.revision().await {
            Ok(now) if now <= revision => {}
            Ok(now) => context.out.warn(&format!(
                "{name} has changed in the meantime: it is at revision {now}, and the changes after {revision} are missing. \
                 Clients that have seen them must be restarted"
            )),
            Err(error) => context.out.warn(&format!(
                "it is unknown whether {name} has changed after revision {revision}, because it no longer answers: {error}"
            )),
        }
    }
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
