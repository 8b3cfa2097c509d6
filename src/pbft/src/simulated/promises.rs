//! Checks the promises of each honest replica: it never contradicts an earlier message, sends nothing before the
//! matching record is durable, and never returns to a view that it has left.

use std::collections::{BTreeSet, VecDeque};

use consensusctl_core::simulation::{CheckResult, Fingerprint, Violation};
use consensusctl_core::{Digest, Encode, Index, Lsn, NodeId, VecMap};

use crate::message::{Message, PrePrepare, Sequence, Signed, View};
use crate::state::record::Record;

/// What a log record commits a replica to, such as having accepted a PRE-PREPARE. Once the record is durable, the
/// replica must never contradict it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Promise {
    /// The replica has accepted this PRE-PREPARE, and may send a matching PREPARE.
    Accepted(View, Sequence, Digest),
    /// The replica has a prepared certificate for this view, sequence number and digest, so it may send a matching
    /// COMMIT.
    Prepared(View, Sequence, Digest),
    /// The replica knows that the slot is decided.
    Committed(Sequence, Digest),
    /// The replica has reached this checkpoint, and may send a matching CHECKPOINT.
    Checkpoint(Sequence, Digest),
    /// The replica has recorded that the checkpoint with this sequence number and digest is stable.
    Stable(Sequence, Digest),
    /// The replica has logged a VIEW-CHANGE for this view. The `u64` is a fingerprint of the message.
    ViewChange(View, u64),
    /// The replica entered the view with the NEW-VIEW that has this fingerprint.
    NewView(View, u64),
    /// The replica has logged a new membership configuration. The fields are the configuration's first view and its
    /// fingerprint.
    Members(View, u64),
}

impl Promise {
    /// The promise in a record. `None` for evidence and COMMITs, which are about other replicas, and for copies of
    /// configurations.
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
            Record::Evidence { .. } | Record::Decision { .. } | Record::MembersCopy(_) => return None,
        })
    }

    /// The promise that a replica has accepted this PRE-PREPARE.
    pub(super) fn accepted(pre_prepare: &PrePrepare) -> Self {
        Self::Accepted(pre_prepare.view, pre_prepare.sequence, pre_prepare.digest)
    }

    /// What the promise is about: the number of its kind, and its view and sequence number. Two different promises with
    /// the same subject contradict each other.
    fn subject(self) -> (usize, (View, Sequence)) {
        match self {
            Self::Accepted(view, sequence, _) => (0, (view, sequence)),
            Self::Prepared(view, sequence, _) => (1, (view, sequence)),
            Self::Committed(sequence, _) => (2, (View::ZERO, sequence)),
            Self::Checkpoint(sequence, _) => (3, (View::ZERO, sequence)),
            Self::Stable(sequence, _) => (4, (View::ZERO, sequence)),
            Self::ViewChange(view, _) => (5, (view, Sequence::ZERO)),
            Self::NewView(view, _) => (6, (view, Sequence::ZERO)),
            Self::Members(view, _) => (7, (view, Sequence::ZERO)),
        }
    }

    fn kind(self) -> usize {
        self.subject().0
    }
}

/// The number of kinds of promises. The promises of one kind mostly ascend, so each kind has its own [`VecMap`].
const KINDS: usize = 8;

/// One promise for each subject.
#[derive(Debug, Default)]
struct BySubject([VecMap<(View, Sequence), Promise>; KINDS]);

impl BySubject {
    /// Stores `promise`, and returns the previous promise with the same subject.
    fn replace(&mut self, promise: Promise) -> Option<Promise> {
        let (kind, place) = promise.subject();
        self.0[kind].insert(place, promise)
    }

    /// Returns the promise with the subject of `promise`. A new subject gets `promise`.
    fn get_or_insert(&mut self, promise: Promise) -> Promise {
        let (kind, place) = promise.subject();
        *self.0[kind].entry(place).or_insert(promise)
    }
}

/// A set of promises, which may contradict each other.
#[derive(Debug, Default)]
struct PromiseSet([VecMap<Promise, ()>; KINDS]);

impl PromiseSet {
    /// Adds a promise, and returns whether the promise is new.
    fn insert(&mut self, promise: Promise) -> bool {
        self.0[promise.kind()].insert(promise, ()).is_none()
    }

    fn contains(&self, promise: &Promise) -> bool {
        self.0[promise.kind()].contains_key(promise)
    }

    /// The lowest promise of the kind of `first` that is not below `first`.
    fn at_or_after(&self, first: Promise) -> Option<&Promise> {
        self.0[first.kind()].range(first..).next().map(|(promise, ())| promise)
    }

    fn iter(&self) -> impl Iterator<Item = &Promise> {
        self.0.iter().flat_map(VecMap::keys)
    }
}

/// The promise that must be durable before `node` sends this message. `None` if the message promises nothing, or if
/// another replica signed it.
fn promise_in(message: &Message, node: NodeId) -> Option<Promise> {
    let own = |replica: NodeId| replica == node;
    match message {
        Message::PrePrepare { pre_prepare, .. } if own(pre_prepare.body.replica) => {
            Some(Promise::accepted(&pre_prepare.body))
        }
        Message::Prepare(Signed { body, .. }) if own(body.replica) => {
            Some(Promise::Accepted(body.view, body.sequence, body.digest))
        }
        Message::Commit(Signed { body, .. }) if own(body.replica) => {
            Some(Promise::Prepared(body.view, body.sequence, body.digest))
        }
        Message::Checkpoint(signed) if own(signed.body.replica) => {
            Some(Promise::Checkpoint(signed.body.sequence, signed.body.digest))
        }
        Message::ViewChange(signed) if own(signed.body.replica) => {
            Some(Promise::ViewChange(signed.body.view, fingerprint(&signed.body)))
        }
        Message::NewView(signed) if own(signed.body.replica) => {
            Some(Promise::NewView(signed.body.view, fingerprint(&signed.body)))
        }
        _ => None,
    }
}

/// A hash of a statement. Different statements almost certainly have different fingerprints.
pub(super) fn fingerprint(body: &impl Encode) -> u64 {
    let mut fingerprint = Fingerprint::default();
    fingerprint.bytes(&body.to_bytes());
    fingerprint.value()
}

/// What the invariant checker knows about one replica's log records and sent messages.
#[derive(Debug, Default)]
struct ReplicaFacts {
    /// The promises (log records that permit the replica to send a message) that it found on disk at startup or has
    /// written since.
    written: BySubject,
    /// The promises that the replica must never contradict, because their log records are durable.
    durable: PromiseSet,
    /// The promises that were durable on the replica's disk before that disk was lost.
    lost: PromiseSet,
    /// The newest configuration at the time when the replica lost its disk.
    lost_in: Option<Sequence>,
    pending: VecDeque<(Lsn, Promise)>,
    /// Everything that the replica has committed itself to in the messages it has sent, such as having accepted a
    /// PRE-PREPARE.
    ///
    /// Its later messages must not contradict any of this.
    sent: BySubject,
    /// The promise in the last message that was checked.
    last_sent: Option<Promise>,
    /// The view that the replica is in or wants to enter, according to its records.
    view: View,
    /// The newest snapshot on the replica's disk.
    snapshot: Sequence,
    /// The digest of the replica's own state at each checkpoint.
    ///
    /// The map is cleared on restart, because a state that was wrong may then be correct again.
    states: VecMap<Sequence, Digest>,
    /// The checkpoint at which the replica knows that its state differs from that of the others.
    damaged: Option<Sequence>,
}

/// Checks that honest replicas never contradict their earlier messages, and send no vote before its log record is
/// durable.
#[derive(Debug, Default)]
pub(super) struct Promises {
    nodes: VecMap<NodeId, ReplicaFacts>,
    /// The replicas whose state was corrupted in memory. Such a replica may send a wrong CHECKPOINT, and a correct one
    /// later.
    memory_errors: BTreeSet<NodeId>,
}

impl Promises {
    /// Records that the in-memory state of `node` was corrupted.
    pub(super) fn memory_error(&mut self, node: NodeId) {
        self.memory_errors.insert(node);
    }

    /// Whether a replica had a memory error, so that its CHECKPOINTs may be wrong.
    pub(super) fn had_memory_error(&self, node: NodeId) -> bool {
        self.memory_errors.contains(&node)
    }

    /// Records that `node` has written a log record that states `promise`. Returns whether the promise is new.
    pub(super) fn wrote(&mut self, node: NodeId, lsn: Lsn, promise: Promise) -> CheckResult<bool> {
        let had_memory_error = self.had_memory_error(node);
        let state = self.nodes.entry(node).or_default();
        state.pending.push_back((lsn, promise));
        let earlier = state.written.replace(promise);
        if earlier == Some(promise) {
            return Ok(false);
        }
        if let Some(earlier) =
            earlier.filter(|_| !(had_memory_error && matches!(promise, Promise::Checkpoint(..))))
        {
            return Err(broken(node, &format!("writes {promise:?} after {earlier:?}")));
        }
        state.check_view(node, promise)?;
        state.compare_states(promise);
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

    /// Records that the log of `node` is durable up to `up_to`. Returns the promises that have become durable as a
    /// result.
    pub(super) fn durable(&mut self, node: NodeId, up_to: Lsn) -> Vec<Promise> {
        let state = self.nodes.entry(node).or_default();
        let mut news = Vec::new();
        while let Some((_, promise)) = state.pending.pop_front_if(|(lsn, _)| *lsn <= up_to) {
            if state.durable.insert(promise) {
                news.push(promise);
            }
        }
        news
    }

    pub(super) fn snapshot(&mut self, node: NodeId, at: Sequence) {
        let state = self.nodes.entry(node).or_default();
        state.snapshot = state.snapshot.max(at);
        state.damaged = state.damaged.filter(|damaged| *damaged > at);
    }

    /// Records that `node` has restarted, and forgets its log records that had not reached the disk.
    pub(super) fn restarted(&mut self, node: NodeId) {
        let state = self.nodes.entry(node).or_default();
        state.pending.clear();
        state.written = BySubject::default();
        for promise in state.durable.iter() {
            state.written.replace(*promise);
        }
        state.view = state.durable_view();
        state.states.clear();
        state.damaged = None;
    }

    /// Records that the replica has lost its disk. `config_index` identifies the newest configuration at that time.
    pub(super) fn lost(&mut self, node: NodeId, config_index: Sequence) {
        let ReplicaFacts { mut lost, durable, sent, .. } = self.nodes.remove(&node).unwrap_or_default();
        for promise in durable.iter() {
            lost.insert(*promise);
        }
        self.nodes.insert(
            node,
            ReplicaFacts { lost, lost_in: Some(config_index), sent, ..ReplicaFacts::default() },
        );
    }

    /// Returns whether `node` has durably recorded `promise`, even if the record was later lost in a disk replacement.
    pub(super) fn holds(&self, node: NodeId, promise: &Promise) -> bool {
        self.nodes.get(&node).is_some_and(|state| state.holds(promise))
    }

    /// Returns the view, sequence number and digest of each prepared certificate that `node` has logged for a slot
    /// after `stable`.
    pub(super) fn certificates_above(
        &self,
        node: NodeId,
        stable: Sequence,
    ) -> impl Iterator<Item = (View, Sequence, Digest)> + '_ {
        let kind = Promise::Prepared(View::ZERO, Sequence::ZERO, Digest::default()).kind();
        let written = self.nodes.get(&node).into_iter().flat_map(move |state| state.written.0[kind].values());
        written.filter_map(move |promise| match promise {
            Promise::Prepared(view, sequence, digest) if *sequence > stable => {
                Some((*view, *sequence, *digest))
            }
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
        let Some(promise) = promise_in(message, node) else { return Ok(()) };
        let had_memory_error = self.had_memory_error(node);
        let state = self.nodes.entry(node).or_default();
        // A broadcast sends the same promise to one peer after another.
        if state.last_sent.replace(promise) == Some(promise) {
            return Ok(());
        }
        if let Promise::Accepted(view, ..) | Promise::Prepared(view, ..) | Promise::ViewChange(view, _) =
            promise
            && state.lost_in.is_some_and(|config_index| view.config_index() <= config_index)
        {
            // The log has the COMMITs that have decided a slot. To pass them on is not a vote.
            let is_passed_on = match promise {
                Promise::Prepared(_, at, digest) => state.holds(&Promise::Committed(at, digest)),
                _ => false,
            };
            if is_passed_on && state.lost.contains(&promise) {
                return Ok(());
            }
            let detail =
                format!("node {node} sends {promise:?}, but has forgotten what it promised to these members");
            return Err(Violation::new("spent-keys-are-unused", detail));
        }
        // A PREPARE and a PRE-PREPARE for the same slot have the same subject, because no replica sends both.
        let earlier = state.sent.get_or_insert(promise);
        if earlier != promise && !(had_memory_error && matches!(promise, Promise::Checkpoint(..))) {
            return Err(broken(node, &format!("sends {promise:?} after {earlier:?}")));
        }
        if !state.durable.contains(&promise) {
            return Err(broken(node, &format!("sends {promise:?}, which is not on its disk")));
        }
        if let Promise::Checkpoint(sequence, _) = promise {
            return state.check_checkpoint(node, sequence);
        }
        Ok(())
    }
}

impl ReplicaFacts {
    fn holds(&self, promise: &Promise) -> bool {
        self.durable.contains(promise) || self.lost.contains(promise)
    }

    /// Checks that the replica's view never decreases, and that it accepts and prepares nothing in a view that it has
    /// left.
    fn check_view(&mut self, node: NodeId, promise: Promise) -> CheckResult {
        match promise {
            Promise::Accepted(view, ..) | Promise::Prepared(view, ..) if view < self.view => {
                Err(broken(node, &format!("writes {promise:?}, but is in view {}", self.view)))
            }
            Promise::ViewChange(view, _) | Promise::NewView(view, _) if view < self.view => {
                Err(Violation::new(
                    "views-monotonic",
                    format!("node {node} goes from view {} back to {view}", self.view),
                ))
            }
            Promise::ViewChange(view, _) | Promise::NewView(view, _) => {
                self.view = view;
                Ok(())
            }
            Promise::Members(view, _) => {
                self.view = view.max(self.view);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Tracks the replica's checkpoint digests, and marks the replica as damaged if a stable checkpoint contradicts one
    /// of them.
    fn compare_states(&mut self, promise: Promise) {
        match promise {
            Promise::Checkpoint(at, own) => drop(self.states.insert(at, own)),
            Promise::Stable(at, stable) if self.states.get(&at).is_some_and(|own| *own != stable) => {
                self.damaged = Some(at);
            }
            _ => {}
        }
    }

    /// Checks that a replica which sends a CHECKPOINT for `sequence` could rebuild that state from its durable log or
    /// snapshot.
    fn check_checkpoint(&self, node: NodeId, sequence: Sequence) -> CheckResult {
        let first = Promise::Committed(sequence, Digest([0; 32]));
        let next = self.durable.at_or_after(first);
        let logged = matches!(next, Some(Promise::Committed(at, _)) if *at == sequence);
        if logged || self.snapshot >= sequence {
            return Ok(());
        }
        Err(broken(node, &format!("signs the state at {sequence}, but cannot rebuild it from its disk")))
    }

    fn durable_view(&self) -> View {
        let views = self.durable.iter().map(|promise| match promise {
            Promise::ViewChange(view, _) | Promise::NewView(view, _) | Promise::Members(view, _) => *view,
            _ => View::ZERO,
        });
        views.max().unwrap_or_default()
    }
}

fn broken(node: NodeId, what: &str) -> Violation {
    Violation::new("promises-kept", format!("node {node} {what}"))
}
