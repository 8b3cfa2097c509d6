//! Command lines for hints. A pasted command acts on the cluster that the message was about.
//!
//! Every hint that names a command of this program takes it from here. The command includes the cluster's name, because
//! other clusters may be running by then, and the state directory if it is not the default.

use std::fmt::Display;

use consensusctl_core::text::shell_path;

use crate::{ClusterDir, StateDir};

impl StateDir {
    /// A command line of this program with these arguments, for clusters in this state directory.
    pub fn command(&self, args: impl Display) -> String {
        let mut line = format!("consensusctl {args}");
        if Self::new(None).as_ref() != Ok(self) {
            line.push_str(" --state-dir ");
            line.push_str(&shell_path(self.path()));
        }
        line
    }
}

impl ClusterDir {
    /// A command line of this program with these arguments, for this cluster.
    pub fn command(&self, args: impl Display) -> String {
        self.state_dir().command(format!("{args} --cluster {}", self.name()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_names_the_cluster_and_any_state_directory_that_is_not_the_default() {
        let state = StateDir::new(Some("/srv/my clusters".into())).unwrap();
        let dir = state.cluster("lab").unwrap();
        assert_eq!(
            dir.command("cluster restart 3"),
            "consensusctl cluster restart 3 --cluster lab --state-dir '/srv/my clusters'"
        );
        if let Ok(state) = StateDir::new(None) {
            let dir = state.cluster("lab").unwrap();
            assert_eq!(dir.command("status"), "consensusctl status --cluster lab");
            assert_eq!(state.command("cluster list"), "consensusctl cluster list");
        }
    }
}
