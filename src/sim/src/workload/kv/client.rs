//! The clients. Each has one call at a time, and retries it as the client library does: by [`Attempts`].

use std::collections::BTreeMap;
use std::time::Duration;

use consensusctl_check::{CallOutcome, Consistency, Invocation, Ticket};
use consensusctl_core::simulation::{Rng, Simulated, Violation};
use consensusctl_core::{Encode as _, NodeId, Rejection, Time};
use consensusctl_kv::{
    AfterFailure, AttemptFailure, Attempts, Command, Generator, KvError, LeaseOp, Maintenance, Op, Payload,
    ROOT, Reply, Response, Retry, SequenceNumbers, SessionTag, next_endpoint,
};
use consensusctl_scenario::{MIN_BOUND_CLIENT_INTERVAL, Writer};
use consensusctl_telemetry::{ClientFact, Place};

use super::Kv;
use super::behaviour::Behaviour;
use super::gateway_reads::GatewayRead;
use super::requests::Requests;
use super::settings::WorkloadSettings;
use crate::world::event::{AttemptResult, SimEvent};
use crate::world::node::ReplyTo;
use crate::world::voting_clients::{CLIENT, ProcessKind};
use crate::world::{RngStream, World};

/// A client session: its id, and the sequence numbers of its commands.
pub(super) type KnownSession = (u64, SequenceNumbers);

#[derive(Debug)]
pub(super) struct KvClient {
    pub(super) rng: Rng,
    pub(super) requests: Requests,
    pub(super) behaviour: Behaviour,
    pub(super) user: &'static str,
    /// Which of the sessions the client uses, if any.
    pub(super) session: Option<usize>,
    /// The kind of process, such as a gateway, that collects a quorum of replies for this client under BFT; `None` if
    /// the client trusts a single node.
    process: Option<ProcessKind>,
    /// The mean time between an answer and the next call, in microseconds.
    pause: u64,
    /// Whether the client knows which node has which id, so that it can turn to the leader.
    follows_hints: bool,
    /// The node that the client tries first.
    node: usize,
    pub(super) attempt: u64,
    /// The state of the range read that the gateway makes for the current attempt; `None` if the request goes through
    /// consensus instead.
    pub(super) reading: Option<GatewayRead>,
    current: Option<PendingCall>,
    /// Whether the store has answered a command that the client began after the faults had ended.
    pub(super) served: bool,
}

/// A call in progress.
#[derive(Debug)]
struct PendingCall {
    /// The call's place in the history.
    ticket: Option<Ticket>,
    command: Command,
    consistency: Consistency,
    began: u64,
    attempts: Attempts,
    /// Whether an attempt has ended without showing whether the store has executed the command.
    is_in_doubt: bool,
}

impl PendingCall {
    /// Returns a violation if the `decision` after `failure` may execute a write twice, or denies a possible effect.
    fn judge(&self, failure: AttemptFailure, decision: AfterFailure) -> Option<Violation> {
        let Command { session, op } = &self.command;
        let is_harmless =
            op.is_read_only() || matches!(op, Op::OpenSession | Op::Lease(LeaseOp::KeepAlive(_)));
        let is_safe = match (decision, failure) {
            _ if is_harmless || !self.is_in_doubt => true,
            (AfterFailure::Unknown, _) => true,
            (AfterFailure::Again(_), _) => session.is_some(),
            // With these errors, the store does not repeat its reply to an earlier attempt.
            (AfterFailure::Refused, AttemptFailure::Final(error)) => !error.is_some_and(|error| {
                error.is_denial() || matches!(error, KvError::SessionExpired | KvError::SessionReplyLost)
            }),
            (AfterFailure::Refused, _) => false,
        };
        let describe = || format!("`{op}` may have been executed, but {failure:?} leads to {decision:?}");
        (!is_safe).then(|| Violation::new("retries-are-safe", describe()))
    }
}

/// Whether the history records this operation. Only the operations on keys and sessions are recorded.
pub(super) fn is_recorded(op: &Op) -> bool {
    !matches!(op, Op::Lease(_) | Op::Alarm(_) | Op::Auth(_) | Op::Configure(_) | Op::PinSnapshot)
}

fn time(micros: u64) -> Time {
    Time::from_origin(Duration::from_micros(micros))
}

fn micros(time: Time) -> u64 {
    time.since_origin().as_micros() as u64
}

impl KvClient {
    /// Creates client `number` of `clients`, whose calls are `pause` microseconds apart on average.
    pub(super) fn new(
        (number, clients): (usize, usize),
        mut rng: Rng,
        pause: u64,
        (endpoints, is_bft): (&[usize], bool),
        settings: &WorkloadSettings,
    ) -> Self {
        let user = if number == 0 { 0 } else { 1 + (number - 1) % Generator::USERS.len() };
        let processes = [
            None,
            None,
            None,
            Some(ProcessKind::Gateway),
            Some(ProcessKind::Gateway),
            Some(ProcessKind::Command),
        ];
        let is_steady = settings.steady_mix.is_some();
        let process = rng.pick(&processes).filter(|_| is_bft && !is_steady);
        let has_session = is_steady || rng.chance(600) && process.is_none();
        Self {
            process,
            behaviour: if is_steady { Behaviour::Steady } else { Behaviour::Erratic },
            requests: Requests::new(number, clients, settings, &mut rng),
            user: user.checked_sub(1).map_or(ROOT, |user| Generator::USERS[user]),
            session: has_session.then_some(if settings.shares_sessions { user } else { number }),
            pause,
            follows_hints: rng.chance(500),
            node: *rng.pick(endpoints),
            attempt: 0,
            reading: None,
            current: None,
            served: false,
            rng,
        }
    }

    /// Generates the client's next request.
    ///
    /// If the client uses a session that is not in `open`, the request opens a session.
    pub(super) fn next_request(&mut self, open: &BTreeMap<usize, KnownSession>) -> (Op, Consistency) {
        if self.session.is_some_and(|session| !open.contains_key(&session)) {
            return (Op::OpenSession, Consistency::Linearizable);
        }
        if let Some(put) = self.behaviour.next_put() {
            return (put, Consistency::Linearizable);
        }
        self.requests.next(&mut self.rng)
    }

    /// Whether this operation may change keys, and counts as a write in a scenario.
    fn counts_as_write(&self, op: &Op) -> bool {
        let is_write = matches!(op, Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_)) && !op.is_read_only();
        is_write && !matches!(self.behaviour, Behaviour::Bound)
    }

    /// Draws the network delay of a request or an answer, in microseconds.
    pub(super) fn delay(&mut self) -> u64 {
        self.rng.between(50, 400)
    }
}

impl<P: Simulated> World<P, Kv> {
    /// Starts a scenario's writer, which calls only the node at position `node`.
    pub(super) fn start_writer(&mut self, node: usize, writer: Writer) {
        let client = self.workload.clients.len() as u64;
        self.start_client_at(node, Behaviour::Writer { writer, client, attempted: 0, acknowledged: 0 }, 1);
    }

    /// Binds a writer and a linearizable reader to each honest node, as a scenario on a real cluster does. A scenario
    /// about performance has only the load that it names.
    pub(super) fn bind_clients(&mut self) {
        if self.plan.options.is_realistic() {
            return;
        }
        let nodes = self.endpoints();
        let pause = self.workload.clients[0].pause * nodes.len() as u64;
        let pause = pause.max(MIN_BOUND_CLIENT_INTERVAL.as_micros() as u64);
        for node in nodes {
            for writes in [true, false] {
                self.start_client_at(node, Behaviour::Bound, pause).requests.restrict(writes);
            }
        }
    }

    /// Starts a client without a session at the node with position `node`.
    fn start_client_at(&mut self, node: usize, behaviour: Behaviour, pause: u64) -> &mut KvClient {
        let c = self.workload.clients.len();
        let rng = Rng::new(self.plan.options.variant_seed(), RngStream::Clients as u64 + c as u64);
        let ordinary = KvClient::new((c, c + 1), rng, pause, (&[node], false), &self.workload.settings);
        self.workload.clients.push(KvClient { behaviour, session: None, ..ordinary });
        self.queue.immediately(SimEvent::Client(c));
        &mut self.workload.clients[c]
    }

    /// Starts the client's next call, or the next attempt of the current one.
    pub(super) fn on_client(&mut self, c: usize) {
        if self.workload.clients[c].current.is_some() {
            self.observed.stats.retries += 1;
        } else if self.progress.quiet.is_none() {
            self.begin_call(c);
        }
        self.attempt(c);
    }

    fn begin_call(&mut self, c: usize) {
        let is_slow = self.progress.calm.is_some() && self.has_slow_hosts();
        let client = &mut self.workload.clients[c];
        let (op, consistency) = client.next_request(&self.workload.sessions);
        let session = client.session.and_then(|session| self.workload.sessions.get_mut(&session));
        let mut tag = None;
        if let Some((session, numbers)) = session.filter(|_| !op.is_read_only()) {
            let Some(numbers) = numbers.allocate(1) else {
                client.requests.put_back(op);
                return self.queue.at(self.now + client.rng.between(1, 20_000), SimEvent::Client(c));
            };
            tag = Some(SessionTag { session: *session, sequence: numbers.start });
        }
        if let Some((position, tag)) = client.session.zip(tag)
            && let Some(previous) = self.workload.newest_tags.insert(position, tag)
            && previous.session == tag.session
            && previous.sequence >= tag.sequence
        {
            let detail = format!("a new write gets {tag:?}, but an earlier write had {previous:?}");
            self.workload.unsafe_retry.get_or_insert(Violation::new("retries-are-safe", detail));
        }
        let retry = Retry::of(&op, tag.is_some());
        let (first, whole) = client.behaviour.timeouts(is_slow, &mut client.rng);
        let attempts = Attempts::new(retry, time(self.now + whole), Duration::from_micros(first));
        let call = || Invocation { client: c as u64, session: tag, op: op.clone(), consistency };
        let ticket = is_recorded(&op).then(|| self.workload.recorder.invoke(self.now, call()));
        let is_measured = client.counts_as_write(&op);
        let command = Command { session: tag, op };
        client.current =
            Some(PendingCall { ticket, command, consistency, began: self.now, attempts, is_in_doubt: false });
        self.observed.stats.operations += 1;
        if is_measured {
            self.on_write_began(c);
        }
    }

    fn attempt(&mut self, c: usize) {
        let client = &mut self.workload.clients[c];
        let Some(current) = &client.current else { return };
        let command = current.command.clone();
        let consistency = current.consistency;
        let times_out = micros(current.attempts.times_out(time(self.now)));
        client.attempt += 1;
        client.reading = None;
        let node = client.node;
        let attempt = client.attempt;
        let user = client.user;
        let delay = client.delay();
        // A few reads are sent as commands, as some clients do.
        let is_ordered = client.rng.chance(50);
        let mut abuse = client.rng.chance(100).then(|| Rng::new(client.rng.any(), 0));
        let to = self.nodes[node].id;
        self.trace_elsewhere(Place::Client(c as u64), || ClientFact::Called {
            to,
            summary: Requests::describe(&command.op, command.session),
        });
        let caller = ReplyTo::Client { client: c, attempt };
        if let Some(process) = self.workload.clients[c].process {
            let credential = self.credential_for(CLIENT, node, user, abuse.as_mut());
            let reads = command.op.is_read_only();
            let deadline = times_out.saturating_sub(1000);
            let is_plain = process == ProcessKind::Gateway && abuse.is_none();
            let command =
                if is_plain { self.begin_read(c, (&credential, command), node, deadline) } else { command };
            let call = (Payload::Client(credential, command).to_bytes(), reads);
            // A client with a key can also have the members' own commands ordered.
            if let Some(rng) = abuse.as_mut().filter(|_| process == ProcessKind::Gateway) {
                let vote = rng
                    .pick(&[Maintenance::Quota(0), Maintenance::Compact(2), Maintenance::Time(1 << 40)])
                    .clone();
                let call = (Payload::Maintenance(vote).to_bytes(), false);
                self.call_replicas((process, node), ReplyTo::Nobody, call, times_out);
            }
            // The call ends by its deadline, so that its own error arrives before the client gives up.
            self.call_replicas((process, node), caller, call, deadline);
        } else {
            let credential = self.credential(node, user, abuse.as_mut());
            let request = Self::request_for(credential, command, (!is_ordered).then_some(consistency));
            self.queue.at(self.now + delay, SimEvent::request(node, caller, request));
        }
        self.queue.at(times_out, SimEvent::GiveUp { client: c, attempt });
    }

    /// Handles an answer, or `None` if there was none in time. Answers to earlier attempts are ignored.
    pub(super) fn on_answer(&mut self, c: usize, attempt: u64, answer: Option<AttemptResult<Reply>>) {
        let now = self.now;
        let endpoints = match &self.workload.clients[c] {
            client if client.behaviour.keeps_its_node() => vec![client.node],
            _ => self.endpoints(),
        };
        let client = &mut self.workload.clients[c];
        let Some(current) = client.current.as_mut().filter(|_| client.attempt == attempt) else { return };
        client.attempt += 1;
        // A scenario may ask for clients that rarely write, or never.
        let shows_progress =
            !current.command.op.is_read_only() || matches!(client.behaviour, Behaviour::Steady);
        let is_calm = self.progress.calm.is_some_and(|calm| calm <= current.began);
        client.served |= shows_progress && is_calm && matches!(answer, Some(AttemptResult::Reply(_)));
        current.is_in_doubt |= matches!(
            answer,
            None | Some(
                AttemptResult::Broken | AttemptResult::Rejected(Rejection { never_executed: false, .. })
            )
        );
        let (failure, why, leader) = match answer {
            Some(AttemptResult::Reply(Ok(response))) => return self.end(c, CallOutcome::Ok(response)),
            Some(AttemptResult::Reply(Err(error))) => {
                (AttemptFailure::Final(Some(error)), error.to_string(), None)
            }
            Some(AttemptResult::Rejected(Rejection { reason, never_executed, leader })) => {
                let failure = AttemptFailure::rejected(reason, never_executed);
                (failure, reason.to_string(), leader.filter(|_| client.follows_hints))
            }
            Some(AttemptResult::Unreachable) => {
                (AttemptFailure::NotConnected, "the node is down".to_owned(), None)
            }
            Some(AttemptResult::Broken) => (AttemptFailure::Unknown, "the connection broke".to_owned(), None),
            None => (AttemptFailure::TimedOut, "no answer in time".to_owned(), None),
        };
        if failure == AttemptFailure::Final(Some(KvError::SessionExpired)) {
            let expired = current.command.session.map(|tag| tag.session);
            self.workload.sessions.retain(|_, (id, _)| Some(*id) != expired);
        }
        if !matches!(failure, AttemptFailure::Final(_)) && !endpoints.is_empty() {
            let position = |node| endpoints.iter().position(|endpoint| *endpoint == node);
            let leader = leader.and_then(|leader: NodeId| position(leader.position()));
            client.node =
                endpoints[next_endpoint(position(client.node).unwrap_or(0), leader, endpoints.len())];
        }
        let decision = current.attempts.on_failure(time(now), failure, endpoints.len().max(1));
        if let Some(violation) = current.judge(failure, decision) {
            self.workload.unsafe_retry.get_or_insert(violation);
        }
        match (decision, failure) {
            (AfterFailure::Again(at), _) => self.queue.at(micros(at), SimEvent::Client(c)),
            (AfterFailure::Unknown, _) => self.end(c, CallOutcome::Unknown(why)),
            (AfterFailure::Refused, AttemptFailure::Final(Some(error))) => {
                self.end(c, super::outcome_of(Err(error)));
            }
            (AfterFailure::Refused, _) => self.end(c, CallOutcome::Refused(why)),
        }
    }

    fn end(&mut self, c: usize, outcome: CallOutcome) {
        let stats = &mut self.observed.stats;
        *match outcome {
            CallOutcome::Ok(_) | CallOutcome::Error(_) => &mut stats.answered,
            CallOutcome::Refused(_) => &mut stats.refused,
            CallOutcome::Unknown(_) => &mut stats.unknown,
        } += 1;
        self.trace_elsewhere(Place::Client(c as u64), || match &outcome {
            CallOutcome::Ok(response) => ClientFact::Succeeded { revision: response.revision() },
            CallOutcome::Error(error) => ClientFact::Failed { error: error.to_string() },
            CallOutcome::Refused(reason) => ClientFact::NotExecuted { reason: reason.clone() },
            CallOutcome::Unknown(reason) => ClientFact::OutcomeUnknown { reason: reason.clone() },
        });
        if let CallOutcome::Ok(response) = &outcome {
            self.mix(response.revision() as u64 ^ (c as u64) << 48);
            self.workload.clients[c].requests.learn(response);
        }
        let Some(current) = self.workload.clients[c].current.take() else { return };
        let has_succeeded = matches!(outcome, CallOutcome::Ok(_));
        if self.workload.clients[c].counts_as_write(&current.command.op) {
            self.on_write_ended(c, current.began, has_succeeded);
        }
        let Kv { clients, sessions, settings, recorder, .. } = &mut self.workload;
        let client = &mut clients[c];
        if let (CallOutcome::Ok(Response::OpenSession(opened)), Some(session)) = (&outcome, client.session) {
            sessions
                .entry(session)
                .or_insert((opened.session, SequenceNumbers::new(settings.store.session_window)));
        }
        if let Some(tag) = current.command.session {
            let own = sessions.values_mut().filter(|(id, _)| *id == tag.session);
            own.for_each(|(_, numbers)| numbers.release(tag.sequence));
        }
        if let Some(ticket) = current.ticket {
            let is_answered = matches!(outcome, CallOutcome::Ok(_) | CallOutcome::Error(_));
            // A client that counts votes calls all replicas.
            let has_node = client.process.is_none() && (is_answered || client.behaviour.keeps_its_node());
            recorder.complete(
                self.now,
                ticket,
                has_node.then_some(NodeId::from_position(client.node)),
                outcome,
            );
        }
        let drawn = if settings.is_bursty {
            client.pause - self.now % client.pause
        } else {
            client.rng.below(2 * client.pause) + 1
        };
        if let Some(pause) = client.behaviour.end_call(has_succeeded, self.now - current.began, drawn) {
            self.queue.at(self.now + pause, SimEvent::Client(c));
        } else if client.behaviour.is_exhausted() {
            self.on_writer_exhausted();
        }
    }
}
