//! [`QuorumCalls`]: the calls of a client with a key of its own, across its incarnations and across membership changes.
//!
//! # Invariants
//!
//! 1. Nothing is sent before enough replicas are connected to agree on an answer, and no write before the replicas have
//!    answered the incarnation. So a call that ends before that certainly had no effect.
//! 2. A write keeps its id, and the replicas execute each id once. So the client needs no session.
//! 3. A call ends by its deadline: with the agreed answer, or with an error that says what is known about the outcome.
//! 4. A new incarnation trusts exactly the members that the last one trusted.
//! 5. Only the voters of a proven configuration are [witnesses](QuorumCalls::witnesses). The nodes in the client's file
//!    may be learners or former members, any number of which may be Byzantine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::text::counted;
use consensusctl_core::{
    Checked, ClientOutput, ClientSetup, Configuration, Distrust, NodeId, Proposal, Protocol, RejectReason,
    Rejection, RequestId, Time, TrustedCheckpoint, VotingClient, WallTime, probe,
};

/// How often to poll for membership changes. Otherwise, a process that only watches would not notice them.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(1);

/// The error message for a write that was in progress when the replicas evicted this client's incarnation from their
/// client tables.
const FORGOTTEN: &str =
    "the replicas have forgotten this client: too many other processes have used its key since";

const NO_QUORUM: &str = "timed out waiting for a quorum";

/// Provides a BFT client with the wall-clock time and with new incarnation numbers.
pub trait ClientHost {
    /// Returns the current wall-clock time, which is attached to proposals for display only.
    fn wall_time(&self) -> WallTime;

    /// Returns a new incarnation number that is greater than `above`: see [`Incarnations`](crate::Incarnations).
    fn new_incarnation(&mut self, above: u64) -> u64;
}

/// Why a call has no answer. A call may have had an effect only after [`Unknown`](Self::Unknown) and
/// [`AnswerLost`](Self::AnswerLost).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuorumError {
    /// The call was sent, but the replicas agreed on no answer.
    Unknown(String),
    /// The call was executed, but its answer is [lost](ClientOutput::lost).
    AnswerLost,
    /// No replica is connected, or the replicas do not answer.
    Unreachable(String),
    /// Some replicas are connected, but too few.
    TooFewReplicas(String),
    /// The call was never sent, because too many earlier calls were still pending.
    TooManyCalls,
    /// The protocol's client did not send the call.
    Rejected(RejectReason, String),
    /// The client trusts none of the members that it knows, so no answer would count.
    Distrusted(Distrust),
}

/// The configuration whose voters a client may query directly, and the number of matching answers that the client needs
/// (f + 1).
pub type Witnesses<'a> = (&'a Configuration, usize);

/// The actions that the caller of [`QuorumCalls::advance`] must carry out, in the order of the fields.
///
/// `M` is [`Protocol::Message`].
#[derive(Debug)]
pub struct QuorumOutput<M> {
    /// A newly verified checkpoint to save, so that the client still trusts it after a restart.
    pub verified: Option<TrustedCheckpoint>,
    /// Connect to the voters of this configuration and to no others.
    pub members: Option<Arc<Configuration>>,
    /// The commands that were passed to the protocol's client for sending.
    ///
    /// The counter in each command's request id is the number of the call that submitted it.
    pub proposed: Vec<Proposal>,
    /// Send these messages.
    pub messages: Vec<(NodeId, M)>,
    /// The calls that have finished: each call's number, and the encoded reply or the error to return to its caller.
    pub ended: Vec<(u64, Result<Bytes, QuorumError>)>,
    /// The replicas that have just, for the first time, given an answer that differs from the accepted one. The caller
    /// should report them.
    pub dissenters: Vec<NodeId>,
}

impl<M> Default for QuorumOutput<M> {
    fn default() -> Self {
        Self {
            verified: None,
            members: None,
            proposed: Vec::default(),
            messages: Vec::default(),
            ended: Vec::default(),
            dissenters: Vec::default(),
        }
    }
}

/// A call in progress.
struct Pending {
    deadline: Time,
    reads: bool,
    command: Bytes,
    /// When the call was handed to the protocol's client.
    proposed: Option<Time>,
}

/// The state of the client's current incarnation: the number under which the replicas deduplicate its requests.
#[derive(Default)]
struct Incarnation {
    number: u64,
    /// Whether the replicas have accepted this incarnation by answering one of its requests.
    ///
    /// Until then, only reads are sent. So no write has an unknown outcome if the replicas refuse the incarnation
    /// because its number is too low.
    open: bool,
    /// The number and the send time of an internal read that tests whether the replicas accept this incarnation. Writes
    /// wait until the read is answered.
    opening: Option<(u64, Time)>,
}

/// Manages the calls of a BFT client, which accepts an answer only if enough replicas agree. Wraps the protocol's
/// [`VotingClient`], and identifies each call by a number.
pub struct QuorumCalls<P: Protocol> {
    id: NodeId,
    client: Box<dyn VotingClient<Protocol = P>>,
    current: Incarnation,
    /// The command that tests whether the replicas accept an incarnation.
    opening_command: Bytes,
    /// The configuration that was last reported in [`QuorumOutput::members`].
    members: Arc<Configuration>,
    /// The number of replicas.
    replicas: usize,
    /// How many replicas must give the same answer.
    votes: usize,
    /// When the client next asks for membership changes. The first request is sent as soon as enough replicas are
    /// connected.
    members_due: Time,
    has_asked: bool,
    last_counter: u64,
    pending: BTreeMap<u64, Pending>,
    deadlines: BTreeSet<(Time, u64)>,
    /// Calls that have not been handed to the protocol's client yet.
    waiting: BTreeSet<u64>,
    /// When the last message of each replica arrived.
    last_heard: BTreeMap<NodeId, Time>,
    /// Replicas whose answer differed from the accepted one.
    dissenters: BTreeSet<NodeId>,
    from_client: ClientOutput<P::Message>,
    out: QuorumOutput<P::Message>,
}

impl<P: Protocol> QuorumCalls<P> {
    /// Creates a client with no pending calls. `create` builds the protocol's [`VotingClient`] from `setup`.
    ///
    /// The client sends nothing while fewer than `votes` of the replicas in `setup.contacts` are connected. These two
    /// values apply until the membership changes.
    ///
    /// `opening_command` must change nothing. The client sends it to learn whether the replicas accept its incarnation.
    pub fn new(
        now: Time,
        setup: ClientSetup,
        votes: usize,
        opening_command: Bytes,
        create: impl FnOnce(ClientSetup) -> Box<dyn VotingClient<Protocol = P>>,
    ) -> Self {
        let id = setup.id;
        let number = setup.incarnation;
        let replicas = setup.contacts.len();
        let client = create(setup);
        Self {
            id,
            members: Arc::clone(client.configuration()),
            client,
            current: Incarnation { number, ..Incarnation::default() },
            opening_command,
            replicas,
            votes,
            members_due: now + MEMBERS_INTERVAL,
            has_asked: false,
            last_counter: 0,
            pending: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            waiting: BTreeSet::new(),
            last_heard: BTreeMap::new(),
            dissenters: BTreeSet::new(),
            from_client: ClientOutput::default(),
            out: QuorumOutput::default(),
        }
    }

    /// The checker for the replicas' messages. The checker is the same in every incarnation of the client.
    pub fn checker(&self) -> P::Checker {
        self.client.checker()
    }

    /// Returns why the client has stopped accepting answers, if it has. See [`VotingClient::distrust`].
    pub fn distrust(&self) -> Option<Distrust> {
        self.client.distrust()
    }

    /// How many replicas must give the same answer.
    pub fn votes(&self) -> usize {
        self.votes
    }

    /// The configuration whose voters a watch may query, and how many of them must agree. `None` until the client has
    /// verified a configuration that is at least as new as its trusted checkpoint.
    ///
    /// # Errors
    /// The client believes none of the members that it knows.
    pub fn witnesses(&self) -> Result<Option<Witnesses<'_>>, Distrust> {
        let voters = self.members.members().filter(|(_, member)| member.votes()).count();
        let is_proven = self.members.index >= self.client.checkpoint().index;
        let witnesses = is_proven.then(|| (&*self.members, P::FAULT_MODEL.max_byzantine(voters) + 1));
        self.distrust().map_or(Ok(witnesses), Err)
    }

    /// Whether something is waiting until replicas are connected.
    pub fn waits_for_replicas(&self) -> bool {
        !self.waiting.is_empty() || !self.has_asked
    }

    /// Whether a replica's answer differed from the accepted one.
    pub fn has_dissenters(&self) -> bool {
        !self.dissenters.is_empty()
    }

    /// When [`advance`](Self::advance) must be called if nothing happens before.
    pub fn deadline(&self) -> Time {
        let first = self.deadlines.first().map(|(deadline, _)| *deadline);
        first.into_iter().chain(self.client.deadline()).fold(self.members_due, Time::min)
    }

    /// Queues a call of the encoded `command`, and returns a number that identifies the call.
    ///
    /// Set `reads` only if executing the command twice is harmless, as it is for a read.
    pub fn on_call(&mut self, command: Bytes, reads: bool, deadline: Time) -> u64 {
        self.last_counter += 1;
        let counter = self.last_counter;
        self.waiting.insert(counter);
        self.deadlines.insert((deadline, counter));
        self.pending.insert(counter, Pending { deadline, reads, command, proposed: None });
        counter
    }

    /// Adopts `given`, a checkpoint of the cluster's membership that the operator trusts.
    ///
    /// The client asks the members in `listed` to prove that checkpoint.
    ///
    /// When the operator's checkpoint changes, call this method before handling any further reply, because the reply
    /// may come from a former member that conceals its removal.
    pub fn on_checkpoint(&mut self, now: Time, given: TrustedCheckpoint, listed: Configuration) {
        let contacts: Vec<NodeId> = listed.ids().collect();
        if given.index > self.client.checkpoint().index {
            probe!(Bft, "the operator gives a client a checkpoint that it cannot prove yet");
            self.out.members = Some(Arc::new(listed));
        }
        self.client.trust(now, given, contacts, &mut self.from_client);
    }

    /// Handles a checked message from a replica.
    pub fn on_message(&mut self, now: Time, from: NodeId, message: Checked<P::Message>) {
        self.last_heard.insert(from, now);
        self.client.on_message(now, from, message, &mut self.from_client);
        let dissenters = std::mem::take(&mut self.from_client.dissenters).into_iter();
        self.out.dissenters.extend(dissenters.filter(|node| self.dissenters.insert(*node)));
    }

    /// Proposes waiting calls, handles timeouts that are due at `now`, and returns the resulting output.
    ///
    /// `connected` is the number of replicas that are currently connected. Calls keep waiting while it is too low for
    /// an agreed answer.
    pub fn advance(
        &mut self,
        now: Time,
        connected: usize,
        host: &mut dyn ClientHost,
    ) -> QuorumOutput<P::Message> {
        self.follow_members();
        self.process_output(host);
        if let Some(why) = self.distrust() {
            self.give_up(why);
        }
        if self.members_due <= now || (!self.has_asked && connected >= self.votes) {
            self.members_due = now + MEMBERS_INTERVAL;
            self.has_asked = true;
            self.client.look_for_members(now, &mut self.from_client);
        }
        self.expire(now, connected, |proposed| proposed.is_none());
        // If the members have changed, `connected` counts the wrong ones.
        if connected >= self.votes && self.out.members.is_none() {
            self.propose_waiting(now, host.wall_time());
        }
        if self.client.deadline().is_some_and(|deadline| deadline <= now) {
            self.client.on_timeout(now, &mut self.from_client);
        }
        self.process_output(host);
        // Last, because the client may know more about a call than that its time is up.
        self.expire(now, connected, |_| true);
        self.out.messages = std::mem::take(&mut self.from_client.messages);
        std::mem::take(&mut self.out)
    }

    fn follow_members(&mut self) {
        let members = self.client.configuration();
        if Arc::ptr_eq(members, &self.members) {
            return;
        }
        probe!(Bft, "a client follows a membership change with calls in progress", if !self.pending.is_empty());
        self.members = Arc::clone(members);
        self.replicas = members.members().filter(|(_, member)| member.votes()).count();
        self.votes = P::FAULT_MODEL.max_byzantine(self.replicas) + 1;
        self.out.members = Some(Arc::clone(members));
        self.out.verified = Some(self.client.checkpoint());
    }

    /// Fails all calls, because the client no longer trusts the members that would answer them.
    fn give_up(&mut self, why: Distrust) {
        while let Some(&counter) = self.pending.keys().next() {
            let was_sent = !self.waiting.remove(&counter);
            let error =
                if was_sent { QuorumError::Unknown(why.to_string()) } else { QuorumError::Distrusted(why) };
            self.complete(counter, |_| Err(error));
        }
    }

    /// Completes the calls for which the protocol's client has produced an answer or a rejection.
    ///
    /// Starts a new incarnation of the client if the replicas have ended the current one.
    fn process_output(&mut self, host: &mut dyn ClientHost) {
        for (id, answer) in std::mem::take(&mut self.from_client.answers) {
            self.current.open = true;
            self.remove(id.counter, Ok(answer));
        }
        for id in std::mem::take(&mut self.from_client.lost) {
            self.current.opening.take_if(|(counter, _)| *counter == id.counter);
            self.remove(id.counter, Err(QuorumError::AnswerLost));
        }
        if let Some(newest) = self.from_client.ended {
            return self.start_incarnation(host.new_incarnation(newest));
        }
        for (id, Rejection { reason, never_executed, .. }) in std::mem::take(&mut self.from_client.rejected) {
            self.current.opening.take_if(|(counter, _)| *counter == id.counter);
            self.complete(id.counter, |answered| {
                let why = format!("{reason}; {answered}");
                Err(if never_executed {
                    QuorumError::Rejected(reason, why)
                } else {
                    QuorumError::Unknown(why)
                })
            });
        }
    }

    /// Switches to the incarnation `number`, after the replicas have forgotten the client's current incarnation.
    ///
    /// An incarnation is one run of a client, and its number is part of each request id. Reads in progress are proposed
    /// again. Writes that were already proposed fail with an unknown outcome.
    fn start_incarnation(&mut self, number: u64) {
        probe!(Bft, "the replicas drop the incarnation of a client");
        let proposed = self.pending.iter().filter(|(_, call)| call.proposed.is_some());
        let proposed: Vec<u64> = proposed.map(|(counter, _)| *counter).collect();
        for counter in proposed {
            match self.pending.get_mut(&counter) {
                Some(call) if call.reads => {
                    call.proposed = None;
                    self.waiting.insert(counter);
                }
                _ => self.complete(counter, |answered| {
                    Err(QuorumError::Unknown(format!("{FORGOTTEN}; {answered}")))
                }),
            }
        }
        self.client.start_incarnation(number);
        self.current = Incarnation { number, ..Incarnation::default() };
        self.from_client = ClientOutput::default();
    }

    /// Passes the waiting calls to the protocol's client, which sends them to the replicas.
    ///
    /// Writes are held back until the replicas have answered a request of the client's current incarnation. If
    /// necessary, an extra read is sent to get such an answer.
    fn propose_waiting(&mut self, now: Time, time: WallTime) {
        let origin = self.id;
        let incarnation = self.current.number;
        let proposal =
            |counter, command| Proposal { id: RequestId { origin, incarnation, counter }, time, command };
        let mut proposals = Vec::new();
        for counter in std::mem::take(&mut self.waiting) {
            match self.pending.get_mut(&counter) {
                Some(call) if self.current.open || call.reads => {
                    call.proposed = Some(now);
                    proposals.push(proposal(counter, call.command.clone()));
                }
                _ => {
                    self.waiting.insert(counter);
                }
            }
        }
        if !self.waiting.is_empty() && self.current.opening.is_none() {
            self.last_counter += 1;
            self.current.opening = Some((self.last_counter, now));
            proposals.push(proposal(self.last_counter, self.opening_command.clone()));
        }
        if !proposals.is_empty() {
            self.out.proposed.clone_from(&proposals);
            self.client.propose(now, proposals, &mut self.from_client);
        }
    }

    /// Fails the calls whose deadline has passed and for which `applies` returns `true`.
    ///
    /// `applies` receives the time at which a call was proposed, or `None` if it has not been proposed. `connected`,
    /// the number of connected replicas, is used to choose the error.
    fn expire(&mut self, now: Time, connected: usize, applies: impl Fn(Option<Time>) -> bool) {
        let due = self.deadlines.iter().take_while(|(deadline, _)| *deadline <= now);
        let proposed = |counter: u64| self.pending.get(&counter).and_then(|pending| pending.proposed);
        let due: Vec<u64> =
            due.map(|(_, counter)| *counter).filter(|counter| applies(proposed(*counter))).collect();
        for counter in due {
            let no_quorum = |answered| format!("{NO_QUORUM}; {answered}");
            if !self.waiting.remove(&counter) {
                self.complete(counter, |answered| Err(QuorumError::Unknown(no_quorum(answered))));
            } else if self.current.opening.is_some() && connected >= self.votes {
                self.complete(counter, |answered| Err(QuorumError::Unreachable(no_quorum(answered))));
            } else {
                self.remove(counter, Err(self.not_proposed(connected)));
            }
        }
    }

    /// Completes the call with the number `counter`, if it is still pending.
    ///
    /// `result` builds the call's outcome. Its argument says how many replicas have answered, for use in an error
    /// message.
    fn complete(&mut self, counter: u64, result: impl FnOnce(String) -> Result<Bytes, QuorumError>) {
        let Some(call) = self.pending.get(&counter) else { return };
        let since = call.proposed.or(self.current.opening.map(|(_, proposed)| proposed));
        let voters = self.last_heard.iter().filter(|(id, _)| self.members.is_voter(**id));
        let answered = voters.filter(|(_, heard)| since.is_some_and(|since| **heard >= since)).count();
        self.remove(counter, result(format!("{answered} of {} answered", self.all_replicas())));
    }

    fn remove(&mut self, counter: u64, result: Result<Bytes, QuorumError>) {
        if let Some(call) = self.pending.remove(&counter) {
            self.deadlines.remove(&(call.deadline, counter));
            self.out.ended.push((counter, result));
        }
    }

    fn all_replicas(&self) -> String {
        counted(self.replicas as u64, "replica", "replicas")
    }

    /// The error of a call that was never sent, because too few replicas were connected or too many calls were ahead of
    /// it.
    fn not_proposed(&self, connected: usize) -> QuorumError {
        let replicas = self.all_replicas();
        let votes = self.votes;
        match connected {
            0 => QuorumError::Unreachable(format!("none of the {replicas} answers")),
            few if few < votes => QuorumError::TooFewReplicas(format!(
                "{few} of {replicas} could be reached, but {votes} must agree on the answer"
            )),
            _ => QuorumError::TooManyCalls,
        }
    }
}
