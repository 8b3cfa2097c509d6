//! Backups, restores and `cluster recover`, as drills: they work on copies, and the cluster goes on.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::machine::{Restore as _, Snapshot};
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_core::{BootstrapMember, Configuration, RequestStatus, State, StateMachine};
use consensusctl_engine::{
    self as engine, Backup, BackupOrigin, EngineConfig, Salvage, Survivor, apply_slot,
};
use consensusctl_wal::{Crash, Disk as _, FaultyDisk, OpenMode};

use crate::workload::Workload;
use crate::world::{CLUSTER_ID, DATA_DIR, World};

/// How many drills a run has at most. Each copies all the data.
const MAX_DRILLS: u32 = 6;

/// How many forged variants of a state are tried.
const FORGERIES: usize = 12;

/// The id of the cluster that starts from a backup.
const RESTORED_ID: u64 = CLUSTER_ID + 1;

impl<P: Simulated, W: Workload> World<P, W> {
    fn begin_drill(&mut self) -> bool {
        self.operator.drills += 1;
        self.operator.drills <= MAX_DRILLS && !self.plan.participants.outside_the_fault_model
    }

    /// Saves a backup of a node's state, and starts a member of a new cluster from it.
    pub(crate) fn back_up(&mut self, n: usize, rng: &mut Rng) -> CheckResult<bool> {
        if self.nodes[n].byzantine || self.nodes[n].replica.is_none() || !self.begin_drill() {
            return Ok(false);
        }
        let fails = |error: &dyn std::fmt::Display| Violation::new("backups-restore", error.to_string());
        let snapshot =
            W::Machine::snapshot(&mut self.replica(n).executor.state().clone(), self.plan.piece_bytes);
        self.observed.agreement.digest(self.nodes[n].id, snapshot.index(), snapshot.digest())?;
        self.forge_state(&*snapshot, rng)?;
        let (origin, mut file) =
            (BackupOrigin { cluster_id: CLUSTER_ID, protocol: P::NAME.to_owned() }, Vec::new());
        engine::write_backup(&origin, &*snapshot, &mut file).map_err(|error| fails(&error))?;
        let read = Backup::read(&file[..], self.workload.machine(), |_| Some(P::FAULT_MODEL));
        let mut backup = read.map_err(|error| fails(&error))?;
        if backup.state.digest() != snapshot.digest() {
            return Err(fails(&"a backup has another state than the one that was saved"));
        }
        let Some(state) = self.workload.restore(backup.state, RESTORED_ID) else { return Ok(true) };
        let mut backup = Backup { state, ..backup };
        let config = EngineConfig { cluster_id: RESTORED_ID, create: None, ..self.engine_config(0) };
        let member = BootstrapMember { id: config.id, cluster_id: RESTORED_ID, keys: config.keys.clone() };
        let disk = Arc::new(FaultyDisk::new());
        let written = backup.restore_to::<P>(
            disk.clone(),
            Path::new(DATA_DIR),
            (&member, &config.configuration),
            config.wal,
        );
        written.map_err(|error| fails(&error))?;
        let opened = engine::open(Arc::new(disk.crash(&Crash::Lose)), config, self.workload.machine());
        if opened.map_err(|error| fails(&error))?.executor.digest() != backup.state.digest() {
            return Err(fails(&"a restored node starts with another state than that of the backup"));
        }
        Ok(true)
    }

    /// Whatever is done to the pieces of a state, they are refused, or still give the same state.
    fn forge_state(&mut self, snapshot: &dyn Snapshot, rng: &mut Rng) -> CheckResult {
        let pieces_of =
            |it: &dyn Snapshot| (0..it.pieces()).filter_map(|number| it.piece(number)).collect::<Vec<_>>();
        let empty = State::new(self.workload.machine(), &Configuration::default(), P::FAULT_MODEL);
        let restored = |pieces: &[Bytes]| {
            let mut restore = W::Machine::restore(empty.clone(), snapshot.index(), snapshot.digest());
            (0..).zip(pieces).try_for_each(|(number, piece)| restore.add(number, piece.clone())).ok()?;
            Some(pieces_of(&*W::Machine::snapshot(&mut restore.finish().ok()?, self.plan.piece_bytes)))
        };
        let pieces = pieces_of(snapshot);
        let genuine = restored(&pieces);
        for _ in 0..FORGERIES {
            let (flaw, forged) = forge(pieces.clone(), &self.operator.last_backup, rng);
            if restored(&forged).is_some_and(|found| Some(found) != genuine) {
                let detail = format!("the state at index {} is accepted with {flaw}", snapshot.index());
                return Err(Violation::new("lies-are-refused", detail));
            }
            self.observed.stats.lies_refused += 1;
        }
        self.operator.last_backup = pieces;
        Ok(())
    }

    /// Recovers the data from the disks as they would be after a blackout, of which some may be lost.
    pub(crate) fn recover_cluster(&mut self, rng: &mut Rng) -> CheckResult<bool> {
        if (0..self.nodes.len()).any(|n| self.hides_a_loss(n)) || !self.begin_drill() {
            return Ok(false);
        }
        let (disk, losses, mut survivors) = (FaultyDisk::new(), *rng.pick(&[0, 0, 200, 500]), Vec::new());
        for id in self.listed() {
            let (node, dir) = (&self.nodes[id.prev().0 as usize], PathBuf::from(format!("/{id}")));
            let found = node.disk.crash(&Crash::Random(rng.any()));
            if !rng.chance(losses) && copy(&found, Path::new(DATA_DIR), &disk, &dir).is_ok() {
                survivors.push(Survivor {
                    id,
                    marker: dir.with_extension("marker"),
                    dir,
                    key: self.key_of(id),
                });
            }
        }
        let (trusted, empty) = (self.trusted_cluster(), self.workload.machine());
        let best = engine::salvage::<P, _>(&disk, &survivors, (&trusted, &empty), &mut |_, _| {});
        let has_data = |survivor: &Survivor| {
            let node = &self.nodes[survivor.id.prev().0 as usize];
            !node.is_faulty() && node.storage.initialised && !node.storage.rotten
        };
        match best {
            Some(best) => self.judge_recovery(&best).map(|()| true),
            None if survivors.iter().any(has_data) => {
                Err(Violation::new("recovery-loses-nothing", "no data is found on intact disks"))
            }
            None => Ok(false),
        }
    }

    /// What is recovered is a state that the cluster had, and lacks nothing unless it says so.
    fn judge_recovery(&self, best: &Salvage<W::Machine>) -> CheckResult {
        let (order, (_, last)) = (self.observed.agreement.order(), best.last);
        let (committed, is_complete) = (self.observed.agreement.last(), best.incomplete.is_none());
        let fails = |what: String| {
            Err(Violation::new("recovery-loses-nothing", format!("the data of node {} {what}", best.id)))
        };
        if is_complete && last < committed {
            return fails(format!(
                "ends at index {last} and is said to be complete, but {committed} was committed"
            ));
        }
        // A Byzantine replica's word is all there is if too few others have the same.
        let is_vouched = !self.nodes[best.id.prev().0 as usize].byzantine || is_complete;
        if last <= committed && is_vouched && (is_complete || last <= best.committed) {
            let bootstrap = Configuration::without_addresses(self.plan.participants.bootstrap());
            let mut state = State::new(self.workload.machine(), &bootstrap, P::FAULT_MODEL);
            for slot in &order[..last.0 as usize] {
                apply_slot(&mut state, slot, P::FAULT_MODEL, &mut ());
            }
            if state.digest() != best.digest {
                return fails(format!(
                    "leads to another state at index {last} than the one that the cluster had"
                ));
            }
        }
        // The slots after the last committed one are not known here. A new key makes the table forget a client.
        let since = best.configuration.index;
        let mut proposals =
            order.iter().filter(|slot| is_complete && slot.index > since).flat_map(|slot| &slot.proposals);
        match proposals.find(|it| best.state.clients.request_status(it.id) == RequestStatus::NotExecuted) {
            Some(missing) => fails(format!("is said to be complete, but lacks the command {}", missing.id)),
            None => Ok(()),
        }
    }
}

/// Changes the pieces of a state in one way. `older` are those of an earlier state.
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
        let (path, target) = (dir.join(&name), target.join(&name));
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
