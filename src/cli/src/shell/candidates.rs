//! What shells can complete: the clusters on this machine, their nodes, and the attacks.

use std::ffi::OsStr;

use clap::Arg;
use clap_complete::{ArgValueCompleter, CompletionCandidate};
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{ClusterDir, Lock, StateDir};
use consensusctl_server::registry::protocols;

/// Completes the name of a cluster.
pub(crate) fn cluster() -> ArgValueCompleter {
    ArgValueCompleter::new(|current: &OsStr| {
        let clusters = state().and_then(|state| state.clusters().ok()).unwrap_or_default();
        matching(current, clusters.iter().map(|dir| (dir.name().to_owned(), None)))
    })
}

/// Adds shell completion to `arg` if it names the target nodes or the attack of a fault-injection command.
pub(crate) fn of_faults(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "targets" | "nodes" => arg.add(target()),
        "attack_kind" => arg.add(attack_kind()),
        _ => arg,
    }
}

/// Completes a node: an id of a running cluster, or a role.
pub(crate) fn target() -> ArgValueCompleter {
    ArgValueCompleter::new(|current: &OsStr| {
        let clusters = state().and_then(|state| state.clusters().ok()).unwrap_or_default();
        let runs = |dir: &&ClusterDir| Lock::holder(&dir.lock()).is_ok_and(|holder| holder.is_some());
        let configs = clusters.iter().filter(runs).filter_map(|dir| ClusterConfig::load(&dir.config()).ok());
        let nodes = configs.flat_map(|config| {
            config.members.into_iter().map(|member| (member.id.to_string(), Some(member.address)))
        });
        let roles = ["leader", "follower", "all"].map(|role| (role.to_owned(), None));
        matching(current, nodes.chain(roles))
    })
}

/// Completes the name of an attack.
pub(crate) fn attack_kind() -> ArgValueCompleter {
    ArgValueCompleter::new(|current: &OsStr| {
        let all = protocols().flat_map(|entry| entry.attacks);
        matching(current, all.map(|one| (one.name.to_owned(), Some(one.summary.to_owned()))))
    })
}

/// Returns the state directory to use for shell completion.
///
/// It is taken from the environment, because the shell does not pass the other command-line options to a completer.
fn state() -> Option<StateDir> {
    StateDir::new(std::env::var_os("CONSENSUSCTL_STATE_DIR").map(Into::into)).ok()
}

fn matching(
    current: &OsStr,
    all: impl Iterator<Item = (String, Option<String>)>,
) -> Vec<CompletionCandidate> {
    let begin = current.to_string_lossy();
    let fitting = all.filter(|(name, _)| name.starts_with(&*begin));
    fitting.map(|(name, help)| CompletionCandidate::new(name).help(help.map(Into::into))).collect()
}
