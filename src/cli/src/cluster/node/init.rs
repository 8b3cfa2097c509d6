//! `node init`, and the other ways in which a node gets a data directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::{ArgGroup, Args};
use consensusctl_cluster::config::{ClusterConfig, key_file};
use consensusctl_cluster::{CredentialSource, FirstStarts, RestoreTarget, RevisionBump, restore};
use consensusctl_core::{DataId, SuggestedCommand};
use consensusctl_node::{new_data_id, wall_time};
use consensusctl_wal::{DataDir, RealDisk, WalOptions, file_owners, mark_spent, read_identity};
use serde_json::json;

use super::NodeFiles;
use crate::cluster::provenance::ProvenanceArgs;
use crate::shell::files;
use crate::{CliContext, CliError, CliResult};

/// Where the data of a node comes from, unless its cluster is new and empty.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("of_restore")
    .args(["bump_revision", "mark_compacted", "signed_by", "unverified"])
    .multiple(true)
    .requires("restore"))]
pub(super) struct Origin {
    /// Create the data directory of a node that joins a running cluster, or that has lost its data: the others bring it
    /// up to date before it votes
    #[arg(long)]
    pub(super) join: bool,
    /// Create the data directory from a backup, on the first start of a new cluster; give every member the same backup
    #[arg(long, value_name = "FILE", conflicts_with = "join")]
    pub(super) restore: Option<PathBuf>,
    #[command(flatten)]
    pub(super) bump: RevisionBump,
    #[command(flatten)]
    pub(super) provenance: ProvenanceArgs,
}

impl Origin {
    /// Prepares a node's first start. With `--restore`, fills the data directory from the backup and returns `None`.
    /// Otherwise returns the id for a new data directory, if the node may create one.
    pub(super) fn prepare(
        &self,
        context: &mut CliContext<'_>,
        create: bool,
        config: &ClusterConfig,
        target: &RestoreTarget,
        first_starts: &FirstStarts,
    ) -> CliResult<Option<DataId>> {
        let id = target.id;
        let data_dir = &target.data_dir;
        if let Some(backup) = &self.restore {
            self.bump.warning().inspect(|text| context.out.warn(text));
            let stored = files::stored(backup)?;
            let file = (*stored).as_ref();
            self.provenance.read(context, file, Some(config))?;
            let warnings = restore(file, config, std::slice::from_ref(target), self.bump, first_starts)?;
            for warning in warnings {
                context.out.warn(&warning);
            }
            return Ok(None);
        }
        // Nodes that were added later could otherwise bootstrap the cluster a second time.
        if create && !config.bootstrap_members.is_empty() && !has_data(data_dir) {
            return Err(CliError::usage(
                "--create is only for a new cluster, but this one has been reconfigured",
            )
            .hint("start a new member, or one that has lost its data, with --join"));
        }
        if create && !has_data(data_dir) {
            first_starts.check_creation(config, id)?;
        }
        let key = config.member(id).and_then(|member| member.public_key);
        if self.join && key.is_some() && config.bootstrap_keys().get(&id) == key.as_ref() {
            let recover = SuggestedCommand::new("member recover").arg(id).option("--config", "FILE");
            return Err(CliError::usage(format!(
                "node {id} cannot join with its old key, because it has forgotten what it signed with it"
            ))
            .hint(format!("give it a new one, where the operator's key is: {recover}")));
        }
        Ok(self.join.then(new_data_id).or(create.then_some(DataId::BOOTSTRAP)))
    }
}

/// Whether a directory belongs to a node. A directory that cannot be read counts as a node's.
pub(super) fn has_data(dir: &Path) -> bool {
    !matches!(read_identity(&RealDisk, dir), Ok(None))
}

/// Prepares a node that starts with `--rejoin`.
///
/// Returns `None` if the node still has data, and otherwise the id for its new data directory. A node without data has
/// forgotten what it signed, so its key is first marked as unusable for signing.
pub(super) fn prepare_rejoin(
    config: &ClusterConfig,
    RestoreTarget { id, data_dir, key_file }: &RestoreTarget,
) -> CliResult<Option<DataId>> {
    if has_data(data_dir) {
        return Ok(None);
    }
    let owner = config.identity_of(*id);
    file_owners(&RealDisk, data_dir).iter().try_for_each(|(file, found)| owner.check(file, found))?;
    tracing::warn!("{} holds no data, so this node does not vote until it has recovered", data_dir.display());
    if let Some(file) = key_file {
        let key = key_file::read(file).map_err(consensusctl_cluster::Error::from)?;
        std::fs::create_dir_all(data_dir).map_err(|error| CliError::cannot("create", data_dir, error))?;
        mark_spent(&RealDisk, data_dir, &owner, &key.public())?;
    }
    Ok(Some(new_data_id()))
}

pub(super) fn run(
    context: &mut CliContext<'_>,
    config: &ClusterConfig,
    file: &Path,
    files: &NodeFiles,
    origin: &Origin,
) -> CliResult {
    let target = files.locate(context, config, file)?;
    let id = target.id;
    let dir = &target.data_dir;
    CredentialSource::new(config, id, &files.certificate_of(file, id)).load()?;
    if origin.restore.is_none() && has_data(dir) {
        read_identity(&RealDisk, dir)?;
        return Err(CliError::failed(format!("{} holds data already; nothing was changed", dir.display()))
            .hint("start the node without `init`; to start over, move the directory aside"));
    }
    let first_starts = FirstStarts::new(context.state().ok(), [file]);
    if let Some(data_id) = origin.prepare(context, !origin.join, config, &target, &first_starts)? {
        let identity = config.identity_of(id);
        let options =
            WalOptions { salt: rand::random(), ..WalOptions::with_segment_bytes(config.segment_bytes) };
        // This counts as a start, so that an image of the directory as it is now is later recognized as an older copy.
        DataDir::open(Arc::new(RealDisk), dir, identity, options, Some(data_id), wall_time())?;
        if !origin.join {
            first_starts.record_creation(config, id);
        }
    }
    context.out.result(
        &json!({ "id": id, "data_dir": dir }),
        &format!("created the data of node {id} in {}", dir.display()),
    )
}
