//! Checks that a replica does its part in a change of the primary at once, and does not wait forever for a NEW-VIEW.
//!
//! `departures` checks that a replica leaves no view without a reason. Together, the two checks mean that a resignation
//! takes exactly one view, unless the next primary is convicted or misses its deadline.

use std::time::Duration;

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::{Input, NodeId, Time, VecMap, probe};

use super::facts::{Facts, Standing};
use crate::message::{Message, View};

/// The view changes of one replica.
#[derive(Debug, Default)]
pub(super) struct Handover {
    /// The highest view that each other voter has asked for.
    wanted: VecMap<NodeId, View>,
    /// What the current input demands from the replica.
    duty: Option<Duty>,
    /// Since when a quorum has wanted the view that the replica waits for, or a later view.
    quorum_since: Option<Time>,
    /// The longest timeout that the measurements of the replica have called for during this view change.
    least_timeout: Duration,
}

#[derive(Clone, Copy, Debug)]
enum Duty {
    /// The replica must leave its view, for this reason.
    Leave(&'static str),
    /// The replica must enter this view.
    Enter(View),
}

/// Whether the replica has yet to enter `view`.
fn is_ahead(view: View, standing: &Standing) -> bool {
    view > standing.view || view == standing.view && standing.is_changing
}

impl Handover {
    pub(super) fn before(&mut self, facts: &Facts, input: &Input<Message>) {
        let Standing { view, is_changing, .. } = facts.current;
        match input {
            Input::TransferLeadership(successor) => {
                let is_primary = facts.is_voter() && !is_changing && facts.primary() == facts.id;
                if is_primary && successor.is_none_or(|id| id == facts.members().primary(view.next())) {
                    probe!(Trigger, "a primary resigns");
                    self.duty = Some(Duty::Leave("the operator has asked it to resign"));
                }
            }
            Input::Message { message, .. } => match message.get() {
                Message::ViewChange(signed)
                    if signed.body.replica != facts.id && is_ahead(signed.body.view, &facts.current) =>
                {
                    let wanted = self.wanted.entry(signed.body.replica).or_default();
                    *wanted = signed.body.view.max(*wanted);
                    self.duty = self.duty_of_voter(facts).filter(|_| facts.is_voter());
                }
                Message::NewView(signed) => self.duty = Some(Duty::Enter(signed.body.view)),
                _ => {}
            },
            Input::Durable(lsn)
                if is_changing && (facts.log.durable.next()..=*lsn).contains(&facts.log.written.left_at) =>
            {
                self.duty = self.duty_of_next_primary(facts);
            }
            _ => {}
        }
    }

    fn duty_of_voter(&self, facts: &Facts) -> Option<Duty> {
        let Standing { view, is_changing, .. } = facts.current;
        if self.wanted.values().filter(|wanted| **wanted > view).count() > facts.members().thresholds().f {
            Some(Duty::Leave("f + 1 others want later views"))
        } else if is_changing {
            self.duty_of_next_primary(facts).filter(|_| facts.log.written.left_at <= facts.log.durable)
        } else {
            (self.wanted.get(&facts.primary()) == Some(&view.next()))
                .then_some(Duty::Leave("the primary has resigned"))
        }
    }

    /// The duty to announce the view, for a replica whose own VIEW-CHANGE is durable.
    fn duty_of_next_primary(&self, facts: &Facts) -> Option<Duty> {
        let view = facts.current.view;
        let votes = 1 + self.wanted.values().filter(|wanted| **wanted == view).count();
        (facts.primary() == facts.id && votes >= facts.members().thresholds().quorum)
            .then_some(Duty::Enter(view))
    }

    /// Judges a step. `request_timeout` is the replica's request timeout after the step.
    pub(super) fn after(&mut self, facts: &Facts, request_timeout: Duration) -> CheckResult {
        let view = facts.current.view;
        if facts.has_reconfigured() {
            *self = Self::default();
        }
        self.least_timeout = self.least_timeout.max(facts.least_timeout);
        let duty = self.duty.take();
        if facts.is_disk_behind() {
            self.quorum_since = None;
            return Ok(());
        }
        match duty {
            Some(Duty::Leave(reason)) => {
                ensure!(
                    facts,
                    view > facts.earlier.view,
                    "handovers-are-prompt",
                    "stays in view {view}, although {reason}"
                );
            }
            Some(Duty::Enter(next)) => {
                ensure!(
                    facts,
                    !is_ahead(next, &facts.current),
                    "handovers-are-prompt",
                    "does not enter view {next}, although it has the VIEW-CHANGEs of a quorum"
                );
            }
            None => {}
        }
        let must_leave = !facts.convicted.is_empty() && facts.rejects(facts.primary()) && facts.is_voter();
        ensure!(
            facts,
            !must_leave,
            "convicted-primaries-left",
            "stays in view {view}, whose primary it has convicted"
        );
        self.check_deadline(facts, request_timeout)
    }

    /// Checks that the wait for a NEW-VIEW ends on time, whatever arrives in the meantime.
    fn check_deadline(&mut self, facts: &Facts, request_timeout: Duration) -> CheckResult {
        let Standing { view, is_changing, .. } = facts.current;
        if !is_changing || view != facts.earlier.view || !facts.is_voter() {
            self.quorum_since = None;
            self.least_timeout = facts.least_timeout;
            return Ok(());
        }
        let own = usize::from(facts.log.written.left_at <= facts.log.durable);
        let others = self.wanted.values().filter(|wanted| **wanted >= view).count();
        if own + others < facts.members().thresholds().quorum {
            return Ok(());
        }
        let since = self.quorum_since.map_or(facts.now, |since| since + facts.excused);
        self.quorum_since = Some(since);
        let waited = facts.now.since(since);
        // Both timers double together, until the request timer reaches the common limit.
        let options = &facts.options;
        let request_ms = request_timeout.as_millis() as u64;
        let doubled_ms = request_ms / options.request_timer_ms * options.view_change_timer_ms;
        let timeout_ms =
            if request_ms < options.max_timer_ms { doubled_ms.min(options.max_timer_ms) } else { request_ms };
        ensure!(
            facts,
            waited <= Duration::from_millis(timeout_ms).max(self.least_timeout),
            "view-changes-time-out",
            "has waited {waited:?} for view {view}, with a timeout of {timeout_ms} ms"
        );
        Ok(())
    }
}
