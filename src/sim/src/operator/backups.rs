//! Backups, restores and `cluster recover`.
//!
//! Some runs begin with a restore. Backups and recoveries are drills: they work on copies, and the cluster goes on.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::machine::{Restore as _, Snapshot};
use consensusctl_core::simulation::{CheckResult, InvariantChecker as _, Rng, Simulated, Violation};
use consensusctl_core::{
    BootstrapMember, Committed, Configuration, FaultModel, Index, Lsn, State, StateMachine,
};
use consensusctl_engine::{self as engine, Backup, BackupOrigin, EngineConfig, Survivor};
use consensusctl_scenario::FaultKind;
use consensusctl_telemetry::LifecycleFact;
use consensusctl_wal::{Crash, Disk as _, FaultyDisk, Identity, OpenMode, OwnMarker};

use super::recovery_choice::{Candidate, check_choice};
use crate::invariants::reference::{check_digests, check_partial_transfer};
use crate::world::event::SimEvent;
use crate::world::{CLUSTER_ID, DATA_DIR, RngStream, Workload, World};

/// The maximum number of backups and recoveries in a run. Each of these drills copies all the data.
const MAX_DRILLS: u32 = 8;

/// The number of forged copies of a snapshot that the simulator tries to restore, to check that forgeries are refused.
const FORGERIES: usize = 12;

/// The most slots between the state of a backup and the earlier state that it is compared with.
const MAX_COMPARED_SLOTS: u64 = 24;

/// How many runs in a thousand begin with a restore.
const RESTORED_PER_MILLE: u64 = 200;

impl<P: Simulated, W: Workload> World<P, W> {
    /// The state of a cluster that has done nothing.
    pub(crate) fn empty_state(&self) -> State<W::Machine> {
        let bootstrap = Configuration::without_addresses(self.plan.participants.bootstrap());
        State::new(self.workload.machine(), &bootstrap, P::FAULT_MODEL)
    }

    /// The state with which the cluster has started, and the slots that were committed after it.
    pub(crate) fn first_state(&self) -> (State<W::Machine>, &[Committed]) {
        let state = self.operator.restored.as_ref().map_or_else(
            || self.empty_state(),
            |snapshot| {
                read_state(self.empty_state(), &**snapshot, &pieces_of(&**snapshot)).expect("it is intact")
            },
        );
        let skipped = state.applied.0 as usize;
        (state, &self.observed.agreement.order()[skipped..])
    }

    /// Makes a random share of the simulations start from a restored backup instead of an empty state.
    ///
    /// The backup comes from a simulated earlier cluster, and is written to the disks of all initial members.
    pub(crate) fn restore_backup(&mut self) -> CheckResult {
        let mut rng = Rng::new(self.plan.options.seed, RngStream::Restore as u64);
        let is_wanted = self.plan.options.faults.has(FaultKind::Backup) && rng.chance(RESTORED_PER_MILLE);
        let Some(mut state) = is_wanted.then(|| W::run_former_cluster(self, &mut rng)).flatten() else {
            return Ok(());
        };
        let snapshot = state.snapshot();
        let origin = BackupOrigin {
            cluster_id: CLUSTER_ID + 1,
            protocol: P::NAME.to_owned(),
            may_be_behind: false,
            ..BackupOrigin::default()
        };
        let mut backup =
            Backup { origin, digest: snapshot.digest(), state, attestation: None, notes: Vec::new() };
        let slot = Committed::new(snapshot.index(), P::FIRST_EPOCH, Vec::new());
        let bootstrap = self.plan.participants.bootstrap();
        self.observed.agreement.slot(bootstrap[0], &slot)?;
        self.observed.agreement.digest(bootstrap[0], slot.index, snapshot.digest())?;
        self.observed.invariants.committed(bootstrap[0], &slot)?;
        self.operator.restored = Some(snapshot);
        for n in 0..self.nodes.len() {
            if bootstrap.contains(&self.nodes[n].id) {
                self.restore_node(n, &mut backup)?;
            }
        }
        Ok(())
    }

    /// Restores `backup` onto the disk of node `n`. Unsynced writes are then discarded, as in a crash.
    fn restore_node(&mut self, n: usize, backup: &mut Backup<W::Machine>) -> CheckResult {
        let EngineConfig { id, keys, configuration, wal, .. } = self.engine_config(n);
        let member = BootstrapMember { id, cluster_id: CLUSTER_ID, keys };
        let node = &mut self.nodes[n];
        let disk = Arc::new(node.disk.clone());
        let written = backup.restore_to::<P>(disk, Path::new(DATA_DIR), (&member, &configuration), wal);
        let meta = written.map_err(|error| Violation::new("backups-restore", error.to_string()))?;
        node.disk = node.disk.crash(&Crash::Lose);
        node.storage.initialised = true;
        for (lsn, record) in
            (1..).map(Lsn).zip(P::bootstrap_records(&member, &meta)).filter(|_| !node.byzantine)
        {
            self.observed.invariants.wrote(id, lsn, record)?;
            self.observed.invariants.durable(id, lsn)?;
        }
        self.trace_at(n, || LifecycleFact::Restored);
        Ok(())
    }

    fn begin_drill(&mut self) -> bool {
        self.operator.drills += 1;
        self.operator.drills <= MAX_DRILLS && !self.plan.participants.outside_the_fault_model
    }

    /// Saves a backup of a node's state, and checks that reading it back gives the same state. Returns `false` if the
    /// backup was skipped.
    pub(crate) fn back_up(&mut self, n: usize, rng: &mut Rng) -> CheckResult<bool> {
        if self.nodes[n].byzantine || self.nodes[n].replica.is_none() || !self.begin_drill() {
            return Ok(false);
        }
        let fails = |error: &dyn std::fmt::Display| Violation::new("backups-restore", error.to_string());
        let snapshot =
            W::Machine::snapshot(&mut self.replica(n).executor.state().clone(), self.plan.piece_bytes);
        self.observed.agreement.digest(self.nodes[n].id, snapshot.index(), snapshot.digest())?;
        let origin = BackupOrigin {
            cluster_id: CLUSTER_ID,
            protocol: P::NAME.to_owned(),
            may_be_behind: rng.chance(500),
            ..BackupOrigin::default()
        };
        let mut file = Vec::new();
        engine::write_backup(&origin, &*snapshot, &mut file).map_err(|error| fails(&error))?;
        let read = Backup::read(&file[..], self.workload.machine(), |_| Some(P::FAULT_MODEL));
        let mut backup = read.map_err(|error| fails(&error))?;
        if backup.state.digest() != snapshot.digest() {
            return Err(fails(&"a backup has another state than the one that was saved"));
        }
        if backup.origin != origin {
            return Err(fails(&"a backup names another origin than the one that was saved"));
        }
        // A backup has no members. A restore writes the state as a snapshot, which a node loads with its members.
        let configuration = Arc::clone(self.replica(n).executor.configuration());
        let empty = State::new(self.workload.machine(), &configuration, P::FAULT_MODEL);
        let written = backup.state.snapshot();
        let restored = read_state(empty.clone(), &*written, &pieces_of(&*written));
        let restored = restored.ok_or_else(|| fails(&"the state of a backup cannot be loaded"))?;
        self.check_state(self.nodes[n].id, &restored, &configuration)?;
        self.forge_state(&empty, &*snapshot, &restored, rng)?;
        self.compare_with_earlier(restored, rng)?;
        self.try_wrong_directory(n, rng)?;
        Ok(true)
    }

    /// Tries digests and a partial transfer on the way from an earlier state to `state`.
    fn compare_with_earlier(&mut self, state: State<W::Machine>, rng: &mut Rng) -> CheckResult {
        let start = Index(state.applied.0.saturating_sub(rng.between(1, MAX_COMPARED_SLOTS)));
        let Some(earlier) = self.reference_state(start) else { return Ok(()) };
        let slots = self.observed.agreement.order().get(start.0 as usize..state.applied.0 as usize);
        check_digests(earlier.clone(), slots.unwrap_or_default(), P::FAULT_MODEL)?;
        let equal = W::equal_parts(&earlier, &state);
        check_partial_transfer([earlier, state], &equal, self.plan.piece_bytes)
    }

    /// Checks that forged pieces of `snapshot` are either refused, or still give the `genuine` state.
    fn forge_state(
        &mut self,
        empty: &State<W::Machine>,
        snapshot: &dyn Snapshot,
        genuine: &State<W::Machine>,
        rng: &mut Rng,
    ) -> CheckResult {
        let pieces = pieces_of(snapshot);
        let is_wrong = |mut found: State<W::Machine>| {
            found.differing_field(genuine).is_some()
                || pieces_of(&*W::Machine::snapshot(&mut found, self.plan.piece_bytes)) != pieces
        };
        for _ in 0..FORGERIES {
            let (flaw, forged) = forge(pieces.clone(), &self.operator.last_backup, rng);
            if read_state(empty.clone(), snapshot, &forged).is_some_and(is_wrong) {
                let detail = format!("the state at index {} is accepted with {flaw}", snapshot.index());
                return Err(Violation::new("lies-are-refused", detail).at(snapshot.index()));
            }
            self.observed.stats.lies_refused += 1;
        }
        self.operator.last_backup = pieces;
        Ok(())
    }

    /// With some probability, schedules a trial of `cluster recover` on copies of the disks.
    ///
    /// Called when recovery is hardest: after a membership change that no snapshot covers yet, or after a node's disk
    /// was rolled back and before the node has restarted.
    pub(crate) fn plan_recovery(&mut self) {
        if self.plan.options.faults.has(FaultKind::Recover) && self.operator.rng.chance(250) {
            let delay = self.operator.rng.below(300_000);
            let seed = self.operator.rng.any();
            self.queue.at(self.now + delay, SimEvent::RecoveryDrill(seed));
        }
    }

    /// Tries `cluster recover` on copies of the disks as a power failure would leave them, and checks the result. Some
    /// disks may be left out, as if they were lost. Returns `false` if the trial was skipped.
    pub(crate) fn recover_cluster(&mut self, rng: &mut Rng) -> CheckResult<bool> {
        if (0..self.nodes.len()).any(|n| self.hides_a_loss(n)) || !self.begin_drill() {
            return Ok(false);
        }
        let disk = FaultyDisk::new();
        let losses = *rng.pick(&[0, 0, 200, 500]);
        let mut survivors = Vec::new();
        for id in self.listed() {
            let node = &self.nodes[id.position()];
            let dir = PathBuf::from(format!("/{id}"));
            let found = node.disk.crash(&Crash::Random(rng.any()));
            if !rng.chance(losses) && copy(&found, Path::new(DATA_DIR), &disk, &dir).is_ok() {
                let marker = dir.with_extension("marker");
                if let Some(known) = node.storage.known() {
                    let owner = Identity { cluster_id: CLUSTER_ID, node: id, protocol: P::NAME.to_owned() };
                    OwnMarker::from(known)
                        .write(&disk, &marker, &owner)
                        .expect("the disk for copies has no faults");
                }
                survivors.push(Survivor { id, marker, dir, key: self.key_of(id) });
            }
        }
        let trusted = self.trusted_cluster();
        let empty = self.workload.machine();
        let mut examined = 0;
        let mut judged = Ok(());
        let mut candidates = Vec::new();
        let best = engine::salvage::<P, _>(&disk, &survivors, (&trusted, &empty), &mut |id, candidate| {
            examined += 1;
            candidates.extend(candidate.as_deref().ok().map(Candidate::of));
            if judged.is_ok() {
                judged = self.judge_candidate(id, candidate);
            }
        });
        judged?;
        let max_liars =
            (P::FAULT_MODEL == FaultModel::Byzantine).then_some(self.operator.checkpoint.min_faults);
        check_choice(best.as_ref(), &candidates, max_liars)?;
        if best.is_none() && examined < survivors.len() {
            return Ok(false); // The protocol does not implement `salvage`, which is optional.
        }
        let has_data = |survivor: &Survivor| {
            let node = &self.nodes[survivor.id.position()];
            !node.is_faulty() && node.storage.initialised && !node.storage.rotten
        };
        match best {
            Some(best) => self.judge_recovery(&best, &survivors).map(|()| true),
            None if survivors.iter().any(has_data) => {
                Err(Violation::new("recovery-loses-nothing", "no data is found on intact disks"))
            }
            None => Ok(false),
        }
    }
}

fn pieces_of(snapshot: &dyn Snapshot) -> Vec<Bytes> {
    (0..snapshot.pieces()).filter_map(|number| snapshot.piece(number)).collect()
}

/// Restores a state from the snapshot pieces in `pieces`.
///
/// Returns `None` if the pieces are invalid, or do not match the index and digest of `snapshot`.
fn read_state<M: StateMachine>(
    empty: State<M>,
    snapshot: &dyn Snapshot,
    pieces: &[Bytes],
) -> Option<State<M>> {
    let mut restore = M::restore(empty, snapshot.index(), snapshot.digest());
    (0..).zip(pieces).try_for_each(|(number, piece)| restore.add(number, piece.clone())).ok()?;
    restore.finish().ok()
}

/// Corrupts the `pieces` of a snapshot in one random way, and returns a description of the flaw with the resulting
/// pieces.
///
/// `older` holds the pieces of an earlier snapshot, one of which may be substituted.
fn forge(mut pieces: Vec<Bytes>, older: &[Bytes], rng: &mut Rng) -> (&'static str, Vec<Bytes>) {
    let [at, other] = [(); 2].map(|()| rng.below(pieces.len() as u64) as usize);
    let mut bytes = pieces[at].to_vec();
    let position = rng.below(bytes.len() as u64) as usize;
    let flaw = match rng.below(10) {
        0 => return ("a piece left out", [&pieces[..at], &pieces[at + 1..]].concat()),
        1 => return ("a piece twice", [&pieces[..=at], &pieces[at..]].concat()),
        2 => {
            pieces.swap(at, other);
            return ("two pieces swapped", pieces);
        }
        3 if at < older.len() => {
            bytes = older[at].to_vec();
            "a piece of an earlier state"
        }
        4 => {
            bytes.truncate(position);
            "a piece cut short"
        }
        _ => {
            bytes.iter_mut().skip(position).take(1).for_each(|byte| *byte ^= 1 << rng.below(8));
            "a flipped bit"
        }
    };
    pieces[at] = bytes.into();
    (flaw, pieces)
}

/// Copies a data directory.
fn copy(from: &FaultyDisk, dir: &Path, to: &FaultyDisk, target: &Path) -> io::Result<()> {
    let names = from.list(dir)?;
    to.create_dir(target)?;
    for name in names {
        let path = dir.join(&name);
        let target = target.join(&name);
        if ["wal", "snapshots"].contains(&&*name) {
            copy(from, &path, to, &target)?;
        } else {
            let file = from.open(&path, OpenMode::Read)?;
            let mut bytes = vec![0; file.len()? as usize];
            file.read_at(0, &mut bytes)?;
            to.open(&target, OpenMode::Create)?.write_at(0, &bytes)?;
        }
    }
    Ok(())
}
