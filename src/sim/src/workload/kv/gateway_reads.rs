//! The gateway's reads of ranges under BFT: the [`ReadAgreement`] of real gateways, with replicas that lie to it.

use std::collections::BTreeSet;

use bytes::Bytes;
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_core::{Encode as _, NodeId};
use consensusctl_kv::{
    Command, Credential, KvError, Op, Payload, RangeRequest, Read, ReadAgreement, ReadStep, ReadSummary,
    Reply, Response,
};

use super::Kv;
use crate::world::World;
use crate::world::event::{AttemptResult, SimEvent};
use crate::world::node::{ClientRequest, ReplyTo};
use crate::world::voting_clients::ProcessKind;

/// A range read that the BFT gateway makes for a client, by asking the voters directly and comparing their answers.
#[derive(Debug)]
pub(super) struct GatewayRead {
    range: RangeRequest,
    /// What is needed to retry the read through consensus if the voters' answers disagree.
    ///
    /// The fields are the encoded command, the node at which the call starts, and the call's deadline.
    fallback: (Bytes, usize, u64),
    /// The comparison of the voters' answers, and the ids of these voters; `None` until the gateway has learned the
    /// revision to read at.
    agreement: Option<(ReadAgreement, Vec<NodeId>)>,
    tally: Tally,
}

/// The simulator's own count of the voters' answers to one read.
#[derive(Debug, Default)]
struct Tally {
    /// The size in bytes that the gateway may request before any voter has announced a size.
    small: usize,
    /// Each answer without its revision, and the position of the voter that gave the answer.
    answers: Vec<(Reply, usize)>,
}

impl Tally {
    /// Checks that f + 1 of the `voters` have given the result or the size on which `step` relies.
    fn check(&self, step: &ReadStep, voters: usize) -> CheckResult {
        let is_backed = |fits: &dyn Fn(&Reply) -> bool| {
            let backers = self.answers.iter().filter(|(reply, _)| fits(reply)).map(|(_, voter)| voter);
            3 * backers.collect::<BTreeSet<_>>().len() >= voters
        };
        let is_justified = match step {
            ReadStep::Order => true,
            ReadStep::Ask(_, limit) => *limit == self.small || is_backed(&|it| it.to_bytes().len() == *limit),
            ReadStep::Done(Err(error)) if *error != KvError::ResultTooLarge => false,
            ReadStep::Done(reply) => {
                let accepted = without_revision(reply.clone());
                is_backed(&|it| *it == accepted)
            }
        };
        if is_justified {
            return Ok(());
        }
        let detail = format!("the answers of {voters} voters to a read do not justify {step:?}");
        Err(Violation::new("ranges-rest-on-a-quorum", detail))
    }
}

fn without_revision(mut reply: Reply) -> Reply {
    if let Ok(Response::Range(range)) = &mut reply {
        range.revision = 0;
    }
    reply
}

impl<P: Simulated> World<P, Kv> {
    /// Returns the command that the gateway sends through consensus for client `c`.
    ///
    /// For a range read, this is a barrier: a read of only the current revision, after which the gateway fetches the
    /// range from the voters. Any other `command` is returned unchanged.
    pub(super) fn begin_read(
        &mut self,
        c: usize,
        (credential, command): (&Credential, Command),
        node: usize,
        deadline: u64,
    ) -> Command {
        let Some(range) = ReadAgreement::range_of(&command).cloned() else { return command };
        let fallback = (Payload::Client(credential.clone(), command).to_bytes(), node, deadline);
        self.workload.clients[c].reading =
            Some(GatewayRead { range, fallback, agreement: None, tally: Tally::default() });
        Command { session: None, op: Op::Range(RangeRequest::only_revision()) }
    }

    /// Handles the answer to client `c`'s command. During a range read through the gateway, the answer holds only the
    /// current revision, and the gateway goes on to ask the voters for the range.
    pub(super) fn on_reply(&mut self, c: usize, attempt: u64, answer: AttemptResult<Reply>) {
        let members = self.clients.members_of_gateway();
        let client = &mut self.workload.clients[c];
        let reading = client.reading.as_mut().filter(|_| client.attempt == attempt);
        let (Some(read), AttemptResult::Reply(reply)) = (reading, &answer) else {
            return self.on_answer(c, attempt, Some(answer));
        };
        let (Ok(barrier), Some((members, votes))) = (reply, members) else {
            return self.continue_read(c, ReadStep::Order);
        };
        let mut order: Vec<_> = (0..members.len()).collect();
        order.rotate_left(client.rng.below(members.len() as u64) as usize);
        let small = *client.rng.pick(&[0, 100, ReadSummary::MAX_WHOLE_BYTES]);
        let (agreement, step) =
            ReadAgreement::start(read.range.clone(), barrier.revision(), &order, votes, small);
        read.tally.small = small;
        read.agreement = Some((agreement, members));
        self.continue_read(c, step);
    }

    /// Handles voter `n`'s answer to the gateway's range read. The answer of a Byzantine voter may be falsified first.
    pub(super) fn on_summary(
        &mut self,
        (c, attempt): (usize, u64),
        n: usize,
        limit: usize,
        answer: AttemptResult<Reply>,
    ) -> CheckResult {
        let node = &self.nodes[n];
        let client = &mut self.workload.clients[c];
        let reading = client.reading.as_mut().filter(|_| client.attempt == attempt);
        let Some(GatewayRead { agreement: Some((agreement, voters)), tally, .. }) = reading else {
            return Ok(());
        };
        let Some(position) = voters.iter().position(|id| *id == node.id) else { return Ok(()) };
        let mut reply = if let AttemptResult::Reply(reply) = answer { Some(reply) } else { None };
        if node.is_lying() {
            // The same lie for the same question, so adversaries collude.
            let mut rng = Rng::new(self.plan.options.seed, attempt ^ (limit as u64) << 32);
            reply = reply.and_then(|truth| lie(truth, &mut rng));
        }
        tally.answers.extend(reply.clone().map(|reply| (without_revision(reply), position)));
        let is_late = client.rng.chance(200);
        let step = agreement.on_answer(position, limit, reply.map(|reply| ReadSummary::of(reply, limit)));
        let late = (is_late && matches!(step, ReadStep::Ask(..))).then(|| agreement.on_late());
        late.iter().chain([&step]).try_for_each(|step| tally.check(step, voters.len()))?;
        for step in [Some(step), late].into_iter().flatten() {
            self.continue_read(c, step);
        }
        Ok(())
    }

    fn continue_read(&mut self, c: usize, step: ReadStep) {
        let client = &mut self.workload.clients[c];
        let attempt = client.attempt;
        let user = client.user;
        match step {
            ReadStep::Ask(asked, limit) => {
                let Some((agreement, voters)) = client.reading.as_ref().and_then(|it| it.agreement.clone())
                else {
                    return;
                };
                for node in asked.into_iter().map(|position| voters[position].position()) {
                    let read = Read {
                        credential: self.credential(node, user, None),
                        op: Op::Range(agreement.request().clone()),
                    };
                    let caller = ReplyTo::Summary { client: c, attempt, limit };
                    let request = ClientRequest::Linearizable(read);
                    let at = self.now + self.workload.clients[c].delay();
                    self.queue.at(at, SimEvent::request(node, caller, request));
                }
            }
            ReadStep::Done(reply) => self.on_answer(c, attempt, Some(AttemptResult::Reply(reply))),
            ReadStep::Order => {
                let Some(GatewayRead { fallback: (command, node, deadline), .. }) = client.reading.take()
                else {
                    return;
                };
                let caller = ReplyTo::Client { client: c, attempt };
                self.call_replicas((ProcessKind::Gateway, node), caller, (command, true), deadline);
            }
        }
    }
}

/// Randomly falsifies a reply, as a Byzantine replica would. The reply may also stay unchanged.
fn lie(mut reply: Reply, rng: &mut Rng) -> Option<Reply> {
    match (rng.below(10), &mut reply) {
        (0, _) => return None,
        (1, _) => reply = Err(KvError::ResultTooLarge),
        (2, Ok(Response::Range(range))) => range.count += 1,
        (3, Ok(Response::Range(range))) => range.more ^= true,
        (4, Ok(Response::Range(range))) => drop(range.kvs.pop()),
        (5, Ok(Response::Range(range))) => range.kvs.iter_mut().for_each(|kv| kv.version += 1),
        _ => {}
    }
    Some(reply)
}
