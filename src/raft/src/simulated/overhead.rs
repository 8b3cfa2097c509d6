//! Checks that a leader does not send the same things again and again, even if everything turns out right in the end.

use std::collections::{BTreeMap, VecDeque};

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{DataId, Index, NodeId, VecMap};

use crate::message::{AppendEntries, AppendOutcome, Body, InstallOutcome, InstallSnapshotResponse, Message};
use crate::options::Options;
use crate::storage::record::{Entry, Term};

/// How many times a leader may resend the same entries or snapshot piece without a response from the follower.
///
/// A few repeats are allowed because messages can wait for the leader's disk. A response that justifies them may
/// therefore have arrived before they leave.
const MOST_REPEATS: u32 = 10;

/// How many times a leader may lower a follower's next index before it must have found where their logs match.
///
/// Each time, the leader skips at least one term (§5.3), and few terms begin while a follower is away.
const MOST_STEPS: u32 = 20;

/// What each leader has sent to each follower, and what the follower has answered.
#[derive(Debug, Default)]
pub(super) struct Overhead {
    /// Each leader's links to its followers, by the position of the leader's id.
    links: Vec<VecMap<NodeId, LinkState>>,
    /// The number of simulation steps that leaders have taken so far. Used to tell whether two messages were sent in
    /// the same step.
    leader_steps: u64,
}

/// The replication traffic between one leader and one follower in one term.
#[derive(Debug, Default)]
struct LinkState {
    term: Term,
    /// The id of the follower's data directory. A new id means that the follower has lost data, and resets this state.
    data: Option<DataId>,
    /// The highest index that the follower has confirmed.
    matched: Index,
    /// The last index and the size in bytes of each unacknowledged message with entries. Cleared when a message does
    /// not continue the previous one.
    unanswered: VecDeque<(Index, usize)>,
    /// The highest index sent since the follower's last answer.
    sent: Index,
    /// The `prev_index` of the last message that carried entries.
    began: Index,
    /// How many times the leader has resent entries since the follower last responded.
    repeats: u32,
    /// The simulation step in which the leader's last resend was counted in `repeats`.
    ///
    /// At most one resend is counted per step, because messages that waited for the leader's disk are all released
    /// together.
    last_repeat: u64,
    /// How many times each piece of a snapshot was sent since the last answer.
    pieces: BTreeMap<(Index, u32), u32>,
    /// Whether the follower has reported a full disk. If so, the leader sends it one entry with each heartbeat.
    full: bool,
    /// The index at which the leader last assumed that the follower's log matches its own.
    assumed: Index,
    /// How many times the leader has lowered `prev_index` since the follower last confirmed that the logs match.
    steps: u32,
    /// The simulation step in which the leader last lowered `prev_index`. This is counted at most once per step.
    last_step: u64,
}

impl Overhead {
    pub(super) fn new(nodes: &[NodeId]) -> Self {
        Self { links: nodes.iter().map(|_| VecMap::new()).collect(), leader_steps: 0 }
    }

    /// The state of the link from a leader to a follower; `None` for a late message of an earlier term.
    fn link(&mut self, leader: NodeId, follower: NodeId, term: Term) -> Option<&mut LinkState> {
        let link = self.links[leader.position()].entry(follower).or_default();
        if link.term < term {
            *link = LinkState { term, ..LinkState::default() };
        }
        (link.term == term).then_some(link)
    }

    /// Forgets what a node knew as a leader, because the node has lost its data.
    pub(super) fn forget(&mut self, node: NodeId) {
        self.links[node.position()].clear();
    }

    pub(super) fn sent(&mut self, node: NodeId, to: NodeId, message: &Message) -> CheckResult {
        let wrong = match &message.body {
            Body::AppendEntries(append) => {
                let step = self.leader_steps;
                self.link(node, to, message.term).and_then(|link| link.append(append, step))
            }
            Body::InstallSnapshot(piece) => {
                let link = self.link(node, to, message.term);
                link.and_then(|link| link.piece(piece.meta.index, piece.number))
            }
            _ => None,
        };
        wrong.map_or(Ok(()), |(invariant, what)| {
            Err(Violation::new(invariant, format!("leader {node} sends node {to} {what}")))
        })
    }

    /// Notes that a message has arrived at `node`.
    pub(super) fn arrived(&mut self, node: NodeId, from: NodeId, message: &Message) {
        match &message.body {
            Body::AppendEntriesResponse(response) => {
                if let Some(link) =
                    self.link(node, from, message.term).filter(|link| link.data <= Some(response.data))
                {
                    if link.data.is_some_and(|data| data != response.data) {
                        *link = LinkState { term: message.term, ..LinkState::default() };
                    }
                    link.data = Some(response.data);
                    link.answered(response.outcome);
                }
            }
            Body::InstallSnapshotResponse(response) => {
                if let Some(link) = self.link(node, from, message.term) {
                    link.installs(response);
                }
            }
            _ => {}
        }
    }

    /// The highest index that a follower has confirmed to this leader in its term.
    pub(super) fn confirmed(&self, leader: NodeId, follower: NodeId, term: Term) -> Index {
        let link = self.links[leader.position()].get(&follower).filter(|link| link.term == term);
        link.map_or(Index::ZERO, |link| link.matched)
    }

    /// Checks after a leader's simulation step that its unacknowledged messages to each follower are within the
    /// in-flight limits.
    pub(super) fn windows(&mut self, node: NodeId, options: &Options) -> CheckResult {
        self.leader_steps += 1;
        for (to, link) in &self.links[node.position()] {
            let count = link.unanswered.len();
            // Another message may be sent as long as those before it do not fill the window.
            let before: usize = link.unanswered.iter().rev().skip(1).map(|(_, bytes)| bytes).sum();
            if count > options.max_inflight_messages || before >= options.max_inflight_bytes {
                let detail = format!(
                    "{count} messages from leader {node} to node {to} are unanswered, with {before} bytes of entries \
                     before the last one, but the limits are {} messages and {} bytes",
                    options.max_inflight_messages, options.max_inflight_bytes
                );
                return Err(Violation::new("messages-under-way-are-bounded", detail));
            }
        }
        Ok(())
    }
}

impl LinkState {
    /// Records an `AppendEntries` from the leader. If it violates an invariant, returns the invariant's name and a
    /// description.
    fn append(&mut self, append: &AppendEntries, step: u64) -> Option<(&'static str, String)> {
        let prev = append.prev_index;
        if prev < self.assumed && step != self.last_step {
            self.steps += 1;
            self.last_step = step;
        }
        self.assumed = prev;
        if self.steps > MOST_STEPS {
            let what = format!("entries from earlier and earlier positions, now after {prev}");
            return Some(("refusals-end", what));
        }
        let last = append.entries.last()?.index;
        if prev < self.sent && prev <= self.began && !self.full && step != self.last_repeat {
            self.repeats += 1;
            self.last_repeat = step;
        }
        self.began = prev;
        if self.repeats > MOST_REPEATS {
            let what = format!("the entries after {prev} again and again, but gets no answer");
            return Some(("repeats-follow-answers", what));
        }
        self.sent = self.sent.max(last);
        if last <= self.matched {
            return None; // The answer was faster than this message, which waited for the leader's own disk.
        }
        // A leader that does not know where the logs match sends from the same position again.
        if self.unanswered.back().is_some_and(|(last, _)| *last != prev) {
            self.unanswered.clear();
        }
        self.unanswered.push_back((last, append.entries.iter().map(Entry::size).sum()));
        None
    }

    /// Records that the leader sends a snapshot piece. If the piece was repeated too often, returns the violated
    /// invariant's name and a description.
    fn piece(&mut self, index: Index, number: u32) -> Option<(&'static str, String)> {
        self.unanswered.clear();
        let times = self.pieces.entry((index, number)).or_default();
        *times += 1;
        (*times > MOST_REPEATS + 1).then(|| {
            let what = format!("piece {number} of snapshot {index} again and again, but gets no answer");
            ("repeats-follow-answers", what)
        })
    }

    /// Resets the retransmission counts, because the follower has responded.
    fn heard(&mut self) {
        self.sent = Index::ZERO;
        self.repeats = 0;
        self.pieces.clear();
    }

    fn installs(&mut self, response: &InstallSnapshotResponse) {
        self.heard();
        if response.outcome == InstallOutcome::Done {
            self.matched = self.matched.max(response.index);
        }
    }

    fn answered(&mut self, outcome: AppendOutcome) {
        if outcome != AppendOutcome::Receiving {
            self.heard();
        }
        match outcome {
            AppendOutcome::Matched(index) => {
                self.steps = 0;
                if index > self.matched {
                    self.matched = index;
                    self.full = false;
                }
                while self.unanswered.pop_front_if(|(last, _)| *last <= index).is_some() {}
            }
            AppendOutcome::Conflict { .. } => self.unanswered.clear(),
            AppendOutcome::Receiving => {}
            AppendOutcome::Full => {
                self.unanswered.clear();
                self.full = true;
            }
        }
    }
}
