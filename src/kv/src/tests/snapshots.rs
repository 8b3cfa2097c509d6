//! Snapshots, and restoring a store from them.

use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::StateMachine as _;
use consensusctl_core::machine::{
    INCARNATION_REPLY_BYTES, MAX_INCARNATIONS, PIECE_BYTES, Restore as _, RestoreError, Snapshot,
};
use consensusctl_core::{
    Committed, Digest, Encode, Epoch, FaultModel, Index, NodeId, Proposal, RequestId, WallTime,
};
use proptest::prelude::*;

use super::{Store, apply_committed, generate, put, store_with};
use crate::*;

/// A store whose compactions take a few slots.
fn slow(fault_model: FaultModel) -> Store {
    super::store_under(StoreConfig { compaction_step: 1000, ..StoreConfig::default() }, fault_model)
}

/// A store with some of everything: keys, histories, sessions with replies, request windows with gaps.
fn populated_store(fault_model: FaultModel, ops: &[Op]) -> Store {
    let mut store = slow(fault_model);
    for (number, op) in (1..).zip(ops) {
        let session = (number % 3 == 0).then_some(SessionTag {
            session: store.sessions.opened.saturating_sub(number % 2),
            sequence: number,
        });
        let command = Command { session, op: if number < 3 { Op::OpenSession } else { op.clone() } };
        let id = RequestId {
            origin: NodeId(number % 4),
            incarnation: 7 + number % 5 / 4,
            counter: number * number % 50,
        };
        commit(&mut store, id, &command);
    }
    store
}

fn commit(store: &mut Store, id: RequestId, command: &Command) {
    let proposal = Proposal { id, time: WallTime::default(), command: command.to_bytes() };
    let index = store.applied().next();
    apply_committed(store, &Committed::new(index, Epoch(1), vec![proposal]));
}

fn pieces(snapshot: &Arc<dyn Snapshot>) -> Vec<Bytes> {
    (0..snapshot.pieces()).map(|number| snapshot.piece(number).unwrap()).collect()
}

fn restore(
    fault_model: FaultModel,
    snapshot: &Arc<dyn Snapshot>,
    pieces: &[Bytes],
) -> Result<Store, RestoreError> {
    let mut restore = crate::Store::restore(slow(fault_model), snapshot.index(), snapshot.digest());
    for (number, piece) in (0..).zip(pieces) {
        restore.add(number, piece.clone())?;
    }
    restore.finish()
}

fn fault_models() -> impl Strategy<Value = FaultModel> {
    prop_oneof![Just(FaultModel::Crash), Just(FaultModel::Byzantine)]
}

/// Generates target sizes for snapshot pieces, from one byte up to the size used in production.
fn piece_sizes() -> impl Strategy<Value = usize> {
    prop_oneof![Just(1), Just(100), Just(1000), Just(PIECE_BYTES)]
}

proptest! {
    #[test]
    fn a_restored_store_behaves_like_the_original(
        before in generate::ops(40),
        after in generate::ops(20),
        fault_model in fault_models(),
        piece_bytes in piece_sizes(),
    ) {
        let mut store = populated_store(fault_model, &before);
        let snapshot = crate::Store::snapshot(&mut store, piece_bytes);
        let mut restored = restore(fault_model, &snapshot, &pieces(&snapshot)).unwrap();
        let mut check = crate::SnapshotCheck::new(fault_model, snapshot.index(), snapshot.digest());
        (0..).zip(pieces(&snapshot)).try_for_each(|(number, piece)| check.add(number, piece)).unwrap();
        check.finish().unwrap();
        prop_assert_eq!(restored.applied(), store.applied());
        prop_assert_eq!(restored.digest(), store.digest());
        for op in &after {
            prop_assert_eq!(restored.execute(op), store.execute(op));
            prop_assert_eq!(restored.digest(), store.digest());
        }
    }

    #[test]
    fn abridged_pieces_are_completed_from_an_older_state(
        before in generate::ops(40),
        after in generate::ops(5),
        piece_bytes in piece_sizes(),
    ) {
        let mut store = populated_store(FaultModel::Byzantine, &before);
        let old = crate::Store::snapshot(&mut store, piece_bytes);
        for op in &after {
            drop(store.execute(op));
        }
        let new = crate::Store::snapshot(&mut store, piece_bytes);
        let shared = old.shared_with(new.piece(0).unwrap());
        for number in 1..new.pieces() {
            prop_assert_eq!(Some(old.complete(new.piece_without(number, &shared).unwrap())), new.piece(number));
        }
    }

    #[test]
    fn a_piece_with_any_changed_byte_is_refused(
        ops in generate::ops(40),
        fault_model in fault_models(),
        piece_bytes in piece_sizes(),
        place in any::<prop::sample::Index>(),
        change in 1..=255_u8,
    ) {
        let snapshot = crate::Store::snapshot(&mut populated_store(fault_model, &ops), piece_bytes);
        let mut pieces = pieces(&snapshot);
        let mut place = place.index(pieces.iter().map(Bytes::len).sum());
        let number = pieces.iter().position(|piece| {
            let here = place < piece.len();
            place -= if here { 0 } else { piece.len() };
            here
        });
        let number = number.unwrap();
        let mut damaged = pieces[number].to_vec();
        damaged[place] ^= change;
        let good = std::mem::replace(&mut pieces[number], damaged.into());

        let mut restore = crate::Store::restore(slow(fault_model), snapshot.index(), snapshot.digest());
        let mut check = crate::SnapshotCheck::new(fault_model, snapshot.index(), snapshot.digest());
        for (number, piece) in (0..).zip(&pieces[..number]) {
            restore.add(number, piece.clone()).unwrap();
            check.add(number, piece.clone()).unwrap();
        }
        restore.add(number as u32, pieces[number].clone()).unwrap_err();
        check.add(number as u32, pieces[number].clone()).unwrap_err();
        check.finish().unwrap_err();
        // Only this piece is refused. After the correct one from another source, the rest is accepted.
        restore.add(number as u32, good).unwrap();
        for (number, piece) in (0..).zip(&pieces).skip(number + 1) {
            restore.add(number, piece.clone()).unwrap();
        }
        prop_assert_eq!(restore.finish().unwrap().digest(), snapshot.digest());
    }

    /// No piece exceeds the limit, unless it contains a single version that does.
    #[test]
    fn any_store_is_split_into_pieces_of_limited_size(
        puts in prop::collection::vec((0..6_u8, 0..3_000_usize), 0..120),
        limit in 100..4_000_usize,
    ) {
        let mut store = Store::default();
        for (key, bytes) in puts {
            store.execute(&Op::Put(put(&key.to_string(), &"v".repeat(bytes)))).unwrap();
        }
        let snapshot = crate::Store::snapshot(&mut store, limit);
        let pieces = pieces(&snapshot);
        let longest = pieces.iter().skip(1).map(Bytes::len).max().unwrap_or_default();
        prop_assert!(longest <= limit.max(3_000) + 100, "{longest}");
        prop_assert_eq!(restore(FaultModel::Crash, &snapshot, &pieces).unwrap().digest(), store.digest());
    }
}

/// Checks that no piece exceeds the maximum size, and that the pieces restore the same store.
fn assert_bounded(fault_model: FaultModel, store: &mut Store) {
    let snapshot = store.snapshot();
    let pieces = pieces(&snapshot);
    assert!(pieces.iter().all(|piece| piece.len() <= 2 << 20));
    let mut restored = restore(fault_model, &snapshot, &pieces).unwrap();
    assert_eq!(restored.digest(), store.digest());
    assert_eq!(restored.bytes(), store.bytes());
}

#[test]
fn a_key_with_a_long_history_is_split() {
    for (puts, bytes) in [(52, 1_400_000), (60_000, 200)] {
        let mut store = Store::default();
        let value = "v".repeat(bytes);
        for _ in 0..puts {
            store.execute(&Op::Put(put("k", &value))).unwrap();
        }
        assert!(store.snapshot().pieces() as usize > puts * bytes / PIECE_BYTES / 2);
        assert_bounded(FaultModel::Crash, &mut store);
        store.execute(&Op::Compact(CompactionRequest { revision: puts as i64 / 2 })).unwrap();
        assert_bounded(FaultModel::Crash, &mut store);
    }
}

/// Checks that a large hash bucket is split across snapshot pieces, because an attacker can choose keys that all fall
/// into one bucket.
#[test]
fn a_bucket_with_many_keys_is_split() {
    let hash = |key: &String| crate::mvcc::bucket::HashPrefix::of(key.as_bytes()).bucket();
    let mut store = Store::default();
    let keys = (0_u32..).map(|number| number.to_string()).filter(|key| hash(key) == 0);
    for key in keys.take(3 * 64 + 1) {
        store.execute(&Op::Put(put(&key, &"v".repeat(30_000)))).unwrap();
    }
    assert!(store.snapshot().pieces() > 4);
    assert_bounded(FaultModel::Crash, &mut store);
}

#[test]
fn the_requests_and_sessions_of_a_client_at_its_limits_are_split() {
    let read = Op::Range(RangeRequest { key: "k".into(), ..RangeRequest::default() });
    for fault_model in [FaultModel::Crash, FaultModel::Byzantine] {
        let mut store = slow(fault_model);
        let id = |incarnation, counter| RequestId { origin: NodeId(9), incarnation, counter };
        let first = Command { session: None, op: Op::Put(put("k", &"v".repeat(SESSION_REPLY_BYTES - 200))) };
        commit(&mut store, id(1, 1), &first);
        for incarnation in 1..=MAX_INCARNATIONS as u64 {
            for counter in 2..INCARNATION_REPLY_BYTES as u64 / SESSION_REPLY_BYTES as u64 + 3 {
                commit(&mut store, id(incarnation, counter), &Command { session: None, op: read.clone() });
            }
        }
        let mut counter = 1_000;
        for _ in 0..200 {
            commit(&mut store, id(99, counter), &Command { session: None, op: Op::OpenSession });
            let session = Some(SessionTag { session: store.sessions.opened, sequence: 1 });
            commit(&mut store, id(99, counter + 1), &Command { session, op: read.clone() });
            counter += 2;
        }
        let pieces = store.snapshot().pieces();
        assert!(if fault_model == FaultModel::Byzantine { pieces > 33 } else { pieces > 3 }, "{pieces}");
        assert_bounded(fault_model, &mut store);
    }
}

#[test]
fn a_snapshot_can_be_written_out_by_another_thread() {
    let mut store = store_with(&[("a", "1")]);
    let snapshot = store.snapshot();
    let writer = std::thread::spawn(move || pieces(&snapshot).len());
    store.execute(&Op::Put(put("a", "2"))).unwrap();
    assert_eq!(writer.join().unwrap(), 2);
}

#[test]
fn later_writes_do_not_affect_a_snapshot() {
    let mut store = store_with(&[("a", "1")]);
    let snapshot = store.snapshot();
    store.execute(&Op::Put(put("a", "2"))).unwrap();
    store.execute(&Op::Compact(CompactionRequest { revision: 3 })).unwrap();
    let mut restored = restore(FaultModel::Crash, &snapshot, &pieces(&snapshot)).unwrap();
    assert_eq!(restored.revision(), 2);
    assert_eq!(restored.digest(), snapshot.digest());
    assert_ne!(restored.digest(), store.digest());
}

#[test]
fn a_small_store_has_at_most_two_pieces_and_a_large_one_has_pieces_of_a_mebibyte() {
    assert_eq!(Store::default().snapshot().pieces(), 1);
    assert_eq!(store_with(&[("a", "1")]).snapshot().pieces(), 2);
    let mut store = Store::default();
    for number in 0..5_000 {
        let op = put(&format!("key-{number}"), &"v".repeat(1000));
        store.execute(&Op::Put(op)).unwrap();
    }
    let snapshot = store.snapshot();
    assert_eq!(snapshot.pieces(), 7);
    assert!(pieces(&snapshot).iter().all(|piece| piece.len() < 1_200_000));
    assert_eq!(snapshot.piece(7), None);
    let restored = restore(FaultModel::Crash, &snapshot, &pieces(&snapshot)).unwrap();
    assert_eq!(restored.clone().digest(), store.digest());
}

#[test]
fn pieces_are_accepted_only_in_order_and_only_once() {
    let mut store = Store::default();
    for number in 0..3_000 {
        store.execute(&Op::Put(put(&number.to_string(), &"v".repeat(1000)))).unwrap();
    }
    let snapshot = store.snapshot();
    let mut restore = crate::Store::restore(
        super::store_under(StoreConfig::default(), FaultModel::Crash),
        snapshot.index(),
        snapshot.digest(),
    );
    let last = snapshot.pieces() - 1;
    let piece = |number| snapshot.piece(number).unwrap();
    assert_eq!(restore.add(last, piece(last)), Err(RestoreError::NoManifest { piece: last }));
    for number in [0, 0, 1] {
        restore.add(number, piece(number)).unwrap();
    }
    for wrong in [1, last] {
        assert_eq!(restore.add(2, piece(wrong)), Err(RestoreError::WrongPiece { piece: 2 }));
    }
    for number in 2..=last {
        restore.add(number, piece(number)).unwrap();
    }
    // If correct pieces were accepted repeatedly, a peer could send them forever.
    assert_eq!(restore.add(last + 1, piece(last)), Err(RestoreError::AlreadyComplete { piece: last + 1 }));
    assert_eq!(restore.finish().unwrap().digest(), snapshot.digest());
}

#[test]
fn missing_pieces_and_pieces_of_another_state_are_refused() {
    let snapshot = store_with(&[("a", "1")]).snapshot();
    let other = store_with(&[("a", "2")]).snapshot();
    let mut restore = crate::Store::restore(
        super::store_under(StoreConfig::default(), FaultModel::Crash),
        snapshot.index(),
        snapshot.digest(),
    );
    assert!(matches!(restore.add(0, other.piece(0).unwrap()), Err(RestoreError::WrongManifest { .. })));
    restore.add(0, snapshot.piece(0).unwrap()).unwrap();
    assert_eq!(restore.add(1, other.piece(1).unwrap()), Err(RestoreError::WrongPiece { piece: 1 }));
    assert_eq!(restore.finish().unwrap_err(), RestoreError::Incomplete { parts: 1 });

    let mut at_another_index = crate::Store::restore(
        super::store_under(StoreConfig::default(), FaultModel::Crash),
        Index(5),
        snapshot.digest(),
    );
    at_another_index.add(0, snapshot.piece(0).unwrap()).unwrap_err();
    crate::Store::restore(
        super::store_under(StoreConfig::default(), FaultModel::Crash),
        Index(0),
        Digest::default(),
    )
    .finish()
    .unwrap_err();
}

#[test]
fn a_replica_that_lacks_one_write_is_sent_little_more_than_its_bucket() {
    let mut store = slow(FaultModel::Byzantine);
    let mut write_and_snapshot = |keys: std::ops::Range<u32>| {
        for key in keys {
            let key = key.to_string().into();
            let value = vec![0; 4096].into();
            store.execute(&Op::Put(PutRequest { key, value, ..PutRequest::default() })).unwrap();
        }
        crate::Store::snapshot(&mut store, PIECE_BYTES)
    };
    let old = write_and_snapshot(0..1000);
    let new = write_and_snapshot(0..1);
    let shared = old.shared_with(new.piece(0).unwrap());
    let sent: usize = (1..new.pieces()).map(|number| new.piece_without(number, &shared).unwrap().len()).sum();
    assert!((2 * 4096..8 * 4096).contains(&sent), "{sent} bytes");
    // One node, named so often that no piece could hold it.
    let node = (1_u8, (0_u32, 0_u32)).to_bytes();
    let bomb = Bytes::from([(0_u32, 4000_u32).to_bytes().to_vec(), node.repeat(4000)].concat());
    assert_eq!(old.complete(bomb.clone()), bomb);
    let once = Bytes::from([(0_u32, 1_u32).to_bytes(), node].concat());
    assert!(old.complete(once).len() > 4096);
}

#[test]
fn an_abridged_piece_with_a_value_above_the_usual_size_of_pieces_is_completed() {
    let mut store = slow(FaultModel::Byzantine);
    let mut write_and_snapshot = |keys: std::ops::Range<u32>, bytes: usize| {
        for key in keys {
            let key = key.to_string().into();
            let value = vec![1; bytes].into();
            store.execute(&Op::Put(PutRequest { key, value, ..PutRequest::default() })).unwrap();
        }
        crate::Store::snapshot(&mut store, PIECE_BYTES)
    };
    // Such a value is alone in its piece, which is therefore abridged only if the receiver has the value.
    let old = write_and_snapshot(0..1, 3 << 20);
    let new = write_and_snapshot(1..2, 64);
    let shared = old.shared_with(new.piece(0).unwrap());
    let large = (1..new.pieces()).find(|number| new.piece(*number).unwrap().len() > 3 << 20).unwrap();
    let whole = new.piece(large).unwrap();
    let abridged = new.piece_without(large, &shared).unwrap();
    assert!(abridged.len() < whole.len());
    assert!(old.complete(abridged) == whole);
}
