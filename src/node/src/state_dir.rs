//! The state directory: where a node keeps the files that must outlive its data directory.

use std::env;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use consensusctl_core::NodeId;
use nix::unistd::{AccessFlags, access};

/// Returns `$XDG_STATE_HOME/consensusctl`, else `~/.local/state/consensusctl`, or else why neither can be used.
pub fn default_state_dir() -> Result<PathBuf, String> {
    match (absolute("XDG_STATE_HOME"), absolute("HOME")) {
        (Ok(base), _) => Ok(base.join("consensusctl")),
        (_, Ok(home)) => Ok(home.join(".local/state/consensusctl")),
        (Err(state), Err(home)) => Err(format!("{state}, and {home}")),
    }
}

/// The directory in an environment variable, or why it cannot be used. The XDG Base Directory specification requires
/// relative paths to be ignored.
fn absolute(variable: &str) -> Result<PathBuf, String> {
    match env::var_os(variable).filter(|value| !value.is_empty()).map(PathBuf::from) {
        None => Err(format!("${variable} is not set")),
        Some(path) if path.is_absolute() => Ok(path),
        Some(path) => Err(format!("${variable} is `{}`, not an absolute path", path.display())),
    }
}

/// The folder with the default rollback markers in the state directory `state`. No cluster can have its name.
pub fn markers_folder(state: &Path) -> PathBuf {
    state.join(".markers")
}

/// Returns the rollback marker for a node that is given none: a file in the state directory `state`.
///
/// Returns `None` if there is no marker yet, and the state directory cannot be written, as in many containers.
pub fn default_marker(state: &Path, cluster: u64, node: NodeId) -> Option<PathBuf> {
    let folder = markers_folder(state);
    let marker = folder.join(format!("node-{node}-of-{cluster:016x}"));
    let is_writable = DirBuilder::new().recursive(true).mode(0o700).create(&folder).is_ok()
        && access(&folder, AccessFlags::W_OK).is_ok();
    (is_writable || marker.exists()).then_some(marker)
}
