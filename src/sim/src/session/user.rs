//! [`UserWorkload`]: the key-value store as a workload that makes no requests of its own.

use std::collections::BTreeMap;

use consensusctl_core::simulation::{CheckResult, Simulated};
use consensusctl_core::{Encode as _, StateMachine as _, Ticket};
use consensusctl_kv::{Command, Credential, Op, Payload, Read, Reply, Response, Store};
use consensusctl_telemetry::{Event, RawEvent, Terms};
use serde::Serialize;

use crate::run::RunReport;
use crate::world::event::{AttemptResult, SimEvent};
use crate::world::node::{ClientRequest, ReplyTo};
use crate::world::stages::REAL_REQUEST_TIMEOUT;
use crate::world::{Workload, WorkloadSetup, World};

/// How long the user waits for an answer, in microseconds: a little longer than a node takes to reject a request.
const TIMEOUT_US: u64 = REAL_REQUEST_TIMEOUT.as_micros() as u64 + 1_000_000;

/// The result of a user's request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct UserAnswer {
    /// Whether the request has succeeded.
    pub ok: bool,
    /// The result, or why there is none.
    pub text: String,
}

/// The workload of an interactive session: only the requests that the user makes. Each request counts as a separate
/// client, and is never retried.
#[derive(Default)]
pub(super) struct UserWorkload {
    /// The user's requests that have not been answered yet, keyed by client number.
    calls: BTreeMap<usize, UserCall>,
    begun: usize,
    /// The answers that the user has not seen yet.
    pub(super) answers: Vec<UserAnswer>,
}

struct UserCall {
    op: Op,
    began: u64,
    /// The id that the node gave the request; `None` until the node has accepted it.
    ticket: Option<Ticket>,
    /// Whether the user is still waiting for this call's answer. A paused node may answer after the user has given up.
    is_awaited: bool,
}

impl UserWorkload {
    pub(super) fn is_waiting(&self) -> bool {
        self.calls.values().any(|call| call.is_awaited)
    }
}

impl UserCall {
    fn request(&self) -> ClientRequest<Store> {
        let credential = Credential::Anonymous;
        let op = self.op.clone();
        if op.is_read_only() {
            ClientRequest::Linearizable(Read { credential, op })
        } else {
            ClientRequest::Command(Payload::Client(credential, Command { session: None, op }).to_bytes())
        }
    }

    fn failure(&self, never_executed: bool, why: &str) -> UserAnswer {
        let effect = if never_executed || self.op.is_read_only() {
            "nothing was done"
        } else {
            "it may have been done, or may still be: read the key before you try again"
        };
        UserAnswer { ok: false, text: format!("{effect} ({why})") }
    }

    fn answer(&self, result: AttemptResult<Reply>, took_us: u64) -> UserAnswer {
        let text = match result {
            AttemptResult::Reply(Ok(Response::Range(range))) if !range.kvs.is_empty() => {
                String::from_utf8_lossy(&range.kvs[0].value).into_owned()
            }
            AttemptResult::Reply(Ok(Response::Put(put))) => format!("written at revision {}", put.revision),
            AttemptResult::Reply(Ok(Response::DeleteRange(it))) if it.deleted > 0 => "deleted".to_owned(),
            AttemptResult::Reply(Ok(_)) => "no such key".to_owned(),
            AttemptResult::Reply(Err(error)) => {
                return self.failure(error.never_executed(), &error.to_string());
            }
            AttemptResult::Rejected(it) => return self.failure(it.never_executed, &it.reason.to_string()),
            AttemptResult::Unreachable => return self.failure(true, "the node is down"),
            AttemptResult::Broken => return self.failure(false, "the connection broke"),
        };
        UserAnswer { ok: true, text: format!("{text} ({:.1} ms)", took_us as f64 / 1e3) }
    }
}

impl<P: Simulated> World<P, UserWorkload> {
    /// Sends a request to a node.
    pub(super) fn call(&mut self, node: usize, op: Op) {
        let client = self.workload.begun;
        let call = UserCall { op, began: self.now, ticket: None, is_awaited: true };
        let caller = ReplyTo::Client { client, attempt: 0 };
        self.queue.immediately(SimEvent::request(node, caller, call.request()));
        self.queue.at(self.now + TIMEOUT_US, SimEvent::GiveUp { client, attempt: 0 });
        self.workload.calls.insert(client, call);
        self.workload.begun += 1;
    }

    /// Adds an event at node `n` to the trace, worded as a real node would report it.
    fn record(&mut self, n: usize, raw: RawEvent) {
        let terms = Terms {
            epoch: P::VOCABULARY.epoch,
            index: P::VOCABULARY.index,
            show_epoch: P::show_epoch,
            describe: P::describe_event,
            describe_command: Store::describe_command,
        };
        if self.trace.is_on() {
            let node = &self.nodes[n];
            self.trace.push(Event { lies: node.is_lying(), ..terms.event(node.id, self.now, raw) });
        }
    }
}

impl Workload for UserWorkload {
    type Machine = Store;
    type Task = ();

    const IS_INTERACTIVE: bool = true;

    fn new(_: &WorkloadSetup<'_>) -> Self {
        Self::default()
    }

    fn on_client<P: Simulated>(_: &mut World<P, Self>, _: usize) {}

    fn on_ticket<P: Simulated>(world: &mut World<P, Self>, node: usize, caller: ReplyTo, ticket: Ticket) {
        let ReplyTo::Client { client, .. } = caller else { return };
        let Some(call) = world.workload.calls.get_mut(&client) else { return };
        call.ticket = Some(ticket);
        let accepted = match (ticket, call.request()) {
            (Ticket::Command(id), ClientRequest::Command(command)) => RawEvent::Proposed { id, command },
            (Ticket::Read(id), _) => RawEvent::Read(id, call.op.summary()),
            (Ticket::Command(_), _) => unreachable!("only commands get the ticket of a command"),
        };
        world.record(node, accepted);
    }

    fn on_give_up<P: Simulated>(world: &mut World<P, Self>, client: usize, _: u64) {
        if let Some(call) = world.workload.calls.get_mut(&client) {
            call.is_awaited = false;
            world.workload.answers.push(call.failure(false, "the node does not answer"));
        }
    }

    fn on_answer<P: Simulated>(
        world: &mut World<P, Self>,
        caller: ReplyTo,
        node: usize,
        result: AttemptResult<Reply>,
    ) -> CheckResult {
        let ReplyTo::Client { client, .. } = caller else { return Ok(()) };
        let Some(call) = world.workload.calls.remove(&client) else { return Ok(()) };
        let took_us = world.now - call.began;
        if let Some(request) = call.ticket {
            world.record(
                node,
                RawEvent::Answered { request, accepted: matches!(result, AttemptResult::Reply(_)) },
            );
        }
        if let (AttemptResult::Reply(reply), Some(replica)) = (&result, &mut world.nodes[node].replica) {
            world.observed.digest.bytes(&reply.to_bytes());
            replica.totals.answered += 1;
            replica.totals.answered_us += took_us;
        }
        world.workload.answers.extend(call.is_awaited.then(|| call.answer(result, took_us)));
        Ok(())
    }

    fn delay(&mut self, _: ReplyTo) -> u64 {
        0
    }

    fn is_served(&self, _: usize) -> bool {
        true
    }

    /// Makes no end-of-run checks, because a session may end in the middle of a fault.
    fn judge<P: Simulated>(_: &World<P, Self>, _: &mut RunReport) -> CheckResult {
        Ok(())
    }

    fn revision(store: &Store) -> Option<i64> {
        Some(store.revision())
    }
}
