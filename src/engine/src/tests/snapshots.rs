//! The snapshot store: its order of work, the sizes that it reports, and its answers to a full or failing disk.

use consensusctl_core::{Install, InstallProgress, PieceRequest, SnapshotSize};

use super::loops::at_ms;
use super::votes::{Replica, right};
use super::*;

/// A replica that keeps its states at the indices 1 to 4 in memory.
fn keeping(disk: &FaultyDisk) -> Replica {
    let mut replica = Replica::open(disk);
    for index in 1..=4 {
        replica.commit(index..=index, "right");
        replica.keep(index);
    }
    replica.settle();
    replica
}

fn save(index: u64) -> SnapshotWork {
    SnapshotWork::Save(Index(index))
}

fn read() -> SnapshotWork {
    SnapshotWork::Read(PieceRequest { to: NodeId(2), index: Index(1), number: 0, shared: Bytes::new() })
}

/// A piece of a peer's snapshot at index 3.
fn receive(number: usize) -> SnapshotWork {
    SnapshotWork::Receive(Install { piece: right().remove(number), repair: false })
}

/// Does the work, and returns the sizes that the protocol is told.
fn sizes(replica: &mut Replica, work: SnapshotWork) -> Vec<SnapshotSize> {
    let results = replica.snapshot_store(work);
    results.iter().filter_map(|result| replica.stages.snapshot_store.size_after(result)).collect()
}

/// A replica whose only state is its snapshot at index 1 on disk.
fn saved(disk: &FaultyDisk) -> Replica {
    keeping(disk).snapshot_store(save(1));
    Replica::open(disk)
}

#[test]
fn only_work_without_snapshot_data_is_quick() {
    let mut store = keeping(&FaultyDisk::new()).stages.snapshot_store;
    for (work, is_quick, kept) in
        [(read(), false, 4), (receive(0), false, 4), (SnapshotWork::Discard, true, 0)]
    {
        store.push(work);
        assert_eq!(store.is_next_quick(), is_quick);
        store.step().unwrap();
        assert_eq!(store.kept(), kept);
    }
}

#[test]
fn reads_for_peers_take_turns_with_saving() {
    let mut store = keeping(&FaultyDisk::new()).stages.snapshot_store;
    for work in [read(), read(), save(1), read(), read()] {
        store.push(work);
    }
    let reads = [(); 7].map(|()| matches!(store.step().unwrap(), Some(SnapshotResult::Piece(_))));
    assert_eq!(reads, [true, true, false, false, true, false, true]);
}

#[test]
fn a_shrunken_state_counts_only_if_it_is_later_and_smaller_than_the_snapshot() {
    let disk = FaultyDisk::new();
    let mut replica = keeping(&disk);
    let before = disk.used();
    let reported = sizes(&mut replica, save(2));
    assert_eq!(reported, [SnapshotSize((disk.used() - before) as usize)]);
    for (index, bytes, counts) in
        [(1, 9, false), (2, 9, false), (3, 1 << 20, false), (3, 9, true), (4, 9, false)]
    {
        let size = SnapshotSize(bytes);
        let reported = sizes(&mut replica, SnapshotWork::Shrunk(Index(index), size)).pop();
        assert_eq!(reported, counts.then_some(size), "{bytes} bytes at {index}");
    }
}

#[test]
fn on_a_full_disk_the_protocol_hears_of_a_later_and_smaller_state() {
    for (index, is_later) in [(1, false), (2, false), (3, true)] {
        let disk = FaultyDisk::new();
        let mut replica = keeping(&disk);
        disk.set_capacity(Some(0));
        replica.snapshot_store(save(2));
        for work in [SnapshotWork::Shrunk(Index(index), SnapshotSize(9)), save(2)] {
            let last = replica.snapshot_store(work).pop();
            assert_eq!(matches!(last, Some(SnapshotResult::Shrunk)), is_later, "at {index}");
        }
    }
}

#[test]
fn the_executor_reports_once_that_its_state_has_halved() {
    let mut replica = Replica::open(&FaultyDisk::new());
    for (index, bytes) in [(1, 3000), (2, 4000), (3, 1000)] {
        assert!(replica.commit(index..=index, &"v".repeat(bytes)).snapshot_store.is_empty());
    }
    for (bytes, has_halved) in [(5000, false), (3000, true), (2900, false)] {
        let mut other = Replica::open(&FaultyDisk::new());
        other.commit(1..=1, &"v".repeat(bytes));
        let state = Box::new(other.stages.executor.state().clone());
        let done =
            replica.do_work(ExecutorWork::Replace { meta: right().remove(0).meta, state, repair: true });
        assert_eq!(
            matches!(done.snapshot_store.last(), Some(SnapshotWork::Shrunk(..))),
            has_halved,
            "{bytes}"
        );
    }
}

#[test]
fn saving_and_receiving_report_a_lack_of_room_only_on_a_full_disk() {
    for work in [|| save(3), || receive(0)] {
        let disk = FaultyDisk::new();
        let mut replica = keeping(&disk);
        disk.set_capacity(Some(0));
        assert_eq!(sizes(&mut replica, work()), [SnapshotSize::NO_ROOM]);
        disk.refuse_opens(true);
        assert_eq!(sizes(&mut replica, work()), []);
    }
}

#[test]
fn a_read_from_disk_has_no_data_beyond_the_end_or_in_a_shortage_and_fails_on_damage() {
    let disk = FaultyDisk::new();
    let mut replica = saved(&disk);
    let mut intact = Replica::open(&disk.crash(&Crash::Keep));
    disk.refuse_opens(true);
    assert_eq!(replica.read(1, 0).data, None);
    disk.refuse_opens(false);
    disk.rot("/node/snapshots/0000000000000001.snap".as_ref(), 0, 1);
    replica.stages.snapshot_store.push(read());
    replica.stages.snapshot_store.step().unwrap_err();

    let pieces = intact.read(1, 0).meta.pieces;
    assert!(intact.read(1, pieces - 1).data.is_some());
    assert_eq!(intact.read(1, pieces).data, None);
}

#[test]
fn a_replaced_snapshot_stays_readable_until_the_disk_is_full() {
    let disk = FaultyDisk::new();
    let mut replica = saved(&disk);
    let first = replica.read(1, 0);
    for (index, capacity, expected) in [(2, None, first.data), (3, Some(0), None)] {
        disk.set_capacity(capacity);
        replica.commit(index..=index, "right");
        replica.keep(index);
        replica.snapshot_store(save(index));
        assert_eq!(replica.read(1, 0).data, expected);
    }
}

#[test]
fn a_piece_of_another_snapshot_asks_for_the_first_piece() {
    let mut replica = keeping(&FaultyDisk::new());
    replica.snapshot_store(receive(0));
    let piece = replica.read(4, 1);
    let results = replica.snapshot_store(SnapshotWork::Receive(Install { piece, repair: false }));
    assert!(matches!(
        results[..],
        [SnapshotResult::Progress(InstallProgress::Stored { index: Index(4), next: 0 })]
    ));
}

#[test]
fn parts_that_a_peer_omits_come_from_the_own_state_even_if_the_transfer_starts_over() {
    let mut peer = keeping(&FaultyDisk::new());
    let mut replica = Replica::open(&FaultyDisk::new());
    replica.commit(1..=3, "right");
    replica.snapshot_store(receive(0));
    let compare = replica.do_work(ExecutorWork::Compare).snapshot_store.remove(0);
    let results = replica.snapshot_store(compare);
    let [SnapshotResult::Progress(InstallProgress::Shared { parts, .. })] = &results[..] else {
        panic!("{results:?}")
    };
    let mut pieces = right();
    for piece in &mut pieces {
        let request =
            PieceRequest { to: NodeId(2), index: Index(3), number: piece.number, shared: parts.clone() };
        let SnapshotResult::Piece(partial) = peer.snapshot_store(SnapshotWork::Read(request)).remove(0)
        else {
            panic!("no piece")
        };
        *piece = partial;
    }
    assert_ne!(pieces, right(), "nothing was omitted");
    assert!(replica.install(pieces, false).installed.is_some());
}

#[test]
fn saving_pauses_on_a_full_disk_and_hurries_once_the_log_has_grown() {
    let disk = FaultyDisk::new();
    let mut replica = keeping(&disk);
    let before = disk.used();
    disk.set_capacity(Some(0));
    replica.snapshot_store(save(1));
    disk.set_capacity(None);
    let store = &mut replica.stages.snapshot_store;
    let mut snapshots = SnapshotLoop::default();
    for (now, logged_mib, next) in [(100, 50, 600), (599, 100, 600), (600, 101, 603), (700, 120, 603)] {
        snapshots.step(at_ms(now), store).unwrap();
        snapshots.on_stepped(at_ms(now), Duration::from_millis(1), logged_mib << 20, store);
        assert_eq!(snapshots.deadline(store), Some(at_ms(next)), "at {now} ms");
        assert_eq!(store.saved_bytes(), disk.used() - before);
    }
    assert!(!store.wants_retry());
}
