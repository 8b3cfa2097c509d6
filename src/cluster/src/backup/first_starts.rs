//! [`FirstStarts`]: records which members have had their data created or restored on this host.
//!
//! That must happen only once. A member that begins again has forgotten its promises, and a cluster that begins again
//! repeats revisions. The data directory is gone by then, so the records are kept in several other places.
//!
//! A record can only make a command refuse. Whoever can write to one of the places can therefore delay a first start, and
//! gains nothing else. A host that has lost all the places knows nothing, like a new one.

use std::fs;
use std::path::{Path, PathBuf};

use consensusctl_core::{NodeId, SuggestedCommand};
use serde::{Deserialize, Serialize};

use crate::config::ClusterConfig;
use crate::os::files::{create_private, replace};
use crate::{Error, Result, StateDir};

/// The name of the folder that records the first start of each member.
///
/// This is not a valid cluster name, so it cannot collide with a cluster's folder in the state directory.
const RECORDS_FOLDER: &str = ".first-starts";

/// This host's records of which members have been created or restored, used to refuse an unsafe second initialization.
/// The `Default` value stores no records, and so refuses nothing.
#[derive(Clone, Debug, Default)]
pub struct FirstStarts {
    folders: Vec<PathBuf>,
}

#[derive(Debug, Serialize, Deserialize)]
struct FirstStart {
    cluster_id: u64,
    node: NodeId,
    /// The member's address for clients. Clients cannot tell two clusters at the same address apart.
    client_address: String,
    restore: Option<Revisions>,
}

/// The revision at which a backup was `saved`, and the `first` revision of the store restored from it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Revisions {
    pub(super) saved: i64,
    pub(super) first: i64,
}

impl Revisions {
    fn bump(self) -> i64 {
        self.first.saturating_sub(self.saved)
    }

    /// Whether this restore could reuse revision numbers that were issued after the `earlier` restore. Always false if
    /// the operator chose to keep the backup's revision.
    fn repeats(self, earlier: Self) -> bool {
        let goes_back = self.saved < earlier.first;
        goes_back && self.bump() > 0 && (self.first <= earlier.first || self.bump() == earlier.bump())
    }
}

impl FirstStart {
    fn new(config: &ClusterConfig, node: NodeId, restore: Option<Revisions>) -> Self {
        let client_address = config.member(node).map_or_default(|member| member.client_address().to_owned());
        Self { cluster_id: config.cluster_id, node, client_address, restore }
    }

    /// The name of the record's file.
    fn name(&self) -> String {
        format!("node-{}-of-{:016x}", self.node, self.cluster_id)
    }

    fn is_of_same_member(&self, other: &Self) -> bool {
        self.cluster_id == other.cluster_id && self.node == other.node
    }
}

impl FirstStarts {
    /// Creates a handle to this host's records of which members have been initialized.
    ///
    /// The records are stored in the `state` directory and next to each of `files`, which are, for example, the
    /// configuration file and the rollback marker.
    pub fn new<'a>(state: Option<&'a StateDir>, files: impl IntoIterator<Item = &'a Path>) -> Self {
        let places = files.into_iter().filter_map(Path::parent).chain(state.map(StateDir::path));
        Self { folders: places.map(|place| place.join(RECORDS_FOLDER)).collect() }
    }

    /// Checks that `node` may start with empty data as a member of a new cluster.
    ///
    /// Fails if the node has had data in this cluster before, because it would forget what it promised its peers.
    pub fn check_creation(&self, config: &ClusterConfig, node: NodeId) -> Result<()> {
        let new = FirstStart::new(config, node, None);
        self.refuse(
            |earlier| earlier.is_of_same_member(&new),
            &format!("node {node} of this cluster has had data before, and would forget its promises"),
            "if it has lost its data, start it with --rejoin instead; to start all nodes over, run `cluster new --replace-id FILE`",
        )
    }

    /// Checks that restoring a backup on `node` would not reuse the revision numbers of an earlier restore.
    pub(super) fn check_restore(
        &self,
        config: &ClusterConfig,
        node: NodeId,
        revisions: Revisions,
    ) -> Result<()> {
        let new = FirstStart::new(config, node, Some(revisions));
        self.refuse(
            |earlier| earlier.is_of_same_member(&new) && earlier.restore.is_some(),
            &format!("node {node} of this cluster was restored before, so revisions would repeat"),
            "give each restore a new id with `cluster new --replace-id FILE`; if only this node has lost its data, start it \
             with --rejoin instead",
        )?;
        self.refuse(
            |earlier| {
                earlier.client_address == new.client_address
                    && earlier.restore.is_some_and(|earlier| revisions.repeats(earlier))
            },
            &format!(
                "from {} on, revisions would repeat those of an earlier restore at {}",
                revisions.first, new.client_address
            ),
            "run `cluster new --replace-id FILE`, and restore without --bump-revision",
        )
    }

    /// Records that `node` was initialized as a member of a new, empty cluster, rather than from a backup.
    pub fn record_creation(&self, config: &ClusterConfig, node: NodeId) {
        self.write(&FirstStart::new(config, node, None));
    }

    pub(super) fn record_restore(&self, config: &ClusterConfig, node: NodeId, revisions: Revisions) {
        self.write(&FirstStart::new(config, node, Some(revisions)));
    }

    fn refuse(&self, conflicts: impl Fn(&FirstStart) -> bool, problem: &str, remedy: &str) -> Result<()> {
        let entries = self.folders.iter().flat_map(fs::read_dir).flatten().flatten();
        let files: Vec<_> = entries
            .map(|entry| entry.path())
            .filter(|file| read(file).is_some_and(|record| conflicts(&record)))
            .collect();
        if files.is_empty() {
            return Ok(());
        }
        let remove = SuggestedCommand::external("rm -f").args(files.iter().map(|file| file.display()));
        Err(Error::usage(format!("{problem}; nothing was changed"))
            .hint(format!("{remedy}; only if the earlier data was never in use: {remove}")))
    }

    /// Writes `record` to each of the `folders`.
    ///
    /// Failures are only logged, because a read-only folder, as in a container, must not prevent the recovery of a
    /// cluster.
    fn write(&self, record: &FirstStart) {
        let name = record.name();
        let text = serde_json::to_string(record).expect("a record has only numbers and strings");
        for folder in &self.folders {
            if let Err(error) = create_private(folder).and_then(|()| replace(&folder.join(&name), &text)) {
                tracing::info!("cannot record the first start: {error}");
            }
        }
    }
}

fn read(file: &Path) -> Option<FirstStart> {
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}
