//! [`Simple`]: any [`SimpleStateMachine`] as a workload, with clients that make random calls.

use std::collections::BTreeMap;

use bytes::Bytes;
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_core::{Configuration, Encode as _, Index, SimpleStateMachine, State, StateMachine};
use consensusctl_engine::{ApplyResult, apply_slot};

use crate::run::RunReport;
use crate::world::event::{AttemptResult, SimEvent};
use crate::world::node::{ClientRequest, ReplyTo};
use crate::world::{RngStream, Workload, WorkloadSetup, World};

/// The longest time that a client waits for an answer, in microseconds: enough for a cluster with slow disks.
const LONGEST_CALL: u64 = 6_000_000;

/// A state machine that the simulator can run: it says which requests its clients make.
///
/// The run fails if replicas reach different states, as they do if the state machine is not deterministic or its
/// encoding is incomplete; if it panics; or if a reply is not one that a single copy could have given during the call.
pub trait SimulatedMachine: SimpleStateMachine {
    /// A random command.
    fn draw_command(rng: &mut Rng) -> Self::Command;

    /// A random query.
    fn draw_query(rng: &mut Rng) -> Self::Query;
}

pub(crate) struct Simple<M: SimulatedMachine> {
    clients: Vec<SimpleClient<M>>,
    pause: u64,
    /// The calls that have been answered, as `(call, last committed slot at the time of the answer, encoded reply)`.
    answered: Vec<(SimpleCall<M>, Index, Bytes)>,
}

struct SimpleClient<M: SimulatedMachine> {
    rng: Rng,
    attempt: u64,
    call: Option<SimpleCall<M>>,
    served: bool,
}

struct SimpleCall<M: SimulatedMachine> {
    request: SimpleRequest<M>,
    /// The last slot that was committed when the call began.
    after: Index,
    began: u64,
}

enum SimpleRequest<M: SimulatedMachine> {
    Ordered(Bytes),
    Read(M::Query),
}

impl<M: SimulatedMachine> Workload for Simple<M> {
    type Machine = M;
    type Task = ();

    fn new(setup: &WorkloadSetup<'_>) -> Self {
        let client = |number| {
            let rng = Rng::new(setup.options.variant_seed(), RngStream::Clients as u64 + number as u64);
            SimpleClient { rng, attempt: 0, call: None, served: false }
        };
        Self {
            clients: (0..setup.options.clients).map(client).collect(),
            pause: setup.pause,
            answered: Vec::new(),
        }
    }

    /// Starts a client's next call. A call has one attempt, at a random node.
    fn on_client<P: Simulated>(world: &mut World<P, Self>, client: usize) {
        if world.progress.quiet.is_some() {
            return;
        }
        let endpoints = world.endpoints();
        let after = world.observed.agreement.last();
        let now = world.now;
        let SimpleClient { rng, attempt, call, .. } = &mut world.workload.clients[client];
        let (noted, request) = if rng.chance(700) {
            let bytes = M::encode_command(&M::draw_command(rng));
            (SimpleRequest::Ordered(bytes.clone()), ClientRequest::Command(bytes))
        } else {
            (
                SimpleRequest::Read(M::draw_query(&mut rng.clone())),
                ClientRequest::Linearizable(M::draw_query(rng)),
            )
        };
        *call = Some(SimpleCall { request: noted, after, began: now });
        let node = *rng.pick(&endpoints);
        let caller = ReplyTo::Client { client, attempt: *attempt };
        world.queue.at(now + rng.between(50, 400), SimEvent::request(node, caller, request));
        world
            .queue
            .at(now + rng.between(150_000, LONGEST_CALL), SimEvent::GiveUp { client, attempt: *attempt });
        world.observed.stats.operations += 1;
        // Only the machine knows which of its calls are writes, so all calls count.
        world.on_write_began(client);
    }

    fn on_give_up<P: Simulated>(world: &mut World<P, Self>, client: usize, attempt: u64) {
        world.end_call(client, attempt, None);
    }

    fn on_answer<P: Simulated>(
        world: &mut World<P, Self>,
        caller: ReplyTo,
        _: usize,
        answer: AttemptResult<<M as StateMachine>::Reply>,
    ) -> CheckResult {
        if let ReplyTo::Client { client, attempt } = caller {
            world.end_call(
                client,
                attempt,
                if let AttemptResult::Reply(reply) = answer { Some(reply.to_bytes()) } else { None },
            );
        }
        Ok(())
    }

    fn delay(&mut self, caller: ReplyTo) -> u64 {
        if let ReplyTo::Client { client, .. } = caller {
            self.clients[client].rng.between(50, 400)
        } else {
            0
        }
    }

    fn is_served(&self, client: usize) -> bool {
        self.clients[client].served
    }

    /// Checks all replies by replaying the committed slots on one copy of the state machine.
    ///
    /// A command's reply must come from a slot that was committed during the call, and each execution can account for
    /// only one call. A query's reply must match a state that existed during the call.
    fn judge<P: Simulated>(world: &World<P, Self>, _: &mut RunReport) -> CheckResult {
        let mut state = State::new(M::default(), &Configuration::default(), P::FAULT_MODEL);
        let mut states = vec![M::default()];
        let mut executions = BTreeMap::<_, Vec<Index>>::new();
        for slot in world.observed.agreement.order() {
            for (proposal, (_, result)) in
                slot.proposals.iter().zip(apply_slot(&mut state, slot, P::FAULT_MODEL, &mut ()))
            {
                if !matches!(result, ApplyResult::Before(_))
                    && let consensusctl_core::Outcome::Answered(reply) = result.into_outcome()
                {
                    executions.entry((proposal.command.clone(), reply)).or_default().push(slot.index);
                }
            }
            states.push(state.machine.clone());
        }
        // The calls are in the order of their ends, so each can take the first execution that fits.
        for (SimpleCall { request, after, began }, until, reply) in &world.workload.answered {
            let (is_explained, what) = match request {
                SimpleRequest::Ordered(command) => {
                    let slots = executions.entry((command.clone(), reply.clone())).or_default();
                    let first = slots.iter().position(|slot| after < slot && slot <= until);
                    (first.map(|first| slots.remove(first)).is_some(), M::describe_command(command.clone()))
                }
                SimpleRequest::Read(query) => {
                    let mut states = states[after.0 as usize..=until.0 as usize].iter();
                    (
                        states.any(|state| StateMachine::query(state, query).to_bytes() == reply),
                        Some(M::describe_query(query)),
                    )
                }
            };
            if !is_explained {
                let what = what.unwrap_or_default().text;
                let seconds = *began as f64 / 1e6;
                let detail = format!(
                    "no state from slot {after} to {until} gives the reply to {what}, called at {seconds:.3} s"
                );
                return Err(Violation::new("linearizability", detail).at(*after));
            }
        }
        Ok(())
    }
}

impl<P: Simulated, M: SimulatedMachine> World<P, Simple<M>> {
    /// Ends a call, unless it has ended before, and schedules the next one.
    fn end_call(&mut self, number: usize, attempt: u64, reply: Option<Bytes>) {
        let client = &mut self.workload.clients[number];
        let Some(call) = client.call.take_if(|_| client.attempt == attempt) else { return };
        client.attempt += 1;
        self.queue.at(self.now + client.rng.below(2 * self.workload.pause + 1) + 1, SimEvent::Client(number));
        self.on_write_ended(number, call.began, reply.is_some());
        let Some(reply) = reply else {
            self.observed.stats.unknown += 1;
            return;
        };
        self.workload.clients[number].served |= self.progress.calm.is_some_and(|calm| calm <= call.began);
        self.observed.stats.answered += 1;
        self.observed.digest.bytes(&reply);
        self.workload.answered.push((call, self.observed.agreement.last(), reply));
    }
}
