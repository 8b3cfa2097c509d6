//! [`KvFailure`]: why a command on the store failed, and what the user is told about it.

use std::time::Duration;

use consensusctl_client::Error;
use consensusctl_client::proto::Reason;
use consensusctl_cluster::{ClusterDir, Connector};
use consensusctl_core::RejectReason;
use consensusctl_kv::KvError;
use consensusctl_telemetry::{NodeStatus, ProblemKind};

use crate::{CliError, CliResult};

/// How long to wait for a node's reasons for not serving.
const REASON_TIMEOUT: Duration = Duration::from_millis(500);

/// The hint when there is no quorum.
const QUORUM: &str = "enough nodes must be running and able to reach each other: more than half of them, or at least \
                      two thirds under BFT";

/// The hint for a full disk.
const ROOM: &str = "free some space on the nodes' disks; they then continue by themselves";

/// The hint if a node has a fault in its files.
const QUARANTINE: &str = "a node is quarantined: run `doctor` before you stop it, or save its memory with `backup save --from NODE`";

/// Why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KvFailure {
    /// An error that is ready to be printed.
    #[error(transparent)]
    Explained(#[from] CliError),
    /// The cluster did not execute the call, or did not answer.
    #[error(transparent)]
    Call(#[from] Error),
}

impl KvFailure {
    /// Turns this into the failure of a read, whose outcome is never unknown. See [`Error::of_read`].
    pub(crate) fn of_read(self) -> Self {
        match self {
            Self::Call(error) => Self::Call(error.of_read()),
            Self::Explained(_) => self,
        }
    }
}

/// Turns a failure into an error for the user. If the cluster did not answer, asks the nodes for the reason.
pub(crate) async fn explained<T>(result: Result<T, KvFailure>, connector: &Connector) -> CliResult<T> {
    let error = match result {
        Ok(value) => return Ok(value),
        Err(KvFailure::Explained(error)) => return Err(error),
        Err(KvFailure::Call(error)) => error,
    };
    let reports = match error {
        Error::Refused {
            reason: None | Some(Reason::Unreachable | Reason::Rejected(RejectReason::NoLeader)),
            ..
        }
        | Error::Unknown { .. }
        | Error::Unreachable { .. } => reports(connector).await,
        Error::Refused { .. } => Vec::new(),
    };
    let mut explained = explain(&error, &reports, connector.local());
    if reports.iter().any(|report| report.quarantine.is_some()) {
        let usual = explained.hint.map_or_default(|hint| format!("; {hint}"));
        explained.hint = Some(format!("{QUARANTINE}{usual}"));
    }
    Err(explained)
}

/// The reports of the nodes that answer.
async fn reports(connector: &Connector) -> Vec<NodeStatus> {
    let asked = connector.addresses().iter().map(|endpoint| {
        let client =
            connector.access().control_client(endpoint).map(|client| client.with_timeout(REASON_TIMEOUT));
        tokio::spawn(async move { client?.status(true).await })
    });
    let mut reports = Vec::new();
    for asked in asked.collect::<Vec<_>>() {
        if let Ok(Ok(report)) = asked.await {
            reports.push(report);
        }
    }
    reports
}

/// Converts a client error into a command-line error with a hint and an exit code.
///
/// `reports` holds the status of each node that could be reached. The cluster is reported as unreachable only if there
/// are none. `local` is the cluster's directory if it runs on this machine.
fn explain(error: &Error, reports: &[NodeStatus], local: Option<&ClusterDir>) -> CliError {
    let is_full = reports.iter().any(|report| report.disk_full);
    match error {
        Error::Refused { reason, message, endpoint } => {
            let refused = CliError::failed(format!("{endpoint} refused: {message}"));
            match reason.and_then(|reason| hint_for(reason, local)) {
                Some(hint) => refused.hint(hint),
                None => refused,
            }
        }
        Error::Unknown { .. } => {
            let hint = "it may have been executed, or may still be: check that before you try again";
            let hint = if is_full { format!("{ROOM}; {hint}") } else { hint.to_owned() };
            CliError::unknown(with_reports(error.to_string(), reports)).hint(hint)
        }
        Error::Unreachable { .. } if reports.is_empty() => {
            CliError::unreachable(error.to_string()).hint(match local {
                Some(dir) => format!(
                    "see which nodes are running with: {}; bring all of them back with: {}",
                    dir.command("status"),
                    dir.command("cluster restart")
                ),
                None => "enough of the cluster's nodes must be running and reachable from here".to_owned(),
            })
        }
        Error::Unreachable { .. } if reports.iter().all(|report| report.replica.why.is_empty()) => {
            CliError::failed(format!("nothing was done, although the nodes report no problem: {error}"))
                .hint("perhaps --timeout is too short")
        }
        Error::Unreachable { .. } => {
            let message = "nothing was done: the nodes respond, but cannot serve requests".to_owned();
            CliError::failed(with_reports(message, reports)).hint(if is_full {
                ROOM.to_owned()
            } else if reports
                .iter()
                .flat_map(NodeStatus::problems)
                .any(|it| it.kind == ProblemKind::StalledDisk)
            {
                "a disk has stalled; `doctor` says which, and what to do".to_owned()
            } else {
                quorum_hint(local)
            })
        }
    }
}

/// Adds the problems that the nodes report, one line for each node.
fn with_reports(message: String, reports: &[NodeStatus]) -> String {
    let line = |report: &NodeStatus| {
        let why = if report.replica.why.is_empty() {
            "reports no problem".to_owned()
        } else {
            report.replica.why.join(", ")
        };
        format!("node {}: {why}", report.id)
    };
    let lines: Vec<String> = [message].into_iter().chain(reports.iter().map(line)).collect();
    lines.join("\n  ")
}

/// What to do about a refusal, if that is not obvious from its text.
fn hint_for(reason: Reason, local: Option<&ClusterDir>) -> Option<String> {
    let hint = match reason {
        Reason::Unreachable | Reason::Rejected(RejectReason::NoLeader | RejectReason::TimedOut) => {
            return Some(quorum_hint(local));
        }
        Reason::Rejected(RejectReason::StorageFull) => ROOM,
        Reason::Rejected(RejectReason::TooLarge) => {
            "the request is too large: the limit is 1.5 MiB, unless [api] sets another max_request_bytes"
        }
        Reason::Store(KvError::Compacted) => {
            "revisions before the last compaction are gone: name a newer one, or none"
        }
        Reason::Store(KvError::UserEmpty) => "name a user; while auth is enabled, log in with --user NAME",
        Reason::Store(KvError::FutureRevision) => "the store has not reached this revision yet",
        Reason::Store(KvError::LeaseNotFound) => {
            "list the leases with `kv lease list`; their ids are hexadecimal numbers"
        }
        Reason::Store(KvError::NoSpace) => {
            "delete keys and run `kv compact`, or make room with `config set quota_bytes` or on the disks; then run `kv alarm disarm`"
        }
        Reason::Store(KvError::ResultTooLarge) => {
            "`kv get --prefix` reads page by page; --limit and --keys-only read less"
        }
        Reason::Rejected(_) | Reason::Store(_) => return None,
    };
    Some(hint.to_owned())
}

fn quorum_hint(local: Option<&ClusterDir>) -> String {
    match local {
        Some(dir) => format!("{QUORUM}; see: {}", dir.command("status")),
        None => format!("{QUORUM}; `doctor` finds the cause, and the way out if nodes are lost for good"),
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::NodeId;

    use super::*;
    use crate::Exit;

    fn refused(reason: impl Into<Reason>, message: &str) -> Error {
        Error::Refused {
            reason: Some(reason.into()),
            message: message.to_owned(),
            endpoint: "h:1".to_owned(),
        }
    }

    fn report(id: u64, why: &[&str], disk_full: bool) -> NodeStatus {
        let why = why.iter().map(|&why| why.to_owned()).collect();
        NodeStatus {
            id: NodeId(id),
            replica: consensusctl_core::Status { why, ..Default::default() },
            disk_full,
            ..NodeStatus::default()
        }
    }

    #[test]
    fn each_kind_of_error_has_its_exit_code() {
        let no_leader = explain(&refused(RejectReason::NoLeader, "etcdserver: no leader"), &[], None);
        assert_eq!(no_leader.exit, Exit::Failed);
        assert_eq!(no_leader.message, "h:1 refused: etcdserver: no leader");
        assert_eq!(no_leader.hint, Some(quorum_hint(None)));
        let exit = |error: Error| explain(&error, &[], None).exit;
        assert_eq!(exit(Error::Unknown { message: String::new() }), Exit::Unknown);
        assert_eq!(exit(Error::Unreachable { message: String::new() }), Exit::Unreachable);
    }

    #[test]
    fn a_refusal_has_a_hint_if_something_can_be_done_about_it() {
        let hint = |reason: Reason| explain(&refused(reason, "text"), &[], None).hint;
        assert!(hint(KvError::ResultTooLarge.into()).unwrap().contains("page by page"));
        assert!(hint(KvError::Compacted.into()).unwrap().contains("name a newer one"));
        assert!(hint(RejectReason::TooLarge.into()).unwrap().contains("1.5 MiB"));
        assert_eq!(hint(Reason::Unreachable), Some(quorum_hint(None)));
        assert_eq!(hint(KvError::EmptyKey.into()), None);
    }

    #[test]
    fn with_a_full_disk_the_hint_is_about_disk_space_and_not_about_a_quorum() {
        let reports = [report(1, &["the disk is full"], true), report(2, &[], false)];
        for error in
            [Error::Unreachable { message: String::new() }, Error::Unknown { message: String::new() }]
        {
            let explained = explain(&error, &reports, None);
            let hint = explained.hint.unwrap();
            assert!(hint.starts_with(ROOM) && !hint.contains("reach"), "{hint}");
            let lines = "\n  node 1: the disk is full\n  node 2: reports no problem";
            assert!(explained.message.ends_with(lines), "{}", explained.message);
        }
        let unreachable = Error::Unreachable { message: String::new() };
        let paused = explain(&unreachable, &[report(1, &["paused"], false)], None);
        assert_eq!(paused.hint, Some(quorum_hint(None)));
    }
}
