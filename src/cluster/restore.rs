//! Data for new clusters: from backups, and from nodes that do not run.

use std::fs::File;
use std::io::{BufReader, Read};
use std::path::Path;

use super::evidence_file::trusted_cluster;
use super::{ClusterDir, Error, Result, keys};
use crate::config::ClusterConfig;
use crate::consensus::{Founder, Index, Keys, NodeId};
use crate::engine::{Backup, BackupError, Salvage, SalvageReport, Survivor};
use crate::kv::{COMPACTION_STEP, MAX_SESSIONS};
use crate::node::new_data_id;
use crate::registry;
use crate::wal::{RealDisk, WalOptions, is_partly_restored, restore_into};

/// The slot after which the state of a new cluster begins. Any slot but the first would do.
const FIRST: Index = Index(1);

/// Reads a backup and checks everything in it. `observe` can wrap the open file, to show progress.
pub fn read_backup<R: Read>(file: &Path, observe: impl FnOnce(File) -> R) -> Result<Backup> {
    let rules = |protocol: &str| Some((registry::find(protocol)?.rules)(&[], MAX_SESSIONS, COMPACTION_STEP));
    let opened = File::open(file).map_err(BackupError::from);
    let read = opened.and_then(|input| Backup::read(BufReader::new(observe(input)), rules));
    read.map_err(|error| Error::usage(format!("cannot use the backup {}: {error}", file.display())))
}

/// Writes the data of a backup to the data directory of the only node of a new cluster. `key_file` has its private key, if
/// the protocol signs.
pub fn restore(file: &Path, config: &ClusterConfig, data_dir: &Path, key_file: Option<&Path>) -> Result<()> {
    let is_empty = !data_dir.read_dir().is_ok_and(|mut entries| entries.next().is_some());
    if !is_empty && !is_partly_restored(&RealDisk, data_dir)? {
        return Err(Error::usage(format!("{} is not empty; nothing was restored", data_dir.display())));
    }
    let backup = read_backup(file, |input| input)?;
    let Some(member) = config.members.first().filter(|_| config.members.len() == 1) else {
        return Err(Error::usage("a backup is restored to one node, to which others can be added"));
    };
    if backup.origin.cluster_id == config.cluster_id {
        return Err(Error::usage(
            "the backup is of this cluster, whose other nodes may still have newer data",
        )
        .hint("restore it to a new cluster: see `consensusctl cluster new --help`"));
    }
    let (entry, id) = (config.entry(), NodeId(member.id));
    let keys = key_file.map_or_else(|| Ok(Keys::default()), |file| keys::ring(config, member.id, file))?;
    let founder = Founder { id, cluster_id: config.cluster_id, keys };
    let rules = (entry.rules)(&[id], MAX_SESSIONS, COMPACTION_STEP);
    let mut backup = Backup { store: backup.store.for_new_cluster(rules, FIRST), ..backup };
    let options = WalOptions::with_segment_bytes(config.segment_bytes);
    let founder = (&founder, member.address.clone());
    restore_into(&RealDisk, data_dir, || {
        (entry.found)(&mut backup, data_dir, founder, options, new_data_id())
    })?;
    Ok(())
}

/// Reads the data of these members of a cluster that does not run, and returns the best state.
pub fn salvage(
    config: &ClusterConfig,
    dir: &ClusterDir,
    ids: &[u64],
    report: SalvageReport<'_>,
) -> Option<Salvage> {
    let survivor = |&id: &u64| Survivor {
        id: NodeId(id),
        dir: dir.node_dir(id),
        anchor: dir.node_anchor(id),
        key: config.member(id).and_then(|member| member.public_key),
    };
    let (entry, trusted) = (config.entry(), trusted_cluster(config));
    let rules = (entry.rules)(&trusted.members, MAX_SESSIONS, COMPACTION_STEP);
    (entry.salvage)(&ids.iter().map(survivor).collect::<Vec<_>>(), &trusted, &rules, report)
}
