//! A readable trace of a run: one line for each event.

use std::collections::{BTreeMap, VecDeque};

use consensusctl_telemetry::{DecisionCause, Event, Place};

/// How much of a simulation run is traced.
///
/// Tracing takes longer than the simulation itself. A sweep over many seeds therefore runs without it, and repeats a
/// failed run to get its trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tracing {
    /// Nothing is traced.
    Off,
    /// Only the last lines are kept, up to the given number.
    Last(usize),
    /// The whole run is traced.
    All,
}

/// The lines of a run's trace so far.
#[derive(Debug)]
pub(crate) struct Trace {
    tracing: Tracing,
    lines: VecDeque<Event>,
    /// Each node's latest role change among the trace lines that were dropped.
    earlier_roles: BTreeMap<Place, Event>,
    /// The sender and id of the message that a node is handling, so that the trace can name it as the cause of the
    /// node's decisions.
    pub(crate) cause: Option<DecisionCause>,
}

impl Trace {
    pub(crate) fn new(tracing: Tracing) -> Self {
        Self { tracing, lines: VecDeque::new(), earlier_roles: BTreeMap::new(), cause: None }
    }

    pub(crate) fn is_on(&self) -> bool {
        self.tracing != Tracing::Off
    }

    pub(crate) fn push(&mut self, line: Event) {
        if let Tracing::Last(limit) = self.tracing
            && self.lines.len() == limit
            && let Some(dropped) = self.lines.pop_front()
            && dropped.fact.changes_role()
        {
            self.earlier_roles.insert(dropped.place, dropped);
        }
        self.lines.push_back(line);
    }

    /// Returns the most recent trace events that have the timestamp `now`, newest first.
    pub(crate) fn at(&self, now: u64) -> impl Iterator<Item = &Event> {
        self.lines.iter().rev().take_while(move |line| line.at_us == now)
    }

    /// Removes and returns all trace events.
    ///
    /// The result starts with extra events that state each node's role at the start of the trace.
    pub(crate) fn take_with_roles(&mut self) -> Vec<Event> {
        let begin = self.lines.front().map_or(0, |line| line.at_us);
        std::mem::take(&mut self.earlier_roles)
            .into_values()
            .map(|line| line.moved_to(begin))
            .chain(self.lines.drain(..))
            .collect()
    }

    pub(crate) fn earlier_roles(&self) -> Vec<Event> {
        self.earlier_roles.values().cloned().collect()
    }

    pub(crate) fn take(&mut self) -> Vec<Event> {
        std::mem::take(&mut self.lines).into()
    }
}
