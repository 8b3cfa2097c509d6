//! How nodes start, with what is on their disks, and how they stop.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use consensusctl_core::simulation::{CheckResult, Fingerprint, InvariantChecker as _, Simulated, Violation};
use consensusctl_core::{CommitHistory, Configuration, FaultModel, NodeId, probe};
use consensusctl_engine::{
    AssembledNode, AssemblyError, EngineConfig, ExecutorWork, HostSetup, Launch, OpenError, assemble,
};
use consensusctl_telemetry::{FoundOnDisk, LifecycleFact};
use consensusctl_wal::{Crash, Disk as _, OwnMarker, RollbackMarker, WalError, WalOptions};

use super::event::{AttemptResult, SimEvent, StageStep};
use super::links::address_of;
use super::node::{Availability, NodeCrash, Replica, ReplyTo};
use super::stages::{REAL_REQUEST_TIMEOUT, REQUEST_TIMEOUT};
use super::{CLUSTER_ID, DATA_DIR, Workload, World};
use crate::invariants::engine::watched_disk::WatchedDisk;
use crate::invariants::outages::Outages;
use crate::invariants::restarts::check_found_records;

/// How far a node's incarnation number may be ahead of a correct wall clock, in milliseconds.
///
/// The number is normally the time of the node's start, but each further start within one millisecond adds one.
const MAX_AHEAD_MS: u64 = 100;

/// How many older copies in a thousand include the whole host, so that only a peer can expose them.
const fn whole_host_per_mille(model: FaultModel) -> u64 {
    match model {
        FaultModel::Crash => 500,
        // Few runs can afford an older copy in addition to their adversaries.
        FaultModel::Byzantine => 750,
    }
}

impl<P: Simulated, W: Workload> World<P, W> {
    /// Opens a node's data directory and starts the node.
    pub(crate) fn start(&mut self, n: usize) -> CheckResult {
        self.damage(n);
        if self.nodes[n].availability != Availability::InService {
            return Ok(());
        }
        // The whole host may have been rolled back, if a peer can tell.
        let witness =
            self.witness_against(n).filter(|_| self.handover.chance(whole_host_per_mille(P::FAULT_MODEL)));
        let own_marker = self.own_marker(n, witness.is_some());
        let has_marker = own_marker.is_some();
        let node = &self.nodes[n];
        let is_founder = self.plan.participants.bootstrap().contains(&node.id);
        probe!(Rare, "an added member joins again with an empty directory", if !is_founder && !node.storage.initialised && node.incarnation > 1);
        probe!(Rare, "an added member starts with an older copy of its directory", if !is_founder && node.storage.rolled_back.is_some());
        let new_id = if node.storage.rolled_back.is_some() { node.storage.data } else { self.new_data_id(n) };
        let listed: BTreeSet<NodeId> = self.listed().into_iter().chain([node.id]).collect();
        let disk =
            Arc::new(WatchedDisk { disk: node.disk.clone(), violation: Arc::clone(&node.disk_violation) });
        let host = HostSetup {
            disk: disk.clone(),
            marker_disk: disk,
            own_marker,
            new_data_id: new_id,
            listed: listed.clone(),
            launch: Launch::Supervised,
            address: address_of(node.id),
            instance: node.incarnation.into(),
            process_id: node.incarnation,
        };
        let mut config = self.engine_config(n);
        config.keys = config.keys.trusting(self.operator.checkpoint);
        let assembled = match assemble(host, config, self.workload.machine()) {
            Ok(assembled) => assembled,
            Err(error) => return self.did_not_start(n, &error),
        };
        let ahead = assembled.opened.recovery.incarnation.saturating_sub(self.wall_time(n).0);
        // A user can restart a node any number of times while the clock stands still.
        if ahead > MAX_AHEAD_MS && node.wall_clock_error.is_none() && !node.byzantine && !W::IS_INTERACTIVE {
            let detail =
                format!("node {} starts {ahead} ms ahead of its clock, which was always right", node.id);
            return Err(Violation::new("incarnations-follow-the-clock", detail));
        }
        let Some(witness) = witness else { return self.started(n, assembled, listed) };
        let keys = self.plan.keys[&node.id].clone();
        self.nodes[n].replica = Some(Box::new(Replica::new(assembled, keys, listed, 0)));
        if has_marker {
            self.check_isolated(n, witness)?;
        }
        self.expose(n, witness)
    }

    /// The marker that node `n` finds at its start. If a peer is to expose an older copy, the marker is gone with the
    /// host, or leaves the decision to the peers.
    fn own_marker(&mut self, n: usize, is_left_to_peer: bool) -> Option<OwnMarker> {
        let reached = self.nodes[n].storage.known()?;
        if !is_left_to_peer {
            return Some(reached.into());
        }
        self.nodes[n].storage.marker = None;
        let others = self.nodes.iter().map(|node| node.id).filter(|id| *id != self.nodes[n].id);
        let others = others.map(|id| (id, String::new())).collect();
        self.handover.chance(500).then_some(OwnMarker { reached, witnesses: Some(others) })
    }

    /// Returns the engine configuration for starting node `n`. The fields that describe the node's earlier runs are
    /// left as `None`.
    pub(crate) fn engine_config(&self, n: usize) -> EngineConfig<P> {
        let node = &self.nodes[n];
        let mut salt = Fingerprint::seeded(self.plan.options.seed);
        salt.mix(node.id.0);
        salt.mix(node.incarnation.into());
        if n >= self.plan.participants.nodes {
            salt.mix(n as u64); // A twin has its own random choices.
        }
        EngineConfig {
            keys: self.plan.keys[&node.id].clone(),
            id: node.id,
            cluster_id: CLUSTER_ID,
            configuration: Configuration::without_addresses(self.plan.participants.bootstrap()),
            data_dir: DATA_DIR.into(),
            create: (!node.storage.initialised).then_some(node.storage.data),
            known: None,
            set_aside: None,
            committed: CommitHistory::default(),
            started: self.wall_time(n),
            seed: salt.value(),
            now: node.clock.at(self.now),
            request_timeout: if W::IS_INTERACTIVE || self.plan.options.is_realistic() {
                REAL_REQUEST_TIMEOUT
            } else {
                REQUEST_TIMEOUT
            },
            wal: WalOptions { salt: salt.value(), ..self.plan.wal },
            piece_bytes: self.plan.piece_bytes,
            options: self.plan.settings.clone(),
            attack: node.attack.clone().filter(|_| node.is_lying()),
        }
    }

    fn started(
        &mut self,
        n: usize,
        assembled: AssembledNode<P, W::Machine>,
        listed: BTreeSet<NodeId>,
    ) -> CheckResult {
        let opened = &assembled.opened;
        let node = &mut self.nodes[n];
        self.observed.stats.restarts += u64::from(node.incarnation > 0);
        self.observed.stats.torn_writes += u64::from(opened.recovery.torn.is_some());
        let expected = std::mem::replace(&mut node.storage.data, opened.data_dir.data_id());
        let first = !std::mem::replace(&mut node.storage.initialised, true);
        node.storage.rotten = false;
        node.outages = Outages::new(node.id, node.clock.at(self.now), P::grace_period(&self.plan.settings));
        let recovery = opened.recovery.clone();
        let snapshot = opened.snapshot_store.newest();
        let last_lsn = recovery.last_lsn;
        // A node that has lost records by its own fault also mistakes its disk for an older copy, but must still fail
        // this check.
        let rolled_back = node.storage.rolled_back.take().is_some();
        let is_exposed = std::mem::take(&mut node.storage.is_exposed);
        if (rolled_back || is_exposed) && recovery.is_old_copy {
            self.observed.stats.old_copies += 1;
            let protocol = opened.sequencer.protocol();
            self.observed.invariants.replaced(node.id, node.storage.data, protocol, snapshot.as_ref());
        } else if first {
            assert_eq!(recovery.records, 0, "an empty disk holds no records");
            // Under BFT, the key is what counts, and its loss was noted when it happened.
            if node.storage.data != expected && P::FAULT_MODEL == FaultModel::Crash {
                self.observed.invariants.emptied(node.id, node.storage.data);
            }
        } else {
            check_found_records(node.id, last_lsn, node.storage.highest_lsn)?;
            if !node.byzantine {
                self.observed.invariants.found(node.id, last_lsn)?;
                self.observed.invariants.restarted(
                    node.id,
                    opened.sequencer.protocol(),
                    snapshot.as_ref(),
                )?;
            }
        }
        node.storage.highest_lsn = last_lsn;
        let data_id = node.storage.data;
        let incarnation = recovery.incarnation;
        node.storage.forgotten.take_if(|last| last.incarnation < incarnation && last.data_id < data_id);
        node.storage.marker = Some(RollbackMarker { data_id, incarnation, last_lsn });
        let old_segments = node.disk.list(&Path::new(DATA_DIR).join("wal")).map_or(0, |files| files.len());
        let keys = self.plan.keys[&node.id].clone();
        node.replica = Some(Box::new(Replica::new(assembled, keys, listed, old_segments)));
        let incarnation = node.incarnation;
        let index = recovery.snapshot.unwrap_or_default();
        let is_torn = recovery.torn.is_some();
        self.trace_start(
            n,
            FoundOnDisk { snapshot: index, records: recovery.records as u64, last: last_lsn, is_torn },
        );
        self.check_start(n, &recovery, !first && !rolled_back && !is_exposed)?;
        if let Err(error) = self.replica(n).links.markers.save_start() {
            if !self.nodes[n].storage.full {
                return self.disk_failed(n, &error);
            }
            self.crash(n, &NodeCrash { disk: None, away: 500_000, why: "its disk is full" });
            return Ok(());
        }
        self.check_markers(n)?;
        // First, the log thread prepares the next segment.
        self.queue.immediately(SimEvent::Node { node: n, incarnation, step: StageStep::LogWrite });
        self.queue.immediately(SimEvent::Node { node: n, incarnation, step: StageStep::Links });
        // Recovery may have left background work.
        self.give_executor(n, ExecutorWork::Continue);
        self.set_timer(n);
        W::on_start(self, n);
        self.open_links(n)
    }

    /// Handles the failure of node `n` to start.
    ///
    /// The failure is expected if the simulator has corrupted the node's disk, filled it, or made it fail. Any other
    /// failure is reported as a violation.
    fn did_not_start(&mut self, n: usize, error: &AssemblyError) -> CheckResult {
        let node = &mut self.nodes[n];
        if std::mem::take(&mut node.storage.rotten) {
            node.availability = Availability::Damaged;
            self.observed.stats.rot_detected += 1;
            self.trace_at(n, || LifecycleFact::StartFailed { reason: error.to_string() });
            return Ok(());
        }
        let full = matches!(error, AssemblyError::Open(OpenError::Wal(error)) if error.shortage().is_some());
        if full && node.storage.full {
            let what = SimEvent::Restart { node: n, incarnation: node.incarnation };
            self.queue.at(self.now + 500_000, what);
            return Ok(());
        }
        if let Some(crash) = node.storage.armed.take() {
            self.crash(n, &crash);
            return Ok(());
        }
        Err(Violation::new("restart", format!("node {} does not start: {error}", node.id)))
    }

    /// Handles a disk error by crashing the node. Fails if no injected fault explains the error.
    ///
    /// To its peers, a crashed node looks the same as a real node that has quarantined itself.
    pub(crate) fn disk_failed(&mut self, n: usize, error: &WalError) -> CheckResult {
        match self.nodes[n].storage.armed.take() {
            Some(crash) => {
                self.trace_at(n, || LifecycleFact::Stopping { reason: error.to_string() });
                self.crash(n, &crash);
                Ok(())
            }
            None => Err(Violation::new(
                "disk-errors-have-causes",
                format!("node {} stops on a healthy disk: {error}", self.nodes[n].id),
            )),
        }
    }

    /// Called between two effects of a step. Crashes the node if a crash is scheduled for this point, and returns
    /// whether it did.
    pub(crate) fn crash_if_due(&mut self, n: usize) -> bool {
        let node = &mut self.nodes[n];
        let Some(pending_crash) = node.pending_crash.as_mut() else { return false };
        if pending_crash.effects > 0 {
            pending_crash.effects -= 1;
            return false;
        }
        let crash = pending_crash.crash.clone();
        self.observed.stats.crashes_between_effects += 1;
        self.crash(n, &crash);
        true
    }

    /// Crashes node `n`, discarding its in-memory state, and schedules its restart.
    pub(crate) fn crash(&mut self, n: usize, crash: &NodeCrash) {
        self.observed.stats.crashes += 1;
        self.trace_at(n, || LifecycleFact::Crashed { reason: crash.why.to_owned() });
        self.crash_gateway(n);
        self.break_connections(n);
        let node = &mut self.nodes[n];
        let unsynced = node.replica.as_ref().is_some_and(|replica| replica.log.syncing);
        let callers: Vec<ReplyTo> = node.replica.take().map_or_else(Vec::new, |replica| {
            let asked = replica.core.requests.iter().map(|(caller, _)| *caller);
            replica.core.waiting.values().copied().chain(asked).collect()
        });
        node.pending_crash = None;
        node.incarnation += 1;
        node.pause.events.clear();
        // A pending failure of the disk was meant for this incarnation, so the next one gets a healthy disk with the
        // same contents.
        let armed = node.storage.armed.take().map(|_| Crash::Keep);
        if let Some(crash) = crash.disk.as_ref().or(armed.as_ref()) {
            self.observed.stats.lost_writes += u64::from(unsynced);
            let full = node.storage.full.then(|| node.disk.used());
            node.disk = node.disk.crash(crash);
            node.disk.set_capacity(full);
        }
        let what = SimEvent::Restart { node: n, incarnation: node.incarnation };
        self.queue.at(self.now + crash.away, what);
        for caller in callers {
            self.answer(n, caller, AttemptResult::Broken);
        }
        self.mix(n as u64 | 0xdead << 32);
    }
}
