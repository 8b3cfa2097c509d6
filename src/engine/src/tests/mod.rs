//! A single replica on a disk that loses everything that was not synced. The tests drive the stages by hand, so each
//! test can stop between any two effects.

mod loops;
mod recovering;
mod snapshots;
pub(crate) mod votes;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::machine::PIECE_BYTES;
use consensusctl_core::{
    CommitHistory, Committed, Configuration, DataId, Encode, Epoch, Index, Input, Keys, Lsn, NodeId,
    Proposal, RequestId, Ticket, Time, WallTime,
};
use consensusctl_kv::{Command, Op, PutRequest, RangeRequest, Reply, Store};
use consensusctl_raft::{Options, Raft};
use consensusctl_wal::{Crash, FaultyDisk, WalOptions};

use super::*;

/// The settings of the only member of a new cluster.
pub(crate) fn config<P: consensusctl_core::Protocol>(options: P::Options) -> EngineConfig<P> {
    EngineConfig {
        keys: Keys::default(),
        id: NodeId(1),
        cluster_id: 7,
        configuration: Configuration::without_addresses([NodeId(1)]),
        data_dir: PathBuf::from("/node"),
        create: Some(DataId::BOOTSTRAP),
        known: None,
        set_aside: None,
        committed: CommitHistory::default(),
        started: WallTime::default(),
        seed: 1,
        now: Time::ZERO,
        request_timeout: Duration::from_secs(5),
        wal: WalOptions::with_segment_bytes(16 << 10),
        piece_bytes: PIECE_BYTES,
        options,
        attack: None,
    }
}

struct Replica {
    stages: Opened<Raft, Store>,
    effects: Effects<Raft, Store>,
    answers: Vec<(Ticket, Reply)>,
    now: Time,
    counter: u64,
}

impl Replica {
    fn open(disk: &FaultyDisk) -> Result<Self, OpenError> {
        let options = Options { snapshot_log_bytes: 4096, keep_log_bytes: 1024, ..Options::default() };
        let stages = open::<Raft, _>(Arc::new(disk.clone()), config(options), Store::default())?;
        Ok(Self { stages, effects: Effects::default(), answers: Vec::new(), now: Time::ZERO, counter: 0 })
    }

    /// Opens a replica on `disk`, and runs it until it is the leader and has no pending work.
    fn leading(disk: &FaultyDisk) -> Self {
        let mut replica = Self::open(disk).unwrap();
        while replica.stages.sequencer.status().role != consensusctl_core::Role::Leader {
            replica.now = replica.stages.sequencer.deadline().unwrap();
            replica.give(Input::Timeout);
            replica.settle();
        }
        replica
    }

    fn give(&mut self, event: impl Into<Event<<Raft as consensusctl_core::Protocol>::Message>>) {
        self.stages.sequencer.handle(self.now, event, &mut self.effects);
    }

    /// Proposes a put, without performing any effects.
    fn propose(&mut self, key: &str, value: &str) -> RequestId {
        self.counter += 1;
        let id = RequestId {
            origin: NodeId(1),
            incarnation: self.stages.recovery.incarnation,
            counter: self.counter,
        };
        let put =
            PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() };
        let command = Command { session: None, op: Op::Put(put) }.to_bytes();
        self.give(Input::Propose(vec![Proposal { id, time: WallTime(0), command }]));
        id
    }

    /// Writes everything that waits for the log, without a sync.
    fn write(&mut self) -> bool {
        self.stages.logger.push(std::mem::take(&mut self.effects.log));
        while let Some(preparation) = self.stages.logger.preparation() {
            self.stages.logger.prepared(preparation.run()).unwrap();
        }
        self.stages.logger.write().unwrap()
    }

    fn sync(&mut self) {
        let logged = self.stages.logger.sync().unwrap();
        self.give(Input::Durable(logged.durable));
    }

    fn execute(&mut self) {
        let mut done = Executed::default();
        for work in std::mem::take(&mut self.effects.execute) {
            self.stages.executor.handle(work, &mut (), &mut done);
        }
        self.answers.append(&mut done.answers);
        self.answers.extend(done.queries.drain(..).map(|query| (Ticket::Read(query.id), query.answer())));
        self.effects.snapshot_store.append(&mut done.snapshot_store);
        if let Some(index) = done.applied {
            self.give(Input::Applied { index, outcomes: done.outcomes });
        }
        if let Some((index, digest)) = done.checkpointed {
            self.give(Input::Checkpointed { index, digest });
        }
    }

    fn snapshot_store(&mut self) {
        for work in std::mem::take(&mut self.effects.snapshot_store) {
            self.stages.snapshot_store.push(work);
        }
        while !self.stages.snapshot_store.is_idle() {
            if let Some(SnapshotResult::Saved(meta)) = self.stages.snapshot_store.step().unwrap() {
                self.give(Input::Saved(meta));
            }
        }
    }

    /// Performs all effects until nothing is left to do.
    fn settle(&mut self) {
        loop {
            if self.write() {
                self.sync();
            } else if self.effects.execute.is_empty() && self.effects.snapshot_store.is_empty() {
                return;
            }
            self.execute();
            self.snapshot_store();
        }
    }

    /// Writes up to 60 keys, and stops at the first disk error. Adds the key of each acknowledged write to `answered`.
    fn put_until_the_disk_fails(
        &mut self,
        answered: &mut Vec<String>,
    ) -> Result<(), consensusctl_wal::WalError> {
        for number in 0..60 {
            let key = format!("key-{number}");
            let id = self.propose(&key, &"v".repeat(100));
            self.stages.logger.push(std::mem::take(&mut self.effects.log));
            if let Some(preparation) = self.stages.logger.preparation() {
                self.stages.logger.prepared(preparation.run())?;
            }
            if self.stages.logger.write()? {
                let logged = self.stages.logger.sync()?;
                self.give(Input::Durable(logged.durable));
            }
            self.execute();
            if self.answered(id) {
                answered.push(key);
            }
        }
        Ok(())
    }

    fn answered(&self, id: RequestId) -> bool {
        self.answers.iter().any(|(ticket, reply)| *ticket == Ticket::Command(id) && reply.is_ok())
    }

    fn get(&self, key: &str) -> Option<Bytes> {
        let request = RangeRequest { key: key.to_owned().into(), ..Default::default() };
        let found = self.stages.executor.state().range(&request).unwrap();
        found.kvs.first().map(|kv| kv.value.clone())
    }
}

/// The leader of a one-node cluster must not count its own entry before it is durable (bug 18).
#[test]
fn a_write_is_answered_only_after_its_sync() {
    let disk = FaultyDisk::new();
    let mut replica = Replica::leading(&disk);
    let id = replica.propose("a", "1");
    assert!(replica.write(), "the entry is written");
    replica.execute();
    assert!(!replica.answered(id), "answered before the sync");
    replica.sync();
    replica.execute();
    assert!(replica.answered(id), "not answered after the sync");
}

#[test]
fn answered_writes_survive_a_crash_that_loses_everything_unsynced() {
    let disk = FaultyDisk::new();
    let mut replica = Replica::leading(&disk);
    for number in 0..20 {
        let id = replica.propose(&format!("key-{number}"), "value");
        replica.settle();
        assert!(replica.answered(id));
    }
    // One more write, which is written to the log but not synced.
    let lost = replica.propose("lost", "value");
    replica.write();
    replica.execute();
    assert!(!replica.answered(lost));

    let replica = Replica::leading(&disk.crash(&Crash::Lose));
    for number in 0..20 {
        assert!(replica.get(&format!("key-{number}")).is_some(), "key-{number} is lost");
    }
    assert_eq!(replica.get("lost"), None);
}

#[test]
fn a_snapshot_and_the_log_after_it_give_the_same_state() {
    let disk = FaultyDisk::new();
    let mut replica = Replica::leading(&disk);
    for number in 0..200 {
        replica.propose(&format!("key-{}", number % 17), &"v".repeat(number));
        replica.settle();
    }
    let before = replica.stages.executor.digest();
    let applied = replica.stages.executor.state().applied;
    drop(replica);

    let mut replica = Replica::open(&disk.crash(&Crash::Lose)).unwrap();
    assert!(replica.stages.recovery.snapshot > Some(Index(1)), "no snapshot was taken");
    assert!(replica.stages.recovery.records < 200, "the log was never truncated");
    assert_eq!(replica.stages.recovery.incarnation, 2);
    while replica.stages.executor.state().applied() < applied {
        replica.now = replica.stages.sequencer.deadline().unwrap();
        replica.give(Input::Timeout);
        // The no-op of the new term changes the state, so compare before it is executed.
        while replica.write() {
            replica.sync();
        }
        let slots: Vec<_> = std::mem::take(&mut replica.effects.execute);
        for work in slots {
            let ExecutorWork::Commit(slots) = work else { continue };
            let slots = slots.into_iter().filter(|slot| slot.index <= applied).collect();
            replica.stages.executor.handle(ExecutorWork::Commit(slots), &mut (), &mut Executed::default());
        }
    }
    assert_eq!(replica.stages.executor.digest(), before);
}

#[test]
fn a_crash_at_any_disk_operation_loses_no_answered_write() {
    for operations in (0..400).step_by(7) {
        let disk = FaultyDisk::new();
        let mut replica = Replica::leading(&disk);
        disk.power_off_after(operations);
        let mut answered = Vec::new();
        let _ = replica.put_until_the_disk_fails(&mut answered);
        let replica = Replica::leading(&disk.crash(&Crash::Random(operations)));
        for key in &answered {
            assert!(replica.get(key).is_some(), "{key} is lost: power off after {operations} operations");
        }
    }
}

/// Checks that after one failed fsync, later syncs fail too and the pending write is not acknowledged (bug 25).
#[test]
fn a_failed_sync_is_final() {
    let disk = FaultyDisk::new();
    let mut replica = Replica::leading(&disk);
    let id = replica.propose("a", "1");
    assert!(replica.write());
    disk.fail_next_sync();
    replica.stages.logger.sync().unwrap_err();
    replica.stages.logger.sync().unwrap_err();
    replica.execute();
    assert!(!replica.answered(id));
}

#[test]
fn only_synced_records_are_reported_durable_to_the_protocol() {
    let disk = FaultyDisk::new();
    let mut replica = Replica::leading(&disk);
    let durable = replica.stages.sequencer.durable();
    replica.propose("a", "1");
    replica.write();
    assert_eq!(replica.stages.sequencer.durable(), durable);
    replica.sync();
    assert!(replica.stages.sequencer.durable() > durable);
    let beyond = Lsn(replica.stages.sequencer.durable().0 + 1);
    let beyond =
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| replica.give(Input::Durable(beyond))));
    assert!(beyond.is_err(), "accepted as durable, but never written");
}

#[test]
fn a_client_learns_that_its_command_was_executed_earlier() {
    let mut replica = Replica::leading(&FaultyDisk::default());
    let id = replica.propose("a", "1");
    replica.settle();
    assert!(replica.answers.iter().any(|(ticket, _)| *ticket == Ticket::Command(id)));
    // This happens if the first execution came with a snapshot: the client is still waiting when the retry is executed.
    let executor = &mut replica.stages.executor;
    let again = Proposal { id, time: WallTime(0), command: Bytes::new() };
    let index = executor.state().applied().next();
    let slot = Committed::new(index, Epoch(9), vec![again]);
    let mut done = Executed::default();
    executor.handle(ExecutorWork::Commit(vec![slot]), &mut (), &mut done);
    assert_eq!((done.answers.len(), done.unanswered), (0, vec![Ticket::Command(id)]));
}

#[test]
fn after_a_full_disk_no_segment_is_prepared_before_the_retry() {
    let disk = FaultyDisk::default();
    let mut replica = Replica::leading(&disk);
    disk.set_capacity(Some(disk.used()));
    let logger = &mut replica.stages.logger;
    // A large record uses up the one segment that was ready. There is no space for the next.
    let next = replica.stages.sequencer.durable().next();
    let large = |lsn: Lsn| LogWork { records: vec![(lsn, vec![0; 12 << 10].into())], ..LogWork::default() };
    for lsn in [next, next.next()] {
        logger.push(large(lsn));
        if logger.write().unwrap() {
            logger.sync().unwrap();
        }
    }
    let preparation = logger.preparation().expect("the log needs a segment");
    logger.prepared(preparation.run()).unwrap();
    assert!(logger.preparation().is_none(), "prepared again before the retry");
    logger.retry();
    disk.set_capacity(None);
    let preparation = logger.preparation().expect("the retry allows another preparation");
    logger.prepared(preparation.run()).unwrap();
    assert_eq!(logger.pressure(), consensusctl_core::Pressure::Ok);
}

#[test]
fn a_replica_does_not_start_from_an_interrupted_restore() {
    let disk = FaultyDisk::new();
    let dir = PathBuf::from("/node");
    let owner = consensusctl_wal::Identity { cluster_id: 7, node: NodeId(1), protocol: "raft".to_owned() };
    let interrupted =
        consensusctl_wal::restore_into(&disk, &dir, &owner, consensusctl_core::Digest::default(), || {
            Err(consensusctl_wal::WalError::Unprepared)
        });
    assert!(interrupted.is_err());
    assert!(matches!(Replica::open(&disk), Err(OpenError::PartlyRestored(_))));
    consensusctl_wal::restore_into(&disk, &dir, &owner, consensusctl_core::Digest::default(), || Ok(()))
        .unwrap();
    assert!(Replica::open(&disk).is_ok());
}

#[test]
fn the_status_has_the_time_without_a_leader() {
    let mut replica = Replica::open(&FaultyDisk::new()).unwrap();
    replica.now = Time::from_origin(Duration::from_secs(3));
    replica.give(Input::Timeout);
    assert_eq!(replica.stages.sequencer.status().leaderless, Duration::from_secs(3));
}

#[test]
fn a_read_for_a_peer_survives_a_shortage_but_not_damage() {
    let disk = FaultyDisk::new();
    let reader = Replica::leading(&disk).stages.logger.reader();
    let read =
        || reader.read(consensusctl_core::RecordRequest { peer: NodeId(2), ranges: vec![Lsn(1)..=Lsn(1)] });
    for (is_short, records) in [(true, 0), (false, 1)] {
        disk.refuse_opens(is_short);
        assert_eq!(read().unwrap().records.len(), records);
    }
    disk.rot("/node/wal/0000000000000001.wal".as_ref(), 520, 1);
    assert!(read().is_err());
}
