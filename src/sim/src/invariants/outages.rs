//! [`Outages`]: the simulator's own measure of the time that a node has spent without a working leader.
//!
//! Leases do not run during that time. The node measures that time too, and must get the same result. The
//! protocol's invariant checker judges the working leader and the deadline on which both measures rest.

use std::time::Duration;

use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_core::transport::LinkEvent;
use consensusctl_core::{FaultModel, Input, NodeId, Output, Time, TraceEvent};
use consensusctl_engine::StepObserver;

use super::quorums::is_quorum;

/// A node that misses a timer by more than this time was suspended, and has served nobody meanwhile.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(500);

/// How many timeouts a node may need to notice that it is isolated, however far its clock jumps between them.
const TIMEOUTS_TO_NOTICE: u32 = 10;

/// Follows the steps of one node's protocol since the node's start. All times are by the node's clock.
///
/// A *reign* lasts from the step in which the node learns of a leader to the last sign of life of that leader. Once a
/// reign has ended, the time after that sign of life is an outage, until the next reign begins.
#[derive(Debug, Default)]
pub(crate) struct Outages {
    node: NodeId,
    grace_period: Duration,
    started: Time,
    /// The time of the latest step.
    now: Time,
    /// The sender of the message, or of the part of a message, that the latest step has handled.
    sender: Option<NodeId>,
    reign: Option<Reign>,
    /// The total length of the reigns that have ended.
    governed: Duration,
    /// When the node last handled a timeout or a peer's message.
    last_event: Time,
    /// For how long the node has been running without a message from any peer.
    isolation: Duration,
    /// How the protocol has contradicted its own inputs or decisions when it named its working leader.
    false_claim: Option<&'static str>,
}

#[derive(Clone, Copy, Debug)]
struct Reign {
    leader: NodeId,
    began: Time,
    last_sign: Time,
}

impl Outages {
    /// Begins to measure a node that starts at `now`.
    pub(crate) fn new(node: NodeId, now: Time, grace_period: Duration) -> Self {
        Self { node, grace_period, started: now, now, last_event: now, ..Self::default() }
    }

    /// The total length of the outages that the node can know of.
    pub(crate) fn total(&self) -> Duration {
        let end = self.reign.map_or(self.now, |reign| reign.began);
        end.since(self.started).saturating_sub(self.governed)
    }

    /// Checks the time without a leader that the node has `reported`.
    pub(crate) fn check(&self, reported: Duration) -> CheckResult {
        let total = self.total();
        let what = match self.false_claim {
            None if reported == total => return Ok(()),
            None => format!("reports {reported:?} without a leader, but has had none for {total:?}"),
            Some(claim) => claim.to_owned(),
        };
        Err(Violation::new("outages-are-measured", format!("node {} {what}", self.node)))
    }

    fn end_reign(&mut self) {
        if let Some(reign) = self.reign.take() {
            self.governed += reign.last_sign.since(reign.began);
        }
    }

    /// Compares the working `leader` that a protocol names with the node's messages, and with the step's `decisions`.
    fn judge_claim<P: Simulated>(&mut self, protocol: &P, leader: Option<NodeId>, decisions: &[TraceEvent]) {
        if !self.isolation.is_zero()
            && is_quorum(protocol.configuration(), P::FAULT_MODEL, |id| id == self.node)
        {
            self.isolation = Duration::ZERO;
        }
        if leader.is_some() && self.isolation > self.grace_period {
            self.false_claim = Some("counts on a leader, but has heard nobody for the whole grace period");
        }
        // Under BFT, a replica can enter a view while it hears no quorum.
        if P::FAULT_MODEL == FaultModel::Crash
            && let Some(TraceEvent::Follows { leader: followed, .. }) = decisions.last()
            && leader != Some(*followed)
        {
            self.false_claim = Some("does not count on the leader that it has just begun to follow");
        }
    }
}

impl<P: Simulated> StepObserver<P> for Outages {
    fn before(&mut self, protocol: &P, now: Time, input: &Input<P::Message>) {
        self.now = now;
        self.sender = None;
        match *input {
            Input::Message { from, .. } | Input::Link { peer: from, event: LinkEvent::Arriving { .. } }
                if from < NodeId::FIRST_CLIENT =>
            {
                self.sender = Some(from);
                self.isolation = Duration::ZERO;
                self.last_event = now;
            }
            Input::Timeout => {
                self.isolation += now.since(self.last_event).min(self.grace_period / TIMEOUTS_TO_NOTICE);
                self.last_event = now;
            }
            _ => {}
        }
        let is_long_ago = |time: Time| now.since(time) > MAX_TIMER_DELAY;
        if self.reign.is_some_and(|reign| is_long_ago(reign.last_sign))
            && protocol.deadline().is_some_and(is_long_ago)
        {
            self.end_reign();
        }
    }

    fn after(&mut self, protocol: &P, out: &Output<P::Message, P::Record>) {
        let leader = protocol.working_leader();
        if P::NOTICES_ISOLATION {
            self.judge_claim(protocol, leader, &out.trace);
        }
        if self.reign.map(|reign| reign.leader) != leader {
            self.end_reign();
            self.reign = leader.map(|leader| Reign { leader, began: self.now, last_sign: self.now });
        } else if let Some(reign) = &mut self.reign
            && (reign.leader == self.node || Some(reign.leader) == self.sender)
        {
            reign.last_sign = self.now;
        }
    }
}
