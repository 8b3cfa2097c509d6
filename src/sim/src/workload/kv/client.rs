//! The clients: what they request, how they retry, and what they know about the outcome.
//!
//! A client has one call at a time. If it uses a session, it repeats a write at other nodes until it gets an answer,
//! because the store executes the write only once. Otherwise, it repeats only what was certainly not executed. If the
//! outcome of a call cannot be known, it is recorded as unknown, and the client continues.

use consensusctl_check::{Call, CallOutcome, Consistency, Ticket};
use consensusctl_core::simulation::{Rng, Simulated};
use consensusctl_core::{Encode as _, FaultModel};
use consensusctl_engine::telemetry::EventKind;
use consensusctl_kv::{Command, KvError, Op, Reply, Response, SessionTag};

use super::Kv;
use super::requests::Requests;
use crate::world::World;
use crate::world::event::{AttemptResult, SimEvent};
use crate::world::node::{ClientRequest, ReplyTo};
use crate::world::phases::SERVED_BOUND;

/// The shortest time that a client waits for an attempt, in microseconds.
const SHORTEST_ATTEMPT: u64 = 150_000;
/// The longest time that a client waits for an attempt, in microseconds.
const LONGEST_ATTEMPT: u64 = 1_500_000;
/// The longest time that a client waits for an attempt if disks are slow once the faults have ended, in microseconds.
/// The cluster is slow, too, but still serves everyone who waits.
const LONGEST_SLOW_ATTEMPT: u64 = 6_000_000;
/// A client makes no new attempt at a call once this much time has passed, in microseconds.
const LONGEST_CALL: u64 = 4_000_000;

#[derive(Debug)]
pub(crate) struct Client {
    number: usize,
    rng: Rng,
    workload: Requests,
    /// Whether it uses a session.
    sessions: bool,
    session: Option<u64>,
    sequence: u64,
    /// The mean time between an answer and the next call, in microseconds.
    pause: u64,
    /// How long it waits for an attempt, and for the whole call.
    patience: (u64, u64),
    /// The node that it tries first.
    node: usize,
    attempt: u64,
    current: Option<PendingCall>,
    /// Whether it has got an answer to a call that started after the faults had ended.
    pub(crate) served: bool,
}

/// A call in progress.
#[derive(Debug)]
struct PendingCall {
    ticket: Ticket,
    op: Op,
    tag: Option<SessionTag>,
    consistency: Consistency,
    began: u64,
    until: u64,
    /// Whether an attempt may have been executed without an answer.
    maybe: bool,
    attempts: u64,
}

impl PendingCall {
    fn reads(&self) -> bool {
        self.op.is_read_only() && self.tag.is_none()
    }

    /// Whether another attempt is safe.
    fn repeatable(&self) -> bool {
        !self.maybe || self.tag.is_some() || self.reads()
    }
}

impl Client {
    /// A client whose calls are `pause` microseconds apart on average.
    pub(crate) fn new(number: usize, mut rng: Rng, pause: u64, endpoints: &[usize]) -> Self {
        Self {
            number,
            sessions: rng.chance(500),
            session: None,
            sequence: 0,
            pause,
            patience: (rng.between(SHORTEST_ATTEMPT, LONGEST_ATTEMPT), rng.between(500_000, LONGEST_CALL)),
            node: *rng.pick(endpoints),
            attempt: 0,
            current: None,
            served: false,
            workload: Requests::new(number, &mut rng),
            rng,
        }
    }

    /// How long it waits for the next attempt. Once the faults have ended, every client waits up to `longest` at times.
    fn attempt_patience(&mut self, longest: Option<u64>) -> u64 {
        longest.map_or(self.patience.0, |longest| self.rng.between(SHORTEST_ATTEMPT, longest))
    }

    /// Switches to another node, because the last one did not answer.
    fn turn_away(&mut self, endpoints: &[usize]) {
        let others: Vec<usize> = endpoints.iter().copied().filter(|node| *node != self.node).collect();
        if !others.is_empty() {
            self.node = *self.rng.pick(&others);
        }
    }

    /// How long a request or an answer takes.
    pub(crate) fn delay(&mut self) -> u64 {
        self.rng.between(50, 400)
    }
}

impl<P: Simulated> World<P, Kv> {
    /// Starts the client's next call, or the next attempt of the current one.
    pub(crate) fn on_client(&mut self, c: usize) {
        let now = self.now;
        let client = &mut self.workload.clients[c];
        if client.current.is_none() {
            if self.progress.quiet.is_some() {
                return;
            }
            let (op, consistency) = if client.sessions && client.session.is_none() {
                (Op::OpenSession, Consistency::Linearizable)
            } else {
                client.workload.next(&mut client.rng)
            };
            let tag = client.session.filter(|_| !op.is_read_only()).map(|session| {
                client.sequence += 1;
                SessionTag { session, sequence: client.sequence }
            });
            let call = Call { client: client.number as u64, session: tag, op: op.clone(), consistency };
            let ticket = self.workload.recorder.invoke(now, call);
            let until = now + client.patience.1;
            let current =
                PendingCall { ticket, op, tag, consistency, began: now, until, maybe: false, attempts: 0 };
            client.current = Some(current);
            self.observed.stats.operations += 1;
        }
        self.attempt(c);
    }

    fn attempt(&mut self, c: usize) {
        let longest = if self.has_slow_disks() { LONGEST_SLOW_ATTEMPT } else { LONGEST_ATTEMPT };
        let longest = self.progress.calm.map(|_| longest);
        let client = &mut self.workload.clients[c];
        let patience = client.attempt_patience(longest);
        let Some(current) = client.current.as_mut() else { return };
        client.attempt += 1;
        current.attempts += 1;
        self.observed.stats.retries += u64::from(current.attempts > 1);
        let attempt = client.attempt;
        let request = match (current.consistency, current.reads()) {
            (Consistency::Serializable, _) => ClientRequest::Serializable(current.op.clone().into()),
            // A few reads are sent as commands, as some clients do. Under BFT, all reads are.
            (_, true) if P::FAULT_MODEL == FaultModel::Crash && !client.rng.chance(50) => {
                ClientRequest::Linearizable(current.op.clone().into())
            }
            _ => ClientRequest::Command(Command { session: current.tag, op: current.op.clone() }.to_bytes()),
        };
        let node = client.node;
        if self.trace.is_on() {
            let text = format!("→ n{} {}", node + 1, Requests::describe(&current.op, current.tag));
            self.trace_elsewhere(format!("client {c}"), EventKind::Client, text);
        }
        let delay = self.workload.clients[c].delay();
        let caller = ReplyTo::Client { client: c, attempt };
        self.queue.at(self.now + delay, SimEvent::Request { node, caller, request });
        self.queue.at(self.now + patience, SimEvent::GiveUp { client: c, attempt });
    }

    /// Handles an answer. Answers to earlier attempts are ignored.
    pub(crate) fn on_answer(&mut self, c: usize, attempt: u64, node: usize, answer: AttemptResult<Reply>) {
        let client = &mut self.workload.clients[c];
        if client.attempt != attempt {
            return;
        }
        let Some(current) = client.current.as_mut() else { return };
        match answer {
            AttemptResult::Reply(reply) => self.on_reply(c, node, reply),
            AttemptResult::Unreachable => self.try_elsewhere(c, "the node is down"),
            AttemptResult::Broken => {
                current.maybe = true;
                self.try_elsewhere(c, "the connection broke");
            }
            AttemptResult::Rejected(rejection) => {
                current.maybe |= !rejection.never_executed;
                // The client may switch away from the leader again below, so a starving client ignores the hint.
                let is_starving =
                    !client.served && self.progress.calm.is_some_and(|calm| self.now > calm + SERVED_BOUND);
                if let Some(leader) = rejection.leader.map(|leader| leader.prev().0 as usize)
                    && !is_starving
                    && self.plan.endpoints.contains(&leader)
                {
                    client.node = leader;
                }
                self.try_elsewhere(c, "rejected");
            }
        }
    }

    fn on_reply(&mut self, c: usize, node: usize, reply: Reply) {
        let client = &mut self.workload.clients[c];
        let Some(current) = client.current.as_ref() else { return };
        let writes = !current.reads();
        match reply {
            Ok(response) => {
                if let Response::OpenSession(opened) = &response {
                    client.session = Some(opened.session);
                    client.sequence = 0;
                }
                client.workload.learn(&response);
                let counts = writes || current.consistency == Consistency::Linearizable;
                client.served |= counts && self.progress.calm.is_some_and(|calm| calm <= current.began);
                self.observed.stats.answered += 1;
                self.end(c, Some(node), CallOutcome::Ok(response));
            }
            Err(error) => {
                if error == KvError::SessionExpired {
                    client.session = None;
                }
                if matches!(error, KvError::Compacted | KvError::FutureRevision) {
                    client.workload.forget_revision();
                }
                // The session has executed the command before, but its reply may be gone.
                if error.never_executed() {
                    self.observed.stats.answered += 1;
                    self.end(c, Some(node), CallOutcome::Error(error));
                } else {
                    self.observed.stats.unknown += 1;
                    self.end(c, Some(node), CallOutcome::Unknown(error.to_string()));
                }
            }
        }
    }

    /// The client stops waiting for an attempt, which may still be executed.
    pub(crate) fn on_give_up(&mut self, c: usize, attempt: u64) {
        let client = &mut self.workload.clients[c];
        if client.attempt != attempt {
            return;
        }
        if let Some(current) = client.current.as_mut() {
            current.maybe = true;
            self.try_elsewhere(c, "no answer in time");
        }
    }

    /// Tries another node if this is safe and there is time. Otherwise, the call ends without a reply.
    fn try_elsewhere(&mut self, c: usize, why: &str) {
        let (endpoints, now) = (&self.endpoints(), self.now);
        let client = &mut self.workload.clients[c];
        let Some(current) = client.current.as_ref() else { return };
        let is_unknown = current.maybe && !current.reads();
        let repeats = current.repeatable() && now < current.until;
        client.attempt += 1;
        if repeats {
            if client.rng.chance(700) {
                client.turn_away(endpoints);
            }
            let pause = client.rng.between(1000, 100_000);
            self.queue.at(now + pause, SimEvent::Client(c));
            return;
        }
        client.turn_away(endpoints);
        if is_unknown {
            self.observed.stats.unknown += 1;
            self.end(c, None, CallOutcome::Unknown(why.to_owned()));
        } else {
            self.observed.stats.refused += 1;
            self.end(c, None, CallOutcome::Refused(why.to_owned()));
        }
    }

    fn end(&mut self, c: usize, node: Option<usize>, outcome: CallOutcome) {
        if self.trace.is_on() {
            let text = match &outcome {
                CallOutcome::Ok(response) => format!("done, at revision {}", response.revision()),
                CallOutcome::Error(error) => format!("error: {error}"),
                CallOutcome::Refused(why) => format!("not done: {why}"),
                CallOutcome::Unknown(why) => format!("unknown: {why}"),
            };
            self.trace_elsewhere(format!("client {c}"), EventKind::Client, text);
        }
        if let CallOutcome::Ok(response) = &outcome {
            self.mix(response.revision() as u64 ^ (c as u64) << 48);
        }
        let client = &mut self.workload.clients[c];
        let Some(current) = client.current.take() else { return };
        self.workload.recorder.complete(self.now, current.ticket, node.map(|node| node as u64 + 1), outcome);
        client.attempt += 1;
        let pause = client.rng.below(2 * client.pause) + 1;
        self.queue.at(self.now + pause, SimEvent::Client(c));
    }
}
