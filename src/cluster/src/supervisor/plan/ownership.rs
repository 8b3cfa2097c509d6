//! Which files in a cluster's directory belong to that cluster.
//!
//! A node without a supervisor keeps its data in the same place if its cluster has the same name. So only the owner
//! that a file names can tell whether a supervisor may remove the file.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use consensusctl_wal::{Identity, RealDisk, file_owners, small_file_owner};

use super::is_node;
use crate::{ClusterDir, Error, Result};

impl ClusterDir {
    /// Fails if this directory contains node data or a rollback marker that belongs to another cluster.
    ///
    /// The directory's own cluster is the one whose id a supervisor has recorded there.
    pub fn refuse_foreign_files(&self) -> Result<()> {
        self.refuse_files_not_of(self.recorded_cluster_id())
    }

    /// Fails if this directory contains node data or a rollback marker from a cluster other than `cluster_id`.
    ///
    /// If `cluster_id` is `None`, the files of any cluster cause an error.
    pub(crate) fn refuse_files_not_of(&self, cluster_id: Option<u64>) -> Result<()> {
        let data = self.entries(is_node).flat_map(|node| file_owners(&RealDisk, &node));
        let mut files = data.chain(self.marker_owners());
        let Some((file, owner)) = files.find(|(_, owner)| Some(owner.cluster_id) != cluster_id) else {
            return Ok(());
        };
        Err(foreign_file(&file, &owner).hint(format!(
            "that is not the cluster {} of `cluster up`: choose another --name, or move the other cluster's files out of {}",
            self.name(),
            self.path().display()
        )))
    }

    /// The id that a supervisor has recorded here. The rest of the configuration need not be valid.
    fn recorded_cluster_id(&self) -> Option<u64> {
        let id_in = |file: PathBuf| {
            let text = fs::read_to_string(file).ok()?;
            let mut settings = text.lines().filter_map(|line| line.parse::<toml::Table>().ok());
            settings.find_map(|setting| setting.get("cluster_id")?.as_integer()?.try_into().ok())
        };
        let id_in_markers = || self.marker_owners().values().next().map(|owner| owner.cluster_id);
        id_in(self.config()).or_else(|| id_in(self.restoring())).or_else(id_in_markers)
    }

    /// Maps each rollback marker file (`*.marker`) in this directory to the identity of the node that it belongs to.
    fn marker_owners(&self) -> BTreeMap<PathBuf, Identity> {
        let markers = self.entries(|name| name.strip_suffix(".marker").is_some_and(is_node));
        markers.filter_map(|path| small_file_owner(&RealDisk, &path).map(|owner| (path, owner))).collect()
    }

    fn entries(&self, is_wanted: fn(&str) -> bool) -> impl Iterator<Item = PathBuf> {
        let entries = fs::read_dir(self.path()).into_iter().flatten().flatten();
        entries
            .filter(move |entry| entry.file_name().to_str().is_some_and(is_wanted))
            .map(|entry| entry.path())
    }
}

/// The error of a command that would have removed or moved a file of another owner.
pub fn foreign_file(file: &Path, owner: &Identity) -> Error {
    Error::failed(format!("{} belongs to {owner}; nothing was removed", file.display()))
}
