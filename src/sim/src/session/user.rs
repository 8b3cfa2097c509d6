//! [`UserWorkload`]: the key-value store as a workload that makes no requests of its own.

use std::collections::BTreeMap;

use bytes::Bytes;
use consensusctl_core::simulation::{CheckResult, Simulated};
use consensusctl_core::{Encode as _, NodeId, StateMachine as _, Ticket};
use consensusctl_kv::{Command, Credential, Op, Payload, Read, Reply, Response, Store};
use consensusctl_telemetry::scene::SceneNode;
use consensusctl_telemetry::{Event, RawEvent, Terms};
use serde::Serialize;

use crate::run::RunReport;
use crate::world::event::{AttemptResult, SimEvent};
use crate::world::node::{ClientRequest, ReplyTo};
use crate::world::stages::REAL_REQUEST_TIMEOUT;
use crate::world::voting_clients::ProcessKind;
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
    /// The value that a read has found.
    #[serde(skip)]
    pub value: Option<String>,
    /// The position of the request among all requests of the session, from 0. `None` for the answer to another action.
    #[serde(skip)]
    pub request: Option<usize>,
}

impl UserAnswer {
    pub(super) const fn failure(text: String) -> Self {
        Self { ok: false, text, value: None, request: None }
    }
}

/// Whom the user's client calls.
#[derive(Clone, Copy, Debug)]
pub(super) enum Route {
    /// One node, whose answer the client believes.
    Node(NodeId),
    /// All replicas of a BFT protocol. The client believes f + 1 equal replies.
    AllReplicas,
}

/// What the user asks of the cluster.
#[derive(Clone, Debug)]
pub(super) enum Asked {
    Op(Op),
    /// A read of one node's own state.
    Serializable(Op),
    /// The encoded command of a membership change.
    Members(Bytes),
}

impl Asked {
    /// The operation, if it only reads.
    fn read(&self) -> Option<&Op> {
        match self {
            Self::Op(op) | Self::Serializable(op) if op.is_read_only() => Some(op),
            _ => None,
        }
    }

    fn command(&self) -> Bytes {
        match self {
            Self::Op(op) | Self::Serializable(op) => {
                Payload::Client(Credential::Anonymous, Command { session: None, op: op.clone() }).to_bytes()
            }
            Self::Members(command) => command.clone(),
        }
    }
}

/// The workload of an interactive session: only the requests that the user makes. Each request counts as a separate
/// client, and is never retried.
#[derive(Default)]
pub(super) struct UserWorkload {
    /// The user's requests that have not been answered yet, keyed by client number.
    calls: BTreeMap<usize, UserCall>,
    /// How many requests the user has made.
    pub(super) begun: usize,
    /// Each node that was killed or paused, as it was just before.
    pub(super) last_seen: BTreeMap<NodeId, SceneNode>,
    /// The answers that the user has not seen yet.
    pub(super) answers: Vec<UserAnswer>,
}

struct UserCall {
    /// The position among the user's requests, which is also the number of the call's client.
    number: usize,
    asked: Asked,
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
        let Some(op) = self.asked.read() else { return ClientRequest::Command(self.asked.command()) };
        let read = Read { credential: Credential::Anonymous, op: op.clone() };
        match self.asked {
            Asked::Serializable(_) => ClientRequest::Serializable(read),
            _ => ClientRequest::Linearizable(read),
        }
    }

    fn failure(&self, never_executed: bool, why: &str) -> UserAnswer {
        let effect = if never_executed || self.asked.read().is_some() {
            "nothing was done"
        } else {
            "it may have been done, or may still be: read the key before you try again"
        };
        UserAnswer { request: Some(self.number), ..UserAnswer::failure(format!("{effect} ({why})")) }
    }

    fn answer(&self, result: AttemptResult<Reply>, took_us: u64) -> UserAnswer {
        let mut value = None;
        let text = match result {
            AttemptResult::Reply(Ok(Response::Range(range))) if !range.kvs.is_empty() => {
                value.insert(String::from_utf8_lossy(&range.kvs[0].value).into_owned()).clone()
            }
            AttemptResult::Reply(Ok(Response::Put(put))) => format!("written at revision {}", put.revision),
            AttemptResult::Reply(Ok(Response::DeleteRange(it))) if it.deleted > 0 => "deleted".to_owned(),
            AttemptResult::Reply(Ok(_)) if matches!(self.asked, Asked::Members(_)) => {
                "the change has begun".to_owned()
            }
            AttemptResult::Reply(Ok(_)) => "no such key".to_owned(),
            AttemptResult::Reply(Err(error)) => {
                return self.failure(error.never_executed(), &error.to_string());
            }
            AttemptResult::Rejected(it) => return self.failure(it.never_executed, &it.reason.to_string()),
            AttemptResult::Unreachable => return self.failure(true, "the node is down"),
            AttemptResult::Broken => return self.failure(false, "the connection broke"),
        };
        let text = format!("{text} ({:.1} ms)", took_us as f64 / 1e3);
        UserAnswer { ok: true, text, value, request: Some(self.number) }
    }
}

impl<P: Simulated> World<P, UserWorkload> {
    /// Sends a request of the user.
    pub(super) fn call(&mut self, route: Route, asked: Asked) {
        let client = self.workload.begun;
        let call = UserCall { number: client, asked, began: self.now, ticket: None, is_awaited: true };
        let caller = ReplyTo::Client { client, attempt: 0 };
        match route {
            Route::Node(id) => {
                self.queue.immediately(SimEvent::request(id.position(), caller, call.request()));
            }
            Route::AllReplicas => {
                let command = (call.asked.command(), call.asked.read().is_some());
                let deadline = self.now + REAL_REQUEST_TIMEOUT.as_micros() as u64;
                self.call_replicas((ProcessKind::Gateway, 0), caller, command, deadline);
            }
        }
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
            (Ticket::Read(id), _) => RawEvent::Read(id, call.asked.read().map_or_default(Op::summary)),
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
