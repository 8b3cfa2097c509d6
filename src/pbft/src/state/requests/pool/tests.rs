use bytes::Bytes;

use super::*;
use crate::message::{Batch, REQUEST_SPAN};
use crate::state::tests::at;
use crate::testing::{CLIENT, Signers};

fn id(counter: u64) -> RequestId {
    RequestId { origin: NodeId(CLIENT), incarnation: 1, counter }
}

/// A pool that knows that the client's command 1 has been executed.
fn pool() -> (Pool, Signers) {
    let mut pool = Pool::default();
    pool.on_executed(id(1));
    (pool, Signers::new(4))
}

#[test]
fn a_late_copy_of_a_request_whose_execution_a_state_brought_is_not_taken_for_new() {
    let (mut pool, signers) = pool();
    let options = Options::default();
    pool.on_installed(Sequence(9));
    assert_eq!(pool.admit(signers.request([2]), Time::ZERO, &options), Admission::Ask(vec![id(2)]));
    // Command 5 may have been executed before 3, which is the first one that was seen after the state.
    pool.on_executed(id(3));
    assert_eq!(pool.admit(signers.request([5]), Time::ZERO, &options), Admission::Ask(vec![id(5)]));
    pool.on_executed(id(3 + REQUEST_SPAN));
    assert_eq!(pool.admit(signers.request([4 + REQUEST_SPAN]), Time::ZERO, &options), Admission::Waits);
}

#[test]
fn a_request_known_to_be_new_waits_immediately() {
    let (mut pool, signers) = pool();
    let options = Options::default();
    assert_eq!(pool.admit(signers.request([2, 3]), Time::ZERO, &options), Admission::Waits);
    assert_eq!(pool.next_batch(&options).commands(), 2);
    pool.on_executed(id(2));
    assert_eq!(pool.len(), 1, "command 3 has not been executed");
    pool.on_executed(id(3));
    assert!(pool.is_empty() && pool.next_batch(&options).is_null());
    assert_eq!((pool.bytes, pool.by_id.len(), pool.clients.len()), (0, 0, 0));
}

#[test]
fn the_store_is_asked_about_commands_that_it_may_have_executed() {
    let (mut pool, signers) = pool();
    let options = Options::default();
    let admitted = pool.admit(signers.request([1, 2]), Time::ZERO, &options);
    assert_eq!(admitted, Admission::Ask(vec![id(1), id(2)]));
    assert!(pool.next_batch(&options).is_null() && pool.oldest().is_none(), "it is not timed yet");
    assert!(pool.on_request_status(id(1), Some(&Outcome::Forgotten), Time::ZERO).is_empty());
    let settled = pool.on_request_status(id(2), None, Time::ZERO);
    assert_eq!(settled.len(), 1);
    assert!(settled[0].waits);
    assert_eq!(settled[0].results, Results::from([(1, Outcome::Forgotten)]));
    assert_eq!(pool.next_batch(&options).commands(), 2);
}

#[test]
fn an_ordered_request_is_not_proposed_again_in_the_same_view() {
    let (mut pool, signers) = pool();
    let options = Options::default();
    pool.admit(signers.request([2]), Time::ZERO, &options);
    let batch = pool.next_batch(&options);
    pool.note_ordered(&batch, Sequence(1), &options);
    assert!(pool.next_batch(&options).is_null());
    assert_eq!(pool.oldest(), Some(Time::ZERO), "it is still timed");
    let later = Time::from_origin(Duration::from_secs(1));
    pool.restart(later);
    assert_eq!((pool.next_batch(&options), pool.oldest()), (batch, Some(later)));
}

#[test]
fn the_pool_refuses_requests_above_its_limits() {
    let (mut pool, signers) = pool();
    let options = Options { max_pending_requests: 3, max_client_requests: 2, ..Options::default() };
    assert_eq!(pool.admit(signers.request([2]), Time::ZERO, &options), Admission::Waits);
    assert_eq!(pool.admit(signers.request([3]), Time::ZERO, &options), Admission::Waits);
    let refused = pool.admit(signers.request([4]), Time::ZERO, &options);
    assert_eq!(refused, Admission::Refused("too many requests of this client are waiting"));
    let options = Options { max_pending_requests: 2, max_client_requests: 9, ..options };
    let refused = pool.admit(signers.request([4]), Time::ZERO, &options);
    assert_eq!(refused, Admission::Refused("too many requests are waiting"));
    assert_eq!(
        pool.admit(signers.request([2]), Time::ZERO, &options),
        Admission::Waits,
        "it is already waiting"
    );
}

#[test]
fn large_requests_of_one_client_leave_room_for_others() {
    let (mut pool, signers) = pool();
    let size = footprint(&signers.request([2]));
    let options = Options { max_pending_bytes: 2 * CLIENT_SHARE * size, ..Options::default() };
    assert_eq!(pool.admit(signers.request([2]), Time::ZERO, &options), Admission::Waits);
    assert_eq!(pool.admit(signers.request([3]), Time::ZERO, &options), Admission::Waits);
    assert!(matches!(pool.admit(signers.request([4]), Time::ZERO, &options), Admission::Refused(_)));
    pool.on_executed(id(2));
    assert_eq!(pool.admit(signers.request([4]), Time::ZERO, &options), Admission::Waits);
}

#[test]
fn the_store_is_asked_once_about_a_command_that_many_requests_name() {
    let (mut pool, signers) = pool();
    let mut asked = Vec::new();
    for last in 10..30 {
        // Nothing is known about this incarnation, and all requests have two commands in common.
        let body = Request { incarnation: 7, ..signers.request([1, 2, last]).body };
        match pool.admit(signers.signer(CLIENT).sign(body), Time::ZERO, &Options::default()) {
            Admission::Ask(ids) => asked.extend(ids.into_iter().map(|id| id.counter)),
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(asked, [1, 2].into_iter().chain(10..30).collect::<Vec<_>>());
    let settle = |pool: &mut Pool, counter| {
        let id = RequestId { incarnation: 7, ..id(counter) };
        pool.on_request_status(id, None, Time::ZERO).len()
    };
    assert_eq!([1, 2].map(|counter| settle(&mut pool, counter)), [0, 0]);
    assert_eq!(
        (10..30).map(|counter| settle(&mut pool, counter)).sum::<usize>(),
        20,
        "one answer is enough for all"
    );
    let body = Request { incarnation: 7, ..signers.request([1, 40]).body };
    let again = pool.admit(signers.signer(CLIENT).sign(body), Time::ZERO, &Options::default());
    assert!(
        matches!(again, Admission::Ask(ids) if ids.len() == 2),
        "the store may be asked again after it has answered"
    );
}

#[test]
fn requests_whose_slot_holds_another_batch_are_ordered_again() {
    let (mut pool, signers) = pool();
    let options = Options::default();
    pool.admit(signers.request([2]), Time::ZERO, &options);
    let batch = Batch(vec![signers.request([2]), signers.request([9])]);
    pool.note_ordered(&batch, Sequence(1), &options);
    pool.take_back(&batch);
    assert!(pool.ordered.is_empty());
    assert_eq!(pool.next_batch(&options), Batch(vec![signers.request([2])]));
}

#[test]
fn clients_take_turns_however_many_requests_each_has() {
    let (mut pool, signers) = pool();
    let options = Options { max_batch_requests: 4, ..Options::default() };
    for counter in 2..100 {
        pool.admit(signers.request([counter]), Time::ZERO, &options);
    }
    let of = |client: u64| {
        let commands = vec![(1, Bytes::from_static(b"put"))];
        let body = Request {
            client: NodeId(client),
            incarnation: 1,
            time: consensusctl_core::WallTime(1),
            commands,
        };
        signers.signer(client).sign(body)
    };
    let first = pool.next_batch(&options);
    pool.note_ordered(&first, Sequence(1), &options);
    pool.admit(of(3), Time::ZERO, &options);
    pool.on_request_status(RequestId { origin: NodeId(3), incarnation: 1, counter: 1 }, None, Time::ZERO);
    let clients: Vec<u64> = pool.next_batch(&options).0.iter().map(|request| request.body.client.0).collect();
    assert!(clients[..2].contains(&3), "it does not wait for the 94 earlier requests: {clients:?}");
}

#[test]
fn requests_handed_to_the_store_are_no_longer_timed() {
    let (mut pool, signers) = pool();
    let options = Options::default();
    // The first is known to be new. The store is asked about the second, and answers after that has been ordered.
    let new = signers.request([2]);
    let asked = signers.request([1, 3]);
    pool.admit(new.clone(), Time::ZERO, &options);
    pool.admit(asked.clone(), Time::ZERO, &options);
    let batch = Batch(vec![new, asked]);
    pool.note_ordered(&batch, Sequence(1), &options);
    assert_eq!(pool.oldest(), Some(Time::ZERO), "the slot may not be decided this way");
    pool.forget_ordered(&batch, Sequence(1));
    assert_eq!((pool.oldest(), pool.len()), (None, 2));
    assert!(pool.on_request_status(id(1), Some(&Outcome::Forgotten), Time::ZERO).is_empty());
    let settled = pool.on_request_status(id(3), None, Time::ZERO);
    assert_eq!(settled[0].results, Results::from([(1, Outcome::Forgotten)]), "the known outcome is returned");
    pool.restart(Time::ZERO);
    assert!(pool.oldest().is_none() && pool.next_batch(&options).is_null(), "not in the next view, either");
    pool.on_executed(id(2));
    pool.on_executed(id(3));
    pool.on_applied(Sequence(1));
    assert!(pool.is_empty() && pool.executing.is_empty());
}

/// Checks that, after a snapshot is installed, a waiting request cannot time out until the store has reported whether
/// the snapshot includes it.
///
/// A busy store may take long to report. A timeout during that wait could blame an honest primary for a request that it
/// ordered long ago.
#[test]
fn requests_are_not_timed_before_it_is_known_whether_a_fetched_state_includes_them() {
    let (mut pool, signers) = pool();
    let options = Options::default();
    pool.admit(signers.request([2]), Time::ZERO, &options);
    pool.admit(signers.request([3, 4]), Time::ZERO, &options);
    pool.on_executed(id(3));
    assert_eq!(pool.on_installed(Sequence(5)), [id(2), id(4)]);
    assert!(pool.oldest().is_none() && pool.next_batch(&options).is_null());
    let settled = pool.on_request_status(id(2), Some(&Outcome::Forgotten), Time::ZERO);
    assert_eq!((settled.len(), settled[0].waits, pool.oldest()), (1, false, None));
    assert!(pool.on_request_status(id(4), None, Time::ZERO)[0].waits);
    assert!(pool.oldest().is_some() && pool.len() == 1);
}

/// Checks that a replica asks its store whether a request was already executed before it blames the primary for
/// ignoring it.
///
/// A Byzantine client can resend a request that was executed before the replica restarted, and such a request may look
/// new.
#[test]
fn the_store_is_asked_before_a_primary_is_blamed_for_a_request_that_only_looks_new() {
    let (mut pool, signers) = pool();
    let options = Options::default();
    pool.on_installed(Sequence(9));
    pool.on_executed(id(1));
    pool.on_executed(id(1 + REQUEST_SPAN));
    for counter in [2, 3] {
        pool.admit(signers.request([counter + REQUEST_SPAN]), Time::ZERO, &options);
    }
    let first = id(2 + REQUEST_SPAN);
    let second = id(3 + REQUEST_SPAN);
    let later = Time::ZERO + Duration::from_millis(7);
    assert_eq!(pool.doubt_oldest(), [first]);
    assert!(!pool.on_request_status(first, Some(&Outcome::Forgotten), later)[0].waits);
    assert_eq!(pool.doubt_oldest(), [second]);
    assert!(pool.oldest().is_none());
    assert!(pool.on_request_status(second, None, later)[0].waits);
    assert_eq!(pool.oldest(), Some(Time::ZERO), "it has been waiting all the time");
    assert!(pool.doubt_oldest().is_empty(), "now it is certain");
}

#[test]
fn a_request_that_the_store_was_asked_about_is_still_the_oldest() {
    let (mut pool, signers) = pool();
    let options = Options::default();
    let later = Time::ZERO + Duration::from_millis(7);
    pool.on_installed(Sequence(9));
    pool.on_executed(id(1));
    pool.on_executed(id(1 + REQUEST_SPAN));
    pool.admit(signers.request([2 + REQUEST_SPAN]), Time::ZERO, &options);
    pool.admit(signers.request([3 + REQUEST_SPAN]), later, &options);
    let doubted = pool.doubt_oldest();
    assert_eq!(doubted, [id(2 + REQUEST_SPAN)]);
    assert_eq!(pool.oldest(), Some(later), "it is not timed until the store has answered");
    assert!(pool.on_request_status(doubted[0], None, later)[0].waits);
    assert_eq!(pool.oldest(), Some(Time::ZERO));
}

#[test]
fn a_view_that_starts_while_the_store_is_asked_restarts_the_timer() {
    let (mut pool, signers) = pool();
    pool.on_installed(Sequence(9));
    pool.on_executed(id(1));
    pool.on_executed(id(1 + REQUEST_SPAN));
    pool.admit(signers.request([2 + REQUEST_SPAN]), Time::ZERO, &Options::default());
    let doubted = pool.doubt_oldest();
    let later = Time::ZERO + Duration::from_millis(7);
    pool.restart(later);
    assert!(pool.on_request_status(doubted[0], None, later)[0].waits);
    assert_eq!(pool.oldest(), Some(later));
}

#[test]
fn requests_missing_in_a_fetched_state_wait_again() {
    let (mut pool, signers) = pool();
    pool.admit(signers.request([2]), Time::ZERO, &Options::default());
    let batch = pool.next_batch(&Options::default());
    pool.note_ordered(&batch, Sequence(1), &Options::default());
    pool.forget_ordered(&batch, Sequence(1));
    assert_eq!(pool.on_installed(Sequence::ZERO), [id(2)]);
    assert!(pool.on_request_status(id(2), None, Time::ZERO)[0].waits);
    assert_eq!((pool.oldest(), pool.next_batch(&Options::default())), (Some(Time::ZERO), batch));
}

#[test]
fn only_a_full_slot_is_a_reason_to_make_the_next_request_wait() {
    let (mut pool, signers) = pool();
    let options = Options { max_batch_requests: 1, ..Options::default() };
    let millis = Duration::from_millis;
    let requests = [2, 3, 4].map(|counter| signers.request([counter]));
    for request in &requests {
        pool.admit(request.clone(), Time::ZERO, &options);
    }
    let [first, second, third] = requests.map(|request| Batch(vec![request]));
    let mut ordered = |batch: &Batch, wait, sequence| {
        pool.add_room(millis(wait));
        pool.note_ordered(batch, Sequence(sequence), &options)
    };
    assert_eq!(ordered(&first, 10, 1), Some(millis(10)));
    assert_eq!(ordered(&second, 20, 2), Some(millis(20)), "it had to wait for the first slot");
    assert_eq!(ordered(&Batch::default(), 300, 3), None);
    assert_eq!(ordered(&third, 1, 4), Some(millis(301)), "the null request left space for it");
}

#[test]
fn a_request_is_relayed_with_growing_pauses_until_it_is_ordered() {
    let (mut pool, signers) = pool();
    let request = signers.request([2]);
    let name = request.signature;
    let pause = Duration::from_millis(2);
    pool.admit(request.clone(), Time::ZERO, &Options::default());
    assert_eq!(pool.first_unordered(9), [name]);
    assert_eq!([1, 2].map(|now| pool.neglected(at(now), pause, 9).len()), [0, 1]);
    let lane = consensusctl_core::transport::Lane::Request(0);
    let timeout = consensusctl_core::Backoff { first: pause, limit: Duration::MAX };
    let rule = ResendRule { request: lane, answer: lane, timeout };
    let path = Path::default();
    let relayed: Vec<u64> =
        (0..20).filter(|now| pool.relay(&name, at(*now), &rule, &path).is_some()).collect();
    assert_eq!(relayed, [0, 2, 6, 14]);
    pool.note_ordered(&Batch(vec![request]), Sequence(1), &Options::default());
    assert!(pool.relay(&name, at(99), &rule, &path).is_none() && pool.neglected(at(99), pause, 9).is_empty());
}

#[test]
fn a_single_request_may_fill_the_pool_exactly_and_leaves_with_its_client() {
    let (mut pool, signers) = pool();
    let request = signers.request([2, 3, 4]);
    let size = request.size() + 3 * COMMAND_BYTES;
    for (max_pending_bytes, admitted) in [(size - 1, 0), (size, 1)] {
        pool.admit(request.clone(), Time::ZERO, &Options { max_pending_bytes, ..Options::default() });
        assert_eq!((pool.admitted(), pool.requests().len() as u64), (admitted, admitted));
    }
    for is_known in [true, false] {
        pool.retain_clients(|_| is_known);
        assert_eq!(pool.is_empty(), !is_known);
    }
}
