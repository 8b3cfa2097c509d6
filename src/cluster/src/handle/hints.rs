//! Command lines for hints. A pasted command acts on the cluster that the message was about.
//!
//! Every hint that names a command of this program takes it from here. The command includes the cluster's name, because
//! other clusters may be running by then, and the state directory if it is not the default.

use consensusctl_core::{CommandOption, SuggestedCommand};

use crate::{ClusterDir, StateDir};

impl StateDir {
    /// Builds a command line to suggest to the user, which runs `subcommand` with this state directory.
    pub fn command(&self, subcommand: &str) -> SuggestedCommand {
        SuggestedCommand::new(subcommand).inherit(self.option())
    }

    /// The option that selects this state directory; `None` for the default directory.
    fn option(&self) -> Option<CommandOption> {
        let is_default = Self::new(None).as_ref() == Ok(self);
        (!is_default).then(|| ("--state-dir", self.path().display().to_string()))
    }
}

impl ClusterDir {
    /// A command of this program for this cluster.
    pub fn command(&self, subcommand: &str) -> SuggestedCommand {
        SuggestedCommand::new(subcommand)
            .inherit([("--cluster", self.name().to_owned())])
            .inherit(self.state_dir().option())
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
            dir.command("cluster restart 3").to_string(),
            "consensusctl cluster restart 3 --cluster lab --state-dir '/srv/my clusters'"
        );
        if let Ok(state) = StateDir::new(None) {
            let dir = state.cluster("lab").unwrap();
            assert_eq!(dir.command("status").to_string(), "consensusctl status --cluster lab");
            assert_eq!(state.command("cluster list").to_string(), "consensusctl cluster list");
        }
    }
}
