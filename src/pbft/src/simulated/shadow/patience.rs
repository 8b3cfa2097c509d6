//! Checks that a backup leaves a primary that ignores a request or is slow, without reading the backup's timers.
//!
//! A backup that relays a request shows that the request waits there. So the check measures how long relayed
//! requests wait. The measured time is never longer than the time that the backup itself must have measured.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Input, InstallProgress, NodeId, RequestId, RequestStatus, Time};

use super::facts::{Facts, HEARD_INTERVALS, SLIGHTLY_BEHIND};
use crate::message::{Batch, Message, Sequence};
use crate::state::context::Out;
use crate::state::record::Record;

/// The longest pause to catch up, in request timeouts.
const CATCH_UP_TIMEOUTS: u32 = 2;
/// A primary that is far too slow with this many slots in a row must be left.
const MEASURED_SLOTS: usize = 8;
/// How long a primary may take for a proposal, as a multiple of the time that the agreement on a slot takes.
const AGREEMENT_FACTOR: u32 = 4;
/// For how long an executed command counts as full load.
const LOAD_PER_COMMAND: Duration = Duration::from_millis(10);
/// For how long a burst of commands counts as full load at most.
const MAX_LOAD_AHEAD: Duration = Duration::from_secs(1);
/// By how many request timeouts a primary may overstay its turn.
const GRACE_TIMEOUTS: u32 = 3;

/// What one backup has seen of its primary.
#[derive(Debug, Default)]
pub(super) struct Patience {
    /// When each waiting request was first relayed in this view, by the id of the request's first command.
    relayed: BTreeMap<RequestId, Time>,
    /// Since when nothing has kept the backup from judging its primary, while a relayed request has waited.
    judges_since: Option<Time>,
    /// Whether the reports that have arrived rule out that the backup lags.
    keeps_up: bool,
    /// Until when the backup may pause to catch up.
    pauses_until: Time,
    /// How many views have ended since the backup started.
    ended_views: usize,
    pace: Pace,
}

/// The speed of the primary of one view.
#[derive(Debug, Default)]
struct Pace {
    /// The highest slot that the primary has proposed.
    proposed: Sequence,
    /// The slots of this view that the backup has accepted, and has not executed since.
    accepted: BTreeSet<Sequence>,
    /// Since when the executed commands have amounted to full load.
    loaded_since: Time,
    /// When the full load ends, unless more commands are executed.
    loaded_until: Time,
    /// Whether a slot that the primary has proposed is not executed.
    is_busy: bool,
    /// When `is_busy` has last changed.
    changed: Time,
    /// The longest time for which `is_busy` has held. No agreement has taken longer.
    longest_agreement: Duration,
    /// For the latest slots, how long a relayed request had waited while no slot was in progress.
    delays: [Duration; MEASURED_SLOTS],
    /// The number of slots for which a delay was measured.
    measured: usize,
    /// The longest timeout that the measurements of the backup have called for in this view.
    least_timeout: Duration,
}

impl Patience {
    pub(super) fn before(&mut self, input: &Input<Message>) {
        match input {
            Input::Message { message, .. } if matches!(message.get(), Message::Status(_)) => {
                self.keeps_up = false;
            }
            Input::Install(InstallProgress::Done(_)) => self.relayed.clear(),
            Input::Applied { outcomes, .. } => self.forget(outcomes.iter().map(|(id, _)| *id)),
            Input::RequestStatuses(statuses) => {
                let executed = statuses.iter().filter(|(_, status)| *status != RequestStatus::NotExecuted);
                self.forget(executed.map(|(id, _)| *id));
            }
            _ => {}
        }
    }

    fn forget(&mut self, ids: impl Iterator<Item = RequestId>) {
        for id in ids {
            self.relayed.remove(&id);
        }
    }

    /// Judges a step. The requests of `adversaries` are not timed, because their ids need not be unique.
    pub(super) fn after(
        &mut self,
        facts: &Facts,
        out: &Out,
        timeout: Duration,
        adversaries: &BTreeSet<NodeId>,
    ) -> CheckResult {
        let view = facts.current.view;
        // Excused time counts as if the requests had arrived later.
        if !facts.excused.is_zero() {
            for since in self.relayed.values_mut().chain(&mut self.judges_since) {
                *since = *since + facts.excused;
            }
            self.pace.measured = 0;
        }
        self.pace.least_timeout = self.pace.least_timeout.max(facts.least_timeout);
        let is_new_view = view != facts.earlier.view;
        if is_new_view {
            self.ended_views += usize::from(!facts.earlier.is_changing);
            self.relayed.clear();
            self.keeps_up = false;
            self.pace = Pace::default();
        }
        let still_keeps_up = self.keeps_up && facts.earlier.diverged.is_none();
        self.keeps_up = still_keeps_up || !may_lag(facts);
        if !self.keeps_up {
            self.pauses_until = self.pauses_until.max(facts.now + timeout * CATCH_UP_TIMEOUTS);
        }
        for sent in out.messages.iter().filter(|_| !is_new_view) {
            if let Message::Request(request) = &sent.message
                && let Some(id) = request.body.ids().next()
                && id.origin != facts.id
                && !adversaries.contains(&id.origin)
            {
                self.relayed.entry(id).or_insert(facts.now);
            }
        }
        let judges = !self.relayed.is_empty() && facts.now >= self.pauses_until && can_judge(facts);
        self.judges_since = judges.then(|| self.judges_since.unwrap_or(facts.now));
        self.follow_slots(facts, out);
        self.check_turn(facts, out, timeout)?;
        self.forget(out.request_status.iter().copied());
        // A backup whose timer expires may first ask its store whether the request was executed.
        let Some(judges_since) = self.judges_since.filter(|_| out.request_status.is_empty()) else {
            return Ok(());
        };
        if facts.is_tick {
            for (id, relayed) in &self.relayed {
                let waited = facts.now.since(judges_since.max(*relayed));
                ensure!(
                    facts,
                    waited <= timeout.max(facts.least_timeout),
                    "requests-time-out",
                    "stays in view {view}, but has waited {waited:?} for {id} with a timeout of {timeout:?}"
                );
            }
        }
        // After f + 1 primaries, the limit also depends on how slow these primaries were.
        let is_slow = self.ended_views <= facts.members().thresholds().f && self.pace.is_slow(facts);
        ensure!(
            facts,
            !is_slow,
            "slow-primaries-left",
            "stays in view {view}, whose primary is slow: {:?}",
            self.pace
        );
        Ok(())
    }

    /// Checks that no primary stays beyond its turn while the backup sees full load without a pause.
    fn check_turn(&mut self, facts: &Facts, out: &Out, timeout: Duration) -> CheckResult {
        if facts.now > self.pace.loaded_until || !facts.excused.is_zero() {
            self.pace.loaded_since = facts.now;
            self.pace.loaded_until = facts.now;
        }
        self.pace.loaded_since = self.pace.loaded_since + facts.lateness;
        for slot in out.committed.iter().filter(|slot| self.pace.accepted.remove(&slot.index.into())) {
            let until = self.pace.loaded_until + LOAD_PER_COMMAND * slot.proposals.len() as u32;
            self.pace.loaded_until = until.min(facts.now + MAX_LOAD_AHEAD);
        }
        let takes_turns =
            facts.is_tick && facts.members().thresholds().f > 0 && !facts.has_configuration_ended();
        if takes_turns && facts.now >= self.pauses_until && can_judge(facts) {
            let loaded = facts.now.since(self.pace.loaded_since);
            let turn_ms = facts.options.request_timer_ms * facts.members().voters.len() as u64 * 5 / 2;
            ensure!(
                facts,
                loaded <= Duration::from_millis(turn_ms) + timeout.max(facts.least_timeout) * GRACE_TIMEOUTS,
                "turns-end",
                "keeps its primary after {loaded:?} of full load"
            );
        }
        Ok(())
    }

    fn follow_slots(&mut self, facts: &Facts, out: &Out) {
        for (_, record) in &out.records {
            match record {
                Record::NewView(signed) => {
                    let repeated = signed.body.pre_prepares.iter().map(|signed| signed.body.sequence);
                    self.pace.proposed = repeated.fold(self.pace.proposed, Sequence::max);
                }
                Record::PrePrepare { pre_prepare, batch } => {
                    let at = pre_prepare.body.sequence;
                    let is_next =
                        self.pace.proposed <= facts.earlier.executed && at == facts.current.executed.next();
                    let delay =
                        batch.as_ref().filter(|_| is_next).and_then(|batch| self.delay_of(batch, facts.now));
                    self.pace.proposed = self.pace.proposed.max(at);
                    self.pace.accepted.insert(at);
                    self.pace.measured += usize::from(delay.is_some());
                    self.pace.delays.rotate_right(1);
                    self.pace.delays[0] = delay.unwrap_or_default();
                }
                _ => {}
            }
        }
        self.pace.set_busy(self.pace.proposed > facts.current.executed, facts.now);
        self.forget(out.committed.iter().flat_map(|slot| &slot.proposals).map(|proposal| proposal.id));
    }

    fn delay_of(&self, batch: &Batch, now: Time) -> Option<Duration> {
        let ids = batch.0.iter().flat_map(|request| request.body.ids());
        let relayed = ids.filter_map(|id| self.relayed.get(&id).copied()).min()?;
        Some(now.since(relayed.max(self.judges_since?).max(self.pace.changed)))
    }
}

impl Pace {
    fn set_busy(&mut self, is_busy: bool, now: Time) {
        if self.is_busy == is_busy {
            return;
        }
        if self.is_busy {
            self.longest_agreement = self.longest_agreement.max(now.since(self.changed));
        }
        self.is_busy = is_busy;
        self.changed = now;
    }

    fn is_slow(&self, facts: &Facts) -> bool {
        if self.is_busy || self.measured < MEASURED_SLOTS {
            return false;
        }
        let allowed = (self.longest_agreement * AGREEMENT_FACTOR).max(self.least_timeout / 4);
        let timeout = Duration::from_millis(facts.options.request_timer_ms).max(self.least_timeout);
        self.delays.iter().all(|delay| *delay > allowed + timeout / 2)
    }
}

/// Whether f + 1 voters may have reported that they are well ahead of the replica.
fn may_lag(facts: &Facts) -> bool {
    let reach = facts.earlier.executed.min(facts.current.executed).0 + SLIGHTLY_BEHIND;
    let may_be_ahead =
        |id: &NodeId| facts.reports.get(id).is_none_or(|report| report.status.committed.0 > reach);
    facts.other_voters().filter(may_be_ahead).count() > facts.members().thresholds().f
}

/// Whether the replica is a backup that has had no local cause for a delay during the whole step.
fn can_judge(facts: &Facts) -> bool {
    let Facts { earlier, current, .. } = facts;
    let recently = facts.intervals(HEARD_INTERVALS);
    let is_heard =
        |id: &NodeId| facts.reports.get(id).is_some_and(|report| facts.now < report.arrived + recently);
    !current.is_changing
        && earlier.diverged.or(current.diverged).is_none()
        && earlier.executed >= current.stable
        && current.executed.0 < earlier.stable.0 + facts.options.window
        && !facts.is_disk_behind()
        && facts.is_voter()
        && facts.primary() != facts.id
        && 1 + facts.other_voters().filter(is_heard).count() >= facts.members().thresholds().quorum
}
