//! What a run has reached: the paths through the protocol's code.
//!
//! A protocol reports why it changed its role, ignored a message, took a snapshot, and so on. These reports name nearly
//! every branch of its handlers. What caused a report, and which report came before it on the same node, tells similar
//! paths apart.

use std::collections::BTreeSet;

use consensusctl_core::simulation::Fingerprint;
use consensusctl_core::{Input, Message, TraceEvent};
use consensusctl_engine::Event;

/// The situations that a simulation has reached, as hashes.
///
/// A situation is a trace event of the protocol, paired with either its cause or the node's previous trace event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage(BTreeSet<u64>);

impl Coverage {
    /// Records that a node's protocol emitted the trace event `reported` while handling an input of the kind `cause`.
    ///
    /// `before` holds the hash of the node's previous trace event, and is set to the hash of `reported`.
    pub(crate) fn reached(&mut self, cause: &str, before: &mut u64, reported: &TraceEvent) {
        let now = hash(&words(reported));
        self.0.insert(now ^ hash(&[cause]).rotate_left(1));
        self.0.insert(now ^ before.rotate_left(2));
        *before = now;
    }

    /// Merges the coverage of another run into this one. Returns the number of new situations.
    pub(crate) fn add(&mut self, other: &Self) -> usize {
        let before = self.0.len();
        self.0.extend(&other.0);
        self.0.len() - before
    }
}

fn hash(words: &[&str]) -> u64 {
    let mut print = Fingerprint::default();
    for word in words {
        print.bytes(word.as_bytes());
    }
    print.value()
}

/// The strings that identify the kind of a trace event, without details that vary between runs, such as node ids.
fn words(reported: &TraceEvent) -> [&str; 2] {
    match reported {
        TraceEvent::Became { role, why, .. } => [role.name(), why],
        TraceEvent::Follows { .. } => ["follows", ""],
        TraceEvent::Ignored { kind, why, .. } => [kind, why],
        TraceEvent::Quorum(quorum) => [quorum.votes, ""],
        TraceEvent::Convicted { .. } => ["convicted", ""],
        TraceEvent::EntriesReplaced { .. } => ["replaced uncommitted entries", ""],
        TraceEvent::Noted { what, .. } => [what, ""],
    }
}

/// Returns a short label for the kind of `event`, such as `timeout` or the name of a message type.
pub(crate) fn cause(event: &Event<impl Message>) -> &'static str {
    let Event::Input(input) = event else { return "installed" };
    match input {
        Input::Message { message, .. } => message.get().kind(),
        Input::Propose(_) => "propose",
        Input::Read(_) => "read",
        Input::Timeout => "timeout",
        Input::Durable(_) => "durable",
        Input::Storage(_) => "storage",
        Input::Applied { .. } => "applied",
        Input::RequestStatuses(_) => "recalled",
        Input::Checkpointed { .. } => "checkpointed",
        Input::Saved(_) => "saved",
        Input::SnapshotSize(_) => "size",
        Input::Records(_) => "records",
        Input::Piece(_) => "piece",
        Input::Install(_) => "install",
        Input::Link { .. } => "link",
        Input::TransferLeadership(_) => "transfer",
    }
}
