//! The limited resources of each host: an uplink, a processor, and the throughput of a disk.
//!
//! A resource computes when a piece of work will be done, so ample resources need no events of their own. A limit knows
//! when it ends, so work that began under a fault continues at the usual speed afterwards.

mod computing;
mod pipe;
mod processor;
mod sending;
mod uplink;

use consensusctl_core::FaultModel;
use consensusctl_core::simulation::{Rng, Simulated};
use consensusctl_scenario::FaultKind;
use consensusctl_telemetry::FaultFact;
use pipe::Pipe;
use processor::{Processor, SCHEDULER_SLICE_US};
use uplink::Uplink;

use super::{RngStream, Workload, World};
use crate::nemesis::schedule::Injection;

/// The bandwidth of a healthy uplink, in bytes per second: 1 Gbit/s.
const UPLINK_RATE: u64 = 125_000_000;

/// The throughput of a healthy disk, in bytes per second.
const DISK_RATE: u64 = 500_000_000;

/// The bandwidths of the fault `narrow-uplink`, in bytes per second. The rates are low because simulated values are small.
const NARROW_UPLINK_RATES: [u64; 4] = [10_000, 50_000, 250_000, 2_500_000];

/// The size of a frame in a run whose frames are scaled down like its values, in bytes. Without such runs, nearly every
/// message of a sweep would fit into one frame, and so would never be reported as arriving.
const SMALL_FRAME_BYTES: usize = 512;

/// How many runs in a thousand have small frames, unless they follow a scenario.
const SMALL_FRAMES_PER_MILLE: u64 = 700;

/// The throughputs of the fault `narrow-disk`, in bytes per second.
const NARROW_DISK_RATES: [u64; 3] = [50_000, 500_000, 5_000_000];

/// How many times as long work takes under the fault `slow-processor`.
const SLOWDOWNS: [u64; 3] = [10, 30, 100];

/// How many processes compete with a node under the fault `starved-processor`.
const BUSY_PROCESSES: [u64; 4] = [5, 20, 60, 200];

/// The bandwidth of an uplink that stays narrow until the end of a run, in bytes per second: 20 Mbit/s.
const LASTING_UPLINK_RATE: u64 = 2_500_000;

/// How many processes compete at most with a node that stays starved until the end of a run.
const LASTING_BUSY_PROCESSES: u64 = 20;

/// How often a starved node may wait for a time slice in one step of a protocol: for the message, and after the sync.
const WAITS_PER_STEP: u64 = 2;

/// How long a node that stays starved may need to verify one certificate from each node, in microseconds. A lagging PBFT
/// replica can get that many certificates in each status interval, which is twice as long.
const CERTIFICATES_US: u64 = 50_000;

/// How many faults of resources in a thousand affect all hosts, instead of one.
const ALL_HOSTS_PER_MILLE: u64 = 300;

/// The resources of the machine on which a node runs.
pub(crate) struct Host<M> {
    uplink: Uplink<M>,
    /// The time of the event that lets the uplink continue, if such an event is scheduled.
    uplink_wakes_at: Option<u64>,
    pub(crate) processor: Processor,
    /// The time by which all faults of the processor so far have ended.
    pub(crate) processor_limited_until: u64,
    /// Whether events wait for the node's next time slice.
    awaits_slice: bool,
    pub(crate) disk: Pipe,
}

impl<M> Default for Host<M> {
    fn default() -> Self {
        Self {
            uplink: Uplink::new(UPLINK_RATE),
            uplink_wakes_at: None,
            processor: Processor::default(),
            processor_limited_until: 0,
            awaits_slice: false,
            disk: Pipe::new(DISK_RATE),
        }
    }
}

impl<M> Host<M> {
    fn limit_processor(&mut self, limited: Processor) {
        self.processor = limited;
        self.processor_limited_until = self.processor_limited_until.max(limited.until);
    }

    /// Gives the host its ample resources back.
    pub(crate) fn lift_limits(&mut self) {
        self.uplink.interface.widen();
        self.processor = Processor::default();
        self.disk.widen();
    }
}

impl<P: Simulated, W: Workload> World<P, W> {
    /// Starts a fault of the group `resources`, at node `n` or at all nodes. The fault replaces any earlier limit of the
    /// same resource, and ends by itself.
    pub(crate) fn limit_resource(&mut self, n: usize, injection: &Injection, rng: &mut Rng) {
        let until = (self.now + injection.lasts).min(self.plan.options.calm_at());
        let affected =
            if rng.chance(ALL_HOSTS_PER_MILLE) { &mut self.nodes[..] } else { &mut self.nodes[n..=n] };
        for host in affected.iter_mut().map(|node| &mut node.host) {
            match injection.fault {
                FaultKind::NarrowUplink => {
                    host.uplink.interface.narrow(*rng.pick(&NARROW_UPLINK_RATES), until);
                }
                FaultKind::NarrowDisk => host.disk.narrow(*rng.pick(&NARROW_DISK_RATES), until),
                FaultKind::SlowProcessor => {
                    host.limit_processor(Processor::slow(*rng.pick(&SLOWDOWNS), until));
                }
                FaultKind::StarvedProcessor => {
                    host.limit_processor(Processor::starved(*rng.pick(&BUSY_PROCESSES), rng.any(), until));
                }
                other => unreachable!("{other:?} limits no resource"),
            }
        }
    }

    /// May leave all hosts with a narrow uplink or a starved processor for the rest of the run. Progress and overhead are
    /// judged only in that phase, and a cluster must still work on such hosts.
    pub(crate) fn leave_some_limits(&mut self, rng: &mut Rng) {
        let faults = &self.plan.options.faults;
        let stays_narrow = faults.has(FaultKind::NarrowUplink) && rng.chance(500);
        let busy_processes = self.bearable_busy_processes();
        let stays_starved = faults.has(FaultKind::StarvedProcessor) && rng.chance(500) && busy_processes > 0;
        if stays_narrow {
            self.injected.log.begin_lasting(self.now, FaultKind::NarrowUplink, None);
        }
        if stays_starved {
            self.injected.log.begin_lasting(self.now, FaultKind::StarvedProcessor, None);
            self.costs.discount_execution(busy_processes + 1);
        }
        for n in 0..self.nodes.len() {
            if stays_narrow {
                self.nodes[n].host.uplink.interface.narrow(LASTING_UPLINK_RATE, u64::MAX);
                self.trace_at(n, || lasting(FaultKind::NarrowUplink));
            }
            if stays_starved {
                self.nodes[n].host.limit_processor(Processor::starved(busy_processes, rng.any(), u64::MAX));
                self.trace_at(n, || lasting(FaultKind::StarvedProcessor));
            }
        }
    }

    /// With how many busy processes on each host the cluster can still keep up with its clients.
    ///
    /// A run's windows may be as small as one command, so waits limit the throughput just as slow syncs do.
    fn bearable_busy_processes(&self) -> u64 {
        let mut slowdown = P::slowest_sync(&self.plan.settings) / (WAITS_PER_STEP * SCHEDULER_SLICE_US);
        if P::FAULT_MODEL != FaultModel::Crash {
            let nodes = self.plan.participants.nodes as u64;
            slowdown = slowdown.min(CERTIFICATES_US / self.costs.of_signatures(0, nodes * nodes));
        }
        slowdown.saturating_sub(1).min(LASTING_BUSY_PROCESSES)
    }

    /// Whether any node's processor is slow or starved at the moment.
    pub(super) fn has_limited_processors(&self) -> bool {
        self.nodes.iter().any(|node| self.now < node.host.processor.until)
    }

    /// Ends the limits of a scenario's section `[hosts]`. Returns when the hosts are done with the transfers that began
    /// under those limits, and so keep the limited rate.
    pub(crate) fn lift_host_limits(&mut self) -> u64 {
        let mut done_at = self.now;
        if self.plan.options.script().is_some_and(|scenario| scenario.hosts.first_key().is_some()) {
            for host in self.nodes.iter_mut().map(|node| &mut node.host) {
                host.lift_limits();
                done_at = done_at.max(host.disk.busy_until()).max(host.uplink.interface.busy_until());
            }
        }
        done_at
    }

    /// Scales the frames of all uplinks down in some runs.
    pub(super) fn choose_frames(&mut self) {
        let mut rng = Rng::new(self.plan.options.seed, RngStream::Frames as u64);
        if self.plan.options.script().is_none() && rng.chance(SMALL_FRAMES_PER_MILLE) {
            for node in &mut self.nodes {
                node.host.uplink.frame_bytes = SMALL_FRAME_BYTES;
            }
        }
    }

    /// Applies the section `[hosts]` of the run's scenario, if there is one.
    pub(super) fn limit_hosts(&mut self) {
        let Some(limits) = self.plan.options.script().map(|scenario| scenario.hosts) else { return };
        for host in self.nodes.iter_mut().map(|node| &mut node.host) {
            if let Some(rate) = limits.uplink {
                host.uplink.interface.narrow(rate.get(), u64::MAX);
            }
            if let Some(rate) = limits.disk {
                host.disk.narrow(rate.get(), u64::MAX);
            }
            if let Some(count) = limits.busy_processes {
                host.limit_processor(Processor::starved(count.get().into(), self.handover.any(), u64::MAX));
            }
        }
    }
}

/// Describes a fault that lasts until the end of the run, for the trace.
fn lasting(fault: FaultKind) -> FaultFact {
    FaultFact::Scheduled { fault: format!("{} until the end", fault.name()) }
}
