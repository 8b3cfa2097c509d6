//! The log's own invariants, by their numbers.

use consensusctl_core::Epoch;

use super::*;
use crate::Payload;

fn entry(index: u64, term: u64) -> Entry {
    Entry { index: Index(index), term: Epoch(term), payload: Payload::Noop }
}

/// Creates a log with one entry for each element of `terms`, starting at index `base + 1`. The entries' log sequence
/// numbers start at 10.
fn log(base: u64, terms: &[u64]) -> Log {
    let mut log = Log::new(Index(base), Epoch(u64::from(base > 0)), Lsn(0));
    for (offset, term) in (1..).zip(terms) {
        log.append(entry(base + offset, *term), Lsn(9 + offset));
    }
    log
}

#[test]
#[should_panic(expected = "log invariant 1")]
fn entries_are_consecutive() {
    log(0, &[1]).append(entry(3, 1), Lsn(20));
}

#[test]
#[should_panic(expected = "log invariant 2")]
fn terms_never_decrease() {
    log(0, &[2]).append(entry(2, 1), Lsn(20));
}

#[test]
#[should_panic(expected = "log invariant 3")]
fn record_numbers_increase() {
    log(0, &[1]).append(entry(2, 1), Lsn(10));
}

#[test]
fn durable_entries_are_a_prefix_without_replaced_ones() {
    let mut log = log(0, &[1, 1, 1]);
    log.on_durable(Lsn(11));
    assert_eq!(log.durable_index(), Index(2));
    log.truncate_from(Index(2));
    assert_eq!(log.durable_index(), Index(1));
    log.append(entry(2, 2), Lsn(13));
    log.on_durable(Lsn(12));
    assert_eq!(log.durable_index(), Index(1), "this was the write of the replaced entry 3");
    log.on_durable(Lsn(13));
    assert_eq!(log.durable_index(), Index(2));
}

#[test]
fn compaction_moves_the_base_and_keeps_the_requested_bytes() {
    let mut log = log(0, &[1, 1, 2, 2, 3]);
    let each = entry(1, 1).size();
    assert_eq!(log.bytes(), 5 * each);
    assert_eq!(log.compaction_point(Index(4), 2 * each), Index(2));
    assert_eq!(log.compaction_point(Index(4), 0), Index(4));
    assert_eq!(log.compaction_point(Index(4), 100 * each), Index(0));
    log.compact_to(Index(3));
    assert_eq!((log.base_index(), log.base_term(), log.first_lsn()), (Index(3), Epoch(2), Some(Lsn(13))));
    assert_eq!((log.bytes(), log.term_at(Index(2)), log.term_at(Index(3))), (2 * each, None, Some(Epoch(2))));
    log.compact_to(Index(1));
    assert_eq!(log.base_index(), Index(3));
}

#[test]
fn slices_respect_their_limits() {
    let log = log(2, &[1, 1, 1, 1]);
    let each = entry(1, 1).size();
    let indices = |from, count, bytes| -> Vec<u64> {
        log.slice(Index(from), count, bytes).iter().map(|entry| entry.index.0).collect()
    };
    assert_eq!(indices(3, 10, 10 * each), [3, 4, 5, 6]);
    assert_eq!(indices(4, 2, 10 * each), [4, 5]);
    assert_eq!(indices(4, 10, 2 * each), [4, 5]);
    assert_eq!(indices(4, 10, 0), [4], "at least one entry");
    assert_eq!(indices(7, 10, each), [] as [u64; 0]);
    assert_eq!(log.range(Index(3), Index(5)).count(), 2);
}

#[test]
fn the_last_position_that_can_match() {
    let log = log(2, &[1, 1, 3, 3]);
    let find = |index, term| log.last_not_above(Index(index), Epoch(term)).0.0;
    assert_eq!((find(6, 3), find(9, 9), find(6, 2), find(3, 1), find(1, 9), find(6, 0)), (6, 6, 4, 3, 2, 2));
}

#[test]
fn a_log_is_up_to_date_by_term_then_length() {
    let log = log(0, &[1, 2]);
    assert!(log.is_up_to_date(Index(2), Epoch(2)) && log.is_up_to_date(Index(1), Epoch(3)));
    assert!(!log.is_up_to_date(Index(1), Epoch(2)) && !log.is_up_to_date(Index(9), Epoch(1)));
}

/// Entries 1 to 7, of which the first six are evicted, in runs of at most three.
fn evicted() -> Log {
    let mut log = log(0, &[1, 1, 1, 1, 2, 2, 2]);
    log.on_durable(Lsn(16));
    log.evict(Index(7), entry(1, 1).size(), &Options { max_append_entries: 3, ..Options::default() });
    log.assert_invariants();
    log
}

#[test]
fn evicted_entries_keep_their_terms_sizes_and_records() {
    let log = evicted();
    let each = entry(1, 1).size();
    assert_eq!((log.evicted_index(), log.last_index(), log.bytes()), (Index(6), Index(7), each));
    assert_eq!((log.term_at(Index(4)), log.term_at(Index(5))), (Some(Epoch(1)), Some(Epoch(2))));
    assert_eq!(log.last_not_above(Index(7), Epoch(1)).0, Index(4));
    assert_eq!(log.bytes_between(Index(1), Index(5)), 4 * each);
    let records = [2, 4, 6, 7].map(|index| log.records_around(Index(index)));
    assert_eq!(records, [Some(Lsn(10)..=Lsn(12)), Some(Lsn(13)..=Lsn(13)), Some(Lsn(14)..=Lsn(15)), None]);
}

#[test]
fn a_log_is_compacted_within_a_run() {
    let mut log = evicted();
    let each = entry(1, 1).size();
    log.compact_to(Index(5));
    assert_eq!((log.term_at(Index(4)), log.base_term(), log.first_lsn()), (None, Epoch(2), Some(Lsn(14))));
    assert_eq!((log.last_index(), log.bytes_between(Index(5), Index(7))), (Index(7), 2 * each));
}

#[test]
fn only_entries_that_are_durable_and_committed_are_evicted() {
    let mut log = log(0, &[1, 1, 1]);
    log.on_durable(Lsn(11));
    for (committed, evicted) in [(1, 1), (3, 2)] {
        log.evict(Index(committed), 0, &Options::default());
        assert_eq!(log.evicted_index(), Index(evicted));
    }
}

#[test]
fn entries_that_were_replaced_are_not_picked() {
    let read = [entry(4, 1), entry(5, 1), entry(6, 1), entry(5, 2), entry(5, 2), entry(6, 2)];
    assert!(evicted().pick(Index(5), read.into_iter()).eq([entry(5, 2), entry(6, 2)]));
}

#[test]
fn a_run_ends_where_a_message_would_be_full() {
    let mut log = log(0, &[1; 6]);
    log.on_durable(Lsn(15));
    log.evict(Index(6), 0, &Options { max_append_bytes: 2 * entry(1, 1).size(), ..Options::default() });
    let records = [1, 3, 5].map(|index| log.records_around(Index(index)).unwrap());
    assert_eq!(records, [Lsn(10)..=Lsn(11), Lsn(12)..=Lsn(13), Lsn(14)..=Lsn(15)]);
}

#[test]
fn memory_is_released_only_when_a_long_tail_has_become_short() {
    for (entries, left, capacity) in [(8192, 2048, 8192), (8192, 2000, 4000), (4096, 10, 4096)] {
        let mut log = log(0, &vec![1; entries]);
        log.slots.shrink_to_fit();
        log.on_durable(Lsn(u64::MAX));
        log.evict(log.last_index(), left * entry(1, 1).size(), &Options::default());
        assert_eq!((log.slots.len(), log.slots.capacity()), (left, capacity));
    }
}
