//! Judges each step of an honest replica against a *shadow*: a model that follows the replica's inputs and outputs.
//!
//! [`Facts`] holds what all checks need to know about the replica. Each check sees an input in its method `before`, and
//! notes what the input permits or demands. The check then judges the replica's output in its method `after`.
//!
//! The checks judge what a replica says and stores. The simulator judges its timers, windows and resends by their outcomes:
//! the time to recover, the bytes sent and the changes of the primary. Only a mistake that those outcomes hide has a rule here.

/// Returns a violation of `$invariant` by the replica that `$facts` describes, unless `$condition` holds.
macro_rules! ensure {
    ($facts:expr, $condition:expr, $invariant:literal, $($what:tt)+) => {{
        let holds: bool = $condition;
        if !holds {
            let detail = format!("node {} {}", $facts.id, format_args!($($what)+));
            return Err(consensusctl_core::simulation::Violation::new($invariant, detail));
        }
    }};
}

mod claims;
mod commands;
mod facts;
mod fetching;
mod handover;
mod log;
mod reads;
mod recovery;
mod replay;
mod retention;
mod serving;

use claims::Claims;
use commands::Commands;
use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Input, Lsn, NodeId, SnapshotMeta, Time};
use facts::Facts;
use fetching::Fetching;
use handover::Handover;
use reads::Reads;
use serving::Demand;

use crate::Pbft;
use crate::message::Message;
use crate::options::Options;
use crate::replica::Replica;
use crate::state::context::Out;
use crate::state::record::Record;

/// The model of one honest replica, with the checks of that replica's steps.
#[derive(Debug)]
pub(super) struct Shadow {
    facts: Facts,
    checks: Checks,
}

/// The checks that follow what a replica holds only in memory.
#[derive(Debug, Default)]
struct Checks {
    claims: Claims,
    reads: Reads,
    commands: Commands,
    /// What the input of the current step asks for.
    demand: Option<Demand>,
    fetching: Fetching,
    handover: Handover,
}

impl Shadow {
    /// The shadow of a replica that starts for the first time, in a cluster that began with the voters `bootstrap`.
    pub(super) fn new(id: NodeId, bootstrap: &[NodeId]) -> Self {
        Self { facts: Facts::new(id, bootstrap), checks: Checks::default() }
    }

    /// The shadow of a replica that has lost its disk.
    pub(super) fn emptied(id: NodeId, bootstrap: &[NodeId]) -> Self {
        let mut shadow = Self::new(id, bootstrap);
        shadow.facts.has_lost_data = true;
        shadow.facts.is_recovering = true;
        shadow
    }

    /// Notes that the replica has started from an older copy of its disk.
    pub(super) fn replaced(&mut self, replica: &Replica, snapshot: Option<&SnapshotMeta>) {
        self.facts.log.adopt(replica);
        self.facts.restart(replica, snapshot);
    }

    /// Adds a record that no step has shown, because a restore has written the record.
    pub(super) fn wrote(&mut self, lsn: Lsn, record: &Record) {
        if lsn > self.facts.log.last {
            self.facts.log.append(lsn, record);
        }
    }

    /// Notes that the log of the restarting replica ends with the record `last`.
    pub(super) fn found(&mut self, last: Lsn) {
        self.facts.log.crash(last);
    }

    /// Checks what the replica has recovered, and forgets what the replica held only in memory.
    pub(super) fn restarted(&mut self, replica: &Replica, snapshot: Option<&SnapshotMeta>) -> CheckResult {
        self.checks.fetching.note_crash();
        self.checks = Checks { reads: self.checks.reads.restarted(), ..Checks::default() };
        self.facts.restart(replica, snapshot);
        recovery::check(&self.facts, replica)
    }

    /// Notes the input that the replica is about to handle.
    pub(super) fn before(&mut self, now: Time, options: &Options, input: &Input<Message>) {
        let Self { facts, checks } = self;
        facts.begin_step(now, options);
        checks.claims.before(facts, input);
        if facts.is_recovering && matches!(input, Input::Message { .. }) {
            return;
        }
        checks.reads.before(facts, input);
        checks.commands.before(facts, input);
        checks.demand = Demand::of(facts, input);
        checks.fetching.before(input);
        checks.handover.before(facts, input);
        facts.follow_input(input);
    }

    /// Judges the output with which the replica has answered its input.
    pub(super) fn after(&mut self, protocol: &Pbft, out: &Out) -> CheckResult {
        let Self { facts, checks } = self;
        let replica = protocol.replica();
        facts.follow_output(replica, out)?;
        checks.claims.after(facts, protocol)?;
        retention::check(facts, out)?;
        checks.reads.after(facts, out)?;
        checks.commands.after(facts, out)?;
        serving::check(facts, checks.demand.take(), out)?;
        checks.fetching.after(facts, out)?;
        checks.handover.after(facts, replica.request_timeout())
    }
}
