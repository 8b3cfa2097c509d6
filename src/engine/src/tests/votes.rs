//! The engine under BFT: kept states, repairs, outcomes.

use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::testing::SingleNode;
use consensusctl_core::{
    Committed, Configuration, Encode, Epoch, Index, Input, Install, InstallProgress, NoOptions, NodeId,
    Outcome, PieceRequest, Proposal, ReadId, Release, RequestId, RequestStatus, SnapshotMeta, SnapshotPiece,
    Ticket, Time, WallTime,
};
use consensusctl_kv::{Command, Op, PutRequest, RangeRequest, Reply, Response, Store};
use consensusctl_wal::FaultyDisk;

use crate::*;

pub(super) struct Replica {
    pub(super) stages: Opened<SingleNode, Store>,
    effects: Effects<SingleNode, Store>,
}

impl Replica {
    pub(super) fn open(disk: &FaultyDisk) -> Self {
        Self::with_steps_of(consensusctl_kv::COMPACTION_STEP, disk)
    }

    fn with_steps_of(background_step: usize, disk: &FaultyDisk) -> Self {
        let config = super::config(NoOptions::default());
        let stages = open::<SingleNode, _>(
            Arc::new(disk.clone()),
            config,
            Store::with_config(consensusctl_kv::StoreConfig { background_step, ..Default::default() }),
        )
        .unwrap();
        Self { stages, effects: Effects::default() }
    }

    pub(super) fn do_work(&mut self, work: ExecutorWork<Store>) -> Executed<Store> {
        let mut done = Executed::default();
        self.stages.executor.handle(work, &mut (), &mut done);
        done
    }

    pub(super) fn commit(&mut self, indices: std::ops::RangeInclusive<u64>, value: &str) -> Executed<Store> {
        self.do_work(ExecutorWork::Commit(indices.map(|index| slot(index, value)).collect()))
    }

    /// Takes a checkpoint at `index`, passes its state to the snapshot store, and returns its digest.
    pub(super) fn keep(&mut self, index: u64) -> consensusctl_core::Digest {
        let done = self.do_work(ExecutorWork::Checkpoint(Index(index)));
        done.snapshot_store.into_iter().for_each(|work| self.stages.snapshot_store.push(work));
        let (at, digest) = done.checkpointed.unwrap();
        assert_eq!(at, Index(index));
        digest
    }

    pub(super) fn snapshot_store(&mut self, work: SnapshotWork) -> Vec<SnapshotResult<Store>> {
        self.stages.snapshot_store.push(work);
        self.settle()
    }

    pub(super) fn settle(&mut self) -> Vec<SnapshotResult<Store>> {
        let mut results = Vec::new();
        while !self.stages.snapshot_store.is_idle() {
            results.extend(self.stages.snapshot_store.step().unwrap());
        }
        results
    }

    pub(super) fn read(&mut self, index: u64, number: u32) -> SnapshotPiece {
        let request = PieceRequest { to: NodeId(2), index: Index(index), number, shared: Bytes::new() };
        match self.snapshot_store(SnapshotWork::Read(request)).pop() {
            Some(SnapshotResult::Piece(piece)) => piece,
            other => panic!("{other:?}"),
        }
    }

    /// All pieces of a state, as they would be sent to a peer.
    fn pieces(&mut self, index: u64) -> Vec<SnapshotPiece> {
        let pieces = self.read(index, 0).meta.pieces;
        (0..pieces).map(|number| self.read(index, number)).collect()
    }

    /// Receives a peer's snapshot and lets it replace the state.
    pub(super) fn install(&mut self, pieces: Vec<SnapshotPiece>, repair: bool) -> Executed<Store> {
        let receive = |piece| self.snapshot_store(SnapshotWork::Receive(Install { piece, repair })).pop();
        match pieces.into_iter().filter_map(receive).last() {
            Some(SnapshotResult::Received { meta, state, repair }) => {
                self.do_work(ExecutorWork::Replace { meta, state, repair })
            }
            other => panic!("{other:?}"),
        }
    }

    fn applied(&self) -> u64 {
        self.stages.executor.state().applied().0
    }

    fn give(&mut self, event: impl Into<Event<<SingleNode as consensusctl_core::Protocol>::Message>>) {
        self.stages.sequencer.handle(Time::ZERO, event, &mut self.effects);
    }
}

fn proposal(counter: u64, value: &str) -> Proposal {
    let put = PutRequest { key: "k".into(), value: value.to_owned().into(), ..Default::default() };
    let command = Command { session: None, op: Op::Put(put) }.to_bytes();
    let id = RequestId { origin: NodeId(1001), incarnation: 1, counter };
    Proposal { id, time: WallTime(0), command }
}

fn slot(index: u64, value: &str) -> Committed {
    Committed::new(Index(index), Epoch(1), vec![proposal(index, value)])
}

fn saved(results: &[SnapshotResult<Store>]) -> Vec<u64> {
    let index = |results: &SnapshotResult<Store>| match results {
        SnapshotResult::Saved(meta) => Some(meta.index.0),
        _ => None,
    };
    results.iter().filter_map(index).collect()
}

#[test]
fn a_kept_state_is_read_and_saved_as_it_was_until_it_is_released() {
    let disk = FaultyDisk::new();
    let mut replica = Replica::open(&disk);
    replica.commit(1..=3, "a");
    let digest = replica.keep(3);
    replica.commit(4..=6, "b");
    replica.keep(6);
    let before = replica.pieces(3);
    assert_eq!((before[0].meta.digest, before[0].meta.epoch), (digest, Epoch(1)));
    assert_eq!(replica.stages.snapshot_store.newest(), None, "a snapshot is on disk");

    assert_eq!(saved(&replica.snapshot_store(SnapshotWork::Save(Index(3)))), [3]);
    replica.snapshot_store(SnapshotWork::Release(Release::below(Index(6))));
    assert_eq!(replica.pieces(3), before, "the pieces on disk differ");
    assert_eq!(saved(&replica.snapshot_store(SnapshotWork::Save(Index(6)))), [6]);
    drop(replica);
    assert_eq!(Replica::open(&disk).applied(), 6);
}

#[test]
fn a_state_that_is_not_kept_is_not_saved() {
    let mut replica = Replica::open(&FaultyDisk::new());
    replica.commit(1..=3, "a");
    replica.keep(3);
    assert_eq!(saved(&replica.snapshot_store(SnapshotWork::Save(Index(2)))), [] as [u64; 0]);
    replica.snapshot_store(SnapshotWork::Release(Release::below(Index(4))));
    assert_eq!(saved(&replica.snapshot_store(SnapshotWork::Save(Index(3)))), [] as [u64; 0]);
}

#[test]
fn a_snapshot_is_finished_before_the_newest_waiting_one_is_saved() {
    let mut replica = Replica::open(&FaultyDisk::new());
    for index in 1..=3 {
        replica.commit(index..=index, "a");
        replica.keep(index);
    }
    replica.settle();
    replica.stages.snapshot_store.push(SnapshotWork::Save(Index(1)));
    for _ in 0..2 {
        assert!(replica.stages.snapshot_store.step().unwrap().is_none(), "already finished");
    }
    for index in [2, 3] {
        replica.stages.snapshot_store.push(SnapshotWork::Save(Index(index)));
    }
    replica.stages.snapshot_store.push(SnapshotWork::Release(Release::below(Index(4))));
    assert_eq!(saved(&replica.settle()), [1, 3]);
}

#[test]
fn a_snapshot_that_failed_on_a_full_disk_is_retried_even_after_its_state_was_released() {
    let disk = FaultyDisk::new();
    let mut replica = Replica::open(&disk);
    replica.commit(1..=3, "a");
    replica.keep(3);
    disk.set_capacity(Some(disk.used()));
    let results = replica.snapshot_store(SnapshotWork::Save(Index(3)));
    assert!(matches!(results[..], [SnapshotResult::Full]), "{results:?}");
    replica.snapshot_store(SnapshotWork::Release(Release::below(Index(4))));
    disk.set_capacity(None);
    assert!(replica.stages.snapshot_store.wants_retry());
    replica.stages.snapshot_store.retry();
    assert_eq!(saved(&replica.settle()), [3]);
}

/// The snapshot pieces of the correct state after three slots, as a healthy peer would send them.
pub(crate) fn right() -> Vec<SnapshotPiece> {
    let mut other = Replica::open(&FaultyDisk::new());
    other.commit(1..=3, "right");
    other.keep(3);
    other.pieces(3)
}

#[test]
fn a_repair_resets_the_store_and_the_slots_after_it_are_executed_again() {
    let mut replica = Replica::open(&FaultyDisk::new());
    replica.commit(1..=5, "wrong");
    replica.keep(5);
    let done = replica.install(right(), true);
    assert_eq!(done.applied, Some(Index(3)));
    assert!(done.installed.is_some_and(|installed| installed.repair));
    done.snapshot_store.into_iter().for_each(|work| replica.stages.snapshot_store.push(work));
    assert_eq!(replica.read(5, 0).data, None, "the wrong state is still kept");

    // Slots that were committed before the repair are skipped. The missing slots come first.
    assert_eq!(replica.commit(6..=7, "early").outcomes, []);
    let stale = replica.do_work(ExecutorWork::Checkpoint(Index(7)));
    assert_eq!(stale.checkpointed, None);
    assert_eq!(replica.applied(), 3);
    assert_eq!(replica.commit(4..=7, "right").outcomes.len(), 4);

    let mut other = Replica::open(&FaultyDisk::new());
    other.commit(1..=7, "right");
    assert_eq!(replica.stages.executor.digest(), other.stages.executor.digest());
}

/// A replica that has begun the checkpoint at index 3, which takes several steps.
fn in_a_checkpoint(value: &str) -> Replica {
    let mut replica = Replica::with_steps_of(1, &FaultyDisk::new());
    replica.commit(1..=3, value);
    let done = replica.do_work(ExecutorWork::Checkpoint(Index(3)));
    assert_eq!((done.checkpointed, done.unfinished), (None, true));
    replica
}

/// Steps the replica's executor until it has no unfinished work, and returns the result of the last step.
fn finish(replica: &mut Replica) -> Executed<Store> {
    (0..100).map(|_| replica.do_work(ExecutorWork::Continue)).find(|done| !done.unfinished).unwrap()
}

#[test]
fn slots_overtake_a_checkpoint_without_changing_its_digest() {
    let mut replica = in_a_checkpoint("right");
    let done = replica.commit(4..=5, "later");
    assert_eq!((done.applied, done.unfinished), (Some(Index(5)), false), "a step is queued already");
    assert_eq!(finish(&mut replica).checkpointed, Some((Index(3), right()[0].meta.digest)));
}

#[test]
fn the_next_checkpoint_finishes_the_one_before_it() {
    let mut replica = in_a_checkpoint("right");
    replica.commit(4..=5, "later");
    let done = replica.do_work(ExecutorWork::Checkpoint(Index(5)));
    assert_eq!(done.checkpointed, Some((Index(3), right()[0].meta.digest)));
    assert_eq!(finish(&mut replica).checkpointed.unwrap().0, Index(5));
}

#[test]
fn a_repair_ends_the_checkpoint_of_the_wrong_state() {
    let mut replica = in_a_checkpoint("wrong");
    replica.install(right(), true);
    assert_eq!(finish(&mut replica).checkpointed, None);
}

#[test]
fn without_a_repair_an_older_snapshot_does_not_change_the_store() {
    let mut replica = Replica::open(&FaultyDisk::new());
    replica.commit(1..=5, "wrong");
    assert_eq!(replica.install(right(), false).applied, Some(Index(5)));
    replica.commit(6..=6, "wrong");
    assert_eq!(replica.applied(), 6);
}

#[test]
fn after_a_repair_the_protocol_may_commit_the_same_slots_again() {
    let mut replica = Replica::open(&FaultyDisk::new());
    for counter in 1..=3 {
        replica.give(Input::Propose(vec![proposal(counter, "v")]));
    }
    let meta = SnapshotMeta {
        index: Index(1),
        epoch: Epoch(1),
        configuration: Configuration::without_addresses([NodeId(1)]),
        digest: consensusctl_core::Digest::default(),
        pieces: 1,
    };
    replica.give(Event::Installed(Installed { meta, repair: true }));
    replica.effects = Effects::default();
    replica.give(Input::Propose(vec![proposal(4, "v")]));
    assert!(matches!(&replica.effects.execute[0], ExecutorWork::Commit(slots) if slots[0].index == Index(2)));
    let progress = InstallProgress::Stored { index: Index(1), next: 1 };
    replica.give(Input::Install(progress));
}

#[test]
fn every_outcome_is_reported_and_a_repeated_request_has_the_same_one() {
    let mut replica = Replica::open(&FaultyDisk::new());
    let first = replica.commit(1..=1, "v");
    assert_eq!((first.answers.len(), first.unanswered.len()), (0, 0), "the executor answered by itself");
    let [(id, Outcome::Answered(bytes))] = &first.outcomes[..] else { panic!("{:?}", first.outcomes) };
    let again = Committed { index: Index(2), ..slot(1, "v") };
    assert_eq!(replica.do_work(ExecutorWork::Commit(vec![again])).outcomes, first.outcomes);
    assert_eq!(replica.commit(1..=1, "v").outcomes, first.outcomes, "a slot that a snapshot already covers");

    let unknown = proposal(9, "v").id;
    let request_statuses = replica.do_work(ExecutorWork::RequestStatus(vec![*id, unknown])).request_statuses;
    let known = RequestStatus::Executed(Outcome::Answered(bytes.clone()));
    assert_eq!(request_statuses, [(*id, known), (unknown, RequestStatus::NotExecuted)]);
}

#[test]
fn the_protocols_answers_reach_the_clients_and_an_invalid_reply_means_an_unknown_outcome() {
    let mut replica = Replica::open(&FaultyDisk::new());
    let id = proposal(1, "v").id;
    replica.give(Input::Propose(vec![proposal(1, "v")]));
    assert!(matches!(&replica.effects.execute[1], ExecutorWork::RequestStatus(ids) if *ids == [id]));
    let reply: Reply = Err(consensusctl_kv::KvError::KeyNotFound);
    for bytes in [reply.to_bytes(), Bytes::from_static(&[0xff])] {
        let outcomes = vec![(id, Outcome::Answered(bytes))];
        replica.give(Input::Applied { index: Index(1), outcomes });
    }
    assert_eq!(replica.effects.answered, [(Ticket::Command(id), reply)]);
    let [(ticket, rejection)] = &replica.effects.rejected[..] else { panic!("not rejected") };
    assert_eq!((*ticket, rejection.never_executed), (Ticket::Command(id), false));
    replica.give(Input::RequestStatuses(vec![(id, RequestStatus::NotExecuted)]));
    assert_eq!(replica.stages.sequencer.protocol().request_statuses, [(id, RequestStatus::NotExecuted)]);
}

/// A read of the keys from `a` to `range_end` at read point `at`. An empty `range_end` reads one key.
fn read(id: u64, at: u64, range_end: &'static str) -> ExecutorWork<Store> {
    let op = Op::Range(RangeRequest { key: "a".into(), range_end: range_end.into(), ..Default::default() });
    ExecutorWork::Read { id: ReadId(id), read: op.into(), at: Index(at) }
}

#[test]
fn a_range_read_sees_the_state_at_its_read_point_while_the_store_continues() {
    let mut replica = Replica::open(&FaultyDisk::new());
    assert!(replica.do_work(read(1, 2, "zz")).queries.is_empty(), "answered before its read point");
    assert!(replica.commit(1..=1, "first").queries.is_empty());
    let queries = replica.commit(2..=2, "second").queries;
    replica.commit(3..=3, "third");
    let [query] = &queries[..] else { panic!("{queries:?}") };
    let Ok(Response::Range(range)) = query.answer() else { panic!("no range") };
    let values: Vec<&[u8]> = range.kvs.iter().map(|kv| &kv.value[..]).collect();
    assert!(values.contains(&&b"second"[..]) && !values.contains(&&b"third"[..]), "{values:?}");
    let done = replica.do_work(read(2, 3, ""));
    assert_eq!((done.queries.len(), done.answers.len()), (0, 1), "a read of one key is answered immediately");
}
