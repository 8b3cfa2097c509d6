//! Simulates a node's tasks and threads, one event at a time. The engine's loops make all decisions, as in a real
//! node. This module adds the events, the delays and the checks.
//!
//! Each result is delayed by a random time, which is often zero. The node may crash between any two effects of a stage.

mod apply;
mod core;
mod log;
mod replies;
mod shadows;
mod snapshots;
mod traces;

pub(crate) use core::{REAL_REQUEST_TIMEOUT, RECORD_OVERHEAD, REQUEST_TIMEOUT};

use consensusctl_core::simulation::{CheckResult, Simulated};

use super::World;
use super::event::{AttemptResult, SimEvent, StageStep};
use super::node::Replica;
use crate::world::Workload;

impl<P: Simulated, W: Workload> World<P, W> {
    /// Carries out a step of a running node.
    pub(crate) fn step(&mut self, n: usize, step: StageStep<P, W>) -> CheckResult {
        match step {
            StageStep::FromClient(message) => self.deliver(n, None, message)?,
            StageStep::Links => self.on_links_tick(n)?,
            StageStep::Dial => self.dial_all(n, false)?,
            StageStep::WatchUplink => self.on_watch_uplink(n)?,
            StageStep::LinkEvents(events) => self.on_link_events(n, events)?,
            StageStep::Report(event) => self.on_report(n, *event)?,
            StageStep::Timer(at) => self.on_timer(n, at)?,
            StageStep::Wake => self.wake(n)?,
            StageStep::LogWrite => self.log_write(n)?,
            StageStep::LogTimer => self.on_log_timer(n),
            StageStep::LogSynced => self.log_synced(n)?,
            StageStep::Segments => self.segment_job(n)?,
            StageStep::SnapshotTimer => self.on_snapshot_timer(n),
            StageStep::Execute => self.execute(n)?,
            StageStep::Executed => self.executed(n)?,
            StageStep::Reply(ticket, reply) => self.reply(n, ticket, AttemptResult::Reply(*reply)),
            StageStep::SnapshotStore => self.snapshot_store(n)?,
            StageStep::Task(task) => W::on_task(self, n, task)?,
        }
        self.pull_triggers(n)
    }

    /// The in-memory state of node `n`, which must be running.
    pub(crate) fn replica(&mut self, n: usize) -> &mut Replica<P, W> {
        self.nodes[n].replica.as_mut().expect("steps reach only running nodes")
    }

    /// Passes work to the next stage, immediately or after a moment, but not before the core has finished the work.
    fn hand_over(&mut self, n: usize, step: StageStep<P, W>) {
        let what = SimEvent::Node { node: n, incarnation: self.nodes[n].incarnation, step };
        let wait = self.wait_for_core(n);
        if wait > 0 {
            self.queue.at(self.now + wait, what);
        } else if self.handover.chance(700) {
            self.queue.immediately(what);
        } else {
            let most = if !W::IS_INTERACTIVE && self.handover.chance(20) { 20_000 } else { 300 };
            let delay = self.handover.between(1, most);
            self.queue.at(self.now + delay, what);
        }
    }

    pub(crate) fn later(&mut self, n: usize, delay: u64, step: StageStep<P, W>) {
        let what = SimEvent::Node { node: n, incarnation: self.nodes[n].incarnation, step };
        self.queue.at(self.now + delay, what);
    }
}
