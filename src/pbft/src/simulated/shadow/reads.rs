//! Checks each READ-REPORT against the replica's records, and each read point against the reports that have arrived.

use std::collections::BTreeMap;

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Input, InstallProgress, NodeId, ReadId, RequestId, VecMap, probe};

use super::facts::Facts;
use crate::message::{Message, ReadReport, ReadRound, Sequence};
use crate::state::context::Out;

/// The linearizable reads of one replica.
#[derive(Debug, Default)]
pub(super) struct Reads {
    waiting: BTreeMap<ReadId, WaitingRead>,
    /// The highest round that the replica has ever sent, also before a restart.
    newest: Option<ReadRound>,
    /// The receiver and the content of the report that the current input demands.
    owed: Option<(NodeId, ReadReport)>,
}

#[derive(Debug, Default)]
struct WaitingRead {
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
                let read = || WaitingRead { is_admitted: facts.is_member(), ..WaitingRead::default() };
                self.waiting.extend(ids.iter().map(|id| (*id, read())));
            }
            Input::Message { from, message } => match message.get() {
                Message::Read(round) if facts.is_voter() => self.note_query(facts, *from, *round),
                Message::ReadReport(report) => self.note_report(facts, *from, report),
                _ => {}
            },
            Input::Propose(proposals) => {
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
        if self.waiting.is_empty() && out.reads.is_empty() {
            return Ok(());
        }
        if facts.has_reconfigured() {
            probe!("a read waits across a membership change");
            self.waiting.values_mut().for_each(|read| read.reports.clear());
        }
        probe!("a read meets a wrong state", if facts.current.diverged.is_some());
        self.follow_round(facts, out);
        for (id, point) in &out.reads {
            let read = self.waiting.remove(id);
            ensure!(
                facts,
                read.is_some(),
                "reads-end-once",
                "serves or rejects read {}, which is not pending",
                id.0
            );
            if let (Some(read), Ok(point)) = (read, point) {
                check_point(facts, &read, (*point).into())?;
            }
        }
        Ok(())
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
    fn follow_round(&mut self, facts: &Facts, out: &Out) {
        let round = out.messages.iter().find_map(|sent| match sent.message {
            Message::Read(round) => Some(round),
            _ => None,
        });
        if round.is_none() && facts.other_voters().next().is_some() {
            return;
        }
        let fresh = round.filter(|_| round > self.newest);
        self.newest = self.newest.max(round);
        probe!(Trigger, "a replica begins a round of reads", if fresh.is_some());
        for read in self.waiting.values_mut() {
            read.round = read.round.or(fresh);
            if facts.is_voter() {
                read.report(facts.id, last_prepared(facts));
            }
        }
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
