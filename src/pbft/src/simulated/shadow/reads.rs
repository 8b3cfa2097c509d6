//! Checks each READ-REPORT against the replica's records, and each read point against the reports that have arrived.

use std::collections::BTreeMap;

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::transport::Lane;
use consensusctl_core::{Input, InstallProgress, NodeId, ReadId, RequestId, Time, VecMap, probe};

use super::facts::{Facts, REPEAT_INTERVALS};
use crate::message::{Message, ReadReport, ReadRound, Sequence, lanes};
use crate::state::context::Out;

/// How many status intervals reads may wait for one barrier.
const BARRIER_INTERVALS: u64 = 10;

/// The linearizable reads of one replica.
#[derive(Debug, Default)]
pub(super) struct Reads {
    waiting: BTreeMap<ReadId, WaitingRead>,
    /// The highest round that the replica has ever sent, also before a restart.
    newest: Option<ReadRound>,
    /// When the replica must ask all voters, because of a new read or new voters.
    ask_by: Option<Time>,
    /// When each voter was last sent a READ.
    asked: VecMap<NodeId, Time>,
    /// The receiver and the content of the report that the current input demands.
    owed: Option<(NodeId, ReadReport)>,
    /// Whether the replica has asked for a barrier that the engine has not proposed yet.
    wants_barrier: bool,
    /// Until when the replica may wait for its last barrier.
    barrier_until: Time,
}

#[derive(Debug, Default)]
struct WaitingRead {
    arrived: Time,
    /// Whether the replica was a member when the read arrived.
    is_admitted: bool,
    /// The first round that began after the read arrived.
    round: Option<ReadRound>,
    /// The lowest slot that each current voter has reported for `round` or a later round.
    reports: VecMap<NodeId, Sequence>,
    /// The first command that the replica was given after the read arrived.
    next_command: Option<RequestId>,
    /// A slot up to which the store has executed `next_command`, or a later command of the replica.
    barrier: Option<Sequence>,
}

impl WaitingRead {
    fn report(&mut self, voter: NodeId, prepared: Sequence) {
        let lowest = self.reports.entry(voter).or_insert(prepared);
        *lowest = prepared.min(*lowest);
    }

    /// Whether the reports show that no slot above `point` was committed when the read arrived.
    fn is_confirmed(&self, facts: &Facts, point: Sequence) -> bool {
        let confirmations = self.reports.values().filter(|prepared| **prepared <= point).count();
        confirmations >= facts.members().thresholds().quorum && !facts.has_configuration_ended()
    }

    /// Whether `id` is a command that the replica was given after the read arrived.
    fn precedes(&self, id: RequestId) -> bool {
        self.next_command.is_some_and(|next| {
            next.origin == id.origin && next.incarnation == id.incarnation && next.counter <= id.counter
        })
    }
}

/// The highest slot that the replica has prepared, has executed, or knows to be stable.
fn last_prepared(facts: &Facts) -> Sequence {
    facts.log.written.last_prepared.max(facts.current.stable).max(facts.current.executed)
}

impl Reads {
    /// The state of this check after a restart of the replica.
    pub(super) fn restarted(&self) -> Self {
        Self { newest: self.newest, ..Self::default() }
    }

    pub(super) fn before(&mut self, facts: &Facts, input: &Input<Message>) {
        match input {
            Input::Read(ids) => {
                if self.waiting.is_empty() {
                    self.ask_by = Some(facts.now);
                } else if facts.is_member() && !ids.is_empty() {
                    self.ask_by.get_or_insert(facts.now + facts.intervals(1));
                }
                let read = || WaitingRead {
                    arrived: facts.now,
                    is_admitted: facts.is_member(),
                    ..WaitingRead::default()
                };
                self.waiting.extend(ids.iter().map(|id| (*id, read())));
            }
            Input::Message { from, message } => match message.get() {
                Message::Read(round) if facts.is_voter() => self.note_query(facts, *from, *round),
                Message::ReadReport(report) => self.note_report(facts, *from, report),
                _ => {}
            },
            Input::Propose(proposals) => {
                if std::mem::take(&mut self.wants_barrier) {
                    self.barrier_until = facts.now + facts.intervals(BARRIER_INTERVALS);
                }
                for read in self.waiting.values_mut() {
                    read.next_command = read.next_command.or(proposals.first().map(|first| first.id));
                }
            }
            Input::Applied { index, outcomes } => {
                for read in self.waiting.values_mut() {
                    if outcomes.iter().any(|(id, _)| read.precedes(*id)) {
                        read.barrier.get_or_insert((*index).into());
                    }
                }
            }
            Input::Install(InstallProgress::Done(_)) => {
                probe!("a read waits while a state is installed", if !self.waiting.is_empty());
            }
            _ => {}
        }
    }

    fn note_query(&mut self, facts: &Facts, from: NodeId, round: ReadRound) {
        let prepared = last_prepared(facts);
        if prepared > facts.current.executed {
            let certificate = facts.log.written.slot(prepared).prepared;
            probe!("a read report rests on a stable checkpoint alone", if certificate.is_none());
            let is_old = certificate.is_some_and(|(view, _)| view < facts.current.view);
            probe!("a read report rests on a certificate of an earlier view", if is_old);
        }
        self.owed = Some((from, ReadReport { round, configuration: facts.members().index, prepared }));
    }

    fn note_report(&mut self, facts: &Facts, from: NodeId, report: &ReadReport) {
        let is_current =
            report.configuration == facts.members().index && facts.members().voters.contains(&from);
        for read in self.waiting.values_mut() {
            let Some(round) = read.round else { continue };
            let is_own = round.incarnation == report.round.incarnation;
            probe!("a waiting read meets a report of another configuration", if !is_current);
            probe!("a waiting read meets a report for an earlier incarnation", if !is_own);
            if is_current && is_own && round.number <= report.round.number {
                read.report(from, report.prepared);
            }
        }
    }

    pub(super) fn after(&mut self, facts: &Facts, out: &Out) -> CheckResult {
        self.check_report(facts, out)?;
        self.wants_barrier |= out.barrier;
        if self.waiting.is_empty() && out.reads.is_empty() {
            return Ok(());
        }
        if facts.has_reconfigured() {
            probe!("a read waits across a membership change");
            self.waiting.values_mut().for_each(|read| read.reports.clear());
            self.ask_by = Some(facts.now);
        }
        probe!("a read meets a wrong state", if facts.current.diverged.is_some());
        self.follow_round(facts, out)?;
        for (id, point) in &out.reads {
            let read = self.waiting.remove(id);
            ensure!(
                facts,
                read.is_some(),
                "reads-end-once",
                "serves or rejects read {}, which is not pending",
                id.0
            );
            let read = read.unwrap_or_default();
            match point {
                Ok(point) => check_point(facts, &read, (*point).into())?,
                Err(_) => Self::check_rejection(facts, &read)?,
            }
        }
        self.check_progress(facts)
    }

    fn check_report(&mut self, facts: &Facts, out: &Out) -> CheckResult {
        let owed = self.owed.take();
        let sent = out.messages.iter().find_map(|sent| match sent.message {
            Message::ReadReport(report) => Some((sent.to, report)),
            _ => None,
        });
        let is_true = match (owed, sent) {
            (None, None) => true,
            // The replica may prepare a slot in the same step.
            (Some((from, owed)), Some((to, sent))) => {
                (from, owed.round, owed.configuration) == (to, sent.round, sent.configuration)
                    && (owed.prepared..=last_prepared(facts).max(owed.prepared)).contains(&sent.prepared)
            }
            _ => false,
        };
        ensure!(facts, is_true, "read-reports-are-true", "reports {sent:?} instead of {owed:?}");
        Ok(())
    }

    /// Notes the READ in `out`, if any. A voter answers its own READ at once, and a sole voter needs no READ.
    fn follow_round(&mut self, facts: &Facts, out: &Out) -> CheckResult {
        let round = out.messages.iter().find_map(|sent| match sent.message {
            Message::Read(round) => Some(round),
            _ => None,
        });
        if round.is_none() && facts.other_voters().next().is_some() {
            return Ok(());
        }
        for voter in facts.other_voters() {
            let is_asked =
                out.messages.iter().any(|sent| sent.to == voter && matches!(sent.message, Message::Read(_)));
            if is_asked {
                self.asked.insert(voter, facts.now);
            }
            ensure!(
                facts,
                is_asked || self.ask_by.is_none(),
                "reads-move-on",
                "sends no READ to node {voter}"
            );
        }
        self.ask_by = None;
        let fresh = round.filter(|_| round > self.newest);
        self.newest = self.newest.max(round);
        probe!(Trigger, "a replica begins a round of reads", if fresh.is_some());
        for read in self.waiting.values_mut() {
            read.round = read.round.or(fresh);
            if facts.is_voter() {
                read.report(facts.id, last_prepared(facts));
            }
        }
        Ok(())
    }

    fn check_rejection(facts: &Facts, read: &WaitingRead) -> CheckResult {
        let is_state_wrong = facts.earlier.diverged.or(facts.current.diverged).is_some();
        if read.is_admitted && !is_state_wrong {
            let waited = facts.now.since(read.arrived);
            ensure!(
                facts,
                waited >= facts.read_timeout(),
                "reads-end-once",
                "rejects a read after only {waited:?}"
            );
        }
        Ok(())
    }

    /// Checks that the replica does all that it can for its oldest read.
    fn check_progress(&self, facts: &Facts) -> CheckResult {
        let Some(read) = self.waiting.values().next() else { return Ok(()) };
        let waited = facts.now.since(read.arrived);
        let is_confirmed =
            facts.other_voters().next().is_some() && read.is_confirmed(facts, facts.current.executed);
        ensure!(
            facts,
            !is_confirmed,
            "reads-move-on",
            "holds back a read that a quorum has confirmed: {read:?}"
        );
        ensure!(
            facts,
            self.ask_by.is_none_or(|due| facts.now < due),
            "reads-move-on",
            "does not ask the voters for {read:?}"
        );
        for voter in facts.other_voters() {
            let asked = self.asked.get(&voter).copied().unwrap_or_default();
            let left = asked.max(facts.queued_until(voter, Lane::Request(lanes::READ)));
            // The replica looks at its timers once in each interval.
            let due = left + facts.intervals(REPEAT_INTERVALS + 1);
            ensure!(facts, facts.now < due, "reads-move-on", "does not ask node {voter} again for {read:?}");
        }
        let has_barrier = self.wants_barrier || facts.now < self.barrier_until;
        ensure!(
            facts,
            has_barrier || waited < facts.intervals(1),
            "reads-move-on",
            "orders no barrier for a read that has waited {waited:?}"
        );
        ensure!(
            facts,
            waited < facts.read_timeout(),
            "reads-end-once",
            "lets a read wait for {waited:?}, which is beyond its timeout"
        );
        Ok(())
    }
}

fn check_point(facts: &Facts, read: &WaitingRead, point: Sequence) -> CheckResult {
    let is_fresh = read.is_confirmed(facts, point) || read.barrier.is_some_and(|barrier| barrier <= point);
    ensure!(
        facts,
        is_fresh && read.is_admitted && point <= facts.current.executed,
        "reads-rest-on-reports",
        "grants a read point {point} that is not confirmed or not executed: {:?}, {read:?}",
        facts.current
    );
    ensure!(
        facts,
        facts.earlier.diverged.and(facts.current.diverged).is_none(),
        "wrong-state-unused",
        "serves a read from a wrong state"
    );
    Ok(())
}
