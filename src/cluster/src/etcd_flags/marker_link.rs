//! [`MarkerLink`]: leads a node that has lost its disk to its rollback marker.
//!
//! A marker is named after its cluster and node, which etcd's flags do not name. So a symbolic link, named after the flags,
//! leads to the marker of the node that was last started with them.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind::{NotADirectory, NotFound, PermissionDenied};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use consensusctl_core::Sha256;
use consensusctl_node::markers_folder;
use consensusctl_wal::{OwnMarker, RealDisk, WalError};

use super::EtcdFlags;
use super::directory::{EtcdDir, rename};
use super::urls::{NodeUrls, member_address};
use crate::{Error, Result, StateDir};

/// The path of the link, which need not exist.
pub(super) struct MarkerLink(PathBuf);

impl MarkerLink {
    /// A start with another directory, peer URL or token has another link, and so can begin a new cluster.
    pub(super) fn new(flags: &EtcdFlags, dir: &EtcdDir, urls: &NodeUrls, state: &StateDir) -> Self {
        let path = std::path::absolute(&dir.path).unwrap_or_else(|_| dir.path.clone());
        let start =
            [&path.to_string_lossy(), &*member_address(&urls.for_peers), flags.text("initial-cluster-token")];
        let digest = Sha256::digest(start.join("\0").as_bytes());
        Self(markers_folder(state.path()).join(format!("etcd-{}", hex::encode(&digest.0[..8]))))
    }

    /// The addresses of the members that the last node has met.
    pub(super) fn witnesses(&self) -> Result<BTreeSet<String>> {
        let name = match fs::read_link(&self.0) {
            Ok(name) => name,
            // A node also runs without a state directory that it can use.
            Err(error) if matches!(error.kind(), NotFound | NotADirectory | PermissionDenied) => {
                return Ok(BTreeSet::new());
            }
            Err(error) => return Err(Error::at("cannot read", &self.0, &error)),
        };
        match OwnMarker::read_any(&RealDisk, &self.0.with_file_name(name)) {
            Ok(marker) => Ok(marker.and_then(|it| it.witnesses).unwrap_or_default().into_values().collect()),
            Err(WalError::DamagedMarker { path, defect }) => Err(Error::usage(format!(
                "this node has lost its data, and its rollback marker {} is damaged: {defect}",
                path.display()
            ))
            .hint(
                "remove the marker; the node then founds a new cluster, unless you list the other members in \
                 --initial-cluster, and pass --initial-cluster-state existing",
            )),
            Err(error) => Err(error.into()),
        }
    }

    /// Durably points the link at `marker`, which is in the same folder.
    pub(super) fn point_at(&self, marker: &Path) -> Result<()> {
        let name = Path::new(marker.file_name().unwrap_or_default());
        if fs::read_link(&self.0).is_ok_and(|target| target == name) {
            return Ok(());
        }
        let unfinished = self.0.with_extension("new");
        // Only a crash leaves such a file.
        let _ = fs::remove_file(&unfinished);
        symlink(name, &unfinished).map_err(|error| Error::at("cannot create", &unfinished, &error))?;
        rename(&unfinished, &self.0)
    }
}
