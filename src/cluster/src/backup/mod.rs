//! The initial data of a new cluster: restored from a backup, or salvaged from stopped nodes.

pub(crate) mod attestation;
pub(crate) mod bump;
pub(crate) mod first_starts;
pub(crate) mod intent;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::{Path, PathBuf};

use bump::RevisionBump;
use bytes::Bytes;
use consensusctl_core::{BootstrapMember, Keys, NodeId, TrustedCheckpoint, TrustedCluster};
use consensusctl_engine::{Backup, BackupOrigin, Salvage, SalvageReport, Survivor};
use consensusctl_kv::{Store, StoredPassword, version_0_2};
use consensusctl_net::tls::Revocations;
use consensusctl_node::{default_marker, wall_time};
use consensusctl_server::{etcd_snapshot, registry};
use consensusctl_wal::{
    RealDisk, WalOptions, holds_data, is_partly_restored, list_data_dir, older_owner, read_revocations,
    restore_into,
};
use first_starts::{FirstStarts, Revisions};

use crate::config::ClusterConfig;
use crate::observe::evidence_file::trusted_cluster;
use crate::pki::keys;
use crate::{ClusterDir, Error, Result, StateDir};

const NEW_ID: &str =
    "restore it to a new cluster: `cluster new --replace-id FILE` makes one with the same members and CA";

/// Reads a backup or a snapshot of etcd, and checks everything in it. `observe` can wrap the open file, to show progress.
///
/// Refuses a copy of etcd's database, as `etcdutl snapshot restore` does.
pub fn read_backup<R: Read + Seek>(file: &Path, observe: impl FnOnce(File) -> R) -> Result<Backup<Store>> {
    if lacks_checksum(file).map_err(|error| unusable(file, &error))? {
        let why = "it has no checksum, so damage would go unnoticed; if it is a copy of member/snap/db, it also lacks \
                   etcd's latest writes";
        return Err(unusable(file, &why).hint(
            "use a file from `etcdctl snapshot save`; if there is none, pass --unverified to `backup restore` or `import`",
        ));
    }
    read_unverified_backup(file, observe)
}

/// Does what [`read_backup`] does, but also accepts a copy of etcd's database.
pub fn read_unverified_backup<R: Read + Seek>(
    file: &Path,
    observe: impl FnOnce(File) -> R,
) -> Result<Backup<Store>> {
    let fault_model = |protocol: &str| Some(registry::find(protocol)?.fault_model);
    let read = || {
        let input = observe(File::open(file)?);
        if is_etcd_snapshot(file)? {
            return Ok(etcd_snapshot::read(input, registry::default_protocol().name)?);
        }
        Backup::read_or_convert(BufReader::new(input), Store::new(), fault_model, Some(version_0_2::restore))
    };
    read().map_err(|error| unusable(file, &error))
}

fn is_etcd_snapshot(file: &Path) -> io::Result<bool> {
    // A pipe cannot be read twice.
    Ok(file.metadata()?.is_file() && etcd_snapshot::is_snapshot(&mut File::open(file)?)?)
}

fn lacks_checksum(file: &Path) -> io::Result<bool> {
    Ok(is_etcd_snapshot(file)? && !etcd_snapshot::has_checksum(file.metadata()?.len()))
}

fn unusable(file: &Path, why: &dyn Display) -> Error {
    Error::usage(format!("cannot use the backup {}: {why}", file.display()))
}

/// A member of a new cluster whose data directory is to be restored.
#[derive(Clone, Debug)]
pub struct RestoreTarget {
    /// The member's id in the new cluster's configuration.
    pub id: NodeId,
    /// The member's data directory, which must be empty or missing.
    pub data_dir: PathBuf,
    /// The file with the member's private key, if the protocol signs.
    pub key_file: Option<PathBuf>,
}

/// Restores the backup in `file` into the data directories of a new cluster's members. Returns the backup's warnings.
///
/// Every member must be restored from the same backup, and with the same `bump`, which determines the cluster's first
/// revision. All members in `config` are voters from the start, so that the cluster has its full fault tolerance
/// immediately. The caller has decided to trust the file.
pub fn restore(
    file: &Path,
    config: &ClusterConfig,
    targets: &[RestoreTarget],
    bump: RevisionBump,
    first_starts: &FirstStarts,
) -> Result<Vec<String>> {
    for RestoreTarget { data_dir, .. } in targets {
        let is_foreign = data_dir.canonicalize().is_ok_and(|dir| list_data_dir(&RealDisk, &dir).is_err());
        if (is_foreign || holds_data(&RealDisk, data_dir)) && !is_partly_restored(&RealDisk, data_dir)? {
            return Err(Error::usage(format!("{} is not empty; nothing was restored", data_dir.display())));
        }
    }
    if !config.bootstrap_members.is_empty() {
        return Err(Error::usage("the configuration is that of a cluster that has run before").hint(NEW_ID));
    }
    restore_from(read_unverified_backup(file, |input| input)?, config, targets, bump, first_starts)
}

/// Does what [`restore`] does, with a backup that is in memory and for directories that are known to be empty.
pub(crate) fn restore_from(
    backup: Backup<Store>,
    config: &ClusterConfig,
    targets: &[RestoreTarget],
    bump: RevisionBump,
    first_starts: &FirstStarts,
) -> Result<Vec<String>> {
    if backup.origin.cluster_id == config.cluster_id {
        return Err(Error::usage(
            "the backup is of this cluster, whose other nodes may still have newer data",
        )
        .hint(NEW_ID));
    }
    if bump.is_outdated(config.created_ms, wall_time().0) {
        return Err(Error::usage(
            "created_ms in the configuration is missing or over a day old, so revisions of an earlier restore may repeat",
        )
        .hint(format!("{NEW_ID}; if the other nodes run already, start this one with --rejoin instead")));
    }
    refuse_imported_passwords(&backup, config)?;
    let saved = backup.state.revision();
    let restoration = bump.restoration(config.created_ms);
    let revisions = Revisions { saved, first: restoration.first_revision(saved) };
    for target in targets {
        first_starts.check_restore(config, target.id, revisions)?;
    }
    let entry = config.entry();
    let bootstrap = config.bootstrap();
    let state = restoration.first_state(backup.state.machine, config.cluster_id);
    let mut backup = Backup { state, ..backup };
    // Members compare this before they connect.
    backup.digest = backup.state.digest();
    for RestoreTarget { id, data_dir, key_file } in targets {
        let keys =
            key_file.as_ref().map_or_else(|| Ok(Keys::default()), |file| keys::ring(config, *id, file))?;
        let member = BootstrapMember { id: *id, cluster_id: config.cluster_id, keys };
        let options = WalOptions::with_segment_bytes(config.segment_bytes);
        restore_into(&RealDisk, data_dir, &config.identity_of(*id), backup.digest, || {
            (entry.write_bootstrap)(&mut backup, data_dir, (&member, &bootstrap), options)
        })?;
        first_starts.record_restore(config, *id, revisions);
    }
    Ok(backup.warnings())
}

/// Fails if `backup` would bring passwords from etcd's snapshot into a BFT cluster, where whoever has that snapshot could
/// log in with them. A Raft node replaces such a password at its first use.
fn refuse_imported_passwords(backup: &Backup<Store>, config: &ClusterConfig) -> Result<()> {
    let becomes_bft = config.entry().signs && backup.origin.protocol != config.protocol;
    let mut users = backup.state.auth().users.values();
    if becomes_bft && users.any(|user| matches!(user.password, StoredPassword::Bcrypt { .. })) {
        let protocol = config.protocol;
        return Err(Error::usage(format!(
            "on {protocol}, whoever has etcd's snapshot could log in as its users; nothing was restored"
        ))
        .hint("use `import --from-etcd FILE --user root`, which keeps only that user's password"));
    }
    Ok(())
}

/// Recovers the best available state from the surviving data directories `dirs`, which may be those of an earlier
/// version.
///
/// The nodes' rollback markers are in `supervised`, the cluster's directory, if a supervisor ran the cluster. Otherwise,
/// they may be in the `state` directory. The result is `None` if no directory can be used.
pub fn salvage(
    config: &ClusterConfig,
    supervised: Option<&ClusterDir>,
    state: Option<&StateDir>,
    dirs: &BTreeMap<NodeId, PathBuf>,
    report: SalvageReport<'_, Store>,
) -> Result<Option<Salvage<Store>>> {
    let marker = |id| match supervised {
        Some(cluster) => Some(cluster.node_marker(id)),
        None => default_marker(state?.path(), config.cluster_id, id),
    };
    let survivor = |(&id, dir): (&NodeId, &PathBuf)| Survivor {
        id,
        dir: dir.clone(),
        marker: marker(id).unwrap_or_default(),
        key: config.member(id).and_then(|member| member.public_key),
    };
    let survivors: Vec<_> = dirs.iter().map(survivor).collect();
    let revocations = all_revocations(dirs)?;
    let is_older = dirs.values().any(|dir| older_owner(&RealDisk, dir).is_some());
    let found = match config.entry().earlier_version {
        Some(version) if is_older => {
            (version.salvage)(&survivors, &latest_members(config), report, &config.bootstrap())
        }
        _ => (config.entry().salvage)(&survivors, &trusted_cluster(config), report),
    };
    Ok(found.map(|found| Salvage { origin: BackupOrigin { revocations, ..found.origin }, ..found }))
}

/// The certificates that any of the data directories `dirs` lists as revoked. Under BFT, too, one directory suffices:
/// the others that knew of a revocation may be lost, and a certificate that a liar has listed can be issued again.
fn all_revocations(dirs: &BTreeMap<NodeId, PathBuf>) -> Result<Bytes> {
    let mut all = Revocations::default();
    for dir in dirs.values().filter(|dir| dir.read_dir().is_ok()) {
        let list = read_revocations(&RealDisk, dir).map_err(|_| {
            let file = dir.join("revocations");
            Error::failed(format!(
                "a revoked certificate might get in again: {} cannot be read",
                file.display()
            ))
            .hint("remove that file, and revoke the certificates again after the restore")
        })?;
        all.merge(&Revocations::from_entries(&list));
    }
    Ok(all.report().entries)
}

/// Trusts the members that the operator's file lists, without a proof that leads to them from the bootstrap members.
fn latest_members(config: &ClusterConfig) -> TrustedCluster {
    let keys = config.members.iter().filter_map(|member| Some((member.id, member.public_key?))).collect();
    let checkpoint =
        TrustedCheckpoint { min_faults: config.trusted().min_faults, ..TrustedCheckpoint::default() };
    TrustedCluster {
        cluster_id: config.cluster_id,
        members: config.members.iter().map(|member| member.id).collect(),
        keys: Keys::public_only(keys).trusting(checkpoint),
    }
}
