//! Requests whose replies are kept: a repeated request gets the same reply.

use std::collections::BTreeMap;

use bytes::Bytes;
use consensusctl_core::machine::{INCARNATION_REPLY_BYTES, MAX_INCARNATIONS, REPLY_WINDOW};
use consensusctl_core::{
    Committed, Encode, Epoch, FaultModel, NodeId, Outcome, Proposal, RequestId, RequestStatus, WallTime,
};
use consensusctl_engine::ApplyResult;
use proptest::prelude::*;

use super::{Store, apply_committed, get, put};
use crate::*;

const CLIENT: NodeId = NodeId(1001);

fn id(incarnation: u64, counter: u64) -> RequestId {
    RequestId { origin: CLIENT, incarnation, counter }
}

fn store() -> Store {
    super::store_under(StoreConfig::default(), FaultModel::Byzantine)
}

/// Applies a slot with one command.
fn apply(store: &mut Store, id: RequestId, op: Op) -> ApplyResult<Reply> {
    let proposal = Proposal { id, time: WallTime(0), command: Command { session: None, op }.to_bytes() };
    let index = store.applied().next();
    let mut answered = apply_committed(store, &Committed::new(index, Epoch(1), vec![proposal]));
    assert_eq!(answered.len(), 1);
    answered.remove(0).1
}

/// Executes a put that was not executed before, and returns the encoded reply.
fn execute(store: &mut Store, id: RequestId) -> Bytes {
    match apply(store, id, Op::Put(put("k", &id.to_string()))) {
        ApplyResult::Encoded(encoded) => encoded,
        other => panic!("{id}: {other:?}"),
    }
}

fn again(store: &mut Store, id: RequestId) -> ApplyResult<Reply> {
    apply(store, id, Op::Put(put("k", "again")))
}

fn restored(store: &mut Store) -> Store {
    super::restored(self::store(), &*store.snapshot())
}

#[test]
fn a_repeated_request_gets_the_same_bytes_even_after_a_snapshot() {
    let mut original = store();
    let reply = execute(&mut original, id(1, 1));
    execute(&mut original, id(1, 2));
    let mut restored = restored(&mut original);
    for store in [&mut original, &mut restored] {
        assert_eq!(
            store.clients.request_status(id(1, 1)),
            RequestStatus::Executed(Outcome::Answered(reply.clone()))
        );
        assert_eq!(again(store, id(1, 1)), ApplyResult::Before(Outcome::Answered(reply.clone())));
        assert_eq!(store.revision(), 3);
        assert_eq!(store.clients.request_status(id(1, 3)), RequestStatus::NotExecuted);
    }
    assert_eq!(original.digest(), restored.digest());
}

#[test]
fn an_empty_store_that_keeps_replies_can_be_restored_from_a_snapshot() {
    let mut empty = store();
    assert_eq!(restored(&mut empty).digest(), empty.digest());
}

#[test]
fn two_incarnations_of_a_client_do_not_affect_each_other() {
    let mut store = store();
    let newer = execute(&mut store, id(9, 1));
    let older = execute(&mut store, id(4, 1));
    assert_ne!(newer, older);
    execute(&mut store, id(9, 2));
    execute(&mut store, id(4, 2));
    assert_eq!(again(&mut store, id(4, 1)), ApplyResult::Before(Outcome::Answered(older)));
    assert_eq!(again(&mut store, id(9, 1)), ApplyResult::Before(Outcome::Answered(newer)));
    assert_eq!(store.revision(), 5);
}

#[test]
fn one_incarnation_too_many_permanently_ends_the_one_that_was_idle_for_longest() {
    let mut store = store();
    for incarnation in 1..=MAX_INCARNATIONS as u64 {
        execute(&mut store, id(10 * incarnation, 1));
    }
    let first = execute(&mut store, id(10, 2));
    execute(&mut store, id(5, 1));
    // Incarnation 20 was idle the longest. The store does not know what it executed, nor what other incarnations up to
    // 20 executed that are not kept.
    for forgotten in [id(20, 1), id(20, 2), id(20, 9), id(15, 1), id(1, 1)] {
        let ended = Outcome::IncarnationEnded { newest: 20 };
        assert_eq!(
            store.clients.request_status(forgotten),
            RequestStatus::Executed(ended.clone()),
            "{forgotten}"
        );
        assert_eq!(again(&mut store, forgotten), ApplyResult::Before(ended));
    }
    assert_eq!(
        again(&mut store, id(10, 2)),
        ApplyResult::Before(Outcome::Answered(first)),
        "an older incarnation that is kept is accepted"
    );
    execute(&mut store, id(5, 2));
    execute(&mut store, id(25, 1));
    let ended = ApplyResult::Before(Outcome::IncarnationEnded { newest: 30 });
    assert_eq!(again(&mut store, id(30, 1)), ended);
    let mut restored = restored(&mut store);
    assert_eq!(again(&mut restored, id(30, 2)), ended, "a snapshot contains the highest dropped incarnation");
}

#[test]
fn a_counter_behind_the_window_is_not_executed() {
    let mut store = store();
    execute(&mut store, id(1, 0));
    execute(&mut store, id(1, REPLY_WINDOW));
    assert_eq!(again(&mut store, id(1, 0)), ApplyResult::Before(Outcome::Forgotten));
    execute(&mut store, id(1, 1));
    execute(&mut store, id(1, u64::MAX));
    assert_eq!(again(&mut store, id(1, 2)), ApplyResult::Before(Outcome::Forgotten));
    execute(&mut store, id(2, 2));
}

#[test]
fn a_reply_that_is_too_large_to_keep_is_returned_only_once() {
    let mut store = store();
    apply(&mut store, id(1, 1), Op::Put(put("k", &"v".repeat(SESSION_REPLY_BYTES))));
    let ApplyResult::Encoded(encoded) = apply(&mut store, id(1, 2), Op::Range(get("k"))) else {
        panic!("not executed");
    };
    assert!(encoded.len() > SESSION_REPLY_BYTES);
    assert_eq!(apply(&mut store, id(1, 2), Op::Range(get("k"))), ApplyResult::Before(Outcome::Forgotten));
    assert_eq!(store.clients.request_status(id(1, 2)), RequestStatus::Executed(Outcome::Forgotten));
}

#[test]
fn the_oldest_replies_of_an_incarnation_are_dropped_when_all_exceed_the_limit() {
    let mut store = store();
    let value = "v".repeat(SESSION_REPLY_BYTES / 2);
    apply(&mut store, id(1, 1), Op::Put(put("k", &value)));
    let fit = (INCARNATION_REPLY_BYTES / (SESSION_REPLY_BYTES / 2)) as u64;
    for counter in 2..2 + fit {
        apply(&mut store, id(1, counter), Op::Range(get("k")));
    }
    assert_eq!(store.clients.request_status(id(1, 2)), RequestStatus::Executed(Outcome::Forgotten));
    assert!(matches!(
        store.clients.request_status(id(1, 1 + fit)),
        RequestStatus::Executed(Outcome::Answered(_))
    ));
}

#[test]
fn kept_replies_are_part_of_the_digest() {
    let mut one = store();
    let mut other = store();
    execute(&mut one, id(1, 1));
    let op = Op::Put(put("k", &id(1, 1).to_string()));
    apply(&mut other, id(2, 1), op);
    assert_eq!(one.range(&get("k")), other.range(&get("k")));
    assert_ne!(one.digest(), other.digest(), "executed in another incarnation");
}

/// A reference model of the replies that must be remembered for a client under [`FaultModel::Byzantine`].
#[derive(Default)]
struct Model {
    /// Maps each incarnation (process) of a client to the time of its last use and to its cached replies.
    incarnations: BTreeMap<u64, (usize, BTreeMap<u64, Bytes>)>,
    floor: u64,
    uses: usize,
}

impl Model {
    fn expects(&self, id: RequestId) -> RequestStatus {
        let Some((_, replies)) = self.incarnations.get(&id.incarnation) else {
            let ended = RequestStatus::Executed(Outcome::IncarnationEnded { newest: self.floor });
            return if id.incarnation > self.floor { RequestStatus::NotExecuted } else { ended };
        };
        let newest = *replies.last_key_value().unwrap().0;
        if id.counter + REPLY_WINDOW <= newest {
            return RequestStatus::Executed(Outcome::Forgotten);
        }
        let answered = |reply: &Bytes| RequestStatus::Executed(Outcome::Answered(reply.clone()));
        replies.get(&id.counter).map_or(RequestStatus::NotExecuted, answered)
    }

    fn executed(&mut self, id: RequestId, reply: Bytes) {
        self.uses += 1;
        let incarnation = self.incarnations.entry(id.incarnation).or_default();
        incarnation.0 = self.uses;
        incarnation.1.insert(id.counter, reply);
        if self.incarnations.len() > MAX_INCARNATIONS {
            let (&oldest, _) = self.incarnations.iter().min_by_key(|(_, incarnation)| incarnation.0).unwrap();
            self.incarnations.remove(&oldest);
            self.floor = self.floor.max(oldest);
        }
    }
}

proptest! {
    #[test]
    fn replies_are_kept_as_promised(
        requests in proptest::collection::vec(
            (1..60_u64, prop_oneof![0..6_u64, REPLY_WINDOW - 3..REPLY_WINDOW + 3]), 0..150,
        ),
        snapshot in 0..150_usize,
    ) {
        let (mut store, mut model) = (store(), Model::default());
        for (at, (incarnation, counter)) in requests.into_iter().enumerate() {
            if at == snapshot {
                store = restored(&mut store);
            }
            let id = id(incarnation, counter);
            let expected = model.expects(id);
            prop_assert_eq!(store.clients.request_status(id), expected.clone());
            match expected {
                RequestStatus::NotExecuted => model.executed(id, execute(&mut store, id)),
                RequestStatus::Executed(outcome) => {
                    let answered = again(&mut store, id);
                    prop_assert_eq!(answered.into_outcome(), outcome);
                }
            }
        }
        prop_assert_eq!(restored(&mut store).digest(), store.digest());
    }
}

#[test]
fn an_origin_starts_over_after_the_slot_that_replaces_its_key() {
    use consensusctl_core::{Configuration, Scheme, SecretKey};
    let change = |store: &mut Store, seed: u8, ids: &[RequestId]| {
        let mut configuration = Configuration::default();
        configuration.keys.insert(CLIENT, Some(SecretKey::from_seed(Scheme::Tag, [seed; 32]).public()));
        let proposal = |id: &RequestId| Proposal { id: *id, time: WallTime(0), command: Bytes::new() };
        let slot = Committed::new(store.applied().next(), Epoch(1), ids.iter().map(proposal).collect());
        apply_committed(store, &Committed { configuration: Some(configuration.into()), ..slot });
    };
    let mut store = store();
    let stolen: Vec<_> = (0..=MAX_INCARNATIONS as u64).map(|number| id(u64::MAX - number, 1)).collect();
    change(&mut store, 1, &stolen);
    execute(&mut store, id(5, 1));
    change(&mut store, 1, &stolen);
    let ended = RequestStatus::Executed(Outcome::IncarnationEnded { newest: u64::MAX });
    assert_eq!(
        store.clients.request_status(id(6, 1)),
        ended,
        "another change leaves the key's requests alone"
    );
    change(&mut store, 2, &stolen);
    execute(&mut store, id(6, 1));
}
