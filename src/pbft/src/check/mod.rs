//! The checks that a message must pass before a replica or client handles it: limits, structure, membership,
//! signatures.
//!
//! This includes everything that is nested in a message, such as the requests in a batch and the certificates in a view
//! change. So the code that handles a message can rely on all of it. Cheap checks come before signatures. The result
//! depends only on the message and on the configurations that are known.
//! [`Verifier`](crate::proof::Verifier) remembers earlier signatures only to save work.
//!
//! There is one exception: the signature of a [surplus](ReachedQuorums) PREPARE or COMMIT is not checked. A vote can
//! stop being surplus before the replica handles it, so the replica asks the verifier again before it counts a vote.

use std::sync::Arc;

use consensusctl_core::machine::MAX_SHARED_BYTES;
use consensusctl_core::{Message as _, NodeId, Refused};

use crate::evidence::UNKNOWN_MEMBERS;
use crate::message::{
    Batch, Checkpoint, Commit, Evidence, MAX_COMMANDS, Message, NUMBERS_END, PrePrepare, Prepare,
    REQUEST_BYTES, Reply, Request, Sequence, Signed, SignedStatement, Stable, State, Statement, Status, View,
};
use crate::options::Options;
use crate::proof::{
    ConfigurationChain, ReachedQuorums, Validated, VerifiedConfiguration, check_pre_prepare, check_slot,
    require,
};

/// Checks messages, for replicas and clients. Can be used from any thread. All clones know the same configurations.
#[derive(Clone, Debug)]
pub struct Checker {
    configurations: ConfigurationChain,
    options: Options,
    /// Empty in a client, which gets no votes.
    reached_quorums: ReachedQuorums,
}

/// The maximum number of results in one REPLY. It allows for a slot that executes several times as many commands as a
/// client may have outstanding at once.
const MAX_RESULTS: usize = 16_384;

const FORGED: &str = "a signature is invalid";

/// Why a message is not accepted.
enum Unaccepted {
    Refused(&'static str),
    /// The message cannot be checked, because its sender may be using a different, usually newer, membership
    /// configuration.
    Later,
}

impl From<&'static str> for Unaccepted {
    fn from(why: &'static str) -> Self {
        Self::Refused(why)
    }
}

impl Checker {
    /// A checker for a member or client of the cluster.
    pub(crate) fn new(configurations: ConfigurationChain, options: &Options) -> Self {
        Self { configurations, options: options.clone(), reached_quorums: ReachedQuorums::default() }
    }

    /// Makes this the checker of the replica that has `reached_quorums`.
    pub(crate) fn of_replica(self, reached_quorums: ReachedQuorums) -> Self {
        Self { reached_quorums, ..self }
    }

    /// Whether `message` is a [surplus](ReachedQuorums) vote, if it arrives from `from`.
    pub(crate) fn is_surplus(&self, from: NodeId, message: &Message) -> bool {
        self.reached_quorums.is_surplus(from, message)
    }

    /// Returns the chain of membership configurations that this checker knows.
    pub(crate) fn configurations(&self) -> &ConfigurationChain {
        &self.configurations
    }

    /// Validates a message from the replica or client `from`, and returns the message to handle.
    ///
    /// A message that may belong to a configuration not yet known here is replaced by an empty `Message::Successors`,
    /// which makes the receiver ask the sender for newer configurations. An invalid message that proves its signer
    /// faulty is replaced by `Message::Evidence`.
    pub(crate) fn check(&self, from: NodeId, message: Message) -> Result<Message, Refused> {
        match self.check_sender(from, &message).and_then(|()| self.check_content(from, &message)) {
            Ok(()) => Ok(message),
            Err(Unaccepted::Later) => Ok(Message::Successors(Vec::new())),
            // The message is refused, but it may prove that its signer is Byzantine.
            Err(Unaccepted::Refused(why)) => {
                match evidence_in(&message).filter(|evidence| self.proves(evidence).is_ok()) {
                    Some(evidence) => Ok(Message::Evidence(evidence)),
                    None => Err(Refused { kind: message.kind(), why }),
                }
            }
        }
    }

    fn check_sender(&self, from: NodeId, message: &Message) -> Result<(), Unaccepted> {
        // Configuration certificates prove themselves. A replica that lacks many may know none of their senders.
        let proves_itself = matches!(message, Message::Members(_) | Message::Successors(_));
        // One Byzantine replica may have been a quorum of the members before the trusted checkpoint, so nothing is
        // checked against them. This cannot be left to the replica, which may know later members by the time it gets
        // the message. Clients judge replies.
        let is_behind = || self.configurations.ends_before_trusted();
        if !proves_itself && !matches!(message, Message::Reply(_)) && is_behind() {
            return Err(Unaccepted::Later);
        }
        if proves_itself || self.configurations.has_member(from) {
            return Ok(());
        }
        if !self.configurations.latest().verifier.knows(from) {
            // The transport admits only members and clients, so the sender must be a new member.
            return Err(Unaccepted::Later);
        }
        match message {
            Message::Request(request) => {
                require(request.body.client == from, "a client may send only its own requests")?;
            }
            Message::Disputed(_) | Message::FetchMembers(_) => {}
            _ => return Err("a client may send only requests and disputed replies".into()),
        }
        Ok(())
    }

    /// The configuration of a view.
    fn of_view(&self, view: View) -> Result<Arc<VerifiedConfiguration>, Unaccepted> {
        // Implied: the message would not be accepted, but it would count as early.
        require(view.0 < NUMBERS_END, "its view is too high")?;
        match self.configurations.of_view(view) {
            Some(members) => Ok(members),
            None if view.config_index() > self.configurations.latest().after() => Err(Unaccepted::Later),
            None => Err(Unaccepted::Refused("no members ever had its view")),
        }
    }

    fn check_content(&self, from: NodeId, message: &Message) -> Result<(), Unaccepted> {
        match message {
            Message::Request(request) => {
                let members = self.configurations.latest();
                if !members.verifier.knows(request.body.client) {
                    return Err(Unaccepted::Later); // It may be that of a new member.
                }
                self.check_request(request, &members)?;
            }
            Message::PrePrepare { pre_prepare, batch } => {
                let members = self.of_view(pre_prepare.body.view)?;
                self.check_proposal(pre_prepare, batch, &members)?;
            }
            Message::Prepare(prepare) => {
                let members = self.of_view(prepare.body.view)?;
                check_prepare(prepare.body, &members)?;
                if !self.is_surplus(from, message) {
                    check_signature_once(prepare, &members)?;
                }
            }
            Message::Commit(commit) => {
                let members = self.of_view(commit.body.view)?;
                check_commit(commit.body, &members)?;
                if !self.is_surplus(from, message) {
                    check_signature_once(commit, &members)?;
                }
            }
            Message::Reply(reply) => check_reply(reply, &*self.of_view(reply.body.view)?)?,
            Message::Disputed(reply) => {
                require(reply.body.client == from, "a client may dispute only replies to itself")?;
                check_reply(reply, &*self.of_view(reply.body.view)?)?;
            }
            Message::Checkpoint(checkpoint) => {
                check_slot(checkpoint.body.sequence)?;
                let members = self.configurations.of_slot(checkpoint.body.sequence);
                let verdict = check_checkpoint(checkpoint, &members);
                self.unless_later(verdict, &checkpoint.body, &members)?;
            }
            Message::Stable(stable) => {
                let first = stable.checkpoints.first().ok_or("a proof does not have Q CHECKPOINTs")?.body;
                check_slot(first.sequence)?;
                let members = self.configurations.of_slot(first.sequence);
                self.unless_later(check_stable(stable, &members), &first, &members)?;
            }
            Message::ViewChange(view_change) => {
                let members = self.of_view(view_change.body.view)?;
                view_change.body.check(&members, self.options.window)?;
                check_signature_once(view_change, &members)?;
                require(view_change.body.verify_proofs(&members), FORGED)?;
            }
            Message::NewView(new_view) => {
                let members = self.of_view(new_view.body.view)?;
                new_view.body.check(&members, self.options.window)?;
                check_signature(new_view, &members)?;
                require(new_view.body.verify_proofs(&members), FORGED)?;
            }
            Message::Status(status) => check_status(from, status, &*self.of_view(status.body.view)?)?,
            Message::FetchBatch(fetch) => check_slot(fetch.sequence)?,
            Message::Batch { sequence, batch } => {
                check_slot(*sequence)?;
                self.check_fetched(*sequence, batch)?;
            }
            Message::FetchState(fetch) if fetch.shared.len() > MAX_SHARED_BYTES => {
                Err("it lists more parts than a state has")?;
            }
            Message::FetchState(fetch) => check_slot(fetch.sequence)?,
            Message::State(state) => check_state(state)?,
            Message::Evidence(evidence) => match self.proves(evidence) {
                Err(UNKNOWN_MEMBERS) => return Err(Unaccepted::Later),
                verdict => verdict?,
            },
            Message::FetchMembers(_) | Message::Read(_) | Message::ReadReport(_) => {}
            Message::Members(successors) | Message::Successors(successors) => {
                self.configurations.check_chain(successors)?;
            }
        }
        Ok(())
    }

    /// Returns `verdict`, the result of validating a CHECKPOINT, but turns a failure into [`Unaccepted::Later`] if the
    /// CHECKPOINT may belong to a configuration that is not known here yet.
    ///
    /// That is the case if `members` is the newest known configuration and the CHECKPOINT names a different one.
    fn unless_later(
        &self,
        verdict: Validated,
        checkpoint: &Checkpoint,
        members: &VerifiedConfiguration,
    ) -> Result<(), Unaccepted> {
        let is_latest = members.after() == self.configurations.latest().after();
        match verdict {
            Err(_) if is_latest && checkpoint.configuration != members.digest => Err(Unaccepted::Later),
            verdict => Ok(verdict?),
        }
    }

    /// Checks that the evidence convicts a replica.
    fn proves(&self, evidence: &Evidence) -> Validated {
        evidence.judge(&self.configurations).map(drop)
    }

    fn check_request(&self, request: &Signed<Request>, members: &VerifiedConfiguration) -> Validated {
        let Request { client, commands, .. } = &request.body;
        // Implied: its signature cannot be verified.
        require(members.verifier.knows(*client), "its client is unknown")?;
        require(!commands.is_empty(), "a request has no commands")?;
        require(commands.len() <= MAX_COMMANDS, "a request has too many commands")?;
        let max_bytes = self.options.max_request_bytes.max(REQUEST_BYTES);
        require(request.body.command_bytes() <= max_bytes, "a request is too large")?;
        let ascending = commands.is_sorted_by(|(a, _), (b, _)| a < b);
        require(ascending, "a request's counters are not in ascending order")?;
        check_signature_once(request, members)
    }

    fn check_batch(&self, batch: &Batch, members: &VerifiedConfiguration) -> Validated {
        let bytes = batch.command_bytes();
        let fits =
            batch.commands() <= self.options.max_batch_requests && bytes <= self.options.max_batch_bytes;
        require(batch.0.len() <= 1 || fits, "a batch is too large")?;
        batch.0.iter().try_for_each(|request| self.check_request(request, members))
    }

    /// Validates a batch that was fetched from a peer. A batch that was valid only before a membership change is not
    /// accepted, but is not held against its sender.
    fn check_fetched(&self, sequence: Sequence, batch: &Batch) -> Result<(), Unaccepted> {
        let members = self.configurations.of_slot(sequence);
        self.check_batch(batch, &members).map_err(|why| {
            let former = || self.configurations.of_slot(members.after());
            let was_valid = members.after() > Sequence::ZERO && self.check_batch(batch, &former()).is_ok();
            if was_valid { Unaccepted::Later } else { why.into() }
        })
    }

    /// Validates a PRE-PREPARE and the batch sent with it.
    ///
    /// An empty batch need not match the PRE-PREPARE's digest. It stands either for the null request, or for a batch
    /// that was omitted because the receiver already has it.
    fn check_proposal(
        &self,
        pre_prepare: &Signed<PrePrepare>,
        batch: &Batch,
        members: &VerifiedConfiguration,
    ) -> Validated {
        check_pre_prepare(&members.quorum, &pre_prepare.body)?;
        check_signature_once(pre_prepare, members)?;
        self.check_batch(batch, members)?;
        let named = batch.is_null() || batch.digest() == pre_prepare.body.digest;
        require(named, "a PRE-PREPARE's digest does not match its batch")
    }
}

fn check_signature<T: Statement>(signed: &Signed<T>, members: &VerifiedConfiguration) -> Validated {
    require(members.verifier.verify(signed), FORGED)
}

fn check_signature_once<T: Statement>(signed: &Signed<T>, members: &VerifiedConfiguration) -> Validated {
    require(members.verifier.verify_once(signed), FORGED)
}

fn check_member(replica: NodeId, members: &VerifiedConfiguration) -> Validated {
    require(members.quorum.contains(replica), "its signer is not a member")
}

fn check_prepare(prepare: Prepare, members: &VerifiedConfiguration) -> Validated {
    let Prepare { view, sequence, replica, .. } = prepare;
    check_member(replica, members)?;
    check_slot(sequence)?;
    require(replica != members.quorum.primary(view), "a primary must not send PREPAREs")
}

fn check_commit(commit: Commit, members: &VerifiedConfiguration) -> Validated {
    check_member(commit.replica, members)?;
    check_slot(commit.sequence)
}

fn check_checkpoint(checkpoint: &Signed<Checkpoint>, members: &VerifiedConfiguration) -> Validated {
    check_member(checkpoint.body.replica, members)?;
    check_signature_once(checkpoint, members)
}

fn check_reply(reply: &Signed<Reply>, members: &VerifiedConfiguration) -> Validated {
    let Reply { results, replica, .. } = &reply.body;
    check_member(*replica, members)?;
    let same_chain = reply.body.history == members.checkpoint().digest;
    require(same_chain, "a REPLY is from another configuration chain")?;
    require(!results.is_empty(), "a REPLY has no results")?;
    require(results.len() <= MAX_RESULTS, "a REPLY has too many results")?;
    require(results.is_sorted_by(|(a, _), (b, _)| a < b), "a REPLY's counters are not in ascending order")?;
    check_signature(reply, members)
}

fn check_stable(stable: &Stable, members: &VerifiedConfiguration) -> Validated {
    stable.check(&members.quorum)?;
    require(stable.verify(&members.verifier), FORGED)
}

/// Validates a STATUS message from a voter or a learner.
///
/// The sender `from` must be the signer, because the response to a relayed STATUS would go to the wrong replica.
fn check_status(from: NodeId, status: &Signed<Status>, members: &VerifiedConfiguration) -> Validated {
    let Status { stable, committed, fetching, replica, .. } = status.body;
    require(replica == from, "a STATUS is not from its sender")?;
    let in_range = [stable, committed, fetching].iter().all(|sequence| sequence.0 < NUMBERS_END);
    require(in_range, "its sequence number is too high")?;
    // An idle replica repeats the same STATUS.
    check_signature_once(status, members)
}

fn check_state(state: &State) -> Validated {
    check_slot(state.sequence)?;
    require(state.data.is_none() || state.number < state.pieces, "there is no such piece")
}

/// Wraps a refused VIEW-CHANGE or NEW-VIEW as possible evidence that its signer is Byzantine. Returns `None` for all
/// other messages.
fn evidence_in(message: &Message) -> Option<Evidence> {
    let statement = match message {
        Message::ViewChange(signed) => SignedStatement::ViewChange(Box::new(signed.clone())),
        Message::NewView(signed) => SignedStatement::NewView(Box::new(signed.clone())),
        _ => return None,
    };
    Some(Evidence::single(statement))
}

#[cfg(test)]
mod tests;
