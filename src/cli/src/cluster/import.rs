//! `import`: a new cluster with the data of an etcd cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use consensusctl_client::{Client, Consistency, Options};
use consensusctl_cluster::{ClusterDir, Connector, RevisionBump};
use consensusctl_core::text::counted;
use consensusctl_engine::BackupOrigin;
use consensusctl_kv::{KeyValue, LeaseOp, LeaseResult, MIN_LEASE_TTL, RangeRequest, Store};
use consensusctl_server::registry;
use indicatif::ProgressBar;

use super::launch::{NewClusterArgs, write_new, write_temporary};
use crate::kv::failure::{KvFailure, explained};
use crate::kv::pages::each_page;
use crate::security::password::log_in_as;
use crate::shell::files::NewFile;
use crate::{CliError, CliResult, Context};

const EXAMPLES: &str = "\
Examples:
  consensusctl import --from-etcd 10.0.0.1:2379,10.0.0.2:2379 --name moved
  consensusctl import --from-etcd 10.0.0.1:2379 --cacert ca.crt --user root:secret
  consensusctl import --from-etcd 10.0.0.1:2379 --out etcd.backup   for a cluster on several hosts

--cacert and --cert are for etcd. The new cluster has all keys with their revisions and leases. Older versions of keys, users and roles are not imported. \
First stop the programs that write to etcd: later changes will be missing from the new cluster.";

/// How long a single request to etcd may take.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ImportArgs {
    /// The etcd endpoints, as host:port, separated by commas
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', required = true)]
    from_etcd: Vec<String>,
    /// Log in as this user. If the password is omitted, it is read from `$CONSENSUSCTL_PASSWORD` or prompted for
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    user: Option<String>,
    /// Write a backup for `backup restore`, instead of starting a cluster [default with --config: imported.backup]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    new: NewClusterArgs,
}

/// Everything that is imported.
#[derive(Debug, Default, PartialEq)]
struct Contents {
    revision: i64,
    keys: Vec<KeyValue>,
    /// The ids of all leases, and their times to live in seconds.
    leases: BTreeMap<i64, i64>,
}

pub(crate) async fn run(context: &mut Context<'_>, args: &ImportArgs) -> CliResult {
    let out = args.out.as_deref().or(context.select.config.is_some().then_some(Path::new("imported.backup")));
    let new = out.map(|out| args.new.refuse().and_then(|()| NewFile::begin(out, context.out))).transpose()?;
    let user = args.user.as_deref().map(log_in_as).transpose()?;
    let access = context.select.given_access()?.unwrap_or_default();
    let etcd = Connector::to_any_node(args.from_etcd.clone(), access).as_user(user);
    let contents = read(&etcd, None, context.out.progress(0, "reading keys")).await?;
    let spinner = context.out.spinner("preparing the data");
    let Contents { revision, keys, leases } = &contents;
    let store = Store::with_keys(*revision, &mut keys.iter().cloned(), leases);
    let store = store.map_err(|error| CliError::failed(format!("the data cannot be imported: {error}")))?;
    let protocol = registry::default_protocol().name;
    let origin = BackupOrigin { cluster_id: 0, protocol: protocol.to_owned() };
    if let Some((new, out)) = new.zip(out) {
        write_new(&origin, store.into(), new)?;
        spinner.finish_and_clear();
        let count = counted(keys.len() as u64, "key", "keys");
        let text = format!("wrote {count} at revision {revision} to {}", out.display());
        context
            .out
            .result(&serde_json::json!({"file": out, "keys": keys.len(), "revision": revision}), &text)?;
        context.out.note("copy it to each host of a new cluster, and run there: consensusctl backup restore BACKUP --config FILE");
    } else {
        let backup = write_temporary(&origin, store.into())?;
        spinner.finish_and_clear();
        let dir = args.new.start(context, (backup.path(), RevisionBump::NONE), protocol).await?;
        check(context, &dir, &contents).await?;
    }
    match read_revision(&etcd).await {
        Ok(now) if now <= *revision => {}
        Ok(now) => context.out.warn(&format!(
            "etcd has changed in the meantime: it is at revision {now}, and the changes after {revision} are missing"
        )),
        Err(error) => context.out.warn(&format!(
            "it is unknown whether etcd has changed after revision {revision}, because it no longer answers: {}",
            error.message
        )),
    }
    Ok(())
}

/// Reads everything as of one revision: the current one, unless it is given.
async fn read(connector: &Connector, revision: Option<i64>, bar: ProgressBar) -> CliResult<Contents> {
    explained(read_from(connector, revision, &bar).await.map_err(KvFailure::of_read), connector).await
}

async fn connect(connector: &Connector) -> Result<Client, KvFailure> {
    // A slow answer is no reason to ask another member for the same page.
    let options = Options { timeout: TIMEOUT, attempt_timeout: TIMEOUT / 2, ..Options::default() };
    Ok(connector.connect(options).await?)
}

async fn read_from(
    connector: &Connector,
    revision: Option<i64>,
    bar: &ProgressBar,
) -> Result<Contents, KvFailure> {
    let client = connect(connector).await?;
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
    contents.leases = leases(&client, bar).await?;
    // If a lease has ended since, so have its keys.
    let Contents { keys, leases, .. } = &mut contents;
    keys.retain(|kv| kv.lease == 0 || leases.contains_key(&kv.lease));
    client.close().await;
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

async fn read_revision(connector: &Connector) -> CliResult<i64> {
    let read = async { Ok::<i64, KvFailure>(connect(connector).await?.revision().await?) };
    explained(read.await, connector).await
}

/// Reads everything from the new cluster, and compares it with what was imported.
async fn check(context: &mut Context<'_>, dir: &ClusterDir, imported: &Contents) -> CliResult {
    let connector = Connector::to_local(dir)?;
    let found = read(&connector, Some(imported.revision), context.out.progress(0, "comparing keys")).await?;
    let ended: BTreeSet<i64> =
        imported.leases.keys().filter(|id| !found.leases.contains_key(id)).copied().collect();
    let expected: Vec<&KeyValue> = imported.keys.iter().filter(|kv| !ended.contains(&kv.lease)).collect();
    let same = |(one, other): (&KeyValue, &&KeyValue)| one == *other;
    let equal = found.keys.len() == expected.len() && found.keys.iter().zip(&expected).all(same);
    let lease = |id| imported.leases.get(id).map(|ttl| (*ttl).max(MIN_LEASE_TTL));
    if !equal || found.leases.iter().any(|(id, ttl)| lease(id) != Some(*ttl)) {
        return Err(CliError::failed("the new cluster does not have the same data as etcd")
            .hint("do not use the new cluster, and please report this"));
    }
    let (keys, leases) = (expected.len() as u64, found.leases.len() as u64);
    let ended = match ended.len() as u64 {
        0 => String::new(),
        count => format!("; {} ended in the meantime", counted(count, "lease", "leases")),
    };
    context.out.note(&format!(
        "imported and compared {} and {} at revision {}{ended}",
        counted(keys, "key", "keys"),
        counted(leases, "lease", "leases"),
        imported.revision
    ));
    Ok(())
}
