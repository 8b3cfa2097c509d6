//! [`Calls`]: the calls in progress, and the sans-I/O client that gets their answers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::text::counted;
use consensusctl_core::{
    Checked, ClientOutput, Configuration, Distrust, Encode, MessageOf, NodeId, Proposal, Protocol, Rejection,
    RequestId, Time, TrustedCheckpoint, VotingClient,
};
use consensusctl_kv::{Command, Op, RangeRequest};
use tokio::sync::oneshot;

use super::incarnation::{new_incarnation, wall_time};
use crate::Error;
use crate::error::THIS_CLIENT;
use crate::proto::Reason;

/// The error of a write that was in progress when the replicas dropped this client's incarnation.
const FORGOTTEN: &str =
    "the replicas have forgotten this client: too many other processes have used its key since";

/// The answer on which enough replicas agree, or why there is none.
pub(super) type CallResult = Result<Bytes, Error>;

/// A call: a command, and the caller who waits for its answer. On its way to the driver, the deadline is an `Instant`.
pub(super) struct Call<T = Time> {
    /// An encoded command of the store.
    pub(super) command: Bytes,
    /// Whether the command only reads, so that executing it twice does no harm.
    pub(super) reads: bool,
    /// When the caller must get a result, even if the outcome is not known.
    pub(super) deadline: T,
    pub(super) caller: oneshot::Sender<CallResult>,
}

/// The client's id, and the votes that it needs.
#[derive(Clone, Debug)]
pub(super) struct CallSettings {
    pub(super) id: NodeId,
    /// How many replicas the cluster has.
    pub(super) replicas: usize,
    /// How many of them must give the same answer.
    pub(super) votes: usize,
}

/// A call in progress.
struct Pending {
    deadline: Time,
    caller: oneshot::Sender<CallResult>,
    reads: bool,
    command: Bytes,
    /// When it was handed to the sans-I/O client.
    proposed: Option<Time>,
}

/// One incarnation of the client. The replicas remember under its number what they have executed.
struct Incarnation<C> {
    number: u64,
    client: C,
    /// Whether the replicas have answered anything in this incarnation. Until then, only reads are sent. So if the
    /// replicas refuse the incarnation, because its number is below that of one they have dropped, certainly nothing
    /// was written.
    open: bool,
    /// The read that opens the incarnation for waiting writes, and when it was sent. No caller waits for it.
    opening: Option<(u64, Time)>,
}

/// All calls in progress, by the counters of their proposals.
///
/// A call is handed to the sans-I/O client only while enough replicas are connected to answer it, and a write only in a
/// incarnation that the replicas know. Until then, nothing has left this process, so a call that ends was certainly not
/// executed.
pub(super) struct Calls<C: VotingClient> {
    settings: CallSettings,
    /// The members that the caller of [`changed_members`](Self::changed_members) knows.
    members: Arc<Configuration>,
    current: Incarnation<C>,
    last_counter: u64,
    pending: BTreeMap<u64, Pending>,
    deadlines: BTreeSet<(Time, u64)>,
    /// Calls that have not been handed to the sans-I/O client yet.
    waiting: BTreeSet<u64>,
    /// When the last message of each replica arrived.
    last_heard: BTreeMap<NodeId, Time>,
    /// Replicas whose answer differed from the accepted one.
    dissenters: BTreeSet<NodeId>,
    out: ClientOutput<MessageOf<C>>,
}

impl<C> Incarnation<C> {
    fn new(incarnation: u64, client: C) -> Self {
        Self { number: incarnation, client, open: false, opening: None }
    }
}

impl<C: VotingClient> Calls<C> {
    /// Starts the client's first incarnation.
    pub(super) fn new(settings: CallSettings, create_client: impl FnOnce(u64) -> C) -> Self {
        let incarnation = new_incarnation(0);
        let client = create_client(incarnation);
        Self {
            settings,
            members: Arc::clone(client.configuration()),
            current: Incarnation::new(incarnation, client),
            last_counter: 0,
            pending: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            waiting: BTreeSet::new(),
            last_heard: BTreeMap::new(),
            dissenters: BTreeSet::new(),
            out: ClientOutput::default(),
        }
    }

    /// The checker for the replicas' messages. It is the same in every incarnation of the client.
    pub(super) fn checker(&self) -> <C::Protocol as Protocol>::Checker {
        self.current.client.checker()
    }

    /// Polls for membership changes.
    pub(super) fn look_for_members(&mut self, now: Time) {
        self.current.client.look_for_members(now, &mut self.out);
    }

    /// See [`VotingClient::checkpoint`].
    pub(super) fn checkpoint(&self) -> TrustedCheckpoint {
        self.current.client.checkpoint()
    }

    /// See [`VotingClient::trust`].
    pub(super) fn trust(&mut self, now: Time, given: TrustedCheckpoint, contacts: Vec<NodeId>) {
        self.current.client.trust(now, given, contacts, &mut self.out);
    }

    /// See [`VotingClient::distrust`].
    pub(super) fn distrust(&self) -> Option<Distrust> {
        self.current.client.distrust()
    }

    /// The members and how many of them must agree, if they have changed since the last call.
    pub(super) fn changed_members(&mut self) -> Option<(Arc<Configuration>, usize)> {
        let members = self.current.client.configuration();
        if Arc::ptr_eq(members, &self.members) {
            return None;
        }
        self.members = Arc::clone(members);
        let voters = members.members().filter(|(_, member)| member.votes()).count();
        self.settings.replicas = voters;
        self.settings.votes = <C::Protocol as Protocol>::FAULT_MODEL.max_byzantine(voters) + 1;
        Some((Arc::clone(&self.members), self.settings.votes))
    }

    /// How many calls are in progress.
    pub(super) fn pending(&self) -> usize {
        self.pending.len()
    }

    /// Whether calls are waiting until replicas are connected.
    pub(super) fn waits_for_replicas(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether a replica's answer differed from the accepted one.
    pub(super) fn has_dissenters(&self) -> bool {
        !self.dissenters.is_empty()
    }

    /// When [`advance`](Self::advance) must be called if nothing happens before.
    pub(super) fn deadline(&self) -> Option<Time> {
        let first = self.deadlines.first().map(|(deadline, _)| *deadline);
        first.into_iter().chain(self.current.client.deadline()).min()
    }

    /// Accepts a call.
    pub(super) fn on_call(&mut self, call: Call) {
        self.last_counter += 1;
        let counter = self.last_counter;
        self.waiting.insert(counter);
        self.deadlines.insert((call.deadline, counter));
        let Call { command, reads, deadline, caller } = call;
        self.pending.insert(counter, Pending { deadline, caller, reads, command, proposed: None });
    }

    /// Handles a checked message from a replica.
    pub(super) fn on_message(&mut self, now: Time, from: NodeId, message: Checked<MessageOf<C>>) {
        self.last_heard.insert(from, now);
        self.current.client.on_message(now, from, message, &mut self.out);
        for node in std::mem::take(&mut self.out.dissenters) {
            if self.dissenters.insert(node) {
                let others = counted(self.settings.votes as u64, "other replica", "other replicas");
                tracing::warn!("ignored the answer of node {node}: it differs from that of {others}");
            }
        }
    }

    /// Does everything that is due while `connected` replicas are connected: answers callers, and returns the messages
    /// to send.
    pub(super) fn advance(
        &mut self,
        now: Time,
        connected: usize,
    ) -> Vec<(NodeId, <C::Protocol as Protocol>::Message)> {
        self.process_output();
        if let Some(why) = self.distrust() {
            self.give_up(why);
        }
        self.expire(now, connected, |proposed| proposed.is_none());
        if connected >= self.settings.votes {
            self.propose_waiting(now);
        }
        if self.current.client.deadline().is_some_and(|deadline| deadline <= now) {
            self.current.client.on_timeout(now, &mut self.out);
        }
        self.process_output();
        // Last, because the client may know more about a call than that its time is up.
        self.expire(now, connected, |_| true);
        std::mem::take(&mut self.out.messages)
    }

    /// Ends all calls, because no answer would count.
    fn give_up(&mut self, why: Distrust) {
        while let Some(&counter) = self.pending.keys().next() {
            let message = why.to_string();
            let error = if self.waiting.remove(&counter) {
                Error::refused_locally(message)
            } else {
                Error::Unknown { message }
            };
            self.complete(counter, |_| Err(error));
        }
    }

    /// Passes on the results of the sans-I/O client.
    fn process_output(&mut self) {
        for (id, answer) in std::mem::take(&mut self.out.answers) {
            self.current.open = true;
            self.complete(id.counter, |_| Ok(answer));
        }
        if let Some(newest) = self.out.ended.take() {
            self.out.rejected.clear();
            return self.start_incarnation(newest);
        }
        for (id, rejection) in std::mem::take(&mut self.out.rejected) {
            if self.current.opening.is_some_and(|(counter, _)| counter == id.counter) {
                self.current.opening = None;
            }
            self.reject(id.counter, &rejection);
        }
    }

    /// Starts an incarnation above `newest`, because the replicas have dropped this one and all others up to `newest`.
    /// Reads in progress are proposed again. Whether writes in progress were executed is unknown.
    fn start_incarnation(&mut self, newest: u64) {
        let proposed = self.pending.iter().filter(|(_, call)| call.proposed.is_some());
        let proposed: Vec<u64> = proposed.map(|(counter, _)| *counter).collect();
        for counter in proposed {
            match self.pending.get_mut(&counter) {
                Some(call) if call.reads => {
                    call.proposed = None;
                    self.waiting.insert(counter);
                }
                _ => self.complete(counter, |answered| Err(unknown(FORGOTTEN, &answered))),
            }
        }
        let incarnation = new_incarnation(newest);
        self.current = Incarnation::new(incarnation, self.current.client.next_incarnation(incarnation));
        self.out = ClientOutput::default();
    }

    /// Hands the waiting calls to the sans-I/O client. Writes keep waiting until the incarnation is open.
    fn propose_waiting(&mut self, now: Time) {
        let open = self.current.open;
        let mut proposals = Vec::new();
        for counter in std::mem::take(&mut self.waiting) {
            match self.pending.get_mut(&counter) {
                Some(call) if open || call.reads => {
                    call.proposed = Some(now);
                    let command = call.command.clone();
                    proposals.push(self.proposal(counter, command));
                }
                _ => {
                    self.waiting.insert(counter);
                }
            }
        }
        if !self.waiting.is_empty() && self.current.opening.is_none() {
            self.last_counter += 1;
            self.current.opening = Some((self.last_counter, now));
            proposals.push(self.proposal(self.last_counter, opening_read()));
        }
        if !proposals.is_empty() {
            self.current.client.propose(now, proposals, &mut self.out);
        }
    }

    fn proposal(&self, counter: u64, command: Bytes) -> Proposal {
        let id = RequestId { origin: self.settings.id, incarnation: self.current.number, counter };
        Proposal { id, time: wall_time(), command }
    }

    /// Ends the calls whose time is up and for which `applies` returns true. It is passed the time at which the call
    /// was proposed.
    fn expire(&mut self, now: Time, connected: usize, applies: impl Fn(Option<Time>) -> bool) {
        let due = self.deadlines.iter().take_while(|(deadline, _)| *deadline <= now);
        let proposed = |counter: u64| self.pending.get(&counter).and_then(|pending| pending.proposed);
        let due: Vec<u64> =
            due.map(|(_, counter)| *counter).filter(|counter| applies(proposed(*counter))).collect();
        for counter in due {
            let CallSettings { replicas, votes, .. } = self.settings;
            if !self.waiting.remove(&counter) {
                self.complete(counter, |answered| Err(unknown(NO_QUORUM, &answered)));
            } else if self.current.opening.is_some() && connected >= votes {
                let message = |answered| format!("{NO_QUORUM}; {answered}");
                self.complete(counter, |answered| Err(Error::Unreachable { message: message(answered) }));
            } else {
                self.complete(counter, |_| Err(not_proposed(connected, replicas, votes)));
            }
        }
    }

    fn reject(&mut self, counter: u64, rejection: &Rejection) {
        let reason = rejection.reason;
        self.complete(counter, |answered| {
            if rejection.never_executed {
                Err(refused(reason.into(), format!("{reason}; {answered}")))
            } else {
                Err(unknown(&reason.to_string(), &answered))
            }
        });
    }

    /// Ends a call, unless it has ended before. `result` gets a text about how many replicas answered.
    fn complete(&mut self, counter: u64, result: impl FnOnce(String) -> CallResult) {
        let Some(Pending { deadline, caller, proposed, .. }) = self.pending.remove(&counter) else { return };
        let since = proposed.or(self.current.opening.map(|(_, proposed)| proposed));
        self.deadlines.remove(&(deadline, counter));
        // The caller may have stopped waiting. Its command is executed all the same.
        let _ = caller.send(result(self.answered_since(since)));
    }

    /// How many replicas have sent anything since this time.
    fn answered_since(&self, since: Option<Time>) -> String {
        let replicas = counted(self.settings.replicas as u64, "replica", "replicas");
        let answered =
            self.last_heard.values().filter(|heard| since.is_some_and(|since| **heard >= since)).count();
        format!("{answered} of {replicas} answered")
    }
}

const NO_QUORUM: &str = "timed out waiting for a quorum";

/// A command without effect. An answer to it shows that the replicas know the client's incarnation.
fn opening_read() -> Bytes {
    let range = RangeRequest { key: Bytes::from_static(b"\0"), count_only: true, ..RangeRequest::default() };
    Command { session: None, op: Op::Range(range) }.to_bytes()
}

/// The error of a call that was sent, but for which the replicas agreed on no answer.
fn unknown(why: &str, answered: &str) -> Error {
    Error::Unknown { message: format!("{why}; {answered}") }
}

/// The error of a call that was certainly not executed.
fn refused(reason: Reason, message: String) -> Error {
    Error::Refused { reason: Some(reason), message, endpoint: THIS_CLIENT.to_owned() }
}

/// The error of a call that was never sent, because too few replicas were connected or too many calls were ahead of it.
fn not_proposed(connected: usize, replicas: usize, votes: usize) -> Error {
    let replicas = counted(replicas as u64, "replica", "replicas");
    match connected {
        0 => Error::Unreachable { message: format!("none of the {replicas} answers") },
        few if few < votes => {
            let message =
                format!("{few} of {replicas} could be reached, but {votes} must agree on the answer");
            refused(Reason::Unreachable, message)
        }
        _ => Error::too_many_requests(),
    }
}
