//! The plain schedule, and the deviations from it.
//!
//! In the plain schedule, the first node that has something to do takes its next message, or syncs if it has none. When
//! nothing is left, the cluster is *at rest*, and the script takes its next line. Until then, a deviation concerns
//! only the next step or its node. This keeps the search small, but some runs need more deviations than they otherwise
//! would.

use consensusctl_core::{Index, NodeId};

use super::cases::{Case, Choice, TWIN};
use super::cluster::{NodeAction, Place};

/// The largest number of places in a case.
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

/// A step that the node at a place can take.
pub(super) type EnabledStep = (Place, Stimulus);

/// The state of the whole cluster.
#[derive(Clone, Debug, Default, Hash)]
pub(super) struct ClusterState {
    /// The fingerprint of each node.
    pub(super) nodes: [u64; MAX_PLACES],
    /// What was committed when the last read began.
    pub(super) read_floor: Index,
    /// The messages and syncs that are under way, in the order of the plain schedule.
    queue: Vec<EnabledStep>,
    /// The steps that are held back, sorted.
    delayed: Vec<EnabledStep>,
    isolated: Option<Place>,
    /// A bit for each place that talks to the second twin, as in [`Choice::Split`].
    split: u8,
    /// The next line of the script.
    line: usize,
}

/// A transition from one state of the cluster to another.
#[derive(Clone, Copy, Debug)]
pub(super) enum Move {
    /// The first step in the queue.
    Next(EnabledStep),
    /// The next line of the script. It is a deviation unless the cluster is at rest.
    Line(Choice),
    /// A step that was held back. It is possible whenever the cluster is at rest, and need never come.
    Release(EnabledStep),
    /// The end of an isolation. It is possible whenever the cluster is at rest, and need never come.
    Heal,
    /// A deviation: the first step in the queue is held back. This stands for loss and reordering, and for a stalled
    /// disk.
    Delay(EnabledStep),
    /// A deviation: the first message in the queue arrives, and a copy of it is held back.
    Duplicate(EnabledStep),
    /// A deviation: all messages from and to this place are lost.
    Isolate(Place),
    /// A deviation: a timer expires that the script does not name.
    Timer(Place),
}

impl ClusterState {
    /// All moves, and whether each is a deviation.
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

    /// Makes a move. Returns the step that a node takes in it, if any.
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

    /// Adds a step to the queue. The queue is sorted by link, and each link keeps its order.
    fn enqueue(&mut self, step: EnabledStep) {
        let link = |(to, stimulus): EnabledStep| match stimulus {
            Stimulus::Message { from, .. } => (to, from),
            Stimulus::Action(_) => (to, MAX_PLACES),
        };
        self.queue.insert(self.queue.partition_point(|other| link(*other) <= link(step)), step);
    }
}

/// Whether a step is a message from or to this place.
fn crosses((to, stimulus): EnabledStep, place: Place) -> bool {
    matches!(stimulus, Stimulus::Message { from, .. } if from == place || to == place)
}
