//! [`Search`]: depth-first, with one more deviation in each round.
//!
//! Nodes cannot be cloned, and need not be: there are far fewer steps of single nodes than states of the cluster. So the
//! search knows a node only by its fingerprint, and remembers the result of each step. For a step that is new, it
//! replays the run on real nodes.

#![expect(clippy::disallowed_types, reason = "the tables are never iterated")]

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::rc::Rc;

use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_core::text::joined;
use consensusctl_core::transport::Lane;
use consensusctl_core::{Index, NodeId};

use super::cases::{Case, Choice, TWIN};
use super::cluster::{NodeAction, Place, Reaction, SafetyClaim, SteppedCluster};
use super::schedule::{ClusterState, EnabledStep, Move, Stimulus};
use super::{Counterexample, Explored};
use crate::invariants::agreement::Agreement;
use crate::run::catching;

/// The maximum number of steps in a run. A longer run counts as an endless exchange of messages.
const MOST_STEPS: usize = 1000;

/// The result of a node's step.
struct Transition {
    /// The fingerprint of the node's state after this transition.
    node: u64,
    /// The messages that the node has sent, each as its receiver and the message's number.
    sent: Vec<(NodeId, usize)>,
    needs_sync: bool,
    claims: Vec<SafetyClaim>,
}

/// What the exhaustive search remembers about a cluster state that it has already visited.
#[derive(Clone, Copy)]
struct Visit {
    /// The smallest number of deviations from the default schedule with which the search has reached the state.
    deviations: u8,
    /// The latest round of the search that explored the state's successors.
    round: u8,
}

pub(super) struct Search<'a, P: Simulated> {
    case: &'a Case,
    most_states: usize,
    /// The maximum number of deviations from the default schedule that the search allows in its current round.
    round: u8,
    depth: usize,
    leaders: usize,
    slots: Index,
    visited: HashMap<u64, Visit>,
    /// The result of each known step, by the node's fingerprint before the step and the stimulus.
    transitions: HashMap<(u64, Stimulus), Rc<Transition>>,
    messages: Vec<P::Message>,
    /// Maps a message's lane and encoded bytes to the message's index in `messages`.
    numbers: HashMap<(Lane, Vec<u8>), usize>,
    run: SearchPath,
    /// The cluster on which the search last executed a step, and all steps that this cluster has taken. It is kept to
    /// avoid replaying the run from the start.
    real: Option<(SteppedCluster<P>, Vec<EnabledStep>)>,
}

/// The path that the search has taken from the initial state to the current state.
#[derive(Default)]
struct SearchPath {
    /// The moves of the explored run so far, each paired with whether it deviates from the default schedule.
    moves: Vec<(Move, bool)>,
    steps: Vec<EnabledStep>,
    claims: Vec<(NodeId, SafetyClaim)>,
}

impl<'a, P: Simulated> Search<'a, P> {
    pub(super) fn new(case: &'a Case, most_states: usize) -> Self {
        Self {
            case,
            most_states,
            round: 0,
            depth: 0,
            leaders: 0,
            slots: Index::ZERO,
            visited: HashMap::new(),
            transitions: HashMap::new(),
            messages: Vec::new(),
            numbers: HashMap::new(),
            run: SearchPath::default(),
            real: None,
        }
    }

    /// Checks all runs that deviate from the default schedule at most `deviations` times.
    ///
    /// This method must already have been called with each smaller value of `deviations`.
    pub(super) fn run(&mut self, deviations: u8) -> Explored {
        self.round = deviations;
        let ended = catching(|| {
            let cluster = self.start()?;
            let mut first = ClusterState::default();
            (0..self.case.nodes.len()).for_each(|place| first.nodes[place] = cluster.fingerprint(place));
            self.visit(&first, 0)
        });
        Explored {
            case: self.case.name,
            about: self.case.about,
            deviations,
            states: self.visited.len(),
            node_steps: self.transitions.len(),
            depth: self.depth,
            leaders: self.leaders,
            slots: self.slots.0,
            is_complete: ended.is_ok() && self.visited.len() < self.most_states,
            counterexample: ended.err().map(|Violation { invariant, detail, .. }| Counterexample {
                invariant,
                detail,
                steps: self
                    .run
                    .moves
                    .iter()
                    .map(|(chosen, deviates)| self.describe(*chosen, *deviates))
                    .collect(),
            }),
        }
    }

    fn start(&self) -> CheckResult<SteppedCluster<P>> {
        let twins = self.case.nodes.get(TWIN..).unwrap_or_default();
        SteppedCluster::new(self.case.nodes, twins, &P::Options::default())
    }

    /// Explores all successors of `state`, depth first. `deviations` counts the deviations from the default schedule so
    /// far.
    ///
    /// If an invariant is violated, the field `run` is left holding the counterexample.
    fn visit(&mut self, state: &ClusterState, deviations: u8) -> CheckResult {
        if self.visited.len() >= self.most_states {
            return Ok(());
        }
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(state);
        let round = self.round;
        if self.visited.get(&hash).is_some_and(|visit| visit.deviations < deviations || visit.round == round)
        {
            return Ok(());
        }
        self.visited.insert(hash, Visit { deviations, round });
        let moves = self.run.moves.len();
        let steps = self.run.steps.len();
        let claims = self.run.claims.len();
        self.depth = self.depth.max(moves);
        if moves > MOST_STEPS {
            return Err(Violation::new("time-moves-on", "the nodes never come to rest"));
        }
        for (chosen, deviates) in state.moves(self.case) {
            if deviates && deviations == round {
                continue;
            }
            self.run.moves.push((chosen, deviates));
            let mut next = state.clone();
            if let Some(step) = next.make(chosen) {
                self.take(&mut next, step)?;
            }
            self.visit(&next, deviations + u8::from(deviates))?;
            self.run.moves.truncate(moves);
            self.run.steps.truncate(steps);
            self.run.claims.truncate(claims);
        }
        Ok(())
    }

    fn take(&mut self, state: &mut ClusterState, step @ (place, stimulus): EnabledStep) -> CheckResult {
        self.run.steps.push(step);
        if stimulus == Stimulus::Action(NodeAction::Read) {
            state.read_floor = self.run.committed();
        }
        let key = (state.nodes[place], stimulus);
        if !self.transitions.contains_key(&key) {
            let transition = self.execute(step)?;
            self.transitions.insert(key, Rc::new(transition));
        }
        let transition = Rc::clone(&self.transitions[&key]);
        state.nodes[place] = transition.node;
        state.set_sync(place, transition.needs_sync);
        transition.sent.iter().for_each(|(to, number)| state.send(self.case, place, *to, *number));
        let node = self.case.nodes[place];
        for claim in &transition.claims {
            self.run.add(node, *claim, state.read_floor)?;
            let leaders =
                self.run.claims.iter().filter(|(_, claim)| matches!(claim, SafetyClaim::Leads(_))).count();
            self.leaders = self.leaders.max(leaders);
            self.slots = self.slots.max(self.run.committed());
        }
        Ok(())
    }

    /// Executes the current run's last step on real nodes.
    ///
    /// Reuses the cached cluster if its steps are a prefix of the run. Otherwise, replays the run on a new cluster.
    fn execute(&mut self, (place, _): EnabledStep) -> CheckResult<Transition> {
        let is_on_this_run =
            |taken: &Vec<EnabledStep>| self.run.steps[..self.run.steps.len() - 1].starts_with(taken);
        let (mut cluster, taken) = match self.real.take() {
            Some((cluster, taken)) if is_on_this_run(&taken) => (cluster, taken.len()),
            _ => (self.start()?, 0),
        };
        let mut last = None;
        for (place, stimulus) in &self.run.steps[taken..] {
            last = Some(match *stimulus {
                Stimulus::Action(action) => cluster.act(*place, action)?,
                Stimulus::Message { from, number } => {
                    cluster.deliver(*place, self.case.nodes[from], self.messages[number].clone())?
                }
            });
        }
        let Reaction { sent, needs_sync, claims } = last.expect("the last step is not taken yet");
        let sent = sent.into_iter().map(|(to, message)| (to, self.number(message))).collect();
        let node = cluster.fingerprint(place);
        self.real = Some((cluster, self.run.steps.clone()));
        Ok(Transition { node, sent, needs_sync, claims })
    }

    fn number(&mut self, message: P::Message) -> usize {
        let lane = P::lane(&message);
        let mut bytes = Vec::new();
        P::encode(message.clone(), &mut bytes);
        *self.numbers.entry((lane, bytes)).or_insert_with(|| {
            self.messages.push(message);
            self.messages.len() - 1
        })
    }

    fn describe(&self, chosen: Move, deviates: bool) -> String {
        let name =
            |place: Place| format!("n{}{}", self.case.nodes[place], if place == TWIN { "'" } else { "" });
        let action = |place, action| {
            let what = match action {
                NodeAction::Sync => "syncs".to_owned(),
                NodeAction::Timer => "waits for its next timer".to_owned(),
                NodeAction::Propose => "gets a command".to_owned(),
                NodeAction::Read => "gets a read".to_owned(),
                NodeAction::Remove(id) => format!("is asked to remove n{id}"),
                NodeAction::Resign => "is asked to resign".to_owned(),
                NodeAction::Crash => "crashes and restarts".to_owned(),
            };
            format!("{} {what}", name(place))
        };
        let step = |(place, stimulus): EnabledStep| match stimulus {
            Stimulus::Action(what) => action(place, what),
            Stimulus::Message { from, number } => {
                format!("{} ← {} {}", name(place), name(from), P::describe(&self.messages[number]))
            }
        };
        let text = match chosen {
            Move::Next(next) => step(next),
            Move::Release(late) => format!("{} (late)", step(late)),
            Move::Delay(next) => format!("held back: {}", step(next)),
            Move::Duplicate(next) => format!("{} (a copy is held back)", step(next)),
            Move::Timer(place) => action(place, NodeAction::Timer),
            Move::Isolate(place) => format!("{} is isolated", name(place)),
            Move::Heal => "the isolation ends".to_owned(),
            Move::Line(Choice::At(place, what)) => action(place, what),
            Move::Line(Choice::Split(0)) => format!("nobody talks to {}", name(TWIN)),
            Move::Line(Choice::Split(split)) => {
                let group = (0..TWIN).filter(|place| split & (1 << place) != 0).map(name);
                format!("{} is replaced by {} for {}", name(0), name(TWIN), joined(group))
            }
        };
        format!("{} {text}", if deviates { '✗' } else { ' ' })
    }
}

impl SearchPath {
    /// The last index that any node has committed.
    fn committed(&self) -> Index {
        let index = |(_, claim): &(NodeId, SafetyClaim)| {
            if let SafetyClaim::Slot(index, _) = claim { *index } else { Index::ZERO }
        };
        self.claims.iter().map(index).max().unwrap_or_default()
    }

    /// Records a node's [`SafetyClaim`], such as a committed slot. Fails if it contradicts an earlier claim.
    fn add(&mut self, node: NodeId, claim: SafetyClaim, read_floor: Index) -> CheckResult {
        if let SafetyClaim::ReadPoint(at) = claim {
            return Agreement::read_point(node, at, read_floor);
        }
        for (other, earlier) in &self.claims {
            match (claim, *earlier) {
                (SafetyClaim::Slot(index, this), SafetyClaim::Slot(at, that))
                    if index == at && this != that =>
                {
                    let detail = format!("nodes {other} and {node} execute different slots at index {index}");
                    return Err(Violation::new("state-machine-safety", detail).at(index));
                }
                (SafetyClaim::Leads(epoch), SafetyClaim::Leads(led)) if epoch == led && node != *other => {
                    let detail = format!("nodes {other} and {node} both lead epoch {epoch}");
                    return Err(Violation::new("election-safety", detail));
                }
                _ => {}
            }
        }
        self.claims.push((node, claim));
        Ok(())
    }
}
