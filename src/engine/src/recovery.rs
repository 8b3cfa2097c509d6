//! Opens a data directory, and rebuilds the sequencer, logger, executor and snapshot store from it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::machine::{Restore, RestoreError, is_housekeeping};
use consensusctl_core::text::shell_path;
use consensusctl_core::{
    Attack, CommitHistory, Committed, Configuration, DataId, Decode, DecodeError, Epoch, FaultModel,
    FullProtocol, Index, Keys, Lsn, NodeId, Protocol, RecoverError, Recovered, SecretKey, Setup,
    SnapshotMeta, State, StateMachine, Time, WallTime, probe,
};
use consensusctl_wal::{
    DataDir, Disk, Identity, IncarnationStart, RollbackMarker, SnapshotReader, TornTail, WalError,
    WalOptions, is_partly_restored, is_spent, mark_spent,
};

use crate::consistency::ReplayCheck;
use crate::{
    ConsistencyChecker, Executor, Logger, ReplayError, SampleRequest, Sequencer, SnapshotStore,
    UndecodableSlot, check_slot,
};

/// The settings for opening a replica.
#[derive(Clone, Debug)]
pub struct EngineConfig<P: Protocol> {
    /// The id of this replica, which the directory must belong to.
    pub id: NodeId,
    /// The cluster that the data belongs to.
    pub cluster_id: u64,
    /// This replica's secret key and the public keys of all members and clients. Empty if the protocol does not sign.
    pub keys: Keys,
    /// The bootstrap members.
    pub configuration: Configuration,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The id to give the data directory if it is empty; `None` if an empty directory must not be initialised.
    pub create: Option<DataId>,
    /// A rollback marker, and the new id that the data directory gets if it turns out to be an older copy.
    ///
    /// The marker is stored outside the directory, and records how far the node's log had reached. A directory whose
    /// log falls short of the marker is an older copy.
    pub known: Option<(RollbackMarker, DataId)>,
    /// If the data directory has this id, its log and snapshot are moved aside instead of being loaded, because they
    /// may conflict with the cluster's history.
    pub set_aside: Option<DataId>,
    /// What the node knew to be committed before this start. The protocol uses it to detect the loss of committed
    /// writes.
    pub committed: CommitHistory,
    /// The wall-clock time at startup.
    ///
    /// The node derives its incarnation number, which identifies this start, from this time. If the caller knows of a
    /// higher incarnation number from outside the data directory, it must pass a time that is late enough to exceed
    /// that number.
    pub started: WallTime,
    /// The seed for the protocol's random numbers.
    pub seed: u64,
    /// The node's clock at startup.
    pub now: Time,
    /// How long a request may wait for an answer before it is rejected.
    pub request_timeout: Duration,
    /// The segment size and other settings of the log.
    pub wal: WalOptions,
    /// The approximate size of a snapshot's pieces. Must be the same on all replicas.
    pub piece_bytes: usize,
    /// The protocol's settings.
    pub options: P::Options,
    /// The attack that the replica performs, in test clusters.
    pub attack: Option<Attack>,
}

/// A replica that is ready to run.
#[derive(Debug)]
pub struct Opened<P: Protocol, M: StateMachine> {
    /// Runs the consensus protocol.
    pub sequencer: Sequencer<P, M>,
    /// Writes and syncs the log.
    pub logger: Logger,
    /// Applies committed slots to the state machine, and serves reads.
    pub executor: Executor<M>,
    /// Saves, reads and receives snapshots.
    pub snapshot_store: SnapshotStore<M>,
    /// Compares the executor's results with those of the peers.
    pub consistency: ConsistencyChecker,
    /// Checks peers' messages.
    pub checker: P::Checker,
    /// Holds the lock on the directory for as long as the node runs.
    pub data_dir: DataDir,
    /// What was found on disk.
    pub recovery: Recovery,
}

/// What was found on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovery {
    /// Identifies this start of the node, and grows with each start.
    pub incarnation: u64,
    /// The index of the snapshot from which the state was loaded.
    pub snapshot: Option<Index>,
    /// The number of records in the log.
    pub records: usize,
    /// The number of the last record.
    pub last_lsn: Lsn,
    /// The incomplete write that a crash left at the end of the log and that recovery removed, if any.
    pub torn: Option<TornTail>,
    /// Whether the data directory was found to be an outdated copy. If so, the node must catch up before it counts
    /// towards quorums again.
    pub is_old_copy: bool,
    /// Whether the replica must no longer sign with its key; see [`Setup::key_is_spent`].
    pub key_is_spent: bool,
}

/// Why a replica cannot be opened. The failure changed nothing on disk.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum OpenError {
    /// The directory, the log or a snapshot is in use, is damaged, or belongs to another node.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// Restoring a backup into this directory was started but not completed.
    #[error("the restore of a backup to {} was interrupted: repeat it with `node --restore`", .0.display())]
    PartlyRestored(PathBuf),
    /// A snapshot passes its checksums but cannot be restored by the state machine.
    #[error("snapshot {index} in {}: {source}", path.display())]
    Snapshot { index: Index, path: PathBuf, source: RestoreError },
    /// A record passes its checksum but is not a record of this protocol.
    #[error("record {lsn} in {}: {source}; see `consensusctl wal inspect {}`", path.display(), shell_path(path))]
    Record { lsn: Lsn, path: PathBuf, source: DecodeError },
    /// A committed command in the log cannot be decoded, because it was written by a different version of the state
    /// machine.
    #[error(transparent)]
    Undecodable(#[from] UndecodableSlot),
    /// A command in the log has another result than it had before.
    #[error(transparent)]
    Replay(#[from] ReplayError),
    /// The data of an earlier version cannot be converted.
    #[error("{}: {why}", path.display())]
    Conversion { path: PathBuf, why: String },
    /// The protocol does not support this attack.
    #[error("{0}")]
    Attack(String),
    /// The log contradicts itself or its snapshot.
    #[error("{}: {source}; see `consensusctl wal inspect {}`", path.display(), shell_path(path))]
    Recover { path: PathBuf, source: RecoverError },
}

/// Opens the replica whose data is in `config.data_dir`. Initialises the directory if that is allowed. `empty` is the
/// state machine before its first command, with settings that must be the same on all replicas.
pub fn open<P: FullProtocol, M: StateMachine>(
    disk: Arc<dyn Disk>,
    config: EngineConfig<P>,
    empty: M,
) -> Result<Opened<P, M>, OpenError> {
    let identity = Identity { cluster_id: config.cluster_id, node: config.id, protocol: P::NAME.to_owned() };
    let path = config.data_dir;
    let key = config.keys.secret().map(SecretKey::public).filter(|_| P::FAULT_MODEL == FaultModel::Byzantine);
    if is_partly_restored(&*disk, &path)? {
        return Err(OpenError::PartlyRestored(path));
    }
    let mut data_dir = DataDir::open(disk, &path, identity, config.wal, config.create, config.started)?;
    // A copy that has taken part in decisions may have slots that differ from those of the others although their epoch
    // is the same, and no protocol could tell. Other copies keep their logs, which `cluster recover` may need.
    if config.set_aside == Some(data_dir.data_id()) {
        data_dir.set_aside()?;
    }
    let snapshots = data_dir.open_snapshots()?;
    let (wal, log) = data_dir.open_wal()?;
    let last_lsn = log.next_lsn.prev();
    probe!("a log ends with a torn batch", if log.torn.is_some());
    let run = IncarnationStart::new(&data_dir, last_lsn);
    let newer = config.known.filter(|(marker, _)| run.is_behind(marker));
    if let Some((_, new_id)) = newer {
        key.iter().try_for_each(|key| mark_spent(data_dir.disk(), &path, data_dir.owner(), key))?;
        probe!("a node notices an older copy of its data");
        data_dir.renew(new_id)?;
    }
    let key_is_spent = key.map_or(Ok(false), |key| is_spent(data_dir.disk(), &path, &key))?;
    let incarnation = data_dir.incarnation();
    // A node that joined later learns the members from the others. Under BFT, it verifies what they say against the
    // bootstrap members.
    let bootstrap = data_dir.data_id() == DataId::BOOTSTRAP || P::FAULT_MODEL == FaultModel::Byzantine;
    let configuration = if bootstrap { config.configuration } else { Configuration::default() };
    let (snapshot, state) =
        load_state(snapshots.reader()?, empty.clone(), (&configuration, P::FAULT_MODEL), &path)?;

    let setup = Setup {
        id: config.id,
        cluster_id: config.cluster_id,
        keys: config.keys,
        configuration,
        data: data_dir.data_id(),
        incarnation,
        key_is_spent,
        seed: config.seed,
        now: config.now,
        request_timeout: config.request_timeout,
        options: config.options,
    };
    let recovery = Recovery {
        incarnation,
        snapshot: snapshot.as_ref().map(|meta| meta.index),
        records: (log.next_lsn.0 - log.records.start().0) as usize,
        last_lsn,
        torn: log.torn,
        is_old_copy: newer.is_some(),
        key_is_spent,
    };
    let epoch = snapshot.as_ref().map_or(Epoch::ZERO, |meta| meta.epoch);
    let configuration = snapshot.as_ref().map_or(&setup.configuration, |meta| &meta.configuration).clone();
    let origin = (config.id, incarnation);
    let mut executor =
        Executor::new(state, P::FAULT_MODEL, origin, Arc::new(configuration), epoch, config.piece_bytes);
    let snapshot_size = snapshots.size();
    let mut unreadable = None;
    let records = wal.reader().read(vec![log.records]).map(|record| decode::<P>(record?, &path));
    let records = Box::new(records.map_while(|record| record.map_err(|error| unreadable = Some(error)).ok()));
    let (mut consistency, mut check) = ConsistencyChecker::open::<M>(&data_dir, P::FAULT_MODEL, config.now);
    let mut replayed = Ok(());
    let execute = Box::new(|slot| {
        if replayed.is_ok() {
            replayed = replay(&mut executor, &slot, P::FAULT_MODEL, &mut check);
        }
    });
    let mut later = Vec::new();
    let preview = Box::new(|slot| later.push(slot));
    let next_lsn = log.next_lsn;
    let protocol =
        P::recover(setup, Recovered { snapshot, snapshot_size, records, next_lsn, execute, preview });
    unreadable.map_or(Ok(()), Err)?;
    replayed?;
    let mut protocol = protocol.map_err(|source| OpenError::Recover { path, source })?;
    try_later_slots(&executor, &later, P::FAULT_MODEL, &mut check)?;
    consistency.on_replayed(&executor.take_results(SampleRequest::default()), &check);
    protocol.set_attack(config.attack, is_housekeeping::<M>).map_err(OpenError::Attack)?;
    if newer.is_none() {
        protocol.remember(config.committed);
    }
    let checker = protocol.checker();
    let applied = executor.state().applied;
    Ok(Opened {
        sequencer: Sequencer::new(config.id, protocol, config.now, recovery.last_lsn, applied),
        logger: Logger::new(wal, snapshot_size),
        executor,
        snapshot_store: SnapshotStore::new(snapshots, empty, P::FAULT_MODEL),
        consistency,
        checker,
        data_dir,
        recovery,
    })
}

/// Executes a slot of the log, and compares its results with those from before the restart.
fn replay<M: StateMachine>(
    executor: &mut Executor<M>,
    slot: &Committed,
    fault_model: FaultModel,
    check: &mut ReplayCheck,
) -> Result<(), OpenError> {
    check_slot(&executor.state().machine, slot, fault_model)?;
    let (hash, state) = executor.replay(slot);
    Ok(check.check(hash, state)?)
}

/// Replays those of the `later` slots that were executed before the restart, although the log does not say that they
/// are committed. The protocol will commit them again, so this uses a copy of the state.
fn try_later_slots<M: StateMachine>(
    executor: &Executor<M>,
    later: &[Committed],
    fault_model: FaultModel,
    check: &mut ReplayCheck,
) -> Result<(), OpenError> {
    let mut copy = None;
    for slot in later {
        if !check.covers(slot.index) {
            break;
        }
        replay(copy.get_or_insert_with(|| executor.fork()), slot, fault_model, check)?;
    }
    Ok(())
}

/// Loads the newest snapshot. Without a snapshot, returns the empty state of the bootstrap members.
pub(crate) fn load_state<M: StateMachine>(
    reader: Option<SnapshotReader>,
    empty: M,
    (bootstrap, fault_model): (&Configuration, FaultModel),
    path: &Path,
) -> Result<(Option<SnapshotMeta>, State<M>), OpenError> {
    let Some(reader) = reader else { return Ok((None, State::new(empty, bootstrap, fault_model))) };
    let state = restore(&reader, empty, fault_model, path)?;
    Ok((Some(reader.meta().clone()), state))
}

/// Restores the state in a snapshot of the data directory `path`, and verifies it against the snapshot's digests.
///
/// Checksums are not enough: they also fit a value that was damaged in memory before it was written.
pub(crate) fn restore<M: StateMachine>(
    reader: &SnapshotReader,
    empty: M,
    fault_model: FaultModel,
    path: &Path,
) -> Result<State<M>, OpenError> {
    let meta = reader.meta();
    let refused = |source| match source {
        RestoreError::WrongManifest { .. } => reader.contradicts_digests(0).into(),
        RestoreError::WrongPiece { piece } => reader.contradicts_digests(piece).into(),
        source => OpenError::Snapshot { index: meta.index, path: path.to_owned(), source },
    };
    let empty = State::new(empty, &meta.configuration, fault_model);
    let mut restore = M::restore(empty.clone(), meta.index, meta.digest);
    let decode = |number, piece| M::Restore::decode(&empty, number, piece);
    reader.read_all(decode, |piece| restore.add_decoded(piece).map_err(refused))?;
    restore.finish().map_err(refused)
}

pub(crate) fn decode<P: Protocol>(
    (lsn, bytes): (Lsn, bytes::Bytes),
    path: &Path,
) -> Result<(Lsn, P::Record), OpenError> {
    match P::Record::from_bytes(bytes) {
        Ok(record) => Ok((lsn, record)),
        Err(source) => Err(OpenError::Record { lsn, path: path.to_owned(), source }),
    }
}
