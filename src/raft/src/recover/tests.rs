//! Logs that a crash can leave behind, and logs that it cannot.

use std::time::Duration;

use consensusctl_core::{
    Configuration, DataId, Digest, DisasterRecovery as _, Epoch, Input, Keys, Output, Protocol as _, Time,
};

use super::*;
use crate::{Options, Payload, Raft};

fn entry(index: u64, term: u64) -> Record {
    Record::Entry(Entry { index: Index(index), term: Epoch(term), payload: Payload::Noop })
}

fn hard(term: u64, vote: u64) -> Record {
    Record::HardState { term: Epoch(term), voted_for: (vote > 0).then_some(NodeId(vote)) }
}

fn reset(index: u64, term: u64) -> Record {
    Record::Reset { index: Index(index), term: Epoch(term) }
}

fn setup() -> Setup<Options> {
    Setup {
        cluster_id: 1,
        keys: Keys::default(),
        id: NodeId(1),
        configuration: Configuration::without_addresses((1..=3).map(NodeId)),
        data: DataId::BOOTSTRAP,
        incarnation: 1,
        key_is_spent: false,
        seed: 1,
        now: Time::ZERO,
        request_timeout: Duration::from_secs(5),
        options: Options::default(),
    }
}

fn run(snapshot: Option<(u64, u64)>, records: Vec<Record>) -> Result<Raft, RecoverError> {
    replay(snapshot, records, &mut Vec::new())
}

fn replay(
    snapshot: Option<(u64, u64)>,
    records: Vec<Record>,
    executed: &mut Vec<u64>,
) -> Result<Raft, RecoverError> {
    let setup = setup();
    let snapshot = snapshot.map(|(index, term)| SnapshotMeta {
        index: Index(index),
        epoch: Epoch(term),
        configuration: setup.configuration.clone(),
        digest: Digest::default(),
        pieces: 1,
    });
    let records: Vec<_> = (5..).map(Lsn).zip(records).collect();
    let next_lsn = records.last().map_or(Lsn(1), |(lsn, _)| lsn.next());
    let records = Box::new(records.into_iter());
    let execute = Box::new(|slot: Committed| executed.push(slot.index.0));
    Raft::recover(setup, Recovered { snapshot, records, next_lsn, execute, ..Recovered::default() })
}

fn last(raft: &Raft) -> (u64, u64) {
    (raft.last_index().0, raft.term_at(raft.last_index()).unwrap().0)
}

#[test]
fn a_fresh_server_starts_empty() {
    let raft = run(None, vec![]).unwrap();
    assert_eq!((last(&raft), raft.term(), raft.voted_for()), ((0, 0), Epoch(0), None));
}

#[test]
fn the_last_term_and_vote_and_the_last_entry_at_each_index_win() {
    let records =
        vec![hard(1, 2), entry(1, 1), entry(2, 1), entry(3, 1), hard(2, 0), entry(2, 2), hard(2, 3)];
    let raft = run(None, records).unwrap();
    assert_eq!((last(&raft), raft.term(), raft.voted_for()), ((2, 2), Epoch(2), Some(NodeId(3))));
}

#[test]
fn entries_older_than_the_snapshot_stay_as_its_tail() {
    let raft = run(Some((4, 1)), vec![entry(3, 1), entry(4, 1), entry(5, 1), hard(1, 1)]).unwrap();
    assert_eq!((last(&raft), raft.commit_index(), raft.first_index()), ((5, 1), Index(4), Index(4)));
}

#[test]
fn a_log_cut_within_replaced_entries_starts_at_the_replacement() {
    let raft = run(Some((6, 1)), vec![entry(9, 1), entry(10, 1), hard(2, 1), entry(7, 2)]).unwrap();
    assert_eq!(last(&raft), (7, 2));
}

#[test]
fn a_snapshot_ahead_of_the_log_or_in_conflict_with_it_resets_the_log() {
    for records in [
        vec![hard(1, 1), entry(1, 1), entry(2, 1)],
        vec![hard(2, 1), entry(8, 1), entry(9, 1), entry(10, 1)],
        vec![hard(2, 1), reset(3, 1), entry(4, 1)],
    ] {
        let mut raft = run(Some((9, 2)), records).unwrap();
        assert_eq!(last(&raft), (9, 2));
        let mut out = Output::default();
        raft.handle(Time::ZERO, Input::Timeout, &mut out);
        assert_eq!(out.records.last().map(|(_, record)| record.clone()), Some(reset(9, 2)));
        assert_eq!(out.retain_from, out.records.first().map(|(lsn, _)| *lsn));
    }
}

#[test]
fn the_log_starts_at_the_last_reset() {
    let raft = run(Some((9, 2)), vec![entry(1, 1), hard(3, 1), reset(9, 2), entry(10, 3)]).unwrap();
    assert_eq!(last(&raft), (10, 3));
}

#[test]
fn a_snapshot_of_a_later_term_than_the_log_sets_the_term() {
    let raft = run(Some((9, 4)), vec![hard(2, 1)]).unwrap();
    assert_eq!((raft.term(), raft.voted_for()), (Epoch(4), None));
}

#[test]
fn contradictions_are_reported() {
    let cases = [
        (None, vec![hard(2, 1), hard(1, 1)], "the term goes back"),
        (None, vec![hard(2, 1), hard(2, 3)], "the vote in term 2 changes"),
        (None, vec![hard(2, 1), hard(2, 0)], "the vote in term 2 changes"),
        (None, vec![hard(1, 1), entry(1, 1), entry(3, 1)], "entry 3 follows entry 1"),
        (None, vec![hard(2, 1), entry(1, 2), entry(2, 1)], "entry 2 of term 1 follows"),
        (None, vec![hard(1, 1), entry(1, 2)], "no term record"),
        (None, vec![entry(1, 1)], "no term record"),
        (None, vec![hard(1, 1), entry(2, 1)], "begins after index 1"),
        (Some((3, 1)), vec![hard(1, 1), entry(5, 1)], "begins after index 4"),
        (Some((3, 1)), vec![hard(1, 1), reset(5, 1)], "begins after index 5"),
        (Some((3, 1)), vec![hard(1, 1), reset(3, 1), entry(6, 1)], "reset to 3"),
        (Some((3, 1)), vec![hard(1, 1), reset(3, 1), entry(3, 1)], "reset to 3"),
        (Some((3, 2)), vec![hard(2, 1), entry(4, 1)], "follows a snapshot of a later term"),
        (None, vec![hard(1, 1), entry(0, 1)], "there is no entry 0"),
    ];
    for (snapshot, records, why) in cases {
        let error = run(snapshot, records).expect_err(why).to_string();
        assert!(error.contains(why), "{why}: {error}");
    }
}

#[test]
fn committed_entries_after_the_snapshot_are_executed_and_evicted() {
    let commit = |index| Record::Commit(Index(index));
    let records = vec![commit(1), hard(2, 0), entry(2, 1), entry(3, 1), entry(4, 1), entry(5, 1), commit(4)];
    let mut executed = Vec::new();
    let raft =
        replay(Some((3, 1)), [records, vec![entry(5, 2), commit(5), entry(6, 2)]].concat(), &mut executed)
            .unwrap();
    assert_eq!((executed, raft.commit_index()), (vec![4, 5], Index(5)));
    assert_eq!(
        (raft.first_index(), raft.server.log.evicted_index(), last(&raft)),
        (Index(3), Index(5), (6, 2))
    );
}

#[test]
fn nothing_is_executed_from_a_log_that_does_not_continue_the_snapshot() {
    let records = vec![hard(2, 0), entry(2, 1), entry(3, 1), entry(4, 1), Record::Commit(Index(4))];
    let mut executed = Vec::new();
    assert_eq!(last(&replay(Some((3, 2)), records.clone(), &mut executed).unwrap()), (3, 2));
    assert!(replay(None, records, &mut executed).unwrap_err().why.contains("are missing"));
    assert_eq!(executed, [] as [u64; 0]);
}

#[test]
fn a_log_that_contradicts_its_commit_records_is_refused() {
    let why = |last| {
        run(None, vec![hard(2, 0), entry(1, 1), entry(2, 1), Record::Commit(Index(2)), last]).unwrap_err().why
    };
    assert_eq!(why(entry(2, 2)), "entry 2 replaces one that was committed");
    assert_eq!(why(Record::Commit(Index(3))), "entry 3 is committed, but the log ends at 2");
    assert_eq!(why(reset(0, 0)), "the log is reset to 0, but entry 2 was committed");
}

#[test]
fn a_server_that_does_not_count_yet_infers_a_lost_term_and_writes_it() {
    for (stored, written) in [(hard(1, 3), Some(hard(2, 0))), (hard(2, 3), None), (hard(3, 3), None)] {
        let records = Box::new((1..).map(Lsn).zip([stored, entry(1, 2)]));
        let recovered = Recovered { records, next_lsn: Lsn(3), ..Recovered::default() };
        let mut raft = Raft::recover(Setup { data: DataId(7), ..setup() }, recovered).unwrap();
        let mut out = Output::default();
        raft.handle(Time::ZERO, Input::Timeout, &mut out);
        assert_eq!(out.records.pop().map(|(_, record)| record), written);
    }
}

#[test]
fn a_record_number_that_repeats_is_refused() {
    let error = entries_after(None, vec![(Lsn(4), hard(1, 0)); 2]).unwrap_err();
    assert_eq!(error.why, "it follows record 4");
}

#[test]
fn a_salvaged_log_is_complete_only_if_a_quorum_of_intact_logs_would_elect_it() {
    let trusted =
        TrustedCluster { cluster_id: 1, members: [1, 2, 3].map(NodeId).into(), keys: Keys::default() };
    let remains = |id, intact, last| {
        let records = (1..=last).map(|index| (Lsn(index), entry(index, 1))).collect();
        Remains { id: NodeId(id), intact, key: None, snapshot: None, records }
    };
    let intact = Some(DataId::BOOTSTRAP);
    for (case, other, is_complete) in [
        ("a shorter log", remains(2, intact, 1), true),
        ("an equal log", remains(2, intact, 2), true),
        ("a longer log", remains(2, intact, 3), false),
        ("a damaged log", remains(2, None, 1), false),
        ("another data directory", remains(2, Some(DataId(7)), 1), false),
        ("no member", remains(4, intact, 1), false),
    ] {
        let salvaged = Raft::salvage(&trusted, vec![remains(1, intact, 2), other]).remove(0).unwrap();
        assert_eq!((salvaged.slots.len(), salvaged.incomplete.is_none()), (2, is_complete), "{case}");
    }
}
