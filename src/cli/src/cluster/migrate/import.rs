//! `import`: a new cluster with the data of an etcd cluster.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use consensusctl_client::{User, hash_password};
use consensusctl_cluster::{Access, Connector, RevisionBump, read_backup};
use consensusctl_core::text::{counted, joined};
use consensusctl_engine::{Backup, BackupOrigin};
use consensusctl_kv::{AuthOp, KeyValue, KvError, MIN_LEASE_TTL, Op, RangeRequest, Store};
use consensusctl_server::registry;

use super::{Contents, Side};
use crate::cluster::launch::{NewClusterArgs, write_new, write_temporary};
use crate::shell::files::NewFile;
use crate::shell::password::log_in_as;
use crate::{CliContext, CliError, CliResult};

const EXAMPLES: &str = "\
Examples:
  consensusctl import --from-etcd 10.0.0.1:2379,10.0.0.2:2379 --name moved
  consensusctl import --from-etcd 10.0.0.1:2379 --cacert ca.crt --user root:secret
  consensusctl import --from-etcd snapshot.db                       with history and passwords
  consensusctl import --from-etcd 10.0.0.1:2379 --out etcd.backup   for a cluster on several hosts

--cacert, --cert and --key are for etcd. From a running etcd, the new cluster gets all keys with their revisions and leases, but not their older \
versions. It has the same users and roles, but only the password of --user. Auth stays enabled if that user has the role root. \
First stop the programs that write to etcd: later changes will be missing from the new cluster.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ImportArgs {
    /// The etcd endpoints, as host:port, separated by commas; or a file from `etcdctl snapshot save`
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', required = true)]
    from_etcd: Vec<String>,
    /// The private key of --cert, if it is in a file of its own
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Log in as this user. If the password is omitted, it is read from `$CONSENSUSCTL_PASSWORD` or prompted for
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    user: Option<String>,
    /// Write a backup for `backup restore`, instead of starting a cluster [default with --config: imported.backup]
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    new: NewClusterArgs,
}

pub(crate) async fn run(context: &mut CliContext<'_>, args: &ImportArgs) -> CliResult {
    let out = args.out.as_deref().or(context.select.config.is_some().then_some(Path::new("imported.backup")));
    let new = out.map(|out| args.new.refuse().and_then(|()| NewFile::begin(out, context.out))).transpose()?;
    let user = args.user.as_deref().map(log_in_as).transpose()?;
    if let [source] = &args.from_etcd[..]
        && (Path::new(source).is_file() || !source.contains(':'))
    {
        let backup = read_backup(source.as_ref(), |input| context.out.reading(input))?;
        return import_snapshot(context, backup, &args.new, new.zip(out)).await;
    }
    let access = match (&context.select.cacert, &context.select.cert, &args.key) {
        (_, _, None) => context.select.given_access()?.unwrap_or_default(),
        (Some(ca), Some(cert), Some(key)) => Access::with_pair(ca, Some((cert, key)))?,
        _ => return Err(CliError::usage("--key needs --cert and --cacert")),
    };
    let etcd = Side::connect(Connector::to_any_node(args.from_etcd.clone(), access)).await?;
    let has_auth = etcd.authenticate(user.as_ref()).await?;
    let contents = etcd.read(None, context.out.progress(0, "reading keys")).await?;
    let spinner = context.out.spinner("preparing the data");
    let Contents { revision, keys, leases } = &contents;
    let store = Store::with_keys(*revision, &mut keys.iter().cloned(), leases);
    let mut store =
        store.map_err(|error| CliError::failed(format!("the data cannot be imported: {error}")))?;
    let without_password = copy_users(&etcd, user.as_ref().filter(|_| has_auth), &mut store).await?;
    let is_open = !store.auth_status().enabled;
    let protocol = registry::default_protocol().name;
    let origin = BackupOrigin { cluster_id: 0, protocol: protocol.to_owned(), may_be_behind: false };
    if let Some((new, out)) = new.zip(out) {
        write_new(&origin, store.into(), new)?;
        spinner.finish_and_clear();
        report_file(context, out, keys.len() as u64, *revision)?;
    } else {
        let backup = write_temporary(&origin, store.into())?;
        spinner.finish_and_clear();
        let dir = args.new.start(context, (backup.path(), RevisionBump::NONE), protocol).await?;
        check(context, Connector::to_local(&dir)?.as_user(user), &contents).await?;
    }
    etcd.warn_of_changes(context, "etcd", *revision).await;
    if !without_password.is_empty() {
        context.out.warn(&format!(
            "etcd discloses no passwords, so these users need `consensusctl user passwd`: {}",
            joined(without_password)
        ));
    }
    if has_auth && is_open {
        context.out.warn(
            "THE COPY IS OPEN: etcd has auth enabled, but anyone who can connect to the new cluster can read and write \
             everything. Import again with --user root, or set up its users and run `consensusctl auth enable`",
);
    }
    Ok(())
}

/// Starts a cluster with the data of a snapshot, or writes that data to the backup `out`.
async fn import_snapshot(
    context: &mut CliContext<'_>,
    snapshot: Backup<Store>,
    new: &NewClusterArgs,
    out: Option<(NewFile, &Path)>,
) -> CliResult {
    for warning in snapshot.warnings() {
        context.out.warn(&warning);
    }
    let Backup { origin, state, .. } = snapshot;
    let revision = state.revision();
    let all = RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        count_only: true,
        ..RangeRequest::default()
    };
    let keys = state.range(&all).map_or(0, |all| all.count.unsigned_abs());
    if let Some((file, out)) = out {
        write_new(&origin, state, file)?;
        return report_file(context, out, keys, revision);
    }
    let backup = write_temporary(&origin, state)?;
    new.start(context, (backup.path(), RevisionBump::NONE), &origin.protocol).await?;
    context.out.note(&format!("imported {} at revision {revision}", counted(keys, "key", "keys")));
    Ok(())
}

/// Says that the backup `out` was written, and how to use it.
fn report_file(context: &mut CliContext<'_>, out: &Path, keys: u64, revision: i64) -> CliResult {
    let text = format!("wrote {} at revision {revision} to {}", counted(keys, "key", "keys"), out.display());
    context.out.result(&serde_json::json!({"file": out, "keys": keys, "revision": revision}), &text)?;
    context.out.note("copy it to each host of a new cluster, and run there: consensusctl backup restore BACKUP --config FILE");
    Ok(())
}

/// Copies etcd's users and roles into `store`, if the caller may read them.
///
/// Only the password of the `logged_in` user is known. If there is such a user, auth is enabled in `store`. Returns the
/// names of the users that need a new password.
async fn copy_users(etcd: &Side, logged_in: Option<&User>, store: &mut Store) -> CliResult<Vec<String>> {
    let cluster = etcd.explained(etcd.client.maintenance().await).await?;
    let ops = match cluster.users_and_roles().await {
        Err(error) if error.store_error() == Some(KvError::PermissionDenied) => return Ok(Vec::new()),
        ops => etcd.explained(ops).await?,
    };
    let mut others = Vec::new();
    for mut op in ops.into_iter().chain(logged_in.map(|_| AuthOp::Enable)) {
        if let AuthOp::AddUser { name, password } = &mut op {
            let known = logged_in.filter(|user| user.name == *name).map(|user| user.password.clone());
            others.extend(known.is_none().then(|| name.clone()));
            // Nobody can log in with the empty one.
            *password = Some(hash_password(known.unwrap_or_default()).await);
        }
        let op = Op::Auth(op);
        store
            .execute(&op)
            .map_err(|error| CliError::failed(format!("the users cannot be imported: {op}: {error}")))?;
    }
    Ok(others)
}

/// Reads everything from the new cluster, and compares it with what was imported.
async fn check(context: &mut CliContext<'_>, connector: Connector, imported: &Contents) -> CliResult {
    let found = Side::connect(connector)
        .await?
        .read(Some(imported.revision), context.out.progress(0, "comparing keys"))
        .await?;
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
    let keys = expected.len() as u64;
    let leases = found.leases.len() as u64;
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
