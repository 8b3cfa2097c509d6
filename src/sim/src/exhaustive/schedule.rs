//! The plain schedule, and the deviations from it.
//!
//! In the plain schedule, the first node that has something to do takes its next message, or syncs if it has none. When
//! nothing is left, the cluster is *at rest*, and the script takes its next line. Until then, a deviation concerns
//! only the next step or its node. This keeps the search small, but some runs need more deviations than they otherwise
//! would.

use consensusctl_core::{Index, NodeId};

use super::cases::{Case, Choice, TWIN};
use super::cluster::{NodeAction, Place};

/// The maximum number of nodes in a test case, counting both copies of a node that runs twice.
const MAX_PLACES: usize = TWIN + 1;

/// The cause of a node's step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Stimulus {
    /// A message arrives. The search identifies each distinct message by a number.
    Message {
        from: Place,
        number: usize,
    },
    Action(NodeAction),
}

/// A step that the exhaustive search can take next: a node, and the input for that node to handle.
pub(super) type EnabledStep = (Place, Stimulus);

/// The state of the whole cluster.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct ClusterState {
    /// The fingerprint of each node.
    pub(super) nodes: [u64; MAX_PLACES],
    /// The highest committed index when the latest read began. The read must not be served at a lower index.
    pub(super) read_floor: Index,
    /// The pending message deliveries and disk syncs, in the order in which they happen by default.
    queue: Vec<EnabledStep>,
    /// The steps that are held back, sorted.
    delayed: Vec<EnabledStep>,
    isolated: Option<Place>,
    /// A bit mask of the nodes that talk to the second copy of the Byzantine node. See [`Choice::Split`].
    split: u8,
    /// The index of the next line to execute in the script of the test case being explored.
    line: usize,
}

/// A transition from one state of the cluster to another.
#[derive(Clone, Copy, Debug)]
pub(super) enum Move {
    /// Takes the first pending step, as the default schedule does.
    Next(EnabledStep),
    /// Runs the next line of the script. This counts as a deviation from the default schedule if steps are still
    /// queued.
    Line(Choice),
    /// Takes a step that was held back earlier. This move is optional, and is possible only while no step is queued.
    Release(EnabledStep),
    /// Reconnects the isolated node. This move is optional, and is possible only while no step is queued.
    Heal,
    /// Holds back the first queued step. This deviation from the default schedule models a lost or reordered message,
    /// or a stalled disk.
    Delay(EnabledStep),
    /// Delivers the first queued message, and holds back a copy for later. This deviates from the default schedule.
    Duplicate(EnabledStep),
    /// Cuts a node off, so that all messages from and to it are lost. This deviates from the default schedule.
    Isolate(Place),
    /// Fires a node's timer although the script does not ask for it. This deviates from the default schedule.
    Timer(Place),
}

impl ClusterState {
    /// The moves that are possible in this state, each paired with whether it deviates from the default schedule.
    pub(super) fn moves(&self, case: &Case) -> Vec<(Move, bool)> {
        let line = case.script.get(self.line).into_iter().flatten().copied();
        let isolate = |place| self.isolated.is_none().then_some((Move::Isolate(place), true));
        let mut moves = Vec::new();
        let Some(&next @ (place, stimulus)) = self.queue.first() else {
            moves.extend(line.map(|choice| (Move::Line(choice), false)));
            moves.extend(self.delayed.iter().map(|step| (Move::Release(*step), false)));
            moves.extend(self.isolated.map(|_| (Move::Heal, false)));
            for place in 0..case.nodes.len() {
                moves.extend(isolate(place).into_iter().chain([(Move::Timer(place), true)]));
            }
            return moves;
        };
        moves.extend([(Move::Next(next), false), (Move::Delay(next), true), (Move::Timer(place), true)]);
        let here = line.filter(|choice| !matches!(choice, Choice::At(other, _) if *other != place));
        moves.extend(here.map(|choice| (Move::Line(choice), true)));
        if let Stimulus::Message { from, .. } = stimulus {
            moves.push((Move::Duplicate(next), true));
            moves.extend([from, place].into_iter().filter_map(isolate));
        }
        moves
    }

    /// Applies a scheduling decision of the exhaustive search. Returns the step that a node must take as a result, if
    /// any.
    pub(super) fn make(&mut self, chosen: Move) -> Option<EnabledStep> {
        if let Move::Delay(step) | Move::Duplicate(step) = chosen {
            self.delayed.insert(self.delayed.partition_point(|other| *other < step), step);
        }
        match chosen {
            Move::Next(_) | Move::Duplicate(_) => return Some(self.queue.remove(0)),
            Move::Delay(_) => drop(self.queue.remove(0)),
            Move::Release(step) => {
                return Some(self.delayed.remove(self.delayed.partition_point(|other| *other < step)));
            }
            Move::Timer(place) => return Some((place, Stimulus::Action(NodeAction::Timer))),
            Move::Heal => self.isolated = None,
            Move::Isolate(place) => {
                self.isolated = Some(place);
                self.queue.retain(|step| !crosses(*step, place));
            }
            Move::Line(choice) => {
                self.line += 1;
                match choice {
                    Choice::At(place, action) => return Some((place, Stimulus::Action(action))),
                    Choice::Split(split) => self.split = split,
                }
            }
        }
        None
    }

    /// Queues a message, unless it cannot reach its receiver.
    pub(super) fn send(&mut self, case: &Case, from: Place, to: NodeId, number: usize) {
        let twin_of = |place: Place| if self.split & (1 << place) == 0 { 0 } else { TWIN };
        let to = match case.nodes.iter().position(|id| *id == to) {
            Some(0) => twin_of(from),
            Some(to) if case.nodes[from] != case.nodes[0] || twin_of(to) == from => to,
            _ => return,
        };
        let step = (to, Stimulus::Message { from, number });
        if !self.isolated.is_some_and(|place| crosses(step, place)) {
            self.enqueue(step);
        }
    }

    /// Ensures that the node at `place` has one sync under way if `is_needed`, and none otherwise.
    pub(super) fn set_sync(&mut self, place: Place, is_needed: bool) {
        let sync = (place, Stimulus::Action(NodeAction::Sync));
        if !is_needed {
            self.queue.retain(|step| *step != sync);
            self.delayed.retain(|step| *step != sync);
        } else if !self.queue.contains(&sync) && !self.delayed.contains(&sync) {
            self.enqueue(sync);
        }
    }

    /// Inserts `step` into the queue, which is sorted by receiver and sender. Steps with the same pair stay in FIFO
    /// order.
    fn enqueue(&mut self, step: EnabledStep) {
        let link = |(to, stimulus): EnabledStep| match stimulus {
            Stimulus::Message { from, .. } => (to, from),
            Stimulus::Action(_) => (to, MAX_PLACES),
        };
        self.queue.insert(self.queue.partition_point(|other| link(*other) <= link(step)), step);
    }
}

/// Returns whether the step delivers a message whose sender or receiver is `place`.
fn crosses((to, stimulus): EnabledStep, place: Place) -> bool {
    matches!(stimulus, Stimulus::Message { from, .. } if from == place || to == place)
}
