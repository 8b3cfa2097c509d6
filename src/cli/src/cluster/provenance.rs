//! [`ProvenanceArgs`]: checks that a backup is intact and genuine, before a cluster starts from it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::Args;
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{Error, check_attestation, node_list, read_backup, read_unverified_backup};
use consensusctl_core::NodeId;
use consensusctl_engine::Backup;
use consensusctl_kv::Store;
use consensusctl_server::registry;

use crate::{CliContext, CliError, CliResult};

const UNCHECKED: &str = "the backup's signatures were not checked";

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
        let named = self.signed_by.as_deref().map(ClusterConfig::load).transpose()?;
        let signers = signers(context, &backup, named, target).map_err(|error| {
            CliError::failed(error.message).hint(
                "if other keys have signed it, pass the configuration of that time with --signed-by FILE; if you \
                 trust the file anyway, as one from Raft, etcd or `cluster recover`, pass --unverified",
            )
        })?;
        if let Some(signers) = signers {
            context.out.note(&format!("the backup is signed by {}", node_list(&signers)));
        } else if should_be_signed(&backup) {
            context.out.warn(&format!("{UNCHECKED}: name its cluster's configuration with --signed-by"));
        }
        Ok(backup)
    }
}

/// Checks the signatures of a backup for `etcd --restore`, which has no options for that.
pub(crate) fn check_for_etcd(context: &CliContext<'_>, backup: &Backup<Store>) -> Result<(), Error> {
    let signers = signers(context, backup, None, None).map_err(|error| {
        error.hint("to use it anyway, run `backup restore --unverified`, and save a backup of that cluster")
    })?;
    if signers.is_none() && should_be_signed(backup) {
        tracing::warn!("{UNCHECKED}: `backup verify --config` checks them");
    }
    Ok(())
}

/// The members that have signed `backup`, or `None` if no keys are at hand. The keys are those of the `named` cluster, of
/// the saved one, or of the `target`.
fn signers(
    context: &CliContext<'_>,
    backup: &Backup<Store>,
    named: Option<ClusterConfig>,
    target: Option<&ClusterConfig>,
) -> Result<Option<BTreeSet<NodeId>>, Error> {
    let cluster_id = backup.origin.cluster_id;
    let saved = context.known_config(cluster_id).filter(|_| should_be_signed(backup));
    // `cluster new --replace-id` keeps the members' keys. They are used whatever the file claims to be, because a forger
    // could remove its signatures.
    let own = target.filter(|it| it.entry().signs).map(|it| ClusterConfig { cluster_id, ..it.clone() });
    let signers = named.or(saved).or(own).map(|source| check_attestation(&source, backup));
    signers.transpose().map_err(|error| Error::failed(format!("{}; nothing was restored", error.message)))
}

/// Whether `backup` claims to be a state on which the replicas of a BFT cluster have agreed.
///
/// A backup that was saved without a quorum, or converted from another format, has a warning instead of signatures.
fn should_be_signed(backup: &Backup<Store>) -> bool {
    let signs = registry::find(&backup.origin.protocol).is_some_and(|entry| entry.signs);
    signs && (backup.attestation.is_some() || !backup.origin.may_be_behind)
}
