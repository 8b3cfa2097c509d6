//! Exactly-once execution: request ids and sessions.

use std::collections::BTreeSet;

use consensusctl_core::machine::REQUEST_WINDOW;
use consensusctl_core::{Committed, Encode, Epoch, NodeId, Proposal, RequestId, WallTime};
use consensusctl_engine::ApplyResult;
use proptest::prelude::*;

use super::{Store, apply_committed, get, put, store_with};
use crate::*;

fn id(incarnation: u64, counter: u64) -> RequestId {
    RequestId { origin: NodeId(1), incarnation, counter }
}

/// Applies a slot with one command, and returns the store's reply.
fn apply(store: &mut Store, id: RequestId, session: Option<(u64, u64)>, op: Op) -> Option<Reply> {
    let session = session.map(|(session, sequence)| SessionTag { session, sequence });
    let proposal = Proposal { id, time: WallTime::default(), command: Command { session, op }.to_bytes() };
    let index = store.applied().next();
    let mut answered = apply_committed(store, &Committed::new(index, Epoch(1), vec![proposal]));
    match answered.pop().filter(|(answered, _)| *answered == id) {
        Some((_, ApplyResult::Now(reply))) => Some(reply),
        Some((_, ApplyResult::Before(_))) => None,
        other => panic!("{other:?}"),
    }
}

/// A client that sends every command with a new request id.
struct Client {
    store: Store,
    counter: u64,
}

impl Client {
    fn new() -> Self {
        Self { store: Store::default(), counter: 0 }
    }

    fn open(&mut self) -> u64 {
        self.counter += 1;
        match apply(&mut self.store, id(1, self.counter), None, Op::OpenSession) {
            Some(Ok(Response::OpenSession(opened))) => opened.session,
            other => panic!("{other:?}"),
        }
    }

    fn call(&mut self, session: u64, sequence: u64, op: Op) -> Reply {
        self.counter += 1;
        apply(&mut self.store, id(1, self.counter), Some((session, sequence)), op).unwrap()
    }

    fn put(&mut self, session: u64, sequence: u64, value: &str) -> Reply {
        self.call(session, sequence, Op::Put(put("k", value)))
    }
}

#[test]
fn a_request_that_is_ordered_twice_is_executed_and_answered_once() {
    let mut store = Store::default();
    assert!(apply(&mut store, id(1, 0), None, Op::Put(put("a", "1"))).is_some());
    assert_eq!(apply(&mut store, id(1, 0), None, Op::Put(put("a", "1"))), None);
    assert_eq!((store.revision(), store.applied().0), (2, 2));
}

#[test]
fn a_request_of_an_older_incarnation_is_not_executed() {
    let mut store = Store::default();
    assert!(apply(&mut store, id(2, 1), None, Op::Put(put("a", "1"))).is_some());
    assert_eq!(apply(&mut store, id(1, 9), None, Op::Put(put("a", "2"))), None);
    assert!(apply(&mut store, id(3, 1), None, Op::Put(put("a", "3"))).is_some());
    assert_eq!(store.revision(), 3);
}

#[test]
fn the_largest_counter_does_not_reopen_the_window() {
    let mut store = Store::default();
    for counter in [1, u64::MAX] {
        assert!(apply(&mut store, id(1, counter), None, Op::OpenSession).is_some());
    }
    for counter in [0, 1, 2, u64::MAX] {
        assert_eq!(apply(&mut store, id(1, counter), None, Op::OpenSession), None);
    }
    assert!(apply(&mut store, id(1, u64::MAX - 1), None, Op::OpenSession).is_some());
}

proptest! {
    #[test]
    fn the_request_window_contains_exactly_the_executed_requests(
        counters in proptest::collection::vec(
            prop_oneof![0..40_u64, REQUEST_WINDOW - 20..REQUEST_WINDOW + 60], 0..80,
        ),
    ) {
        let (mut store, mut executed, mut newest) = (Store::default(), BTreeSet::new(), 0);
        for counter in counters {
            let expected = counter + REQUEST_WINDOW > newest && executed.insert(counter);
            newest = newest.max(if expected { counter } else { 0 });
            let reply = apply(&mut store, id(1, counter), None, Op::OpenSession);
            prop_assert_eq!(reply.is_some(), expected, "{}", counter);
        }
    }
}

#[test]
fn a_retry_gets_the_reply_of_the_first_attempt_and_is_not_executed() {
    let mut client = Client::new();
    let session = client.open();
    let first = client.put(session, 1, "1");
    let second = client.put(session, 2, "2");
    assert_eq!(client.put(session, 1, "1"), first);
    assert_eq!(client.put(session, 2, "2"), second);
    assert_eq!(client.store.revision(), 3);
    assert_eq!(&client.store.range(&get("k")).unwrap().kvs[0].value[..], b"2");
}

#[test]
fn a_retry_of_a_refused_command_is_refused_again() {
    let mut client = Client::new();
    let session = client.open();
    let keep = PutRequest { ignore_value: true, ..put("k", "") };
    assert_eq!(client.call(session, 1, Op::Put(keep.clone())), Err(KvError::KeyNotFound));
    client.put(session, 2, "v").unwrap();
    // If it were executed again, it would succeed now, and the client would get two different answers to one command.
    assert_eq!(client.call(session, 1, Op::Put(keep)), Err(KvError::KeyNotFound));
}

#[test]
fn commands_may_overtake_each_other_only_within_the_window() {
    let mut client = Client::new();
    let session = client.open();
    client.put(session, 0, "never").unwrap_err();
    client.put(session, SESSION_WINDOW, "late").unwrap();
    client.put(session, 1, "first").unwrap();
    client.put(session, SESSION_WINDOW + 1, "later").unwrap();
    assert_eq!(client.put(session, 1, "first"), Err(KvError::SessionSequenceTooOld));
    client.put(session, 2, "second").unwrap();
    assert_eq!(client.store.revision(), 5);
}

#[test]
fn a_retry_reports_that_a_reply_was_too_large_to_keep() {
    let mut client = Client::new();
    let session = client.open();
    let large = "v".repeat(SESSION_REPLY_BYTES);
    client.put(session, 1, &large).unwrap();
    client.call(session, 2, Op::Range(get("k"))).unwrap();
    assert_eq!(client.call(session, 2, Op::Range(get("k"))), Err(KvError::SessionReplyLost));
    // Each of these three replies fits, but not all of them together: the oldest is dropped.
    client.put(session, 3, &"v".repeat(SESSION_REPLY_BYTES / 2)).unwrap();
    for sequence in 4..7 {
        client.call(session, sequence, Op::Range(get("k"))).unwrap();
    }
    assert_eq!(client.call(session, 5, Op::Range(get("k"))), Err(KvError::SessionReplyLost));
    client.call(session, 6, Op::Range(get("k"))).unwrap();
}

#[test]
fn the_least_recently_used_session_expires_and_is_not_taken_for_a_new_one() {
    let mut client = Client::new();
    let first = client.open();
    let second = client.open();
    client.put(first, 1, "1").unwrap();
    for _ in 2..MAX_SESSIONS {
        client.open();
    }
    client.put(first, 2, "2").unwrap();
    client.put(second, 1, "3").unwrap();
    client.put(first, 1, "1").unwrap();
    client.open();
    client.open();
    // The third session was opened before `first` and `second` were last used, so it expired first.
    assert_eq!(client.put(second + 1, 1, "x"), Err(KvError::SessionExpired));
    client.put(first, 1, "1").unwrap();
    assert_eq!(client.put(u64::MAX, 1, "x"), Err(KvError::SessionExpired));
    assert_eq!(client.store.revision(), 4);
}

/// A cluster restored from a backup must reject the original cluster's sessions, which clients may still use.
#[test]
fn the_sessions_of_another_cluster_do_not_exist() {
    let mut old = Client::new();
    let backup = old.store.clone();
    let session = old.open();
    let store = Store::from(backup.machine.for_new_cluster(9, consensusctl_core::Index(1)));
    let mut new = Client { store, counter: 100 };
    let own = new.open();
    new.put(own, 1, "new").unwrap();
    assert_eq!(new.put(session, 1, "old"), Err(KvError::SessionExpired));
}

#[test]
fn sessions_duplicates_and_no_ops_do_not_change_the_revision() {
    let mut store = store_with(&[("a", "1")]);
    let index = store.applied().next();
    let digest = store.digest();
    assert_eq!(apply_committed(&mut store, &Committed::new(index, Epoch(2), Vec::new())), []);
    apply(&mut store, id(1, 1), None, Op::OpenSession).unwrap().unwrap();
    assert_eq!(apply(&mut store, id(1, 1), None, Op::OpenSession), None);
    assert_eq!((store.revision(), store.applied().0), (2, 3));
    assert_ne!(store.digest(), digest, "the digest covers the applied index and the sessions");
}

#[test]
#[should_panic(expected = "slots are applied in order")]
fn a_gap_in_the_order_is_not_executed() {
    let mut store = Store::default();
    apply_committed(&mut store, &Committed::new(consensusctl_core::Index(2), Epoch(1), Vec::new()));
}

/// Covers a special case: `Op::PinSnapshot` computes its session's digest after the session has admitted the command,
/// but before the reply is stored.
#[test]
fn a_snapshot_can_be_restored_after_one_was_pinned_in_a_session() {
    let mut client = Client::new();
    let session = client.open();
    client.call(session, 1, Op::PinSnapshot).unwrap();
    let snapshot = <crate::Store as consensusctl_core::StateMachine>::snapshot(&mut client.store, 1 << 20);
    assert_eq!(super::restored(Store::default(), &*snapshot).digest(), client.store.digest());
}
