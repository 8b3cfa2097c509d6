//! The start and the end of each fault.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use consensusctl_core::simulation::{CheckResult, InvariantChecker as _, Rng, Simulated};
use consensusctl_core::{FaultModel, Input, NodeId};
use consensusctl_scenario::{FaultGroup, FaultKind};
use consensusctl_telemetry::{FaultFact, HealFact, Place};
use consensusctl_wal as wal;
use consensusctl_wal::{BatchState, Crash, Disk as _, FaultyDisk, InspectOptions};

use super::schedule::{Injection, Target, trigger_delay};
use crate::world::event::{SimEvent, StageStep};
use crate::world::network::is_partition;
use crate::world::node::{
    Availability, ClientRequest, DiskCopy, NodeCrash, PendingCrash, ReplyTo, WrongState,
};
use crate::world::{DATA_DIR, Workload, World};

/// The upper bound on the random number of commands that the simulator sends in a burst to a leader it has just cut
/// off.
const MOST_BACKLOG: u64 = 300;

/// A leader that is cut off for this many microseconds always gets a burst, because a snapshot may replace its log.
const LONG_ISOLATION_US: u64 = 3_000_000;

impl<P: Simulated, W: Workload> World<P, W> {
    /// Injects the fault at `position` in the schedule. A fault that has a trigger is queued until the trigger fires.
    pub(crate) fn on_due(&mut self, position: usize) -> CheckResult {
        if self.plan.schedule[position].trigger.is_none() {
            return self.inject(position);
        }
        self.waiting.push(position);
        Ok(())
    }

    /// Triggers the faults that wait for a probe (a marked branch in the code) that node `n` has just reached.
    ///
    /// Called after each step of a node. For the protocol, that is before the effects are carried out. Each probe triggers
    /// at most one fault. A partition may start immediately; all other faults start after the effects.
    pub(crate) fn pull_triggers(&mut self, n: usize) -> CheckResult {
        for probe in self.count_probes() {
            let waits = |position: &usize| self.plan.schedule[*position].trigger == Some(probe.name);
            let Some(found) = self.waiting.iter().position(waits) else { continue };
            let position = self.waiting.remove(found);
            let injection = &mut self.plan.schedule[position];
            if injection.target != Target::Leader {
                injection.target = Target::Node(n.min(self.plan.participants.nodes - 1));
            }
            match trigger_delay(injection.seed) {
                0 if is_partition(injection.fault) => self.inject(position)?,
                delay => self.queue.at(self.now + delay, SimEvent::Triggered(position)),
            }
        }
        Ok(())
    }

    /// Starts a fault. If it has no effect, such as the crash of a node that is down, it is skipped and not counted.
    pub(crate) fn inject(&mut self, position: usize) -> CheckResult {
        if self.progress.calm.is_some() {
            return Ok(());
        }
        let injection = Injection { at: self.now, ..self.plan.schedule[position].clone() };
        let n = match injection.target {
            Target::Leader => self.leader().unwrap_or(0),
            Target::Node(n) => n,
        };
        let running = (0..self.nodes.len()).filter(|n| self.nodes[*n].replica.is_some()).collect();
        let mut rng = Rng::new(injection.seed, 1);
        if !self.begin(n, &injection, &mut rng)? {
            return Ok(());
        }
        self.injected.log.begin(&injection, n, running);
        self.trace_at(n, || FaultFact::Scheduled { fault: injection.to_string() });
        self.plan.schedule[position].target = Target::Node(n);
        self.queue.at(self.now + injection.lasts, SimEvent::Heal(position));
        Ok(())
    }

    fn begin(&mut self, n: usize, injection: &Injection, rng: &mut Rng) -> CheckResult<bool> {
        let up = self.nodes[n].replica.is_some();
        let away = injection.lasts;
        match injection.fault {
            FaultKind::Loss
            | FaultKind::Delay
            | FaultKind::Duplicate
            | FaultKind::Reorder
            | FaultKind::Clog => {
                self.network.begin(injection, n);
            }
            fault if is_partition(fault) => {
                self.network.begin(injection, n);
                let isolates_leader = fault == FaultKind::Isolate && self.leader() == Some(n);
                if isolates_leader && (rng.chance(500) || away >= LONG_ISOLATION_US) {
                    self.burden_leader(n, rng)?;
                }
            }
            FaultKind::Kill | FaultKind::PowerLoss | FaultKind::TornWrites if up => {
                let crash = crash_by(injection.fault, away, rng);
                // At a trigger, the write that is to be torn must not be synced first.
                let is_immediate = injection.fault == FaultKind::TornWrites && injection.trigger.is_some();
                let effects = if is_immediate { 0 } else { rng.below(*rng.clone().pick(&[1, 8, 40])) };
                self.nodes[n].pending_crash = Some(PendingCrash { effects, crash });
            }
            // A disk can have only one pending failure.
            FaultKind::MidWrite | FaultKind::FailSync | FaultKind::FailWrite
                if self.nodes[n].storage.armed.is_some() =>
            {
                return Ok(false);
            }
            FaultKind::MidWrite if up => {
                self.nodes[n].disk.power_off_after(rng.below(12));
                self.nodes[n].storage.armed = Some(crash_by(FaultKind::TornWrites, away, rng));
            }
            FaultKind::FailSync | FaultKind::FailWrite if up => {
                if injection.fault == FaultKind::FailSync {
                    self.nodes[n].disk.fail_next_sync();
                } else {
                    self.nodes[n].disk.fail_next_write();
                }
                let kind = *rng.pick(&[FaultKind::Kill, FaultKind::PowerLoss, FaultKind::TornWrites]);
                self.nodes[n].storage.armed = Some(crash_by(kind, away, rng));
            }
            FaultKind::Blackout => {
                for n in 0..self.nodes.len() {
                    if self.nodes[n].replica.is_some() {
                        let away = away / 4 + rng.below(away);
                        let crash = crash_by(FaultKind::TornWrites, away, rng);
                        self.crash(n, &crash);
                    }
                }
            }
            fault if fault.group() == FaultGroup::Resources => self.limit_resource(n, injection, rng),
            FaultKind::Pause => self.nodes[n].pause.faults += 1,
            FaultKind::ClockRate | FaultKind::ClockJump => self.turn_clock(n, injection.fault, rng),
            FaultKind::WallClock => {
                let seconds: i64 = *rng.pick(&[0, 1, 120, 3600, 2 * 86_400, 2 * 86_400, 3650 * 86_400]);
                self.nodes[n].wall_clock_error = Some(seconds * rng.pick(&[-1000, 1000, 1000]));
            }
            FaultKind::SlowSync => {
                self.nodes[n].storage.slow_sync =
                    rng.between(5_000, *rng.clone().pick(&[20_000, 100_000, 800_000]));
            }
            FaultKind::StallSync => self.nodes[n].storage.stalled += 1,
            FaultKind::FullDisk => {
                let disk = &self.nodes[n].disk;
                // A new file needs disk space and a file descriptor.
                if rng.below(4) == 0 {
                    disk.refuse_opens(true);
                } else {
                    let most_room = *rng.pick(&[1 << 10, 64 << 10]);
                    disk.set_capacity(Some(disk.used() + rng.below(most_room)));
                }
                self.nodes[n].storage.full = true;
            }
            FaultKind::Rot => return Ok(self.begin_rot(n, away, rng)),
            FaultKind::WrongState => return Ok(self.begin_wrong_state(n)),
            FaultKind::Transfer => return self.transfer(injection.trigger.map(|_| n), rng),
            FaultKind::Members => return self.request_members(n, rng),
            FaultKind::StolenKey => return Ok(self.steal_key(n, rng)),
            FaultKind::Backup => return self.back_up(n, rng),
            FaultKind::Recover => return self.recover_cluster(rng),
            FaultKind::Wipe => return Ok(self.wipe(n, away, rng)),
            FaultKind::OldCopy => return Ok(self.restore_old_copy(n, injection, rng)),
            // Crashes of nodes that are down.
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Sends many commands and then a membership change to a leader that has just been cut off.
    ///
    /// This gives the leader's log a long tail that is never committed. The tail may even reach beyond the other nodes'
    /// next snapshot.
    fn burden_leader(&mut self, n: usize, rng: &mut Rng) -> CheckResult {
        if P::FAULT_MODEL == FaultModel::Crash && self.plan.options.faults.has(FaultKind::Members) {
            for _ in 0..rng.below(MOST_BACKLOG) {
                self.request(n, ReplyTo::Nobody, ClientRequest::Command(Bytes::new()));
            }
            self.request_members(n, rng)?;
        }
        Ok(())
    }

    fn turn_clock(&mut self, n: usize, fault: FaultKind, rng: &mut Rng) {
        let rate = self.nodes[n].clock.rate;
        if fault == FaultKind::ClockRate {
            let rate = *rng.pick(&[300, 700, 950, 1050, 1500, 3000]);
            self.nodes[n].clock.set(self.now, rate, 0);
        } else {
            let jump = *rng.pick(&[10_000, 300_000, 2_000_000, 60_000_000]);
            self.nodes[n].clock.set(self.now, rate, rng.between(1, jump));
        }
        self.reset_timer(n);
    }

    /// Sets a node's timer again, because a change of its clock has moved the deadline.
    fn reset_timer(&mut self, n: usize) {
        if let Some(replica) = self.nodes[n].replica.as_mut() {
            replica.core.timer_at = None;
            self.set_timer(n);
        }
    }

    /// Asks the leader to hand over. The successor is `preferred` if that node is a follower, and otherwise random.
    fn transfer(&mut self, preferred: Option<usize>, rng: &mut Rng) -> CheckResult<bool> {
        let Some(leader) = self.leader().filter(|leader| self.nodes[*leader].pause.faults == 0) else {
            return Ok(false);
        };
        let to = NodeId(rng.between(0, self.plan.participants.nodes as u64));
        let to = preferred.filter(|n| *n != leader).map_or(to, |n| self.nodes[n].id);
        let to = Some(to).filter(|to| *to != NodeId::ZERO);
        self.instruct(leader, Input::TransferLeadership(to))?;
        Ok(true)
    }

    /// Replaces a node's disk by an older copy, unless too many nodes are faulty already. Returns whether it did.
    ///
    /// If there is no copy yet, this only makes one, and schedules the fault again for a little later.
    fn restore_old_copy(&mut self, n: usize, injection: &Injection, rng: &mut Rng) -> bool {
        let away = injection.lasts;
        if self.nodes[n].is_faulty() || self.nodes[n].replica.is_none() {
            return false;
        }
        let data = self.nodes[n].storage.data;
        let last_lsn = self.replica(n).log.last_lsn;
        let disk = self.nodes[n].disk.crash(&Crash::Lose);
        let durable = self.nodes[n].storage.highest_lsn;
        let now = DiskCopy { disk, data, last_lsn, durable };
        if self.nodes[n].storage.copy.is_none() {
            let position = self.plan.schedule.partition_point(|earlier| earlier.number < injection.number);
            self.queue.at(self.now + rng.between(100_000, 4_000_000), SimEvent::Triggered(position));
        }
        let Some(copy) = self.nodes[n].storage.copy.replace(now).filter(|_| self.may_lose_data()) else {
            return false;
        };
        let crash = crash_by(FaultKind::PowerLoss, away, rng);
        self.crash_with_copy(n, &crash, copy);
        true
    }

    /// The node crashes, and its disk is replaced by an older copy.
    fn crash_with_copy(&mut self, n: usize, crash: &NodeCrash, copy: DiskCopy) {
        self.crash(n, crash);
        if copy.durable == self.nodes[n].storage.highest_lsn && copy.data == self.nodes[n].storage.data {
            return; // It lacks at most a snapshot, on which no promise rests, so there is nothing to notice.
        }
        self.nodes[n].disk = copy.disk;
        self.nodes[n].storage.lost_at = Some(self.now);
        self.nodes[n].storage.rolled_back = Some((copy.data, copy.last_lsn));
        self.nodes[n].storage.data = self.new_data_id(n);
        self.spend_key(n);
        self.plan_recovery();
    }

    /// Crashes node `n`, and arranges for its disk to be corrupted before it restarts.
    ///
    /// Does nothing and returns `false` if the node is down or Byzantine, or if the cluster tolerates no further fault.
    fn begin_rot(&mut self, n: usize, away: u64, rng: &mut Rng) -> bool {
        if self.spare() == 0 || self.nodes[n].replica.is_none() || self.nodes[n].byzantine {
            return false;
        }
        self.nodes[n].storage.rot = Some(rng.any());
        let crash = crash_by(FaultKind::TornWrites, away, rng);
        self.crash(n, &crash);
        true
    }

    /// Simulates corruption of a node's in-memory state, unless too many nodes are faulty already. Used only under BFT,
    /// where the other nodes can detect the corruption.
    fn begin_wrong_state(&mut self, n: usize) -> bool {
        if P::TOLERATED_ATTACKS.is_empty() || self.spare() == 0 || self.nodes[n].is_faulty() {
            return false;
        }
        self.nodes[n].wrong_state = WrongState::Due;
        self.observed.invariants.memory_error(self.nodes[n].id);
        true
    }

    /// Crashes node `n` and erases its disk. The node stays down for `away` microseconds.
    ///
    /// Does nothing and returns `false` if the node is down or already faulty, or if too many nodes are faulty.
    fn wipe(&mut self, n: usize, away: u64, rng: &mut Rng) -> bool {
        if !self.may_lose_data() || self.nodes[n].is_faulty() || self.nodes[n].replica.is_none() {
            return false;
        }
        let crash = crash_by(FaultKind::PowerLoss, away, rng);
        self.crash(n, &crash);
        let whole_host = rng.chance(500);
        if whole_host && self.plan.options.faults.has(FaultKind::WallClock) && rng.chance(500) {
            self.nodes[n].wall_clock_error = Some(-120_000); // The new host's clock is not set yet.
        }
        self.empty_disk(n, whole_host);
        self.spend_key(n);
        true
    }

    /// Flips a random bit in the newest snapshot or the log of node `n`, if such a fault is pending.
    ///
    /// The node is expected to detect the damage. The log's last batch is never chosen: damage there looks like a torn
    /// write, and so is outside the fault model.
    pub(crate) fn damage(&mut self, n: usize) {
        let Some(seed) = self.nodes[n].storage.rot.take() else { return };
        let mut rng = Rng::new(seed, 2);
        let mut places = Vec::new();
        let mut segments = Vec::new();
        let disk = &self.nodes[n].disk;
        let inspected =
            wal::inspect(disk, Path::new(DATA_DIR), &InspectOptions::default(), &mut |entry| match entry {
                wal::InspectedEntry::Segment(segment) => segments.push((segment.id, segment.file)),
                wal::InspectedEntry::Batch(batch) if batch.state == BatchState::Ok && batch.bytes > 0 => {
                    let file =
                        segments.iter().find(|(id, _)| *id == batch.segment).map(|(_, file)| file.clone());
                    places.push((file.unwrap_or_default(), batch.offset, batch.bytes));
                }
                wal::InspectedEntry::Batch(_) | wal::InspectedEntry::Record(_) => {}
            });
        places.pop();
        places.extend(snapshot_files(disk));
        if inspected.is_err() || places.is_empty() {
            return;
        }
        let (file, offset, bytes) = rng.pick(&places).clone();
        let at = offset + rng.below(bytes);
        disk.rot(&file, at, 1 << rng.below(8));
        self.nodes[n].storage.rotten = true;
        self.trace_at(n, || FaultFact::BitFlipped { file: file.display().to_string(), offset: at });
    }

    /// Ends a fault.
    pub(crate) fn heal(&mut self, position: usize) {
        let injection = self.plan.schedule[position].clone();
        let Target::Node(n) = injection.target else { return };
        if self.progress.calm.is_some() {
            return;
        }
        self.injected.log.on_heal(self.now, &injection, n);
        match injection.fault {
            FaultKind::Kill | FaultKind::PowerLoss | FaultKind::TornWrites => {
                // The node was idle all the time, so it crashes now.
                if let Some(pending_crash) = self.nodes[n].pending_crash.take() {
                    self.crash(n, &pending_crash.crash);
                }
            }
            FaultKind::MidWrite => self.crash_armed(n),
            FaultKind::Pause => self.resume(n),
            FaultKind::ClockRate => {
                self.nodes[n].clock.set(self.now, 1000, 0);
                self.reset_timer(n);
            }
            FaultKind::SlowSync => self.nodes[n].storage.slow_sync = 0,
            FaultKind::StallSync => self.release_sync(n),
            FaultKind::FullDisk => {
                self.nodes[n].disk.set_capacity(None);
                self.nodes[n].disk.refuse_opens(false);
                self.nodes[n].storage.full = false;
            }
            _ => self.network.end(injection.number),
        }
    }

    /// Crashes node `n` now if a fault has set its disk to fail.
    fn crash_armed(&mut self, n: usize) {
        if let Some(crash) = self.nodes[n].storage.armed.clone() {
            self.crash(n, &crash);
        }
    }

    /// A paused node continues with everything that has arrived in the meantime.
    pub(super) fn resume(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        node.pause.faults = node.pause.faults.saturating_sub(1);
        self.release_events(n);
    }

    /// Lets node `n` handle the events that have waited for it, unless the node is paused.
    pub(crate) fn release_events(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        if node.pause.faults == 0 {
            if let Some(replica) = &mut node.replica {
                // The apply thread could not begin anything earlier.
                replica.apply.busy_until = replica.apply.busy_until.max(self.now);
            }
            for what in std::mem::take(&mut node.pause.events) {
                self.queue.immediately(what);
            }
        }
    }

    pub(super) fn release_sync(&mut self, n: usize) {
        let node = &mut self.nodes[n];
        node.storage.stalled = node.storage.stalled.saturating_sub(1);
        if node.storage.stalled > 0 {
            return;
        }
        if node.replica.as_mut().is_some_and(|replica| std::mem::take(&mut replica.log.sync_waits)) {
            let what = SimEvent::Node { node: n, incarnation: node.incarnation, step: StageStep::LogSynced };
            self.queue.immediately(what);
        }
    }

    /// Ends all faults, except that a minority of the nodes may stay down or cut off.
    pub(crate) fn calm_down(&mut self, mut rng: Rng) {
        self.injected.log.on_calm(self.now);
        self.network.heal();
        for n in 0..self.nodes.len() {
            self.nodes[n].disk.set_capacity(None);
            self.nodes[n].disk.refuse_opens(false);
            self.nodes[n].storage.full = false;
            self.nodes[n].storage.slow_sync = 0;
            self.nodes[n].host.lift_limits();
            self.nodes[n].storage.stalled = 1;
            self.release_sync(n);
            self.nodes[n].clock.set(self.now, 1000, 0);
            self.reset_timer(n);
            self.nodes[n].pause.faults = 1;
            self.resume(n);
            if let Some(pending_crash) = self.nodes[n].pending_crash.take() {
                self.crash(n, &pending_crash.crash);
            }
            if self.nodes[n].storage.armed.is_some() {
                let crash = crash_by(FaultKind::PowerLoss, 0, &mut rng);
                self.crash(n, &crash);
            }
            let away = rng.below(500_000);
            let incarnation = self.nodes[n].incarnation;
            self.queue.at(self.now + away, SimEvent::Restart { node: n, incarnation });
        }
        self.leave_some_away(&mut rng);
        self.leave_some_faults(&mut rng);
        self.leave_some_limits(&mut rng);
        self.trace_elsewhere(Place::World, || HealFact::FaultsEnd);
    }

    /// Randomly crashes or isolates some healthy nodes for the rest of the run.
    ///
    /// The total number of faulty nodes stays within what the protocol tolerates.
    fn leave_some_away(&mut self, rng: &mut Rng) {
        let spare = self.spare();
        if spare == 0 || self.plan.options.faults.is_none() || !rng.chance(500) {
            return;
        }
        let mut order: Vec<usize> =
            self.plan.endpoints.iter().copied().filter(|n| !self.nodes[*n].is_faulty()).collect();
        rng.shuffle(&mut order);
        for n in order.into_iter().take(rng.between(1, spare as u64) as usize) {
            if rng.chance(500) {
                self.network.isolate(n);
                self.injected.log.begin_lasting(self.now, FaultKind::Isolate, Some(n));
                self.trace_at(n, || FaultFact::StaysCutOff);
            } else {
                let crash = crash_by(FaultKind::PowerLoss, 0, rng);
                self.crash(n, &crash);
                self.nodes[n].availability = Availability::Retired;
                self.injected.log.begin_lasting(self.now, FaultKind::PowerLoss, Some(n));
            }
        }
    }
}

/// The kinds of partitions that may last until the end of a run, because they leave some nodes connected.
const PARTIAL: [FaultKind; 4] = [FaultKind::Bridge, FaultKind::Ring, FaultKind::OneWay, FaultKind::SeesAll];

/// The number that identifies a fault which stays until the end of the run. All other faults have lower numbers.
const LASTING_FAULT: usize = usize::MAX;

impl<P: Simulated, W: Workload> World<P, W> {
    /// Randomly starts faults that last until the end of the run: a partial partition, a slow disk, or differing
    /// clocks.
    ///
    /// A quorum stays connected, so the cluster is expected to work despite these faults.
    fn leave_some_faults(&mut self, rng: &mut Rng) {
        if !rng.chance(400) {
            return;
        }
        let faults = self.plan.options.faults.clone();
        let n = rng.below(self.plan.participants.nodes as u64) as usize;
        let partitions: Vec<FaultKind> = PARTIAL.into_iter().filter(|fault| faults.has(*fault)).collect();
        if !partitions.is_empty() {
            let fault = *rng.pick(&partitions);
            let target = Target::Node(n);
            let lasts = u64::MAX - self.now;
            let injection = Injection {
                number: LASTING_FAULT,
                at: self.now,
                trigger: None,
                lasts,
                fault,
                target,
                seed: rng.any(),
            };
            self.network.begin(&injection, n);
            if self.will_suffice(&self.connected_nodes()) {
                self.injected.log.begin_lasting(self.now, fault, (fault != FaultKind::Ring).then_some(n));
                self.trace_at(n, || FaultFact::NetworkStaysFaulty { fault: fault.name().to_owned() });
            } else {
                self.network.end(LASTING_FAULT);
            }
        }
        if faults.has(FaultKind::SlowSync) && rng.chance(500) {
            self.nodes[n].storage.slow_sync =
                rng.between(5_000, 40_000).min(P::slowest_sync(&self.plan.settings));
            self.injected.log.begin_lasting(self.now, FaultKind::SlowSync, Some(n));
            self.trace_at(n, || FaultFact::DiskStaysSlow);
        }
        if faults.has(FaultKind::ClockRate) && rng.chance(500) {
            self.injected.log.begin_lasting(self.now, FaultKind::ClockRate, None);
            for n in 0..self.nodes.len() {
                self.nodes[n].clock.set(self.now, rng.between(800, 1250), 0);
                self.reset_timer(n);
            }
        }
    }

    /// The largest group of honest nodes in service that all hear each other. A group with a quorum is preferred.
    pub(crate) fn connected_nodes(&self) -> Vec<usize> {
        let able: Vec<usize> =
            self.plan.endpoints.iter().copied().filter(|n| !self.nodes[*n].is_lost()).collect();
        let heard: Vec<u32> = able
            .iter()
            .map(|a| (0..able.len()).filter(|b| self.hear_each_other(*a, able[*b])).map(|b| 1 << b).sum())
            .collect();
        let members = |group: u32| (0..able.len()).filter(move |at| group & 1 << at != 0);
        let is_connected = |group: u32| members(group).all(|at| group & !heard[at] == 0);
        let is_maximal =
            |group: u32| (0..able.len()).all(|at| group & 1 << at != 0 || group & !heard[at] != 0);
        let groups = (0..1_u32 << able.len()).filter(|group| is_maximal(*group) && is_connected(*group));
        let groups = groups.map(|group| members(group).map(|at| able[at]).collect::<Vec<_>>());
        groups.max_by_key(|nodes| (self.suffice(nodes), nodes.len())).unwrap_or_default()
    }

    /// Whether messages pass between two nodes in both directions.
    pub(crate) fn hear_each_other(&self, a: usize, b: usize) -> bool {
        a == b || self.network.connects(a, b) && self.network.connects(b, a)
    }
}

/// Builds the crash that `fault` causes, including its effect on unsynced data. The node stays down for `away`
/// microseconds.
pub(super) fn crash_by(fault: FaultKind, away: u64, rng: &mut Rng) -> NodeCrash {
    let (disk, why) = match fault {
        FaultKind::Kill => (None, "the process is killed"),
        FaultKind::PowerLoss => (Some(Crash::Lose), "the power fails, and unsynced data is lost"),
        _ => (Some(Crash::Random(rng.any())), "the power fails, and unsynced data is torn"),
    };
    NodeCrash { disk, away, why }
}

fn snapshot_files(disk: &FaultyDisk) -> Vec<(PathBuf, u64, u64)> {
    let dir = Path::new(DATA_DIR).join("snapshots");
    let names = disk.list(&dir).unwrap_or_default();
    let files = names.into_iter().map(|name| dir.join(name));
    files
        .filter_map(|file| {
            let bytes = disk.open(&file, wal::OpenMode::Read).and_then(|open| open.len()).ok()?;
            (bytes > 0).then_some((file, 0, bytes))
        })
        .collect()
}
