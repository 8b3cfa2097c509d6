//! Checks the promises of each honest replica: it never contradicts an earlier message, sends nothing before the
//! matching record is durable, and never returns to a view that it has left.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use consensusctl_core::simulation::{CheckResult, Fingerprint, Violation};
use consensusctl_core::{Digest, Encode, Index, Lsn, NodeId};

use crate::message::{Message, PrePrepare, Sequence, Signed, View};
use crate::state::record::Record;

/// What a log record commits a replica to, such as having accepted a PRE-PREPARE. Once the record is durable, the
/// replica must never contradict it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fact {
    /// The replica has accepted this PRE-PREPARE, and may send a matching PREPARE.
    Accepted(View, Sequence, Digest),
    /// The replica has the certificate, and may send a matching COMMIT.
    Prepared(View, Sequence, Digest),
    /// The replica knows that the slot is decided.
    Committed(Sequence, Digest),
    /// The replica has reached this checkpoint, and may send a matching CHECKPOINT.
    Checkpoint(Sequence, Digest),
    /// The replica knows that the checkpoint is stable.
    Stable(Sequence, Digest),
    /// The replica's VIEW-CHANGE, with a fingerprint.
    ViewChange(View, u64),
    /// The replica entered the view with the NEW-VIEW that has this fingerprint.
    NewView(View, u64),
    /// The replica knows the configuration with this first view.
    Members(View, u64),
}

impl Fact {
    /// The fact in a record. `None` for evidence and COMMITs, which are about other replicas.
    pub(super) fn of(record: &Record) -> Option<Self> {
        Some(match record {
            Record::PrePrepare { pre_prepare, .. } => Self::accepted(&pre_prepare.body),
            Record::Prepared(prepared) => {
                Self::Prepared(prepared.view(), prepared.sequence(), prepared.digest())
            }
            Record::Committed { sequence, digest, .. } => Self::Committed(*sequence, *digest),
            Record::Checkpoint(signed) => Self::Checkpoint(signed.body.sequence, signed.body.digest),
            Record::Stable(stable) => Self::Stable(stable.sequence(), stable.digest().unwrap_or_default()),
            Record::ViewChange(signed) => Self::ViewChange(signed.body.view, fingerprint(&signed.body)),
            Record::NewView(signed) => Self::NewView(signed.body.view, fingerprint(&signed.body)),
            Record::Members(next) => {
                Self::Members(View::first_after(next.stable.sequence()), fingerprint(&next.configuration))
            }
            Record::Evidence { .. } | Record::Decision { .. } => return None,
        })
    }

    /// The fact that a replica has accepted this PRE-PREPARE.
    pub(super) fn accepted(pre_prepare: &PrePrepare) -> Self {
        Self::Accepted(pre_prepare.view, pre_prepare.sequence, pre_prepare.digest)
    }

    /// What the fact is about: a tag for its kind, its view and its sequence number. Two different facts with the same
    /// subject contradict each other.
    fn subject(self) -> (u8, View, Sequence) {
        match self {
            Self::Accepted(view, sequence, _) => (1, view, sequence),
            Self::Prepared(view, sequence, _) => (2, view, sequence),
            Self::Committed(sequence, _) => (3, View::ZERO, sequence),
            Self::Checkpoint(sequence, _) => (4, View::ZERO, sequence),
            Self::Stable(sequence, _) => (5, View::ZERO, sequence),
            Self::ViewChange(view, _) => (6, view, Sequence::ZERO),
            Self::NewView(view, _) => (7, view, Sequence::ZERO),
            Self::Members(view, _) => (8, view, Sequence::ZERO),
        }
    }
}

/// The fact that must be durable before `node` sends this message. `None` if the message promises nothing, or if
/// another replica signed it.
fn promise(message: &Message, node: NodeId) -> Option<Fact> {
    let own = |replica: NodeId| replica == node;
    match message {
        Message::PrePrepare { pre_prepare, .. } if own(pre_prepare.body.replica) => {
            Some(Fact::accepted(&pre_prepare.body))
        }
        Message::Prepare(Signed { body, .. }) if own(body.replica) => {
            Some(Fact::Accepted(body.view, body.sequence, body.digest))
        }
        Message::Commit(Signed { body, .. }) if own(body.replica) => {
            Some(Fact::Prepared(body.view, body.sequence, body.digest))
        }
        Message::Checkpoint(signed) if own(signed.body.replica) => {
            Some(Fact::Checkpoint(signed.body.sequence, signed.body.digest))
        }
        Message::ViewChange(signed) if own(signed.body.replica) => {
            Some(Fact::ViewChange(signed.body.view, fingerprint(&signed.body)))
        }
        Message::NewView(signed) if own(signed.body.replica) => {
            Some(Fact::NewView(signed.body.view, fingerprint(&signed.body)))
        }
        _ => None,
    }
}

/// A hash of a statement. Different statements almost certainly have different fingerprints.
fn fingerprint(body: &impl Encode) -> u64 {
    let mut fingerprint = Fingerprint::default();
    fingerprint.bytes(&body.to_bytes());
    fingerprint.value()
}

/// What the invariant checker knows about one replica's log records and sent messages.
#[derive(Debug, Default)]
struct ReplicaFacts {
    /// The facts that were on disk when the replica started, and those that it has written since.
    written: BTreeMap<(u8, View, Sequence), Fact>,
    /// The facts on the replica's disk.
    durable: BTreeSet<Fact>,
    /// The facts that were on a disk that the replica has lost.
    lost: BTreeSet<Fact>,
    /// The newest configuration at the time when the replica lost its disk.
    lost_in: Option<Sequence>,
    pending: VecDeque<(Lsn, Fact)>,
    /// The facts in all messages that the replica has ever sent. Later messages must not contradict them.
    sent: BTreeMap<(u8, View, Sequence), Fact>,
    /// The view that the replica is in or wants to enter, according to its records.
    view: View,
    /// The newest snapshot on the replica's disk.
    snapshot: Sequence,
    /// The digest of the replica's own state at each checkpoint since it started. After a restart, the state may be
    /// correct again.
    states: BTreeMap<Sequence, Digest>,
    /// The checkpoint at which the replica knows that its state differs from that of the others.
    damaged: Option<Sequence>,
}

/// Checks that honest replicas never contradict their earlier messages, and send no vote before its log record is
/// durable.
#[derive(Debug, Default)]
pub(super) struct Promises {
    nodes: BTreeMap<NodeId, ReplicaFacts>,
    /// The replicas that had a memory error. Their CHECKPOINTs may be wrong, and correct later.
    memory_errors: BTreeSet<NodeId>,
}

impl Promises {
    /// The replica's state was damaged in memory.
    pub(super) fn memory_error(&mut self, node: NodeId) {
        self.memory_errors.insert(node);
    }

    /// Whether a replica had a memory error, so that its CHECKPOINTs may be wrong.
    pub(super) fn had_memory_error(&self, node: NodeId) -> bool {
        self.memory_errors.contains(&node)
    }

    /// Records that `node` has written a log record that states `fact`. Returns whether the fact is new.
    pub(super) fn wrote(&mut self, node: NodeId, lsn: Lsn, fact: Fact) -> CheckResult<bool> {
        let had_memory_error = self.had_memory_error(node);
        let state = self.nodes.entry(node).or_default();
        state.pending.push_back((lsn, fact));
        let earlier = state.written.insert(fact.subject(), fact);
        if earlier == Some(fact) {
            return Ok(false);
        }
        if let Some(earlier) = earlier.filter(|_| !(had_memory_error && matches!(fact, Fact::Checkpoint(..))))
        {
            return Err(broken(node, &format!("writes {fact:?} after {earlier:?}")));
        }
        state.check_view(node, fact)?;
        state.compare_states(fact);
        Ok(true)
    }

    /// Checks that a replica does not execute a slot while it knows that its state is corrupt.
    pub(super) fn executes(&self, node: NodeId, index: Index) -> CheckResult {
        match self.nodes.get(&node).and_then(|state| state.damaged) {
            None => Ok(()),
            Some(at) => Err(Violation::new(
                "wrong-state-unused",
                format!("node {node} executes {index}, but knows that its state has been wrong since {at}"),
            )),
        }
    }

    /// The log is durable up to `up_to`. Returns the facts that are durable now and were not before.
    pub(super) fn durable(&mut self, node: NodeId, up_to: Lsn) -> Vec<Fact> {
        let state = self.nodes.entry(node).or_default();
        let mut news = Vec::new();
        while let Some((_, fact)) = state.pending.pop_front_if(|(lsn, _)| *lsn <= up_to) {
            if state.durable.insert(fact) {
                news.push(fact);
            }
        }
        news
    }

    pub(super) fn snapshot(&mut self, node: NodeId, at: Sequence) {
        let state = self.nodes.entry(node).or_default();
        state.snapshot = state.snapshot.max(at);
        state.damaged = state.damaged.filter(|damaged| *damaged > at);
    }

    /// The replica restarts. Records that did not reach the disk are lost.
    pub(super) fn restarted(&mut self, node: NodeId) {
        let state = self.nodes.entry(node).or_default();
        state.pending.clear();
        state.written = state.durable.iter().map(|fact| (fact.subject(), *fact)).collect();
        state.view = state.durable_view();
        state.states.clear();
        state.damaged = None;
    }

    /// Records that the replica has lost its disk. `config_index` identifies the newest configuration at that time.
    pub(super) fn lost(&mut self, node: NodeId, config_index: Sequence) {
        let ReplicaFacts { mut lost, mut durable, sent, .. } = self.nodes.remove(&node).unwrap_or_default();
        lost.append(&mut durable);
        self.nodes.insert(
            node,
            ReplicaFacts { lost, lost_in: Some(config_index), sent, ..ReplicaFacts::default() },
        );
    }

    /// Whether the fact is on the replica's disk, or was before the disk was replaced.
    pub(super) fn holds(&self, node: NodeId, fact: &Fact) -> bool {
        self.nodes.get(&node).is_some_and(|state| state.durable.contains(fact) || state.lost.contains(fact))
    }

    /// The certificates above a checkpoint that the replica has written.
    pub(super) fn certificates_above(
        &self,
        node: NodeId,
        stable: Sequence,
    ) -> impl Iterator<Item = (View, Sequence, Digest)> + '_ {
        let written = self.nodes.get(&node).into_iter().flat_map(|state| state.written.values());
        written.filter_map(move |fact| match fact {
            Fact::Prepared(view, sequence, digest) if *sequence > stable => Some((*view, *sequence, *digest)),
            _ => None,
        })
    }

    /// The highest view on the replica's disk.
    pub(super) fn view(&self, node: NodeId) -> View {
        self.nodes.get(&node).map_or(View::ZERO, ReplicaFacts::durable_view)
    }

    /// Checks that an outgoing message contradicts no earlier message of `node`, and that the log record behind it is
    /// durable.
    pub(super) fn sent(&mut self, node: NodeId, message: &Message) -> CheckResult {
        let Some(fact) = promise(message, node) else { return Ok(()) };
        let had_memory_error = self.had_memory_error(node);
        // The log has the COMMITs that have decided a slot. To pass them on is not a vote.
        let is_passed_on =
            matches!(fact, Fact::Prepared(_, at, digest) if self.holds(node, &Fact::Committed(at, digest)));
        let state = self.nodes.entry(node).or_default();
        if let Fact::Accepted(view, ..) | Fact::Prepared(view, ..) | Fact::ViewChange(view, _) = fact
            && state.lost_in.is_some_and(|config_index| view.config_index() <= config_index)
        {
            if is_passed_on && state.lost.contains(&fact) {
                return Ok(());
            }
            let detail =
                format!("node {node} sends {fact:?}, but has forgotten what it promised to these members");
            return Err(Violation::new("spent-keys-are-unused", detail));
        }
        // A PREPARE and a PRE-PREPARE for the same slot have the same subject, because no replica sends both.
        let earlier = *state.sent.entry(fact.subject()).or_insert(fact);
        if earlier != fact && !(had_memory_error && matches!(fact, Fact::Checkpoint(..))) {
            return Err(broken(node, &format!("sends {fact:?} after {earlier:?}")));
        }
        if !state.durable.contains(&fact) {
            return Err(broken(node, &format!("sends {fact:?}, which is not on its disk")));
        }
        if let Fact::Checkpoint(sequence, _) = fact {
            return state.check_checkpoint(node, sequence);
        }
        Ok(())
    }
}

impl ReplicaFacts {
    /// Checks that the replica's view never decreases, and that it accepts and prepares nothing in a view that it has
    /// left.
    fn check_view(&mut self, node: NodeId, fact: Fact) -> CheckResult {
        match fact {
            Fact::Accepted(view, ..) | Fact::Prepared(view, ..) if view < self.view => {
                Err(broken(node, &format!("writes {fact:?}, but is in view {}", self.view)))
            }
            Fact::ViewChange(view, _) | Fact::NewView(view, _) if view < self.view => Err(Violation::new(
                "views-monotonic",
                format!("node {node} goes from view {} back to {view}", self.view),
            )),
            Fact::ViewChange(view, _) | Fact::NewView(view, _) => {
                self.view = view;
                Ok(())
            }
            Fact::Members(view, _) => {
                self.view = view.max(self.view);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Compares the replica's own state with the stable one, once both are known.
    fn compare_states(&mut self, fact: Fact) {
        match fact {
            Fact::Checkpoint(at, own) => drop(self.states.insert(at, own)),
            Fact::Stable(at, stable) if self.states.get(&at).is_some_and(|own| *own != stable) => {
                self.damaged = Some(at);
            }
            _ => {}
        }
    }

    /// A replica that sends a CHECKPOINT must be able to rebuild the state from its disk: from the log, or from a
    /// snapshot.
    fn check_checkpoint(&self, node: NodeId, sequence: Sequence) -> CheckResult {
        let first = Fact::Committed(sequence, Digest([0; 32]));
        let next = self.durable.range(first..).next();
        let logged = matches!(next, Some(Fact::Committed(at, _)) if *at == sequence);
        if logged || self.snapshot >= sequence {
            return Ok(());
        }
        Err(broken(node, &format!("signs the state at {sequence}, but cannot rebuild it from its disk")))
    }

    fn durable_view(&self) -> View {
        let views = self.durable.iter().map(|fact| match fact {
            Fact::ViewChange(view, _) | Fact::NewView(view, _) | Fact::Members(view, _) => *view,
            _ => View::ZERO,
        });
        views.max().unwrap_or_default()
    }
}

fn broken(node: NodeId, what: &str) -> Violation {
    Violation::new("promises-kept", format!("node {node} {what}"))
}
