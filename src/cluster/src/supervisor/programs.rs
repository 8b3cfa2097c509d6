//! [`Programs`]: which program each node runs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use consensusctl_core::NodeId;

/// The path of the binary that each node of a cluster runs. The paths differ only during an upgrade.
#[derive(Clone, Debug)]
pub(crate) struct Programs {
    /// The program for nodes that were not upgraded, and for new nodes.
    usual: PathBuf,
    upgraded: BTreeMap<NodeId, PathBuf>,
}

impl Programs {
    /// Creates a table in which every node runs the executable `usual`.
    pub(crate) fn new(usual: PathBuf) -> Self {
        Self { usual, upgraded: BTreeMap::new() }
    }

    /// Returns the path of the executable that node `id` runs.
    pub(crate) fn of(&self, id: NodeId) -> &Path {
        self.upgraded.get(&id).unwrap_or(&self.usual)
    }

    /// Returns a copy in which the nodes `ids` run `program`.
    ///
    /// If every node in `all` then runs `program`, it also becomes the program for nodes that are added later.
    pub(crate) fn with(&self, ids: &BTreeSet<NodeId>, program: &Path, all: &BTreeSet<NodeId>) -> Self {
        let mut next = self.clone();
        next.upgraded.extend(ids.iter().map(|id| (*id, program.to_owned())));
        if all.iter().all(|id| next.of(*id) == program) { Self::new(program.to_owned()) } else { next }
    }
}
