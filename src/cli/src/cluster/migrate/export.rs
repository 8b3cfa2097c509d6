//! `export`: copies the keys and leases of a cluster to an empty etcd.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use consensusctl_client::{Client, Consistency, Error};
use consensusctl_cluster::{Access, Connector};
use consensusctl_core::text::counted;
use consensusctl_kv::{AuthOp, AuthResult, KeyValue, KvError, LeaseOp, PutRequest};
use consensusctl_telemetry::TlsProblem;
use indicatif::ProgressBar;

use super::{Contents, Side, count_all};
use crate::kv::connect::ConnectArgs;
use crate::shell::password::log_in_as;
use crate::{CliContext, CliError, CliResult};

const EXAMPLES: &str = "\
Examples:
  consensusctl export --to-etcd 10.0.0.1:2379
  consensusctl export --to-etcd 10.0.0.1:2379 --to-cacert ca.crt --to-cert c.crt --to-key c.key

etcd must have no keys, and must be protected if the cluster is. It gets the current values and the leases, but no history, users or roles. It numbers its own \
revisions, so stop all clients first, and start them afresh: see docs/how-to/etcd.md.";

/// How long etcd has to answer a caller without a certificate.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often such a caller tries. With TLS 1.3, the end of the connection can overtake the reason for it.
const PROBES: usize = 10;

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
    /// The private key of --to-cert, if the key is in a file of its own
    #[arg(long, value_name = "FILE", requires = "to_cert")]
    to_key: Option<PathBuf>,
    /// Log in to etcd as this user
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    to_user: Option<String>,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) async fn run(context: &mut CliContext<'_>, args: &ExportArgs) -> CliResult {
    let source = Side::connect(args.connect.connector(context).await?).await?;
    let own = args.to_cert.as_deref().map(|cert| (cert, args.to_key.as_deref().unwrap_or(cert)));
    let access =
        args.to_cacert.as_ref().map(|ca| Access::with_pair(ca, own)).transpose()?.unwrap_or_default();
    let etcd = Side::connect(Connector::to_any_node(args.to_etcd.clone(), access)).await?;
    let has_auth = etcd.authenticate(args.to_user.as_deref().map(log_in_as).transpose()?.as_ref()).await?;
    let found = etcd.explained(etcd.client.get(count_all(0), Consistency::Linearizable).await).await?;
    if let count @ 1.. = found.count {
        return Err(CliError::failed(format!(
            "etcd must be empty, but has {}; nothing was changed",
            counted(count as u64, "key", "keys")
        )));
    }
    if !has_auth {
        refuse_open_copy(context, args, &source).await?;
    }
    let contents = source.read(None, context.out.progress(0, "reading keys")).await?;
    source.check_unchanged("the cluster", &contents).await?;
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
    if let Err(error) = source.check_unchanged("the cluster", &contents).await {
        return Err(CliError { message: incomplete(error.message).message, ..error });
    }
    let keys = copy.keys.len() as u64;
    let leases = copy.leases.len() as u64;
    let text = format!(
        "exported and compared {} and {}",
        counted(keys, "key", "keys"),
        counted(leases, "lease", "leases")
    );
    context
        .out
        .result(&serde_json::json!({"keys": keys, "leases": leases, "revision": copy.revision}), &text)?;
    context.out.warn(&format!(
        "etcd has its own revisions. Restart all clients. For those that store a revision, restore a snapshot of it with: \
         etcdutl snapshot restore FILE --bump-revision {} --mark-compacted",
        contents.revision + 1
    ));
    Ok(())
}

/// Fails if the cluster keeps out callers whom etcd, which has auth disabled, would let in.
async fn refuse_open_copy(context: &mut CliContext<'_>, args: &ExportArgs, source: &Side) -> CliResult {
    let status = source.explained(source.client.auth(AuthOp::Status).await).await?;
    if !matches!(status, AuthResult::Status(status) if !status.enabled) {
        return Err(CliError::failed("the cluster has auth enabled, but etcd has not; nothing was exported")
            .hint("run `etcdctl user add root` and `etcdctl auth enable`, and pass --to-user root"));
    }
    if !context.demands_certificates()? {
        return Ok(());
    }
    for address in &args.to_etcd {
        if !refuses_strangers(args, address).await? {
            return Err(CliError::failed(format!(
                "the cluster is used with client certificates, but {address} has not asked for one; nothing was exported"
            ))
            .hint("start etcd with --client-cert-auth, and pass --to-cert; or enable auth in etcd, and pass --to-user"));
        }
    }
    Ok(())
}

/// Whether the etcd at `address` refuses a caller for lacking a certificate. Silence proves nothing.
async fn refuses_strangers(args: &ExportArgs, address: &str) -> CliResult<bool> {
    let (Some(ca), Some(_)) = (&args.to_cacert, &args.to_cert) else { return Ok(false) };
    let stranger = Access::with_pair(ca, None)?.control_client(address);
    let stranger = stranger.map_err(|error| CliError::usage(error.to_string()))?.with_timeout(PROBE_TIMEOUT);
    for _ in 0..PROBES {
        // Any call will do, because the refusal is a TLS alert. Which one depends on the versions of TLS and of Go.
        let failure = stranger.diagnosed_status(true).await.err();
        if let Some(TlsProblem::OwnRejected | TlsProblem::Protocol { .. }) =
            failure.and_then(|failure| failure.tls)
        {
            return Ok(true);
        }
    }
    Ok(false)
}

fn put_of(KeyValue { key, value, lease, .. }: &KeyValue) -> PutRequest {
    PutRequest { key: key.clone(), value: value.clone(), lease: *lease, ..PutRequest::default() }
}

/// Writes the keys and leases in `contents` to etcd.
///
/// Keys are written one at a time in order of creation, because that order determines who holds a lock. Keys with a
/// lease come last, so that their leases start to run out as late as possible.
async fn write(etcd: &Client, contents: &Contents, bar: ProgressBar) -> Result<(), Error> {
    let mut keys = Vec::from_iter(&contents.keys);
    let mut leases = contents.leases.clone();
    keys.sort_by_key(|kv| (kv.lease != 0, kv.create_revision));
    for kv in bar.wrap_iter(keys.into_iter()) {
        if let Some((id, ttl)) = leases.remove_entry(&kv.lease) {
            etcd.lease(LeaseOp::Grant { id, ttl }).await?;
        }
        match etcd.put(put_of(kv)).await {
            // It has expired since its first key was written.
            Err(error) if error.store_error() == Some(KvError::LeaseNotFound) => {}
            written => drop(written?),
        }
    }
    for (id, ttl) in leases {
        etcd.lease(LeaseOp::Grant { id, ttl }).await?;
    }
    Ok(())
}
