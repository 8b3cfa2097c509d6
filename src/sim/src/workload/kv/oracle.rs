//! Judges all answers by the [`Model`], a second implementation of the store's rules.
//!
//! The checker replays a history with the store itself, so it accepts an answer that all replicas got wrong. This oracle
//! follows the order that the nodes agreed on. It sees the answer to every command, including errors and retries, what
//! each caller was told, and each read at the index at which it was served.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{Discriminant, discriminant};

use bytes::Bytes;
use consensusctl_check::Witness;
use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_core::{
    Committed, Configuration, Decode as _, FaultModel, Index, Proposal, ReadId, RequestId, State, Ticket,
};
use consensusctl_engine::apply_slot;
use consensusctl_kv::{
    Credential, LeaseOp, LeaseResponse, LeaseResult, Maintenance, Model, Op, Payload, RangeRequest,
    RangeResponse, Read, Reply, Response, Store,
};

use super::Kv;
use super::leases::ExpiryVotes;
use super::restores::FormerCluster;
use super::watches::eavesdroppers::OpenSights;
use super::watches::watchers::Expected;
use crate::invariants::difference::first_difference;
use crate::invariants::reference::check_digests;
use crate::world::event::AttemptResult;
use crate::world::node::ClientRequest;
use crate::world::{CLUSTER_ID, World};

/// For how many votes of each kind a run checks that the digest covers the vote.
const HASHED_VOTES: usize = 3;

/// A record of the commands and reads that simulated clients sent to honest nodes, with the answers that they got.
#[derive(Debug, Default)]
pub(super) struct Answers {
    commands: BTreeMap<RequestId, (Bytes, Option<AttemptResult<Reply>>)>,
    /// The unanswered reads, keyed by node position and read id.
    ///
    /// Each read is paired with the lowest log index at which it may be served. When the read is served, that index is
    /// replaced by the actual one.
    waiting: BTreeMap<(usize, ReadId), (Read, Index)>,
    reads: BTreeMap<Index, Vec<(Read, Reply)>>,
    /// The default quota and the vote of each member without a configured quota, by the index of the member's state.
    quota_choices: BTreeMap<Index, Vec<(u64, u64)>>,
    /// The reads in pages and their whole results, by the store's revision at their first page.
    listings: BTreeMap<i64, Vec<(RangeRequest, Reply)>>,
}

impl Answers {
    /// Notes the whole result of a read whose first page was served at `revision`.
    pub(super) fn listed(&mut self, revision: i64, request: RangeRequest, response: RangeResponse) {
        self.listings.entry(revision).or_default().push((request, Ok(Response::Range(response))));
    }

    /// Notes that a member whose default quota is `default` has voted for `chosen`, with its state at index `applied`.
    pub(super) fn chose_quota(&mut self, applied: Index, default: u64, chosen: u64) {
        self.quota_choices.entry(applied).or_default().push((default, chosen));
    }

    /// Notes a request to a node. `committed` is the last slot that any node has committed.
    pub(super) fn asked(
        &mut self,
        node: usize,
        ticket: Ticket,
        request: &ClientRequest<Store>,
        committed: Index,
    ) -> CheckResult {
        match (ticket, request) {
            (Ticket::Command(id), ClientRequest::Command(command)) => {
                if self.commands.insert(id, (command.clone(), None)).is_some() {
                    let detail = format!("node {} uses incarnation {} again", id.origin, id.incarnation);
                    return Err(Violation::new("request-ids-once", detail));
                }
            }
            (Ticket::Read(id), ClientRequest::Linearizable(read)) => {
                self.waiting.insert((node, id), (read.clone(), committed));
            }
            (Ticket::Read(id), ClientRequest::Serializable(read)) => {
                self.waiting.insert((node, id), (read.clone(), Index::ZERO));
            }
            _ => unreachable!("a request has a ticket of its kind"),
        }
        Ok(())
    }

    /// Records that a read is served from the state at index `applied`, and checks that this state is recent enough.
    pub(super) fn served(&mut self, node: usize, id: ReadId, applied: Index) -> CheckResult {
        let Some((_, index)) = self.waiting.get_mut(&(node, id)) else { return Ok(()) };
        let committed = std::mem::replace(index, applied);
        if applied >= committed {
            return Ok(());
        }
        let detail =
            format!("a read is served at index {applied}, though {committed} was committed when it arrived");
        Err(Violation::new("read-points-are-fresh", detail).at(applied))
    }

    pub(super) fn answered(&mut self, node: usize, ticket: Ticket, answer: &AttemptResult<Reply>) {
        match ticket {
            Ticket::Command(id) => {
                self.commands.entry(id).and_modify(|(_, told)| *told = Some(answer.clone()));
            }
            Ticket::Read(id) => {
                if let (Some((read, index)), AttemptResult::Reply(reply)) =
                    (self.waiting.remove(&(node, id)), answer)
                {
                    self.reads.entry(index).or_default().push((read, reply.clone()));
                }
            }
        }
    }

    /// Checks that the caller of an executed command got the right reply or none, and was never told that the command
    /// had no effect.
    fn judge_caller(&self, proposal: &Proposal, payload: &Payload, reply: &Reply) -> CheckResult {
        let what = match self.commands.get(&proposal.id) {
            Some((command, _)) if *command != proposal.command => "has the id of another command".to_owned(),
            Some((_, Some(AttemptResult::Reply(told)))) if told != reply => {
                format!("has another reply than its caller got: {}", first_difference(told, reply))
            }
            Some((_, Some(AttemptResult::Rejected(rejection)))) if rejection.never_executed => {
                format!("is executed, but its caller was told that it would not be: {rejection}")
            }
            _ => return Ok(()),
        };
        Err(Violation::new(
            "answers-reach-their-callers",
            format!("`{payload}` of node {} {what}", proposal.id.origin),
        ))
    }
}

/// Checks that the reply `found` equals the model's reply, `expected`.
///
/// If only one of them denies access, the violated invariant is `permissions-hold`. Any other difference violates
/// `answers-are-right`.
fn compare(request: &impl std::fmt::Display, index: Index, found: &Reply, expected: &Reply) -> CheckResult {
    if found == expected {
        return Ok(());
    }
    let is_denial = |reply: &Reply| reply.as_ref().is_err_and(|error| error.is_denial());
    let invariant =
        if is_denial(found) == is_denial(expected) { "answers-are-right" } else { "permissions-hold" };
    let detail =
        format!("in the answer to `{request}` at index {index}, {}", first_difference(found, expected));
    Err(Violation::new(invariant, detail).at(index))
}

/// The kind of the member's vote in `proposal`; `None` if the proposal is no vote on the store as a whole.
fn kind_of_vote(proposal: &Proposal) -> Option<Discriminant<Maintenance>> {
    let vote = Maintenance::in_payload(&proposal.command)?;
    let is_other = matches!(
        vote,
        Maintenance::ExpireLeases(_) | Maintenance::ContinueCompaction | Maintenance::Raise(_)
    );
    (!is_other).then(|| discriminant(&vote))
}

/// Checks that the digest covers the effect of `slot` on `store`, if the slot has one of the first votes of its kind.
///
/// Votes are so rare that a random sample of slots misses them. `checked` has the kind of each vote checked so far.
fn check_digest_of_vote(
    store: &mut State<Store>,
    slot: &Committed,
    checked: &mut Vec<Discriminant<Maintenance>>,
) -> CheckResult {
    let Some(kind) = slot.proposals.iter().find_map(kind_of_vote) else { return Ok(()) };
    if checked.iter().filter(|other| **other == kind).count() >= HASHED_VOTES {
        return Ok(());
    }
    checked.push(kind);
    // The copies of the store inherit its cached hashes.
    let _ = store.digest();
    check_digests(store.clone(), std::slice::from_ref(slot), FaultModel::Crash)
}

/// Replays the agreed slots on the model, to judge the answers.
struct Oracle<'a> {
    model: Model,
    answers: &'a Answers,
    /// The earlier cluster from whose backup the simulated cluster was restored, if any.
    former: Option<&'a FormerCluster>,
    executed: BTreeSet<RequestId>,
    expiry_votes: ExpiryVotes,
    compactions: BTreeSet<i64>,
    witness: Witness,
    /// The revision up to which the reads in pages are judged.
    listed: i64,
}

impl Oracle<'_> {
    /// Judges the reads in pages that began at the model's revision, before a later slot can compact what they read.
    fn judge_listings(&mut self, index: Index) -> CheckResult {
        let revision = self.model.revision();
        if std::mem::replace(&mut self.listed, revision) == revision {
            return Ok(());
        }
        for (request, found) in self.answers.listings.get(&revision).into_iter().flatten() {
            let expected = self.model.whole_range(request).map(Response::Range);
            if *found != expected {
                let detail = format!("in the pages of {request:?}, {}", first_difference(found, &expected));
                return Err(Violation::new("pages-form-one-read", detail).at(index));
            }
        }
        Ok(())
    }

    fn judge_reads(&mut self, index: Index) -> CheckResult {
        self.judge_listings(index)?;
        let mut reads = self.answers.reads.get(&index).into_iter().flatten();
        reads.try_for_each(|(read, reply)| compare(&read.op, index, reply, &self.model.read(read, reply)))
    }

    /// Checks the counters of `store` between two slots, and the quotas that members have chosen in that state.
    fn judge_state(&self, store: &State<Store>) -> CheckResult {
        let index = store.applied;
        let found = (store.machine.applied(), store.revision(), store.compacted(), store.quota());
        let expected = (index, self.model.revision(), self.model.compacted(), self.model.quota());
        if found != expected {
            let detail =
                format!("index, revision, compacted revision and quota are {found:?}, not {expected:?}");
            return Err(Violation::new("counters-are-right", detail).at(index));
        }
        if let Some(what) = self.model.differing_upkeep(store) {
            let detail = format!("the store's {what} differ from those of the model");
            return Err(Violation::new("counters-are-right", detail).at(index));
        }
        for (default, chosen) in self.answers.quota_choices.get(&index).into_iter().flatten() {
            let due = self.model.agreed_quota().unwrap_or(*default);
            if *chosen != due {
                let detail =
                    format!("a member without a configured quota votes for {chosen} bytes, not {due}");
                return Err(Violation::new("votes-follow-settings", detail).at(index));
            }
        }
        Ok(())
    }

    fn judge_slot<P: Simulated>(&mut self, store: &mut State<Store>, slot: &Committed) -> CheckResult {
        slot.configuration.iter().for_each(|members| self.model.reconfigure(members, P::FAULT_MODEL));
        self.model.begin_slot(slot.index);
        for (proposal, (_, result)) in
            slot.proposals.iter().zip(apply_slot(store, slot, P::FAULT_MODEL, &mut ()))
        {
            if let Some(reply) = result.into_reply() {
                self.judge_command(slot.index, proposal, &reply)?;
            } else if !self.may_skip(proposal.id, P::FAULT_MODEL) {
                let detail = format!("request {} is skipped, but was never executed", proposal.id);
                return Err(Violation::new("only-repeats-are-skipped", detail).at(slot.index));
            }
        }
        Ok(())
    }

    /// Whether the request `id` was executed, or is so old that the client table need not know.
    fn may_skip(&self, id: RequestId, fault_model: FaultModel) -> bool {
        if self.executed.contains(&id) {
            return true;
        }
        let (kept_incarnations, kept_requests) = match fault_model {
            FaultModel::Crash => (1, 65_536),
            FaultModel::Byzantine => (32, 1024),
        };
        let of_origin = || self.executed.iter().filter(|other| other.origin == id.origin);
        let incarnations: BTreeSet<u64> =
            of_origin().map(|other| other.incarnation).chain([id.incarnation]).collect();
        let may_have_ended = |other: &RequestId| match fault_model {
            FaultModel::Crash => other.incarnation > id.incarnation,
            FaultModel::Byzantine => other.incarnation >= id.incarnation,
        };
        let is_far_ahead = |other: &RequestId| {
            other.incarnation == id.incarnation && other.counter.saturating_sub(id.counter) >= kept_requests
        };
        of_origin().any(is_far_ahead)
            || incarnations.len() > kept_incarnations && of_origin().any(may_have_ended)
    }

    fn judge_command(&mut self, index: Index, proposal: &Proposal, reply: &Reply) -> CheckResult {
        let origin = proposal.id.origin;
        let is_new = self.executed.insert(proposal.id);
        let Ok(payload) = Payload::from_bytes(proposal.command.clone()) else {
            return compare(&"bytes that are no command", index, reply, &self.model.refuse());
        };
        if !is_new {
            return Err(Violation::new(
                "at-most-once",
                format!("`{payload}` is executed again at index {index}"),
            )
            .at(index));
        }
        let request = std::fmt::from_fn(|f| match &payload {
            Payload::Client(Credential::Delegation(by), _) => write!(f, "{payload}, as {}", by.user()),
            Payload::Client(Credential::Certificate(user), _) => write!(f, "{payload}, as {user}"),
            _ => write!(f, "{payload}"),
        });
        compare(&request, index, reply, &self.model.apply(origin, &payload, reply))?;
        self.answers.judge_caller(proposal, &payload, reply)?;
        self.former.map_or(Ok(()), |former| former.check_reply(reply))?;
        self.compactions.insert(self.model.compacted());
        match (payload, reply) {
            (Payload::Client(_, command), Ok(response)) => match command.op {
                Op::Lease(LeaseOp::KeepAlive(_)) if command.session.is_some() => {} // It may be a retry.
                Op::Lease(LeaseOp::KeepAlive(ids)) => self.expiry_votes.renewed(&ids),
                Op::Lease(_) => {}
                op => {
                    self.witness.executed(op, response);
                    return Ok(());
                }
            },
            (
                Payload::Maintenance(Maintenance::ExpireLeases(votes)),
                Ok(Response::Lease(LeaseResponse { result: LeaseResult::Expired(expired), .. })),
            ) => self.expiry_votes.reported(origin, &votes, expired)?,
            _ => {}
        }
        for change in self.model.last_changes() {
            change
                .prev_kv
                .iter()
                .for_each(|before| self.witness.lease_ended(change.revision(), before.lease));
        }
        Ok(())
    }
}

impl<P: Simulated> World<P, Kv> {
    /// Replays the committed slots, and checks all answers against the reference model. Returns the operation that
    /// created each revision, and the changes that watches should have received.
    pub(super) fn replay(&self) -> CheckResult<(Witness, Expected)> {
        let participants = &self.plan.participants;
        let bootstrap = Configuration::without_addresses(participants.bootstrap());
        let mut oracle = Oracle {
            model: Model::with_config(self.workload.settings.store.clone()),
            answers: &self.workload.answers,
            former: None,
            executed: BTreeSet::new(),
            expiry_votes: ExpiryVotes::new(participants.adversaries().into_iter().collect()),
            compactions: BTreeSet::new(),
            witness: Witness::default(),
            listed: 0,
        };
        self.workload.logins.all().for_each(|(delegation, signer)| oracle.model.learn(delegation, *signer));
        oracle.model.reconfigure(&bootstrap, P::FAULT_MODEL);
        let (mut store, order) = self.first_state();
        let mut measured = -1;
        if store.applied > Index::ZERO {
            let mut former = self.empty_state();
            self.workload
                .former
                .order
                .iter()
                .try_for_each(|slot| oracle.judge_slot::<P>(&mut former, slot))?;
            oracle.model.restore(CLUSTER_ID, store.applied);
            self.workload.former.bump(&mut oracle.model, &store)?;
            oracle.compactions.insert(oracle.model.compacted());
            // Whatever epoch the store has chosen, these are no better than forged ones.
            self.workload.former.logins.iter().for_each(|login| oracle.model.learn(login, [0; 32]));
            oracle.former = Some(&self.workload.former);
        }
        oracle.judge_state(&store)?;
        oracle.judge_reads(store.applied)?;
        let mut sights =
            OpenSights::new(self.workload.programs.iter().flat_map(|it| &it.eavesdropper.sights));
        let mut checked_votes = Vec::new();
        for slot in order {
            // Under BFT, the digest also covers the replies, so every command changes the digest.
            if P::FAULT_MODEL == FaultModel::Crash {
                check_digest_of_vote(&mut store, slot, &mut checked_votes)?;
            }
            oracle.judge_slot::<P>(&mut store, slot)?;
            oracle.judge_state(&store)?;
            oracle.judge_reads(slot.index)?;
            sights.judge(&mut oracle.model, slot.index)?;
            if !store.is_compacting()
                && (store.compacted() > measured || slot.index == self.observed.agreement.last())
            {
                measured = store.compacted();
                let found = (store.bytes(), store.memory());
                let expected = oracle.model.size();
                if found != expected {
                    let detail = format!(
                        "at index {}, bytes and memory are {found:?}, but should be {expected:?}",
                        slot.index
                    );
                    return Err(Violation::new("sizes-are-right", detail).at(slot.index));
                }
            }
        }
        let is_answered = |told: &Option<_>| matches!(told, Some(AttemptResult::Reply(_)));
        let mut commands = oracle.answers.commands.iter();
        if let Some((id, _)) =
            commands.find(|(id, (_, told))| is_answered(told) && !oracle.executed.contains(id))
        {
            let detail = format!("node {} has answered a command that was never executed", id.origin);
            return Err(Violation::new("answers-reach-their-callers", detail));
        }
        let expected = Expected { changes: oracle.model.changes().to_vec(), compactions: oracle.compactions };
        Ok((oracle.witness, expected))
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_kv::KvError;

    use super::*;

    #[test]
    fn a_missing_denial_is_told_from_a_wrong_answer() {
        let judge = |found, expected| {
            compare(&"put", Index(1), &Err(found), &Err(expected)).map_err(|it| it.invariant)
        };
        assert_eq!(judge(KvError::NoSpace, KvError::NoSpace), Ok(()));
        assert_eq!(judge(KvError::NoSpace, KvError::Corrupt), Err("answers-are-right"));
        assert_eq!(judge(KvError::NoSpace, KvError::PermissionDenied), Err("permissions-hold"));
    }
}
