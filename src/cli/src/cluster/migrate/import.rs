//! `import`: a new cluster with the data of an etcd cluster.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use consensusctl_client::{Consistency, User};
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{Access, Connector, RevisionBump, remove};
use consensusctl_core::text::{counted, joined};
use consensusctl_engine::{Backup, BackupOrigin};
use consensusctl_kv::{KeyValue, KvError, MIN_LEASE_TTL, Store};
use consensusctl_net::tls::ClientPolicy;
use consensusctl_server::registry;

use super::users::Users;
use super::{Contents, Side, count_all};
use crate::cluster::launch::{NewClusterArgs, write_new, write_temporary};
use crate::cluster::provenance::ProvenanceArgs;
use crate::shell::files::NewFile;
use crate::shell::password::log_in_as;
use crate::{CliContext, CliError, CliResult};

const EXAMPLES: &str = "\
Examples:
  consensusctl import --from-etcd 10.0.0.1:2379,10.0.0.2:2379 --name moved
  consensusctl import --from-etcd 10.0.0.1:2379 --cacert ca.crt --user root:secret
  consensusctl import --from-etcd snapshot.db                       with all passwords
  consensusctl import --from-etcd 10.0.0.1:2379 --out etcd.backup   for a cluster on several hosts

--cacert, --cert and --key are for etcd. From a running etcd, the new cluster gets all keys with their revisions and leases, but not their older \
versions. It has the same users and roles, but only the password of --user. If etcd is protected, so is the copy. \
First stop the programs that write to etcd: the import fails if etcd changes. A file is restored as by `backup restore`.";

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
    #[command(flatten)]
    bump: RevisionBump,
    #[command(flatten)]
    provenance: ProvenanceArgs,
}

pub(crate) async fn run(context: &mut CliContext<'_>, args: &ImportArgs) -> CliResult {
    let out = args.out.as_deref().or(context.select.config.is_some().then_some(Path::new("imported.backup")));
    if out.is_some() && args.bump != RevisionBump::default() {
        return Err(CliError::usage(
            "this writes a backup: pass --bump-revision and --mark-compacted to `backup restore`",
        ));
    }
    let new = out.map(|out| args.new.refuse().and_then(|()| NewFile::begin(out, context.out))).transpose()?;
    let user = args.user.as_deref().map(log_in_as).transpose()?;
    let users = match &args.from_etcd[..] {
        [source] if Path::new(source).is_file() || !source.contains(':') => {
            import_snapshot(context, args, source.as_ref(), user, new.zip(out)).await?
        }
        _ => import_running(context, args, user, new.zip(out)).await?,
    };
    if !users.without_password.is_empty() {
        context.out.warn(&format!(
            "only the password of --user carries over, so these users need `consensusctl user passwd`: {}",
            joined(users.without_password)
        ));
    }
    Ok(())
}

/// Starts a cluster with the data of a running etcd, or writes that data to the backup `out`.
async fn import_running(
    context: &mut CliContext<'_>,
    args: &ImportArgs,
    user: Option<User>,
    out: Option<(NewFile, &Path)>,
) -> CliResult<Users> {
    if args.bump != RevisionBump::default() || args.provenance != ProvenanceArgs::default() {
        return Err(CliError::usage(
            "--bump-revision, --mark-compacted, --signed-by and --unverified are for the import of a file",
        ));
    }
    let access = match (&context.select.cacert, &context.select.cert, &args.key) {
        (_, _, None) => context.select.given_access()?.unwrap_or_default(),
        (Some(ca), Some(cert), Some(key)) => Access::with_pair(ca, Some((cert, key)))?,
        _ => return Err(CliError::usage("--key needs --cert and --cacert")),
    };
    let etcd = Side::connect(Connector::to_any_node(args.from_etcd.clone(), access)).await?;
    let needs_auth = context.select.cert.is_some() && !target_demands_certificates(context)?;
    let users = Users::of_etcd(&etcd, user.as_ref(), needs_auth).await?;
    let contents = etcd.read(None, context.out.progress(0, "reading keys")).await?;
    let spinner = context.out.spinner("preparing the data");
    // A watch from a deletion's revision must not be silent about it, so that revision has to count as compacted.
    let revision = contents.revision + i64::from(may_end_with_deletion(&etcd, &contents).await?);
    let store = Store::with_keys(revision, &mut contents.keys.iter().cloned(), &contents.leases);
    let mut store =
        store.map_err(|error| CliError::failed(format!("the data cannot be imported: {error}")))?;
    users.apply(&mut store)?;
    etcd.check_unchanged("etcd", &contents).await?;
    let protocol = registry::default_protocol().name;
    let origin = BackupOrigin { protocol: protocol.to_owned(), ..BackupOrigin::default() };
    if let Some((file, out)) = out {
        write_new(&origin, store.into(), file)?;
        spinner.finish_and_clear();
        report_file(context, out, contents.keys.len() as u64, revision)?;
        return Ok(users);
    }
    let backup = write_temporary(&origin, store.into())?;
    spinner.finish_and_clear();
    let dir = args.new.start(context, (backup.path(), RevisionBump::NONE), protocol).await?;
    let checked = async {
        let summary = compare(context, Connector::to_local(&dir)?.as_user(user), &contents, revision).await?;
        etcd.check_unchanged("etcd", &contents).await?;
        CliResult::Ok(summary)
    };
    match checked.await {
        Ok(summary) => context.out.note(&summary),
        Err(error) => {
            dir.down().await?;
            remove(&dir).await?;
            return Err(CliError { message: format!("{error}; the new cluster was removed"), ..error });
        }
    }
    Ok(users)
}

/// Whether the data is meant for a cluster that admits only clients with a certificate.
fn target_demands_certificates(context: &CliContext<'_>) -> CliResult<bool> {
    let Some(file) = &context.select.config else { return Ok(false) };
    Ok(ClusterConfig::load(file)?.client_tls == ClientPolicy::Certificate)
}

/// Whether etcd may have deleted a key in the revision of `contents`.
async fn may_end_with_deletion(etcd: &Side, contents: &Contents) -> CliResult<bool> {
    // A new store is at revision 1.
    if contents.revision <= 1 {
        return Ok(false);
    }
    let before = match etcd.client.get(count_all(contents.revision - 1), Consistency::Linearizable).await {
        Err(error) if error.store_error() == Some(KvError::Compacted) => return Ok(true),
        answer => etcd.explained(answer).await?,
    };
    let survivors = contents.keys.iter().filter(|kv| kv.create_revision < contents.revision).count();
    Ok(survivors as u64 != before.count.unsigned_abs())
}

/// Starts a cluster with the data of the snapshot in `file`, or writes that data to the backup `out`.
async fn import_snapshot(
    context: &mut CliContext<'_>,
    args: &ImportArgs,
    file: &Path,
    user: Option<User>,
    out: Option<(NewFile, &Path)>,
) -> CliResult<Users> {
    let snapshot = args.provenance.read(context, file, None)?;
    for warning in snapshot.warnings() {
        context.out.warn(&warning);
    }
    let Backup { origin, mut state, .. } = snapshot;
    let revision = state.revision();
    let keys = state.range(&count_all(0)).map_or(0, |all| all.count.unsigned_abs());
    let mut users = Users::default();
    if let Some(user) = &user {
        users = Users::without_hashes(&state.machine, user).await?;
        users.apply(&mut state.machine)?;
    }
    if let Some((file, out)) = out {
        write_new(&origin, state, file)?;
        report_file(context, out, keys, revision)?;
        return Ok(users);
    }
    let backup = write_temporary(&origin, state)?;
    args.bump.warning().inspect(|text| context.out.warn(text));
    // etcd may have gone on after the snapshot, so its later revisions must not be used again.
    args.new.start(context, (backup.path(), args.bump), &origin.protocol).await?;
    context.out.note(&format!("imported {} at revision {revision}", counted(keys, "key", "keys")));
    Ok(users)
}

/// Says that the backup `out` was written, and how to use it.
fn report_file(context: &mut CliContext<'_>, out: &Path, keys: u64, revision: i64) -> CliResult {
    let text = format!("wrote {} at revision {revision} to {}", counted(keys, "key", "keys"), out.display());
    context.out.result(&serde_json::json!({"file": out, "keys": keys, "revision": revision}), &text)?;
    context.out.note(
        "copy it to each host of a new cluster, and run there, on PBFT with --unverified: consensusctl backup restore \
         BACKUP --config FILE",
    );
    Ok(())
}

/// Reads everything from the new cluster at its first `revision`, and compares it with what was imported. Returns a
/// summary for the user.
async fn compare(
    context: &mut CliContext<'_>,
    connector: Connector,
    imported: &Contents,
    revision: i64,
) -> CliResult<String> {
    let copy = Side::connect(connector).await?;
    let found = copy.read(Some(revision), context.out.progress(0, "comparing keys")).await?;
    let ended: BTreeSet<i64> =
        imported.leases.keys().filter(|id| !found.leases.contains_key(id)).copied().collect();
    let expected: Vec<&KeyValue> = imported.keys.iter().filter(|kv| !ended.contains(&kv.lease)).collect();
    let same = |(one, other): (&KeyValue, &&KeyValue)| one == *other;
    let equal = found.keys.len() == expected.len() && found.keys.iter().zip(&expected).all(same);
    let lease = |id| imported.leases.get(id).map(|ttl| (*ttl).max(MIN_LEASE_TTL));
    if !equal || found.leases.iter().any(|(id, ttl)| lease(id) != Some(*ttl)) {
        return Err(CliError::failed("the new cluster does not have the same data as etcd")
            .hint("please report this"));
    }
    let keys = expected.len() as u64;
    let leases = found.leases.len() as u64;
    let ended = match ended.len() as u64 {
        0 => String::new(),
        count => format!("; {} ended in the meantime", counted(count, "lease", "leases")),
    };
    Ok(format!(
        "imported and compared {} and {} at revision {}{ended}",
        counted(keys, "key", "keys"),
        counted(leases, "lease", "leases"),
        imported.revision
    ))
}
