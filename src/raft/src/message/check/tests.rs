//! Messages that are refused before they reach the server.

use consensusctl_core::{Configuration, DataId, Digest, Epoch, EpochStart, NodeId, SnapshotMeta};

use super::*;
use crate::{AppendEntriesResponse, Entry, InstallSnapshot, Payload, RequestVote};

fn verdict(body: Body) -> Result<(), &'static str> {
    let checker = Checker { max_entries: 2, max_proposals: 2 };
    checker.check(&Message { term: Epoch(5), body }).map_err(|refused| refused.why)
}

fn append(entries: &[(u64, u64)], commit: u64) -> Body {
    let entry = |(index, term): &(u64, u64)| Entry {
        index: Index(*index),
        term: Epoch(*term),
        payload: Payload::Noop,
    };
    Body::AppendEntries(AppendEntries {
        prev_index: Index(3),
        prev_term: Epoch(2),
        commit: Index(commit),
        round: 0,
        reply: true,
        entries: entries.iter().map(entry).collect(),
    })
}

#[test]
fn appends() {
    assert_eq!(verdict(append(&[(4, 2), (5, 5)], 5)), Ok(()));
    assert_eq!(verdict(append(&[(5, 2)], 0)), Err("its entries are not consecutive"));
    assert_eq!(verdict(append(&[(4, 1)], 0)), Err("the terms of its entries decrease"));
    assert_eq!(verdict(append(&[(4, 6)], 0)), Err("an entry is from a later term"));
    assert_eq!(verdict(append(&[(4, 2), (5, 2), (6, 2)], 0)), Err("too many entries"));
    assert_eq!(verdict(append(&[(4, 2)], 5)), Err("its commit index is beyond its entries"));
}

#[test]
fn pieces_and_votes() {
    let members = |index| {
        let mut members = Configuration::without_addresses([1, 2, 3].map(NodeId));
        members.index = Index(index);
        members
    };
    let meta = |index, epoch, configuration: Configuration| SnapshotMeta {
        index: Index(index),
        epoch: Epoch(epoch),
        configuration,
        digest: Digest::default(),
        pieces: 2,
    };
    let with_starts = |meta, number, count| {
        let start = EpochStart { epoch: Epoch(1), index: Index(1), previous: Epoch(0), request: None };
        let term_starts = vec![start; count];
        Body::InstallSnapshot(InstallSnapshot { meta, number, data: bytes::Bytes::new(), term_starts })
    };
    let piece = |meta, number| with_starts(meta, number, MAX_TERM_STARTS);
    let too_many = with_starts(meta(7, 5, members(0)), 0, MAX_TERM_STARTS + 1);
    assert_eq!(verdict(too_many), Err("too many starts of terms"));
    assert_eq!(verdict(piece(meta(7, 5, members(0)), 1)), Ok(()));
    assert_eq!(verdict(piece(meta(7, 5, members(0)), 2)), Err("there is no such piece"));
    assert_eq!(verdict(piece(meta(7, 6, members(0)), 1)), Err("the snapshot is from a later term"));
    assert_eq!(verdict(piece(meta(0, 0, members(0)), 1)), Err("the snapshot has index 0"));
    assert_eq!(verdict(piece(meta(NUMBERS_END, 5, members(0)), 1)), Err("the snapshot's index is too high"));
    assert_eq!(
        verdict(piece(meta(7, 5, members(8)), 1)),
        Err("its configuration is newer than the snapshot")
    );
    let request = |last_term| RequestVote {
        pre_vote: true,
        transfer: false,
        last_index: Index(9),
        last_term: Epoch(last_term),
    };
    assert_eq!(verdict(Body::RequestVote(request(5))), Ok(()));
    assert_eq!(verdict(Body::RequestVote(request(6))), Err("its last entry is from a later term"));
}

#[test]
fn numbers_that_could_overflow_are_refused() {
    let accepts = |term, body| Checker::new().check(&Message { term: Epoch(term), body }).is_ok();
    assert!(accepts(NUMBERS_END - 1, Body::TimeoutNow) && !accepts(NUMBERS_END, Body::TimeoutNow));
    let Body::AppendEntries(mut heartbeat) = append(&[], 0) else { unreachable!() };
    heartbeat.prev_index = Index(u64::MAX);
    assert_eq!(verdict(Body::AppendEntries(heartbeat)), Err("its indices overflow"));
}

#[test]
fn a_hint_after_its_conflict_is_refused() {
    let outcome = AppendOutcome::Conflict { prev_index: Index(3), index: Index(4), term: Epoch(1) };
    let response = AppendEntriesResponse { round: 0, data: DataId::BOOTSTRAP, outcome };
    assert_eq!(verdict(Body::AppendEntriesResponse(response)), Err("its hint is after the conflict"));
}
