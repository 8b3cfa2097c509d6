//! The tasks of a node that propose on their own, and the checks of what the tasks propose.
//!
//! The decisions are those of real nodes. This module supplies their inputs, and carries their proposals.

mod duties;
mod expiry;
mod lease_times;
mod maintenance;

use std::time::Duration;

use consensusctl_core::simulation::{CheckResult, Simulated};
use consensusctl_core::{Encode as _, FaultModel, NodeId, Status};
use consensusctl_kv::{CHECK_INTERVAL, Maintenance, Payload};
use expiry::ExpiryTask;
use maintenance::MaintenanceTask;

use super::leases::expiry_vote;
use super::settings::WorkloadSettings;
use super::{Asker, Kv, Task};
use crate::world::World;
use crate::world::event::StageStep;
use crate::world::node::{ClientRequest, ReplyTo};

/// A node's background tasks. A restart resets the tasks.
#[derive(Debug)]
pub(super) struct Keepers {
    expiry: ExpiryTask,
    maintenance: MaintenanceTask,
}

impl Keepers {
    pub(super) fn new(
        id: NodeId,
        fault_model: FaultModel,
        grace_period: Duration,
        settings: &WorkloadSettings,
    ) -> Self {
        Self {
            expiry: ExpiryTask::new(
                fault_model,
                grace_period * settings.grace_factor,
                settings.max_expiry_votes,
            ),
            maintenance: MaintenanceTask::new(id, fault_model, settings.limits_of(id, false)),
        }
    }
}

impl<P: Simulated> World<P, Kv> {
    /// Runs node `n`'s periodic tasks and client programs, and schedules the next tick. An attacking node instead votes
    /// to expire all leases.
    pub(super) fn on_tick(&mut self, n: usize) -> CheckResult {
        self.later(n, CHECK_INTERVAL.as_micros() as u64, StageStep::Task(Task::Tick));
        self.report_to_gateway(n);
        if self.nodes[n].byzantine {
            let votes: Vec<_> = self.store(n).leases().renewed_after(0).map(expiry_vote).collect();
            if !votes.is_empty() && self.nodes[n].is_lying() {
                let payload = Payload::Maintenance(Maintenance::ExpireLeases(votes));
                self.request(n, ReplyTo::Nobody, ClientRequest::Command(payload.to_bytes()));
            }
            return Ok(());
        }
        let Some(status) = self.ask_status(n)? else { return Ok(()) };
        self.check_leases(n, &status)?;
        self.poll_lease_time(n, status.leader)?;
        if self.progress.quiet.is_none() {
            if self.workload.settings.has_leases {
                self.hold_lease(n);
            }
            self.compete_for_lock(n)?;
            self.eavesdrop(n);
            self.list_keys(n)?;
            self.notify_progress(n);
        }
        self.check_maintenance(n, &status)
    }

    /// Asks node `n` for its status. Returns `None` if the node has gone down instead.
    ///
    /// The core handles an overdue timer before it answers, so the status accounts for a suspension that has just ended.
    fn ask_status(&mut self, n: usize) -> CheckResult<Option<Status>> {
        let now = self.nodes[n].clock.at(self.now);
        if self.replica(n).sequencer.deadline().is_some_and(|due| due < now) {
            self.run_batch(n)?;
        }
        Ok(self.nodes[n].replica.as_ref().map(|replica| replica.sequencer.status()))
    }

    fn propose(&mut self, n: usize, asker: Asker, maintenance: Maintenance) {
        let caller = self.workload.programs[n].ask(n, asker);
        self.request(n, caller, ClientRequest::Command(Payload::Maintenance(maintenance).to_bytes()));
    }
}
