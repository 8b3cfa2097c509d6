//! The phases of a run, and what must hold at the end of each.

use std::path::Path;

use consensusctl_core::MemberRole;
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_core::text::joined;
use consensusctl_core::transport::TRANSFER_PATIENCE;
use consensusctl_wal::Disk as _;

use super::event::{Phase, SimEvent};
use super::stages::RECORD_OVERHEAD;
use super::{DATA_DIR, RngStream, Workload, World};
use crate::invariants::engine::files::newest_snapshot;
use crate::invariants::quorums::max_faulty;

/// The base time limit for serving every client after the faults have ended, in microseconds.
///
/// It allows for several election timeouts, client timeouts and a snapshot transfer. The limit is doubled if hosts are
/// slow, and is extended because several faulty nodes may become leader in turn.
pub(crate) const SERVED_BOUND: u64 = 15_000_000;

/// How long it may take, in microseconds, until all connected replicas have the same state once the clients stop.
const CONVERGED_BOUND: u64 = 30_000_000;

/// How long a replica may need for each missed slot if hosts are starved, in microseconds. A run may allow only one
/// slot in each message, and a starved sender reads one message from its disk each time that it is scheduled.
const STARVED_SLOT_TIME: u64 = 100_000;

/// How often convergence is checked, in microseconds.
const CONVERGE_EVERY: u64 = 50_000;

/// How many more segment files a log may have than its records need.
///
/// This allows for the segment being written, the next segment, and the segments at both ends of the deleted records.
const SPARE_SEGMENTS: usize = 4;

/// How many snapshots a node may have on its disk: the newest one, its next one and a received one.
const MOST_SNAPSHOTS: usize = 3;

impl<P: Simulated, W: Workload> World<P, W> {
    /// The run enters its next phase.
    pub(crate) fn enter(&mut self, phase: Phase) -> CheckResult {
        match phase {
            Phase::Calm => {
                self.progress.calm = Some(self.now);
                self.begin_to_count_overhead();
                let rng = Rng::new(self.plan.options.seed, RngStream::Calm as u64);
                self.calm_down(rng);
                Ok(())
            }
            Phase::Served if self.now < self.served_by() => {
                self.queue.at(self.served_by(), SimEvent::Phase(Phase::Served));
                Ok(())
            }
            Phase::Served => self.all_served(),
            Phase::Quiet => self.stop_clients(),
            Phase::Converge => self.converge(),
        }
    }

    /// Stops the clients once each has been served and no membership change is in progress. Waiting for the change
    /// tests that it can finish under load.
    fn stop_clients(&mut self) -> CheckResult {
        let able = self.able_to_converge();
        let unfinished = self.unfinished_change(&able).filter(|_| self.suffice(&able));
        let bound = self.served_by() + CONVERGED_BOUND + self.nodes.len() as u64 * self.snapshot_time();
        let next = match unfinished {
            Some(Violation { invariant, detail, .. }) if self.now > bound => {
                return Err(Violation::new(invariant, format!("{detail} under load; {}", self.waits())));
            }
            None if self.unserved().is_empty() => {
                self.progress.quiet = Some(self.now);
                Phase::Converge
            }
            _ => Phase::Quiet,
        };
        self.queue.at(self.now + CONVERGE_EVERY, SimEvent::Phase(next));
        Ok(())
    }

    /// Checks that every client has been served since the injected faults ended. Reports a `progress` violation
    /// otherwise.
    fn all_served(&self) -> CheckResult {
        let unserved = self.unserved();
        if unserved.is_empty() {
            return Ok(());
        }
        let detail = format!(
            "{} s after the faults ended, clients {unserved:?} have not been served; {}",
            (self.now - self.plan.options.calm_at()) / 1_000_000,
            self.waits()
        );
        Err(Violation::new("progress", detail))
    }

    /// The simulated time by which every client must have received an answer after the faults have ended.
    fn served_by(&self) -> u64 {
        let bound = if self.has_slow_hosts() { 2 * SERVED_BOUND } else { SERVED_BOUND };
        let faulty = max_faulty(P::FAULT_MODEL, self.plan.participants.nodes) as u64;
        self.plan.options.calm_at()
            + bound
            + self.snapshot_time()
            + faulty * P::longest_view_change(&self.plan.settings)
            + self.trickle_time()
    }

    /// How long the replicas may take to reach the same state after the clients have stopped, in microseconds.
    fn time_to_converge(&self) -> u64 {
        // One node may have to read two snapshots for all others: the one that is under way, and its last one.
        let snapshots = 2 * self.nodes.len() as u64 * self.snapshot_time();
        let slot_time = if self.has_limited_processors() { STARVED_SLOT_TIME } else { 0 };
        CONVERGED_BOUND + self.trickle_time() + snapshots + self.progress.missed_slots * slot_time
    }

    /// For how long the run's liars can hold timers by trickling bytes, one liar after another, in microseconds.
    fn trickle_time(&self) -> u64 {
        if self.plan.link_forgery.trickle.is_empty() {
            return 0;
        }
        self.plan.participants.malicious.len() as u64 * TRANSFER_PATIENCE.limit.as_micros() as u64
    }

    /// How long it may take to read or write all pieces of the largest snapshot, in microseconds.
    fn snapshot_time(&self) -> u64 {
        let pieces =
            self.nodes.iter().filter_map(|node| Some(node.replica.as_ref()?.snapshot_store.newest()?.pieces));
        u64::from(pieces.max().unwrap_or_default()) * self.plan.piece_delay
    }

    /// Whether any node's processor or disk syncs are slowed down, or the run delays each snapshot piece by at least
    /// `P::SLOW_PIECE_US`.
    pub(crate) fn has_slow_hosts(&self) -> bool {
        self.plan.piece_delay >= P::SLOW_PIECE_US
            || self.has_limited_processors()
            || self.nodes.iter().any(|node| node.storage.slow_sync > 0)
    }

    fn unserved(&self) -> Vec<usize> {
        (0..self.plan.options.clients).filter(|client| !self.workload.is_served(*client)).collect()
    }

    /// Checks whether the cluster has converged, and ends the simulation if so.
    ///
    /// All connected replicas must have applied the same slots and have the same state. None of them may be stuck in an
    /// earlier epoch.
    fn converge(&mut self) -> CheckResult {
        let able = self.able_to_converge();
        let mut states = Vec::new();
        for n in &able {
            let id = self.nodes[*n].id;
            let Some(replica) = self.nodes[*n].replica.as_mut() else { continue };
            let applied = replica.executor.state().applied;
            let digest = replica.executor.digest();
            self.observed.agreement.digest(id, applied, digest)?;
            states.push((id, applied, digest));
        }
        let differ = states.windows(2).find(|pair| (pair[0].1, pair[0].2) != (pair[1].1, pair[1].2));
        let are_equal = differ.is_none() && states.len() == able.len() && self.suffice(&able);
        let unfinished = if are_equal {
            let unfinished = self.unfinished_change(&able).or_else(|| self.unfinished_removal(&able));
            unfinished.or_else(|| W::unfinished(self, &able))
        } else {
            None
        };
        let left_behind = self.left_behind(&able);
        let since = self.now - self.progress.quiet.unwrap_or(self.now);
        let applied = || states.iter().map(|(_, applied, _)| applied.0);
        let missed = applied().max().unwrap_or(0) - applied().min().unwrap_or(0);
        // If the others moved on for ever, a stuck replica would otherwise never be overdue.
        if since <= CONVERGED_BOUND {
            self.progress.missed_slots = self.progress.missed_slots.max(missed);
        }
        let is_overdue = since > self.time_to_converge();
        if let (Some((_, applied, digest)), None) = (states.first(), &unfinished)
            && are_equal
            && left_behind.is_none()
            && (is_overdue || !able.iter().any(|n| self.may_release_soon(*n)))
        {
            self.observed.digest.mix(applied.0);
            self.observed.digest.bytes(&digest.0);
            self.progress.done = true;
            for &n in &able {
                if !self.nodes[n].is_faulty() {
                    self.check_own_state(n)?;
                }
            }
            self.overhead_is_bounded()?;
            self.logs_are_short(&able)?;
            return if W::IS_INTERACTIVE { Ok(()) } else { self.plant_divergence(&able) };
        }
        if is_overdue {
            if let Some(Violation { invariant, detail, .. }) = unfinished {
                return Err(Violation::new(invariant, format!("{detail}; {}", self.waits())));
            }
            let name = |n: usize| self.nodes[n].name();
            let who = match (differ, left_behind) {
                (Some([(one, ..), (other, ..)]), ..) => format!("nodes {one} and {other} stay different"),
                (.., Some(n)) => format!("{} knows no leader, although the others have one", name(n)),
                _ => "there is no connected quorum of running nodes".to_owned(),
            };
            return Err(Violation::new("convergence", format!("{who}; {}", self.waits())));
        }
        self.queue.at(self.now + CONVERGE_EVERY, SimEvent::Phase(Phase::Converge));
        Ok(())
    }

    /// Finds a node in `able` that knows no leader, although another one knows a leader of the same or a later epoch
    /// (term or view).
    ///
    /// A node whose epoch is later than that of every known leader does not count, because the others may still join
    /// its epoch.
    fn left_behind(&self, able: &[usize]) -> Option<usize> {
        let status = |n: &usize| Some(self.nodes[*n].replica.as_ref()?.sequencer.status());
        let led = able.iter().filter_map(status).filter(|status| status.leader.is_some());
        let latest = led.map(|status| status.epoch).max()?;
        able.iter().copied().find(|n| status(n).is_some_and(|it| it.leader.is_none() && it.epoch <= latest))
    }

    /// The positions of the replicas that are able to catch up, and so must reach the same state.
    fn able_to_converge(&self) -> Vec<usize> {
        if !P::ONLY_LEADER_HELPS {
            let members = self.endpoints();
            return self.connected_nodes().into_iter().filter(|n| members.contains(n)).collect();
        }
        let Some(leader) = self.leader() else { return Vec::new() };
        let able = self.endpoints().into_iter();
        able.filter(|n| !self.nodes[*n].is_lost() && self.hear_each_other(*n, leader)).collect()
    }

    /// The size of the snapshot to which the log of node `n` must be proportional, in bytes.
    fn snapshot_bytes(&self, n: usize) -> usize {
        let node = &self.nodes[n];
        let on_disk = || newest_snapshot(&node.disk).bytes;
        node.shadow.as_ref().map_or_else(on_disk, |shadow| shadow.snapshots.size())
    }

    /// Checks that node `n` has released the records that it no longer needs, unless the node is taking a snapshot.
    fn records_are_released(&self, n: usize) -> CheckResult {
        let node = &self.nodes[n];
        let Some(replica) = &node.replica else { return Ok(()) };
        let size = self.snapshot_bytes(n);
        let most = P::most_logged(&self.plan.settings, self.plan.participants.nodes).unwrap_or(usize::MAX);
        // The log may grow by two thirds of the snapshot, and a peer may have missed as much as the whole snapshot.
        let most = most.saturating_add(2 * size / 3 + size);
        let bytes = replica.log.logged_bytes - replica.log.logged.len() * RECORD_OVERHEAD;
        if bytes <= most || replica.apply.snapshotting {
            return Ok(());
        }
        let detail =
            format!("node {} still needs {bytes} bytes of records, but only {most} are expected", node.id);
        Err(Violation::new("records-are-released", detail))
    }

    /// Whether the log of the honest node `n` is too long for a passing reason: the report of a new snapshot may be on
    /// its way, or a liar may still be catching up from the log. Convergence waits only for honest nodes.
    fn may_release_soon(&self, n: usize) -> bool {
        let node = &self.nodes[n];
        let Some(replica) = &node.replica else { return false };
        let has_reports = replica.core.delayed_reports > 0 || replica.core.waking;
        let has_liars = self.nodes.iter().any(|node| node.byzantine);
        (has_reports || has_liars) && !node.byzantine && self.records_are_released(n).is_err()
    }

    /// Whether node `n` hears an honest member that lags, and that is not among the `connected` nodes.
    ///
    /// Convergence does not wait for such a member. So node `n` may still keep its log for the member when the run ends.
    fn helps_outsider(&self, n: usize, connected: &[usize]) -> bool {
        let applied = |n: usize| Some(self.nodes[n].replica.as_ref()?.executor.state().applied);
        let is_helped = |other: usize| {
            let lags = applied(other).is_some() && applied(other) < applied(n);
            lags && !connected.contains(&other)
                && !self.nodes[other].byzantine
                && self.network.connects(other, n)
        };
        !P::ONLY_LEADER_HELPS && self.endpoints().into_iter().any(is_helped)
    }

    /// Checks that honest nodes delete the log records, segments and snapshots that they no longer need.
    ///
    /// The limit on records applies to the `connected` nodes, unless a node takes a snapshot or
    /// [helps an outsider](Self::helps_outsider). The limit on segments does not apply while a node's log is being
    /// written.
    fn logs_are_short(&self, connected: &[usize]) -> CheckResult {
        for (n, node) in self.nodes.iter().enumerate().filter(|(_, node)| !node.byzantine) {
            let Some(replica) = &node.replica else { continue };
            let files = |kind| node.disk.list(&Path::new(DATA_DIR).join(kind)).map_or(0, |files| files.len());
            if connected.contains(&n) && !self.helps_outsider(n, connected) {
                self.records_are_released(n)?;
            }
            let snapshots = files("snapshots");
            if snapshots > MOST_SNAPSHOTS {
                let detail = format!("node {} has {snapshots} snapshots on its disk", node.id);
                return Err(Violation::new("snapshots-are-deleted", detail));
            }
            let segments = files("wal");
            // Two segments in a row are at least half full, because the next record did not fit.
            let segment_bytes = self.plan.wal.segment_bytes as usize;
            // Those for as many bytes as the snapshot has are kept for recycling.
            let needed =
                2 * replica.log.logged_bytes / segment_bytes + self.snapshot_bytes(n).div_ceil(segment_bytes);
            let is_busy = replica.log.busy || replica.log.preparing;
            if segments > needed + replica.log.old_segments + SPARE_SEGMENTS && !is_busy {
                let detail = format!(
                    "node {} keeps {segments} segments for {} bytes of records",
                    node.id, replica.log.logged_bytes
                );
                return Err(Violation::new("segments-are-deleted", detail));
            }
        }
        Ok(())
    }

    /// What each node is waiting for, according to its status.
    pub(crate) fn waits(&self) -> String {
        let nodes = self.nodes.iter().map(|node| {
            let Some(replica) = &node.replica else {
                return format!("{} is down ({:?})", node.name(), node.availability);
            };
            let status = replica.sequencer.status();
            let configuration = replica.sequencer.protocol().configuration();
            let members = configuration.members().map(|(id, member)| match member.role() {
                MemberRole::Voter => id.to_string(),
                role => format!("{id} ({})", role.name()),
            });
            format!(
                "{} is {} of epoch {}, leader {}, last {}, committed {}, applied {}, members [{}] since {}: {}",
                node.name(),
                status.role.name(),
                status.epoch,
                status.leader.map_or("unknown".to_owned(), |leader| leader.to_string()),
                status.last,
                status.committed,
                replica.executor.state().applied,
                joined(members),
                configuration.index,
                if status.why.is_empty() { "healthy".to_owned() } else { status.why.join("; ") }
            )
        });
        nodes.collect::<Vec<_>>().join("\n  ")
    }
}
