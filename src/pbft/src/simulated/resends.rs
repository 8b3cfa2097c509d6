//! Checks that replicas do not keep resending messages that the receiver already has or does not use.

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{Configuration, Index, NodeId, VecMap};

use super::voter_sets::VoterSets;
use crate::message::{Message, Sequence, Status, ViewChange};

/// The limit on how often a replica may resend COMMITs to a peer whose STATUS shows no progress.
///
/// A correct replica resends about every 16 status intervals. That is 40 times a minute, or twice as often if the peer
/// floods it.
const MOST_REPEATS: u32 = 100;

/// The limit on redundant VIEW-CHANGEs: those sent to a peer whose STATUS says that it already has them. A few are
/// expected, because messages can cross in transit.
const MOST_KNOWN: u32 = 20;

/// Checks that simulated replicas do not keep resending messages that the receiver already has or does not use.
#[derive(Debug)]
pub(super) struct Resends {
    voter_sets: VoterSets,
    links: VecMap<(NodeId, NodeId), LinkHistory>,
}

#[derive(Debug, Default)]
struct LinkHistory {
    /// The highest committed sequence number that the link's receiver has reported to its sender in a STATUS message.
    committed: Sequence,
    /// The slots for which the sender has sent its own COMMIT on this link. This is a set because slots can become
    /// prepared in any order.
    sent: VecMap<Sequence, ()>,
    /// Whether the sender has repeated a COMMIT since the last STATUS.
    has_repeated: bool,
    /// How many of the receiver's STATUS messages the sender has answered by resending COMMITs, since the receiver last
    /// reported progress.
    repeats: u32,
    /// The most recent STATUS message from the replica at the receiving end of this link.
    status: Option<Status>,
    /// The number of redundant VIEW-CHANGEs sent on this link: those that the receiver already had according to its
    /// last STATUS.
    known: u32,
}

impl Resends {
    pub(super) fn new(members: &[NodeId]) -> Self {
        Self { voter_sets: VoterSets::new(members), links: VecMap::new() }
    }

    pub(super) fn reconfigure(&mut self, configuration: &Configuration) {
        self.voter_sets.begin(configuration);
    }

    pub(super) fn arrived(&mut self, node: NodeId, from: NodeId, message: &Message) {
        let Message::Status(status) = message else { return };
        let link = self.links.entry((node, from)).or_default();
        link.has_repeated = false;
        link.status = Some(status.body);
        if status.body.committed > link.committed {
            link.committed = status.body.committed;
            link.repeats = 0;
        }
    }

    pub(super) fn sent(&mut self, node: NodeId, to: NodeId, message: &Message) -> CheckResult {
        if let Message::ViewChange(view_change) = message {
            return self.sent_view_change(node, to, &view_change.body);
        }
        let Message::Commit(commit) = message else { return Ok(()) };
        if commit.body.replica != node {
            return Ok(());
        }
        let link = self.links.entry((node, to)).or_default();
        if link.sent.insert(commit.body.sequence, ()).is_none() {
            return Ok(());
        }
        link.repeats += u32::from(!std::mem::replace(&mut link.has_repeated, true));
        if link.repeats <= MOST_REPEATS {
            return Ok(());
        }
        let detail = format!(
            "node {to} has reported {} times that it is at sequence {}, and node {node} has repeated its COMMITs each time",
            link.repeats, link.committed
        );
        Err(Violation::new("repeats-are-rare", detail).at(Index(link.committed.0)))
    }

    fn sent_view_change(&mut self, node: NodeId, to: NodeId, sent: &ViewChange) -> CheckResult {
        let link = self.links.entry((node, to)).or_default();
        let received =
            link.status.filter(|status| status.view == sent.view).map_or(0, |status| status.view_changes);
        let position = self.voter_sets.of_view(sent.view).iter().position(|voter| *voter == sent.replica);
        if position.is_none_or(|position| received & (1 << position) == 0) {
            return Ok(());
        }
        link.known += 1;
        if link.known <= MOST_KNOWN {
            return Ok(());
        }
        let detail = format!(
            "node {node} has sent node {to} {} VIEW-CHANGEs that it has reported to have",
            link.known
        );
        Err(Violation::new("repeats-are-rare", detail))
    }

    /// Clears the record of what `node` has sent, because a restarted replica does not remember it either.
    pub(super) fn restarted(&mut self, node: NodeId) {
        self.links.retain(|(sender, _), _| *sender != node);
    }
}
