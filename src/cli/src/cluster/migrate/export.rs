//! `export`: copies the keys and leases of a cluster to an empty etcd.

use std::path::PathBuf;

use clap::Args;
use consensusctl_client::{Client, Consistency, Error};
use consensusctl_cluster::{Access, Connector};
use consensusctl_core::text::counted;
use consensusctl_kv::{
    AuthOp, AuthResult, KeyRange, KeyValue, LeaseOp, PutRequest, RangeRequest, TxnOp, TxnRequest,
};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use indicatif::ProgressBar;

use super::{Contents, Side};
use crate::kv::connect::ConnectArgs;
use crate::security::password::log_in_as;
use crate::{CliError, CliResult, Context};

const EXAMPLES: &str = "\
Examples:
  consensusctl export --to-etcd 10.0.0.1:2379
  consensusctl export --to-etcd 10.0.0.1:2379 --to-cacert ca.crt --to-cert client.crt --to-key client.key

etcd must have no keys. It gets the current values and the leases, but no history, users or roles. It numbers its own \
revisions, so stop all clients first, and start them afresh: see docs/etcd.md.";

/// The size of a transaction, well within etcd's default limits: its keys, and its bytes unless one key has more.
const BATCH: (usize, usize) = (100, 1 << 20);

/// How many transactions, or leases with their keys, are written at the same time.
const CONCURRENCY: usize = 16;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ExportArgs {
    /// The etcd endpoints, as host:port, separated by commas
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', required = true)]
    to_etcd: Vec<String>,
    /// Connect to etcd with TLS, and verify it with this CA certificate
    #[arg(long, value_name = "FILE")]
    to_cacert: Option<PathBuf>,
    /// A client certificate for etcd
    #[arg(long, value_name = "FILE", requires = "to_cacert")]
    to_cert: Option<PathBuf>,
    /// Its private key, if that is in a file of its own
    #[arg(long, value_name = "FILE", requires = "to_cert")]
    to_key: Option<PathBuf>,
    /// Log in to etcd as this user
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    to_user: Option<String>,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) async fn run(context: &mut Context<'_>, args: &ExportArgs) -> CliResult {
    let source = Side::connect(args.connect.connector(context).await?).await?;
    let own = args.to_cert.as_deref().map(|cert| (cert, args.to_key.as_deref().unwrap_or(cert)));
    let access =
        args.to_cacert.as_ref().map(|ca| Access::with_pair(ca, own)).transpose()?.unwrap_or_default();
    let etcd = Side::connect(Connector::to_any_node(args.to_etcd.clone(), access)).await?;
    let has_auth = etcd.authenticate(args.to_user.as_deref().map(log_in_as).transpose()?.as_ref()).await?;
    let KeyRange { key, range_end } = KeyRange::ALL;
    let all = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
    if let count @ 1.. = etcd.explained(etcd.client.get(all, Consistency::Linearizable).await).await?.count {
        return Err(CliError::failed(format!(
            "etcd must be empty, but has {}; nothing was changed",
            counted(count as u64, "key", "keys")
        )));
    }
    let status = source.explained(source.client.auth(AuthOp::Status).await).await?;
    let contents = source.read(None, context.out.progress(0, "reading keys")).await?;
    let incomplete = |why: String| CliError::failed(format!("{why}; export again, to a new etcd"));
    let written =
        write(&etcd.client, &contents, context.out.progress(contents.keys.len() as u64, "writing keys"))
            .await;
    written.map_err(|error| incomplete(format!("etcd has only a part of the data: {error}")))?;

    let copy = etcd.read(None, context.out.progress(0, "comparing keys")).await?;
    let alive = contents.keys.iter().filter(|kv| kv.lease == 0 || copy.leases.contains_key(&kv.lease));
    if !alive.map(put_of).eq(copy.keys.iter().map(put_of)) {
        return Err(incomplete(
            "etcd does not have the same data, perhaps because others write to it".to_owned(),
        ));
    }
    let (keys, leases) = (copy.keys.len() as u64, copy.leases.len() as u64);
    let text = format!(
        "exported and compared {} and {}",
        counted(keys, "key", "keys"),
        counted(leases, "lease", "leases")
    );
    context
        .out
        .result(&serde_json::json!({"keys": keys, "leases": leases, "revision": copy.revision}), &text)?;
    source.warn_of_changes(context, "the cluster", contents.revision).await;
    context.out.warn(&format!(
        "etcd has its own revisions. Restart all clients, or first save a snapshot of it, and restore that with: \
         etcdutl snapshot restore FILE --bump-revision {} --mark-compacted",
        contents.revision + 1
    ));
    if matches!(status, AuthResult::Status(status) if status.enabled) && !has_auth {
        context.out.warn(
            "THE COPY IS OPEN: the cluster has auth enabled, but etcd has not, and users are not exported",
        );
    }
    Ok(())
}

fn put_of(KeyValue { key, value, lease, .. }: &KeyValue) -> PutRequest {
    PutRequest { key: key.clone(), value: value.clone(), lease: *lease, ..PutRequest::default() }
}

/// Leases come last, each just before its keys, because their time runs from then on.
async fn write(
    etcd: &Client,
    Contents { keys, leases, .. }: &Contents,
    bar: ProgressBar,
) -> Result<(), Error> {
    let mut keys: Vec<_> = keys.iter().collect();
    keys.sort_by_key(|kv| (kv.lease, kv.create_revision));
    let write_all = async |lease: i64| {
        let keys =
            &keys[keys.partition_point(|kv| kv.lease < lease)..keys.partition_point(|kv| kv.lease <= lease)];
        let write = async |success: Vec<TxnOp>| {
            bar.inc(success.len() as u64);
            etcd.txn(TxnRequest { success, ..TxnRequest::default() }).await.map(drop)
        };
        stream::iter(batches(keys)).map(Ok).try_for_each_concurrent(CONCURRENCY, write).await
    };
    write_all(0).await?;
    let grant = async |id, ttl| {
        etcd.lease(LeaseOp::Grant { id, ttl }).await?;
        write_all(id).await
    };
    stream::iter(leases).map(Ok).try_for_each_concurrent(CONCURRENCY, |(id, ttl)| grant(*id, *ttl)).await
}

fn batches(keys: &[&KeyValue]) -> impl Iterator<Item = Vec<TxnOp>> {
    let mut keys = keys.iter().peekable();
    std::iter::from_fn(move || {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(kv) =
            keys.next_if(|kv| batch.is_empty() || batch.len() < BATCH.0 && bytes + kv.bytes() <= BATCH.1)
        {
            bytes += kv.bytes();
            batch.push(TxnOp::Put(put_of(kv)));
        }
        (!batch.is_empty()).then_some(batch)
    })
}
