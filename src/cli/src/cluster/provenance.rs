//! [`ProvenanceArgs`]: checks that a backup is intact and genuine, before a cluster starts from it.

use std::path::{Path, PathBuf};

use clap::Args;
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{check_attestation, node_list, read_backup, read_unverified_backup};
use consensusctl_engine::Backup;
use consensusctl_kv::Store;
use consensusctl_server::registry;

use crate::{CliContext, CliError, CliResult};

/// What a backup is checked against.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProvenanceArgs {
    /// Demand the signatures of the PBFT cluster with this configuration [default: the cluster that was saved, if it is
    /// on this machine, or else the keys in --config]
    #[arg(long, value_name = "FILE")]
    signed_by: Option<PathBuf>,
    /// Accept a file without a checksum, or without valid signatures
    #[arg(long, conflicts_with = "signed_by")]
    unverified: bool,
}

impl ProvenanceArgs {
    /// Reads the backup in `file`, and checks it. `target` is the configuration of the new cluster, if it has one yet.
    pub(crate) fn read(
        &self,
        context: &mut CliContext<'_>,
        file: &Path,
        target: Option<&ClusterConfig>,
    ) -> CliResult<Backup<Store>> {
        if self.unverified {
            return Ok(read_unverified_backup(file, |input| context.out.reading(input))?);
        }
        let backup = read_backup(file, |input| context.out.reading(input))?;
        self.check_signatures(context, &backup, target)?;
        Ok(backup)
    }

    fn check_signatures(
        &self,
        context: &mut CliContext<'_>,
        backup: &Backup<Store>,
        target: Option<&ClusterConfig>,
    ) -> CliResult {
        let cluster_id = backup.origin.cluster_id;
        let saved = context.known_config(cluster_id).filter(|_| should_be_signed(backup));
        // `cluster new --replace-id` keeps the members' keys. They are used whatever the file claims to be, because a
        // forger could remove its signatures.
        let own = target.filter(|it| it.entry().signs).map(|it| ClusterConfig { cluster_id, ..it.clone() });
        let named = self.signed_by.as_deref().map(ClusterConfig::load).transpose()?;
        let Some(source) = named.or(saved).or(own) else {
            if should_be_signed(backup) {
                context.out.warn("the backup's signatures were not checked: name its cluster's configuration with --signed-by");
            }
            return Ok(());
        };
        let signers = check_attestation(&source, backup).map_err(|error| {
            CliError::failed(format!("{}; nothing was restored", error.message)).hint(
                "if other keys have signed it, pass the configuration of that time with --signed-by FILE; if you \
                 trust the file anyway, as one from Raft, etcd or `cluster recover`, pass --unverified",
            )
        })?;
        context.out.note(&format!("the backup is signed by {}", node_list(&signers)));
        Ok(())
    }
}

/// Whether `backup` claims to be a state on which the replicas of a BFT cluster have agreed.
///
/// A backup that was saved without a quorum, or converted from another format, has a warning instead of signatures.
fn should_be_signed(backup: &Backup<Store>) -> bool {
    let signs = registry::find(&backup.origin.protocol).is_some_and(|entry| entry.signs);
    signs && (backup.attestation.is_some() || !backup.origin.may_be_behind)
}
