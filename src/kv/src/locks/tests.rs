//! Cancels every kind of call at every step, and executes what the call leaves behind at every later point.
//!
//! One client makes each possible series of calls with one lease. A rival competes for the same lock. The model is what
//! the client has been told: that it holds the lock, and with which value.

use bytes::Bytes;

use crate::{
    Change, Changes, EventBuffer, KeyValue, LeaseOp, Op, PutRequest, RangeRequest, Response, Store,
    TxnRequest, TxnResponse, Update,
};
use crate::{QueueCall, QueueStep, WaitQueue};

const CLIENT: i64 = 1;
const RIVAL: i64 = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    Acquire,
    Proclaim,
    Resign,
    Unlock,
}

/// A transaction that may still be executed although the client has abandoned its call.
#[derive(Clone, Debug)]
enum Leftover {
    Entering(Box<QueueCall>, TxnRequest),
    Request(TxnRequest),
}

#[derive(Clone)]
struct World {
    store: Store,
    current: Option<(Method, QueueCall)>,
    leftovers: Vec<Leftover>,
    calls_left: u8,
    cancellations_left: u8,
    /// The creation revision in the last reply that granted the lock.
    granted: i64,
    holds_lock: bool,
    /// The expected value of the client's election key; `None` if it is not known, as after a call with an unknown
    /// outcome.
    value: Option<Bytes>,
    story: Vec<String>,
}

fn queue() -> WaitQueue {
    WaitQueue::new(b"lock")
}

impl World {
    /// The initial state. The rival holds the lock, if there is a rival.
    fn new(has_rival: bool, calls: u8, cancellations: u8) -> Self {
        let mut world = Self {
            store: Store::new(),
            current: None,
            leftovers: Vec::new(),
            calls_left: calls,
            cancellations_left: cancellations,
            granted: 0,
            holds_lock: false,
            value: None,
            story: Vec::new(),
        };
        for id in [CLIENT, RIVAL] {
            world.store.execute(&Op::Lease(LeaseOp::Grant { id, ttl: 60 })).unwrap();
        }
        if has_rival {
            let key = PutRequest { key: queue().key_of(RIVAL), lease: RIVAL, ..PutRequest::default() };
            world.store.execute(&Op::Put(key)).unwrap();
        }
        world
    }

    fn execute(&mut self, txn: TxnRequest) -> TxnResponse {
        let Ok(Response::Txn(response)) = self.store.execute(&Op::Txn(txn)) else {
            panic!("{:#?}", self.story)
        };
        response
    }

    fn clients_key(&self) -> Option<KeyValue> {
        let read = RangeRequest { key: queue().key_of(CLIENT), ..RangeRequest::default() };
        self.store.range(&read).unwrap().kvs.pop()
    }

    fn value_of_call(&self) -> Bytes {
        self.calls_left.to_string().into()
    }

    fn begin(&mut self, method: Method) {
        self.calls_left -= 1;
        self.value = None;
        self.holds_lock &= matches!(method, Method::Acquire | Method::Proclaim);
        let key = queue().key_of(CLIENT);
        let call = match method {
            Method::Acquire => QueueCall::acquire(&queue(), CLIENT, self.value_of_call()),
            Method::Proclaim => QueueCall::proclaim(key, self.granted, self.value_of_call()),
            Method::Resign => QueueCall::resign(key, self.granted),
            Method::Unlock => QueueCall::unlock(key),
        };
        self.current = Some((method, call));
    }

    fn advance(&mut self) {
        let (method, mut call) = self.current.take().unwrap();
        match call.step() {
            QueueStep::Enter(txn) | QueueStep::Write(txn) => call.on_executed(&self.execute(txn)),
            QueueStep::Read(range) => call.on_read(&self.store.range(&range).unwrap()),
            QueueStep::Wait(_) => {
                self.store.execute(&Op::Lease(LeaseOp::Revoke(RIVAL))).unwrap();
                call.wake();
            }
            QueueStep::Conflict => return,
            QueueStep::Reply(reply) if matches!(method, Method::Acquire | Method::Proclaim) => {
                assert!(reply.succeeded, "the client has lost its key: {:#?}", self.story);
                self.granted = reply.create_revision;
                self.holds_lock = true;
                self.value = Some(self.value_of_call());
                return;
            }
            QueueStep::Reply(_) => {
                let is_released = self.clients_key().is_none_or(|kv| kv.create_revision != self.granted);
                assert!(is_released, "the lock is still held: {:#?}", self.story);
                return;
            }
        }
        self.current = Some((method, call));
    }

    fn cancel(&mut self) {
        self.cancellations_left -= 1;
        let (_, call) = self.current.take().unwrap();
        match call.step() {
            QueueStep::Enter(txn) => return self.leftovers.push(Leftover::Entering(Box::new(call), txn)),
            QueueStep::Write(txn) => self.leftovers.push(Leftover::Request(txn)),
            QueueStep::Read(_) | QueueStep::Wait(_) | QueueStep::Reply(_) | QueueStep::Conflict => {}
        }
        self.abandon(call);
    }

    fn abandon(&mut self, call: QueueCall) {
        let attempt = call.abandon().and_then(|mut withdrawal| withdrawal.next());
        self.leftovers.extend(attempt.map(Leftover::Request));
    }

    fn execute_leftover(&mut self, position: usize) {
        match self.leftovers.remove(position) {
            Leftover::Request(txn) => drop(self.execute(txn)),
            Leftover::Entering(mut call, txn) => {
                call.on_executed(&self.execute(txn));
                self.abandon(*call);
            }
        }
    }

    fn check(&self) {
        if !self.holds_lock {
            return;
        }
        let first = self.store.range(&queue().first()).unwrap().kvs.pop();
        let holder = first.filter(|kv| kv.create_revision == self.granted);
        let holder = holder.unwrap_or_else(|| panic!("the client has lost its lock: {:#?}", self.story));
        let has_value = self.value.as_ref().is_none_or(|value| *value == holder.value);
        assert!(has_value, "the leader's value has changed: {:#?}", self.story);
    }

    /// Recursively checks every sequence of events that is possible from this state, and calls `at_end` with each final
    /// state.
    fn explore(&self, at_end: &mut dyn FnMut(&Self)) {
        self.check();
        if self.calls_left == 0 && self.current.is_none() && self.leftovers.is_empty() {
            return at_end(self);
        }
        let mut branch = |event: String, change: &dyn Fn(&mut Self)| {
            let mut next = self.clone();
            next.story.push(event);
            change(&mut next);
            next.explore(at_end);
        };
        for position in 0..self.leftovers.len() {
            branch(format!("leftover {position}"), &|world| world.execute_leftover(position));
        }
        if self.current.is_some() {
            branch("step".to_owned(), &Self::advance);
            if self.cancellations_left > 0 {
                branch("cancel".to_owned(), &Self::cancel);
            }
        } else if self.calls_left > 0 {
            for method in [Method::Acquire, Method::Proclaim, Method::Resign, Method::Unlock] {
                if method != Method::Proclaim || self.holds_lock {
                    branch(format!("{method:?}"), &|world| world.begin(method));
                }
            }
        }
    }
}

#[test]
fn a_cancelled_call_never_undoes_what_the_client_relies_on() {
    for (has_rival, calls, cancellations) in [(false, 4, 1), (true, 4, 1), (false, 3, 2)] {
        let mut ends_with_lock = 0;
        World::new(has_rival, calls, cancellations)
            .explore(&mut |end| ends_with_lock += u32::from(end.holds_lock));
        assert!(ends_with_lock > 1000, "only {ends_with_lock} runs end with the lock");
    }
}

#[test]
fn a_cancelled_call_that_is_not_repeated_leaves_the_queue() {
    World::new(true, 1, 1).explore(&mut |end| {
        assert_eq!(end.clients_key().is_some(), end.holds_lock, "{:#?}", end.story);
    });
}

#[test]
fn an_unlock_that_does_not_learn_of_its_cancellation_spares_the_next_lock() {
    let mut world = World::new(false, 3, 0);
    let finish = |world: &mut World| {
        while world.current.is_some() {
            world.advance();
        }
    };
    world.begin(Method::Acquire);
    finish(&mut world);
    world.begin(Method::Unlock);
    world.advance();
    let unlock = world.current.take();
    world.begin(Method::Acquire);
    finish(&mut world);
    world.current = unlock;
    finish(&mut world);
    assert!(world.clients_key().is_some());
}

#[test]
fn a_call_at_a_node_that_is_cut_off_leaves_nothing_behind() {
    for method in [Method::Acquire, Method::Proclaim, Method::Resign, Method::Unlock] {
        let mut world = World::new(false, 1, 1);
        world.begin(method);
        world.cancel();
        assert!(world.leftovers.is_empty(), "{method:?}");
    }
}

#[test]
fn the_size_of_a_request_counts_every_copy_of_the_key() {
    let key = queue().key_of(CLIENT);
    let length = key.len();
    assert_eq!(QueueCall::acquire(&queue(), CLIENT, "value".into()).request_bytes(), 3 * length + 5);
    assert_eq!(QueueCall::proclaim(key.clone(), 1, "value".into()).request_bytes(), 2 * length + 5);
    assert_eq!(QueueCall::unlock(key).request_bytes(), 3 * length);
}

#[test]
fn a_waiter_wakes_only_if_its_predecessor_may_have_changed() {
    let write = |lease, through| {
        let kv = KeyValue { key: queue().key_of(lease), mod_revision: through, ..KeyValue::default() };
        Update::Changes(Changes { through, changes: vec![Change { is_deletion: false, kv, prev_kv: None }] })
    };
    let mut world = World::new(true, 1, 0);
    world.begin(Method::Acquire);
    for _ in 0..3 {
        world.advance();
    }
    let now = world.store.revision();
    for (update, wakes) in [
        (write(RIVAL, now + 1), true),
        (write(CLIENT, now + 1), false),
        (Update::Permissions, false),
        (Update::Jump(now), false),
        (Update::Jump(now + 1), true),
        (Update::Jump(now - 1), true),
    ] {
        let (_, mut call) = world.current.clone().unwrap();
        let mut events = EventBuffer::new(1000);
        events.push(write(RIVAL, now));
        assert!(!call.on_changes(&events), "the waiter has read this revision");
        events.push(update);
        assert_eq!(call.on_changes(&events), wakes, "{events:?}");
    }
}

#[test]
fn a_queue_is_read_by_age_one_key_at_a_time() {
    let mut store = Store::new();
    for key in ["a", "lock/3", "lock/1", "lock/2"] {
        store.execute(&Op::Put(PutRequest { key: key.into(), ..PutRequest::default() })).unwrap();
    }
    let keys = |read| store.range(&read).unwrap().kvs.into_iter().map(|kv| kv.key).collect::<Vec<_>>();
    assert_eq!(keys(queue().first()), ["lock/3"]);
    assert_eq!(keys(queue().last_before(store.revision())), ["lock/1"]);
    assert_eq!(queue().keys().key, "lock/");
}

#[test]
fn an_overtaken_call_learns_the_state_of_its_key_without_another_read() {
    let mut world = World::new(false, 2, 0);
    let mut step_after_overtaking = |method| {
        world.begin(method);
        world.advance();
        let put = PutRequest { key: queue().key_of(CLIENT), lease: CLIENT, ..PutRequest::default() };
        world.store.execute(&Op::Put(put)).unwrap();
        world.advance();
        world.current.take().unwrap().1.step()
    };
    assert!(matches!(step_after_overtaking(Method::Acquire), QueueStep::Write(_)));
    assert!(matches!(step_after_overtaking(Method::Unlock), QueueStep::Conflict));
}
