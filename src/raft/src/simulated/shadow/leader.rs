//! A leader's term: heartbeats, resignation, commitment, membership changes and rounds for reads.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::transport::Lane;
use consensusctl_core::{Configuration, Index, Input, NodeId, RequestId, Role, Time, VecMap, probe};

use super::handover::Handover;
use super::replication::Follower;
use super::{Shadow, Step};
use crate::message::lanes::FORWARD;
use crate::message::{AppendOutcome, Attempt, Body};
use crate::simulated::quorums::is_quorum;
use crate::storage::record::Entry;

/// What a server must know while it leads one term.
#[derive(Debug, Default)]
pub(super) struct Tenure {
    /// The index of the term's first entry.
    pub(super) start: Index,
    /// The other members of the configuration in effect.
    pub(super) followers: VecMap<NodeId, Follower>,
    pub(super) handover: Option<Handover>,
    /// When the next heartbeat is due.
    heartbeat: Time,
    /// Until when the leader must stay without a quorum, because the leader was late.
    grace: Time,
    /// Whether the leader had no quorum at its last heartbeat.
    lacks_quorum: bool,
    /// The requests in the uncommitted entries.
    uncommitted: BTreeSet<RequestId>,
    /// The newest `Forward` of each server.
    forwards: BTreeMap<NodeId, Attempt>,
    /// The newest round of read confirmation.
    round: u64,
    /// An upper bound on the number of requests that wait for the next round.
    queued_reads: usize,
    /// The followers' requests for a read point that the leader must answer.
    reads: Vec<(NodeId, Attempt)>,
    /// Whether the leader may have dropped messages because of its disk, and its reads may still be affected.
    had_slow_disk: bool,
}

/// What a step means for a leader.
#[derive(Clone, Copy)]
pub(super) struct Occasion {
    pub(super) is_elected: bool,
    pub(super) is_heartbeat: bool,
    /// Whether a handover has reached its deadline.
    pub(super) ends_handover: bool,
    /// The sender and the outcome of the input, if the input is a response to entries that the leader must use.
    pub(super) answer: Option<(NodeId, AppendOutcome)>,
}

impl Occasion {
    /// Whether the leader must take up the waiting requests of its clients.
    fn resumes(self) -> bool {
        self.is_elected || self.ends_handover
    }

    /// The follower that has acknowledged entries.
    pub(super) fn acknowledger(self) -> Option<NodeId> {
        self.answer.filter(|(_, outcome)| matches!(outcome, AppendOutcome::Matched(_))).map(|(id, _)| id)
    }
}

impl Tenure {
    pub(super) fn due(&self) -> Time {
        self.handover.map_or(self.heartbeat, |handover| handover.deadline.min(self.heartbeat))
    }

    /// Gives the followers more time if the leader's heartbeat is late.
    fn note_lateness(&mut self, step: &Step<'_>) {
        let Some(grace) = step.grace(self.heartbeat) else { return };
        if !self.lacks_quorum {
            self.grace = self.grace.max(grace);
        }
        if let Some(handover) = &mut self.handover {
            handover.postpone(grace);
        }
    }

    /// Whether a quorum agrees. `own` is the leader's own opinion.
    fn has_quorum(
        &self,
        configuration: &Configuration,
        own: bool,
        agrees: impl Fn(&Follower) -> bool,
    ) -> bool {
        is_quorum(configuration, |id| {
            self.followers.get(&id).map_or(own, |follower| agrees(follower) && follower.counts(configuration))
        })
    }
}

impl Shadow {
    /// Whether the step has appended a configuration. Rules that demand an action of the leader skip such a step,
    /// because the leader may have decided by either configuration.
    pub(super) fn is_reconfigured(&self, step: &Step<'_>) -> bool {
        self.log.configuration().index != step.earlier.configuration
    }

    pub(super) fn check_leading(&mut self, step: &Step<'_>) -> CheckResult {
        let leads = step.replica.role() == Role::Leader;
        let tenure = self.tenure.take().filter(|_| self.term == step.earlier.term);
        let is_elected = tenure.is_none();
        let mut tenure = match tenure {
            Some(tenure) => tenure,
            None if leads => Box::new(self.new_tenure(step)),
            None => return Ok(()),
        };
        let answer = step.received().and_then(|(from, body)| {
            let follower = tenure.followers.get_mut(&from)?;
            let outcome = follower.on_response(self, step, body)?;
            Some((from, outcome))
        });
        if !is_elected {
            tenure.note_lateness(step);
        }
        let occasion = Occasion {
            is_elected,
            is_heartbeat: !is_elected && step.fires(tenure.heartbeat),
            ends_handover: tenure.handover.take_if(|handover| step.fires(handover.deadline)).is_some(),
            answer,
        };
        self.check_resignation(step, &mut tenure, occasion)?;
        if !leads {
            return Ok(());
        }
        if is_elected || occasion.is_heartbeat {
            tenure.heartbeat = step.now + step.heartbeat_interval();
            require!(
                self.disk.idle(step.now) < step.patience(),
                "timers-are-punctual",
                "leads, but does not probe its idle disk"
            );
        }
        if is_elected || self.is_reconfigured(step) {
            self.check_new_members(step, &mut tenure)?;
        }
        self.check_appended(step, &mut tenure, occasion)?;
        for follower in tenure.followers.values_mut() {
            follower.check(self, step, occasion)?;
        }
        self.check_commit(step, &tenure, occasion)?;
        self.check_rounds(step, &mut tenure, occasion)?;
        self.check_handover(step, &mut tenure, occasion)?;
        self.tenure = Some(tenure);
        Ok(())
    }

    fn new_tenure(&self, step: &Step<'_>) -> Tenure {
        let start = step.earlier.last.next();
        let inherited = self.log.entries_after(step.earlier.commit).take_while(|entry| entry.index < start);
        probe!("a leader inherits an uncommitted configuration", if step.earlier.configuration > self.commit);
        Tenure { start, uncommitted: inherited.filter_map(Entry::id).collect(), ..Tenure::default() }
    }

    /// Checks that a leader resigns in exactly two cases: the leader has lost its quorum, or a handover has failed
    /// while the leader has a stalled disk or no vote.
    fn check_resignation(&mut self, step: &Step<'_>, tenure: &mut Tenure, occasion: Occasion) -> CheckResult {
        let configuration = self.log.configuration();
        let is_heard = |follower: &Follower, stall: Duration| {
            let forwarded = self.links.paths.to(follower.id).last_arriving(Lane::Request(FORWARD));
            let credited = forwarded.unwrap_or_default().min(follower.heard + step.shortest_timeout());
            step.now < follower.heard.max(credited) + step.longest_timeout() + stall
        };
        let is_alone = occasion.is_heartbeat && {
            // The leader checks its quorum before it appends a configuration.
            let checked = &self.log.configurations_since(step.earlier.last)[0];
            tenure.lacks_quorum =
                !tenure.has_quorum(checked, true, |follower| is_heard(follower, Duration::ZERO));
            self.election.is_stalled = tenure.lacks_quorum && step.now >= tenure.grace;
            let stall = self.links.stalls.allowance(step.now, step.options);
            self.election.is_stalled
                && !tenure.has_quorum(checked, true, |follower| is_heard(follower, stall))
        };
        let must_go = occasion.ends_handover && (step.has_stalled_disk() || !self.votes_in(configuration));
        probe!("a handover fails, and the leader must go", if must_go);
        probe!(
            "a handover fails while proposals wait",
            if occasion.ends_handover && self.requests.commands().next().is_some()
        );
        if self.is_reconfigured(step) || step.resets_log() {
            return Ok(());
        }
        if step.replica.role() == Role::Leader {
            require!(
                !is_alone,
                "leaders-have-a-quorum",
                "leads, but no quorum has answered for an election timeout"
            );
            require!(
                !must_go,
                "handovers-end",
                "still leads after a failed handover, with a stalled disk or without a vote"
            );
        } else {
            require!(
                is_alone || must_go,
                "leaders-resign-for-a-reason",
                "gives up term {} without a cause",
                self.term
            );
        }
        Ok(())
    }

    /// Checks that the leader was allowed to append a configuration (invariant 9), and updates the followers.
    fn check_new_members(&self, step: &Step<'_>, tenure: &mut Tenure) -> CheckResult {
        let configuration = self.log.configuration();
        if configuration.index > tenure.start {
            let previous = &self.log.configurations_since(configuration.index.prev())[0];
            require!(
                self.commit >= previous.index.max(tenure.start),
                "changes-wait-their-turn",
                "appends configuration {} with commit index {}",
                configuration.index,
                self.commit
            );
            for (id, follower) in &tenure.followers {
                let is_promoted = configuration.is_voter(*id) && !previous.is_voter(*id);
                require!(
                    !is_promoted || follower.matched >= previous.index,
                    "changes-wait-their-turn",
                    "gives node {id} a vote before that node has configuration {}",
                    previous.index
                );
            }
        }
        tenure.followers.retain(|id, _| configuration.get(*id).is_some());
        for id in configuration.ids().filter(|id| *id != self.id) {
            tenure.followers.entry(id).or_insert_with(|| Follower::new(id, step));
        }
        Ok(())
    }

    /// Checks that the leader appends each proposal once and without delay, except during a handover.
    fn check_appended(&self, step: &Step<'_>, tenure: &mut Tenure, occasion: Occasion) -> CheckResult {
        for proposal in step.out.committed.iter().flat_map(|slot| &slot.proposals) {
            tenure.uncommitted.remove(&proposal.id);
        }
        for id in step.written().filter_map(Entry::id) {
            require!(
                tenure.uncommitted.insert(id),
                "proposals-move-on",
                "appends {id} again before the first copy is committed"
            );
        }
        let appends = self.log.last_index() > step.earlier.last;
        let is_open = tenure.handover.is_none();
        probe!(
            Trigger, "a leader appends to a committed log",
            if appends && self.commit == step.earlier.last && !occasion.is_elected
        );
        require!(is_open || !appends, "handovers-go-to-who-can-win", "appends entries during a handover");
        let is_missing = |id: &RequestId| !tenure.uncommitted.contains(id);
        let mut missing = None;
        if occasion.resumes() {
            missing = self.requests.commands().find(is_missing);
        } else if let Input::Propose(proposals) = step.input {
            missing = proposals
                .iter()
                .map(|proposal| proposal.id)
                .filter(is_missing)
                .find(|id| self.requests.has_proposal(*id));
        } else if let Some((from, Body::Forward(forward))) = step.received() {
            let newest = tenure.forwards.entry(from).or_default();
            if forward.attempt <= *newest {
                require!(!appends, "proposals-move-on", "accepts a late or repeated Forward of node {from}");
                return Ok(());
            }
            *newest = forward.attempt;
            let is_refused = |id: &RequestId| {
                step.sends(from, |body| matches!(body, Body::ForwardRejected(it) if it.ids.contains(id)))
            };
            require!(
                !step.written().filter_map(Entry::id).any(|id| is_refused(&id)),
                "rejections-are-true",
                "both appends and refuses a proposal of node {from}"
            );
            let ids = forward.proposals.iter().map(|proposal| proposal.id);
            missing = ids.filter(is_missing).find(|id| !is_refused(id) && !step.has_slow_disk());
        }
        require!(
            !is_open || missing.is_none(),
            "proposals-move-on",
            "leads, but neither appends nor refuses {missing:?}"
        );
        Ok(())
    }

    /// Checks that the leader commits as soon as a quorum has an entry of its term.
    fn check_commit(&self, step: &Step<'_>, tenure: &Tenure, occasion: Occasion) -> CheckResult {
        let next = self.commit.next().max(tenure.start);
        let has_news = occasion.acknowledger().is_some() || matches!(step.input, Input::Durable(_));
        if has_news && next <= self.log.last_index() && !self.is_installing() && !self.is_reconfigured(step) {
            let is_held =
                tenure.has_quorum(self.log.configuration(), self.log.durable_index() >= next, |follower| {
                    follower.matched >= next
                });
            require!(
                !is_held,
                "entries-move-on",
                "does not commit entry {next}, which a quorum has acknowledged"
            );
        }
        Ok(())
    }

    /// Checks that the leader asks every other voter to confirm the round of reads that begins in this step.
    fn check_new_round(&self, step: &Step<'_>, round: u64) -> CheckResult {
        let asks = |body: &Body| matches!(body, Body::AppendEntries(it) if it.reply && it.round == round);
        for (id, member) in self.log.configuration().members() {
            require!(
                id == self.id || !member.votes() || step.sends(id, asks),
                "reads-move-on",
                "does not ask node {id} to confirm round {round}"
            );
        }
        Ok(())
    }

    /// Checks that read points are committed in the leader's term, and that no read waits without an open round.
    fn check_rounds(&self, step: &Step<'_>, tenure: &mut Tenure, occasion: Occasion) -> CheckResult {
        if step.has_slow_disk() {
            tenure.had_slow_disk = true;
            tenure.reads.clear();
        }
        let mut asks = occasion.resumes() || matches!(step.input, Input::Read(_));
        if let Some((from, Body::ReadIndex(request))) = step.received() {
            asks = true;
            if tenure.queued_reads < step.options.max_pending_requests && !tenure.had_slow_disk {
                tenure.reads.push((from, request.attempt));
            }
        }
        asks |= occasion.is_heartbeat && tenure.had_slow_disk;
        tenure.queued_reads += usize::from(asks);
        let earlier_round = tenure.round;
        for (to, body) in step.sent() {
            match body {
                Body::AppendEntries(append) if append.round > tenure.round => {
                    tenure.round = append.round;
                    // With a slow disk, the round may have begun unseen, before some of the queued requests.
                    if !tenure.had_slow_disk {
                        tenure.queued_reads = 0;
                    }
                }
                Body::ReadIndexResponse(response) => {
                    require!(
                        (tenure.start..=self.commit).contains(&response.index),
                        "read-points-are-fresh",
                        "gives node {to} the read point {}, which it has not committed in its term",
                        response.index
                    );
                    tenure.reads.retain(|request| *request != (to, response.attempt));
                }
                _ => {}
            }
        }
        if tenure.round > earlier_round && !tenure.had_slow_disk && !self.is_reconfigured(step) {
            self.check_new_round(step, tenure.round)?;
        }
        // A heartbeat shows the current round. The leader's own reads join a round with the heartbeat.
        if occasion.is_heartbeat && !step.has_slow_disk() {
            tenure.had_slow_disk = false;
        }
        let has_reads = !tenure.reads.is_empty() || self.requests.has_reads();
        let has_news = occasion.answer.is_some() || !step.out.committed.is_empty();
        if has_reads
            && has_news
            && self.commit >= tenure.start
            && !tenure.had_slow_disk
            && !self.is_reconfigured(step)
        {
            let is_confirmed =
                tenure.has_quorum(self.log.configuration(), true, |follower| follower.round >= tenure.round);
            require!(
                !is_confirmed,
                "reads-move-on",
                "lets reads wait, although a quorum has confirmed round {}",
                tenure.round
            );
        }
        Ok(())
    }
}
