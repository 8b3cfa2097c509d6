//! The initial data of a new cluster: restored from a backup, or salvaged from stopped nodes.

pub(crate) mod attestation;
pub(crate) mod bump;
pub(crate) mod first_starts;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufReader, Read};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bump::RevisionBump;
use consensusctl_core::{BootstrapMember, Keys, NodeId, SuggestedCommand};
use consensusctl_engine::{Backup, BackupError, BackupOrigin, Salvage, SalvageReport, Survivor};
use consensusctl_kv::Store;
use consensusctl_node::wall_time;
use consensusctl_server::registry;
use consensusctl_wal::{RealDisk, WalOptions, holds_data, is_partly_restored, list_data_dir, restore_into};
use first_starts::{FirstStarts, Revisions};

use crate::config::ClusterConfig;
use crate::observe::evidence_file::trusted_cluster;
use crate::pki::keys;
use crate::{ClusterDir, Error, Result};

const NEW_ID: &str =
    "restore it to a new cluster: `cluster new --replace-id FILE` makes one with the same members and CA";

/// Fails if `file` is an etcd snapshot, which only etcd can read. The error's hint explains how to import it.
pub fn refuse_etcd_snapshot(file: &Path) -> Result<()> {
    const BBOLT_MAGIC: u32 = 0xED0C_DAED;
    let mut head = [0; 20];
    if File::open(file).and_then(|it| it.read_exact_at(&mut head, 0)).is_err()
        || !head.ends_with(&BBOLT_MAGIC.to_le_bytes())
    {
        return Ok(());
    }
    let restore = SuggestedCommand::external("etcdutl snapshot restore")
        .arg(file.display())
        .option("--data-dir", "served.etcd");
    Err(Error::usage(format!("{} is a snapshot of etcd, which only etcd can read", file.display())).hint(
        format!(
            "serve it with etcd, and import that (before etcd 3.5, use etcdctl for etcdutl):\n  \
         {restore}\n  \
         etcd --data-dir served.etcd &\n  \
         consensusctl import --from-etcd 127.0.0.1:2379 --out etcd.backup\n  \
         consensusctl backup restore etcd.backup"
        ),
    ))
}

/// Reads a backup and checks everything in it. `observe` can wrap the open file, to show progress.
pub fn read_backup<R: Read>(file: &Path, observe: impl FnOnce(File) -> R) -> Result<Backup<Store>> {
    refuse_etcd_snapshot(file)?;
    let fault_model = |protocol: &str| Some(registry::find(protocol)?.fault_model);
    let opened = File::open(file).map_err(BackupError::from);
    let read =
        opened.and_then(|input| Backup::read(BufReader::new(observe(input)), Store::new(), fault_model));
    read.map_err(|error| Error::usage(format!("cannot use the backup {}: {error}", file.display())))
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

/// Restores the backup in `file` into the data directories of a new cluster's members. Returns the backup's origin.
///
/// Every member must be restored from the same backup, and with the same `bump`, which determines the cluster's first
/// revision. All members in `config` are voters from the start, so that the cluster has its full fault tolerance
/// immediately.
pub fn restore(
    file: &Path,
    config: &ClusterConfig,
    targets: &[RestoreTarget],
    bump: RevisionBump,
    first_starts: &FirstStarts,
) -> Result<BackupOrigin> {
    for RestoreTarget { data_dir, .. } in targets {
        let is_foreign = data_dir.canonicalize().is_ok_and(|dir| list_data_dir(&RealDisk, &dir).is_err());
        if (is_foreign || holds_data(&RealDisk, data_dir)) && !is_partly_restored(&RealDisk, data_dir)? {
            return Err(Error::usage(format!("{} is not empty; nothing was restored", data_dir.display())));
        }
    }
    if !config.bootstrap_members.is_empty() {
        return Err(Error::usage("the configuration is that of a cluster that has run before").hint(NEW_ID));
    }
    let backup = read_backup(file, |input| input)?;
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
    Ok(backup.origin)
}

/// Recovers the best available state from the surviving data directories `dirs`.
///
/// `supervised` is the cluster's directory if a supervisor ran the cluster. It is used to find the rollback markers, in
/// which nodes record their durable log positions.
pub fn salvage(
    config: &ClusterConfig,
    supervised: Option<&ClusterDir>,
    dirs: &BTreeMap<NodeId, PathBuf>,
    report: SalvageReport<'_, Store>,
) -> Option<Salvage<Store>> {
    let survivor = |(&id, dir): (&NodeId, &PathBuf)| Survivor {
        id,
        dir: dir.clone(),
        marker: supervised.map(|cluster| cluster.node_marker(id)).unwrap_or_default(),
        key: config.member(id).and_then(|member| member.public_key),
    };
    (config.entry().salvage)(&dirs.iter().map(survivor).collect::<Vec<_>>(), &trusted_cluster(config), report)
}
