//! The server side of etcd's `Lock` and `Election` services: the [`QueueCall`]s that nodes run for the
//! [`Locker`](super::lockers::Locker)s.
//!
//! A call may continue after its caller has given up, and its requests to the store may be delayed.

use consensusctl_check::{Consistency, Invocation, Ticket};
use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_kv::{Command, Op, QueueCall, QueueStep, ROOT, RangeRequest, Reply, Response, Withdrawal};

use super::lock_rules::CallRecord;
use super::{Asker, Kv, outcome_of};
use crate::world::World;
use crate::world::event::SimEvent;

/// The base of the client ids under which lock requests are recorded in the operation history.
///
/// Each simulated lock client takes its ids from a different multiple of this value.
const FIRST_CLIENT: u64 = 1_000_000;

/// The probability that a simulated lock client's write is delayed in transit, in thousandths.
const LATE_WRITES: u64 = 120;

/// The maximum random delay that the simulator adds to a write made by a lock call, in microseconds.
const MAX_LATENESS: u64 = 1_500_000;

/// The probability, per mille, that a caller cancels a lock call during one of its steps, before the timeout.
const EARLY_CANCELLATIONS: u64 = 40;

/// A call of the `Lock` or `Election` service that a node is serving.
#[derive(Debug)]
pub(super) struct NodeCall {
    /// The index of the calling client in the workload's `programs`.
    pub(super) program: usize,
    /// The sequence number of this call among those made by the same simulated lock client.
    pub(super) number: u64,
    /// The position of the node that serves the call.
    pub(super) node: usize,
    pub(super) call: QueueCall,
    pub(super) record: CallRecord,
    /// The store revision returned by the most recent read that this lock call has made.
    pub(super) read_at: i64,
}

/// A request that was sent for a simulated lock client and has not been answered yet.
#[derive(Debug)]
pub(super) struct LockRequest {
    /// The handle for recording the request's reply in the client history. `None` for lease operations, which are not
    /// recorded.
    ticket: Option<Ticket>,
    node: usize,
    purpose: Purpose,
}

/// Why a simulated lock client sent a request. This determines how the reply is handled.
#[derive(Debug)]
pub(super) enum Purpose {
    /// The request grants or renews the lease `id`, and was sent at the time `sent`.
    Lease {
        id: i64,
        sent: u64,
    },
    /// A simulated client reads the current leader of an election, as with `Observe` of etcd's `Election` service.
    Observe,
    Step(Box<NodeCall>),
    Withdraw(Withdrawal),
}

impl<P: Simulated> World<P, Kv> {
    /// Sends `op` to `node` on behalf of the simulated lock client `program`. The request arrives after `delay`
    /// microseconds.
    pub(super) fn request_for_lock(
        &mut self,
        program: usize,
        node: usize,
        op: Op,
        purpose: Purpose,
        delay: u64,
    ) {
        let credential = self.credential(node, ROOT, None);
        let consistency = Consistency::Linearizable;
        let programs = &mut self.workload.programs[program];
        // A program may have several requests at a time, so in the history, each has a client of its own.
        let client = FIRST_CLIENT * (program as u64 + 1) + programs.last;
        let call = || Invocation { client, session: None, op: op.clone(), consistency };
        let ticket = (!matches!(op, Op::Lease(_))).then(|| self.workload.recorder.invoke(self.now, call()));
        let caller = programs.ask(program, Asker::Locker(LockRequest { ticket, node, purpose }));
        let request = Self::request_for(credential, Command { session: None, op }, Some(consistency));
        self.queue.at(self.now + delay, SimEvent::request(node, caller, request));
    }

    /// Runs the next step of a lock or election call at a node. Abandons the call if its client is no longer waiting.
    pub(super) fn advance_lock_call(&mut self, mut running: NodeCall) -> CheckResult {
        let NodeCall { program, node, number, .. } = running;
        if !self.workload.programs[program].locker.awaits(number) {
            return self.abandon_lock_call(running);
        }
        if let Some(stream) = &self.workload.programs[node].stream {
            running.call.on_changes(&stream.buffer);
        }
        let step = running.call.step();
        running.record.check(&step)?;
        let (op, delay) = match step {
            QueueStep::Enter(txn) | QueueStep::Write(txn) => (Op::Txn(txn), self.lateness(program)),
            QueueStep::Read(range) => (Op::Range(range), 0),
            QueueStep::Wait(_) => {
                self.workload.programs[node].sleeping.push(running);
                return Ok(());
            }
            QueueStep::Conflict => return self.retry_lock_call(program),
            QueueStep::Reply(reply) => return self.on_queue_reply(program, reply),
        };
        self.request_for_lock(program, node, op, Purpose::Step(Box::new(running)), delay);
        if self.workload.programs[program].locker.rng.chance(EARLY_CANCELLATIONS) {
            return self.retry_lock_call(program);
        }
        Ok(())
    }

    fn lateness(&mut self, program: usize) -> u64 {
        let rng = &mut self.workload.programs[program].locker.rng;
        if self.progress.quiet.is_none() && rng.chance(LATE_WRITES) { rng.below(MAX_LATENESS) } else { 0 }
    }

    fn abandon_lock_call(&mut self, NodeCall { program, node, call, record, .. }: NodeCall) -> CheckResult {
        let withdrawal = call.abandon();
        record.check_withdrawal(withdrawal.clone())?;
        if let Some(withdrawal) = withdrawal {
            let delay = self.lateness(program);
            self.withdraw(program, node, withdrawal, delay);
        }
        Ok(())
    }

    fn withdraw(&mut self, program: usize, node: usize, mut withdrawal: Withdrawal, delay: u64) {
        if self.nodes[node].replica.is_some()
            && let Some(attempt) = withdrawal.next()
        {
            self.request_for_lock(program, node, Op::Txn(attempt), Purpose::Withdraw(withdrawal), delay);
        }
    }

    /// Handles the outcome of a request by `program`, a simulated client that competes for a lock.
    ///
    /// `reply` is `None` if the request was not answered.
    pub(super) fn on_lock_reply(
        &mut self,
        program: usize,
        request: LockRequest,
        reply: Option<Reply>,
    ) -> CheckResult {
        let LockRequest { ticket, node, purpose } = request;
        if let (Some(ticket), Some(reply)) = (ticket, reply.clone()) {
            self.workload.recorder.complete(self.now, ticket, Some(self.nodes[node].id), outcome_of(reply));
        }
        let locker = &mut self.workload.programs[program].locker;
        match (purpose, reply.and_then(Result::ok)) {
            (Purpose::Lease { id, sent }, Some(Response::Lease(response))) => {
                locker.on_lease(id, sent, &response.result);
            }
            (Purpose::Observe, Some(Response::Range(first))) => locker.on_observed(&first),
            (Purpose::Step(mut running), Some(Response::Txn(response))) => {
                running.record.on_executed(&response);
                running.call.on_executed(&response);
                return self.advance_lock_call(*running);
            }
            (Purpose::Step(mut running), Some(Response::Range(response))) => {
                running.read_at = response.revision;
                running.record.on_read(&response);
                running.call.on_read(&response);
                return self.advance_lock_call(*running);
            }
            (Purpose::Step(running), _) => self.abandon_lock_call(*running)?,
            (Purpose::Withdraw(withdrawal), None) if self.progress.quiet.is_none() => {
                self.withdraw(program, node, withdrawal, Withdrawal::RETRY_PAUSE.as_micros() as u64);
            }
            _ => {}
        }
        Ok(())
    }

    /// Wakes the lock calls that wait at a node, so that they notice changed keys and cancellations.
    pub(super) fn wake_lock_calls(&mut self, node: usize) -> CheckResult {
        let sleeping = std::mem::take(&mut self.workload.programs[node].sleeping);
        sleeping.into_iter().try_for_each(|running| self.advance_lock_call(running))
    }

    /// Checks for lost wake-ups: no lock call at `node` may still wait for the deletion of a key that is already gone.
    pub(super) fn check_sleep(&self, node: usize) -> CheckResult {
        let store = self.store(node);
        for running in &self.workload.programs[node].sleeping {
            let QueueStep::Wait(keys) = running.call.step() else { continue };
            let read = store.range(&RangeRequest { key: keys.key, ..RangeRequest::default() });
            let exists = read.is_ok_and(|range| range.count > 0);
            if !exists && store.revision() >= running.read_at {
                let detail = format!("a call at {} waits for a key that is gone", self.nodes[node].name());
                return Err(Violation::new("waiters-wake", detail));
            }
        }
        Ok(())
    }
}
