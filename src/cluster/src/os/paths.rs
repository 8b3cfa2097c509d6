//! The directories and files of clusters.

use std::path::{Path, PathBuf};
use std::{fs, io};

use consensusctl_core::NodeId;
use consensusctl_node::default_state_dir;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::files::{create_private, runtime_dir};
use crate::{Error, Result};

/// The directory for keys and certificates, next to the configuration.
pub const KEYS: &str = "keys";
/// The longest path for a Unix socket that works on every platform (`sun_path` has 104 bytes on macOS, 108 on Linux).
const MAX_SOCKET_PATH: usize = 103;

/// The directory that contains the directories of all clusters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateDir(PathBuf);

impl StateDir {
    /// The state directory: `chosen` if given, else `$XDG_STATE_HOME/consensusctl`, else `~/.local/state/consensusctl`.
    /// The default does not depend on the current directory, so clusters are found from anywhere.
    pub fn new(chosen: Option<PathBuf>) -> Result<Self> {
        let path = match chosen {
            Some(path) => path,
            None => default_state_dir().map_err(|why| {
                Error::usage(format!("no state directory: {why}"))
                    .hint("name one with --state-dir DIR or CONSENSUSCTL_STATE_DIR")
            })?,
        };
        let path = std::path::absolute(&path)
            .map_err(|error| Error::io(format!("invalid state directory {}", path.display()), &error))?;
        Ok(Self(path))
    }

    /// The absolute path. It need not exist.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The directory of the cluster `name`. It need not exist.
    pub fn cluster(&self, name: &str) -> Result<ClusterDir> {
        if !is_valid_name(name) {
            return Err(Error::usage(format!("invalid cluster name `{name}`")).hint(
                "a name has 1 to 64 letters, digits, `-`, `_` or `.`, and starts with a letter or digit",
            ));
        }
        Ok(ClusterDir { path: self.0.join(name), name: name.to_owned() })
    }

    /// All clusters in this state directory, sorted by name. Leaves out directories that this user cannot read.
    pub fn clusters(&self) -> Result<Vec<ClusterDir>> {
        let dirs = self.directories()?.into_iter();
        Ok(dirs.filter(|dir| dir.config().exists() || dir.lock().exists()).collect())
    }

    /// An error for the first cluster in this state directory that this user cannot read, if there is one.
    pub fn inaccessible_cluster(&self) -> Result<Option<Error>> {
        let denied = |dir: &ClusterDir| {
            let error = fs::metadata(dir.config()).err()?;
            let denied = error.kind() == io::ErrorKind::PermissionDenied;
            denied.then(|| Error::at("cannot read", dir.path(), &error).into_unreachable())
        };
        Ok(self.directories()?.iter().find_map(denied))
    }

    /// All entries whose names are valid for clusters, sorted by name.
    fn directories(&self) -> Result<Vec<ClusterDir>> {
        let entries = match fs::read_dir(&self.0) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(Error::at("cannot list", &self.0, &error).into_unreachable()),
        };
        let mut names: Vec<String> = entries
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
            .filter(|name| is_valid_name(name))
            .collect();
        names.sort();
        Ok(names.into_iter().map(|name| ClusterDir { path: self.0.join(&name), name }).collect())
    }
}

/// The directory of one cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterDir {
    path: PathBuf,
    name: String,
}

impl ClusterDir {
    /// The cluster's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The absolute path. It need not exist.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The state directory that contains this cluster's directory.
    pub fn state_dir(&self) -> StateDir {
        StateDir(self.path.parent().unwrap_or(&self.path).to_owned())
    }

    /// The file with the effective configuration.
    pub fn config(&self) -> PathBuf {
        self.path.join("cluster.toml")
    }

    /// The lock file that the supervisor holds as long as it runs.
    pub fn lock(&self) -> PathBuf {
        self.path.join("supervisor.lock")
    }

    /// The supervisor's log.
    pub fn supervisor_log(&self) -> PathBuf {
        self.path.join("supervisor.log")
    }

    /// The list of processes that the supervisor has started, for cleaning up after it.
    pub fn children(&self) -> PathBuf {
        self.path.join("children.json")
    }

    /// The path of a marker file that is created when the cluster first serves requests.
    ///
    /// Once the file exists, an empty node directory means that the node has lost its data, not that it is new.
    pub fn served(&self) -> PathBuf {
        self.path.join("served")
    }

    /// Returns the path of the marker file that exists while a backup is being restored.
    ///
    /// The file holds the id of the new cluster. While it exists, the data in this directory comes from an unfinished
    /// restore and may be discarded.
    pub fn restoring(&self) -> PathBuf {
        self.path.join("restoring")
    }

    /// The data directory of a node.
    pub fn node_dir(&self, id: NodeId) -> PathBuf {
        self.path.join(format!("node-{id}"))
    }

    /// The file in which a node records its durable position; see [`RollbackMarker`](consensusctl_wal::RollbackMarker).
    pub fn node_marker(&self, id: NodeId) -> PathBuf {
        self.path.join(format!("node-{id}.marker"))
    }

    /// The log of a node.
    pub fn node_log(&self, id: NodeId) -> PathBuf {
        self.path.join(format!("node-{id}.log"))
    }

    /// The directory of keys and certificates.
    pub fn keys(&self) -> PathBuf {
        self.path.join(KEYS)
    }

    /// The file that lists the adversaries. Missing if there are none.
    pub fn malicious(&self) -> PathBuf {
        self.path.join("malicious.json")
    }

    /// The supervisor's socket. It is in this directory, or, if that path is too long for a socket, at a short path
    /// derived from it.
    pub fn socket(&self) -> Result<PathBuf> {
        let path = self.path.join("supervisor.sock");
        if path.as_os_str().len() <= MAX_SOCKET_PATH {
            return Ok(path);
        }
        let hash = Sha256::digest(self.path.as_os_str().as_encoded_bytes());
        // With 128 bits, no two directories get the same name.
        Ok(runtime_dir()?.join(format!("{}.sock", hex::encode(&hash[..16]))))
    }

    /// Creates the directory. Only its owner can read it, as it contains the clients' data.
    pub fn create(&self) -> Result<()> {
        create_private(&self.path)
    }
}

/// Whether `name` is valid as the name of a cluster and of its directory.
pub fn is_valid_name(name: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    (1..=64).contains(&name.len())
        && name.chars().all(allowed)
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dir(state: &Path) -> ClusterDir {
        StateDir::new(Some(state.to_owned())).unwrap().cluster("raft").unwrap()
    }

    #[test]
    fn the_path_of_the_socket_is_short_enough_for_any_directory() {
        let temp = tempfile::tempdir().unwrap();
        let short = dir(temp.path()).socket().unwrap();
        assert!(short.starts_with(temp.path()));

        let long = temp.path().join("d".repeat(120));
        let one = dir(&long);
        let other = dir(&long.join("x"));
        let path = one.socket().unwrap();
        assert!(path.as_os_str().len() <= MAX_SOCKET_PATH);
        assert_eq!(path, one.socket().unwrap(), "the path is not deterministic");
        assert_ne!(path, other.socket().unwrap(), "two clusters share a socket");
        let _ = fs::remove_file(&path);
        std::os::unix::net::UnixListener::bind(&path).unwrap();
        fs::remove_file(&path).unwrap();
    }

    #[test]
    fn a_name_cannot_leave_the_state_directory() {
        let state = StateDir::new(Some("/tmp/x".into())).unwrap();
        for name in ["", "..", "a/b", ".hidden", "-x", "ä"] {
            assert!(state.cluster(name).is_err(), "{name:?}");
        }
    }

    #[test]
    fn only_directories_of_clusters_are_listed() {
        let temp = tempfile::tempdir().unwrap();
        let state = StateDir::new(Some(temp.path().to_owned())).unwrap();
        for name in ["b", "a", "other"] {
            state.cluster(name).unwrap().create().unwrap();
        }
        fs::write(state.cluster("a").unwrap().config(), "").unwrap();
        fs::write(state.cluster("b").unwrap().config(), "").unwrap();
        let names: Vec<String> = state.clusters().unwrap().iter().map(|dir| dir.name().to_owned()).collect();
        assert_eq!(names, ["a", "b"]);
    }
}
