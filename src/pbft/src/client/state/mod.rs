//! [`Client`]: the commands and requests that are outstanding.

mod built_in;
mod members;
mod replies;
mod retries;
mod sending;
mod voting;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::transport::Overtime;
use consensusctl_core::{
    ClientOutput, ClientSetup, Distrust, NodeId, RejectReason, Rejection, RequestId, Time,
};

use super::audience::Audience;
use super::congestion::Congestion;
use super::queue::Queue;
use super::votes::{ReportedViews, Votes};
use super::window::{Share, Window};
use crate::check::Checker;
use crate::message::{Message, Request, Signed, View};
use crate::options::Options;
use crate::proof::{ConfigurationChain, Signer, VerifiedConfiguration};

/// The depth in the [`Window`] above which a request is heavy, in bytes. Copies of less hardly burden a narrow link.
const HEAVY_DEPTH: usize = 4096;

/// A PBFT client.
#[derive(Debug)]
pub struct Client {
    id: NodeId,
    incarnation: u64,
    /// The cluster configuration that the client uses. Only replies from its members are accepted.
    members: Arc<VerifiedConfiguration>,
    /// Why the client no longer trusts the cluster's membership, and so accepts no replies; `None` in normal operation.
    stopped: Option<Distrust>,
    options: Options,
    /// See [`ClientSetup::work_of`].
    work_of: fn(&Bytes) -> usize,
    /// The replicas to ask for later configurations; initially all that the client can reach.
    contacts: Vec<NodeId>,
    /// When the client last asked for newer cluster configurations.
    asked_members: Option<Time>,
    signer: Signer,
    checker: Checker,
    congestion: Congestion,
    window: Window,
    request_timeout: Duration,
    pub(crate) overtime: Overtime,
    /// The commands that have not been sent yet.
    queue: Queue,
    /// The commands that have been sent, by counter.
    commands: BTreeMap<u64, SentCommand>,
    /// The votes on answered commands, by counter, while more replies are expected. Only a replica's client keeps them.
    answered: BTreeMap<u64, Votes>,
    /// The requests that this client has sent and is still tracking, by request number.
    requests: BTreeMap<u64, SentRequest>,
    /// The scheduled retransmissions, as pairs of due time and request number.
    retries: BTreeSet<(Time, u64)>,
    /// When each command times out, whether it was sent or not.
    deadlines: BTreeSet<(Time, u64)>,
    views: ReportedViews,
    /// The view that this client's own replica has entered; `None` outside of a replica.
    replica_view: Option<View>,
    audience: Audience,
    /// When the latest REPLY arrived.
    last_reply: Option<Time>,
    /// For each replica, when the client last reported a wrong reply from it to the other replicas.
    disputed: BTreeMap<NodeId, Time>,
    next_request: u64,
    /// The highest request counter among the commands that this client has sent.
    newest: u64,
}

/// A command that was sent and waits for its result.
#[derive(Debug)]
struct SentCommand {
    request: u64,
    deadline: Time,
    votes: Votes,
}

#[derive(Debug)]
struct SentRequest {
    request: Signed<Request>,
    /// The number of the request's commands that have no result yet.
    open: usize,
    /// The size of all commands in the request, in bytes.
    bytes: usize,
    share: Share,
    sent_at: Time,
    /// When the latest copy of the request was sent.
    last_sent_at: Time,
    /// The view in which the request was sent, or `None` if its latency is not measured.
    ///
    /// A small request is measured only if the first attempt went to all replicas, because a faulty primary could
    /// otherwise delay the request without the backups noticing.
    timed_in: Option<View>,
    /// Whether the request was sent only to the primary, rather than to all replicas.
    is_private: bool,
    retry_at: Time,
    doublings: u32,
}

impl SentRequest {
    /// Whether copies of this request and of the requests before it would congest a narrow link.
    fn is_heavy(&self) -> bool {
        self.request.is_large() || self.share.depth > HEAVY_DEPTH
    }
}

/// How the wait for a command has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Answered,
    TimedOut,
}

type ClientOut = ClientOutput<Message>;

impl Client {
    /// A client with the limits of `options`.
    pub fn with_options(setup: ClientSetup, options: &Options) -> Self {
        let ClientSetup { cluster_id, bootstrap, keys, .. } = &setup;
        let configurations = ConfigurationChain::new(*cluster_id, bootstrap.clone(), keys.clone());
        Self::within(setup, options, configurations)
    }

    /// Creates a client that takes the cluster's members from an existing chain of `configurations`.
    ///
    /// A replica uses such a client to submit the commands of its own callers.
    pub(crate) fn within(setup: ClientSetup, options: &Options, configurations: ConfigurationChain) -> Self {
        let ClientSetup {
            id, incarnation, cluster_id, contacts, keys, retry, request_timeout, work_of, ..
        } = setup;
        let signer = Signer::new(id, cluster_id, &keys);
        let checker = Checker::new(configurations, options);
        let fresh = Self::start(signer, incarnation, (retry, request_timeout), options, checker);
        Self { work_of, contacts, ..fresh }
    }

    /// Creates a client with the given incarnation number and no pending commands.
    fn start(
        signer: Signer,
        incarnation: u64,
        (retry, request_timeout): (Duration, Duration),
        options: &Options,
        checker: Checker,
    ) -> Self {
        Self {
            id: signer.id(),
            incarnation,
            members: checker.configurations().latest(),
            stopped: None,
            options: options.clone(),
            work_of: |_| 0,
            contacts: Vec::new(),
            asked_members: None,
            signer,
            checker,
            congestion: Congestion::new(retry),
            window: Window::new(),
            request_timeout,
            overtime: Overtime::default(),
            queue: Queue::default(),
            commands: BTreeMap::new(),
            answered: BTreeMap::new(),
            requests: BTreeMap::new(),
            retries: BTreeSet::new(),
            deadlines: BTreeSet::new(),
            views: ReportedViews::default(),
            replica_view: None,
            audience: Audience::default(),
            last_reply: None,
            disputed: BTreeMap::new(),
            next_request: 0,
            newest: 0,
        }
    }

    /// The highest view that f + 1 replicas have reported in their replies, or that the client's replica has entered.
    pub fn view(&self) -> View {
        self.confirmed_view().unwrap_or_default()
    }

    /// The replica that the client takes for the primary.
    pub(crate) fn primary(&self) -> NodeId {
        self.members.quorum.primary(self.view())
    }

    fn confirmed_view(&self) -> Option<View> {
        self.views.confirmed(self.members.quorum.weak()).max(self.replica_view)
    }

    /// Whether the links of the client's replica have recently reported a slow transfer.
    fn is_congested(&self, now: Time) -> bool {
        self.overtime.has_transfer_within(now, self.request_timeout / 2)
    }

    /// Whether bandwidth may be the cause of a long latency. Only a built-in client can rule this out.
    fn may_be_congested(&self, now: Time) -> bool {
        !self.is_built_in() || self.is_congested(now)
    }

    /// Stops tracking a command. Returns the command, or `None` if it was still queued.
    fn forget(&mut self, now: Time, counter: u64, ending: Ending) -> Option<SentCommand> {
        let Some(command) = self.commands.remove(&counter) else {
            let deadline = self.queue.remove(counter).expect("the command was sent or is queued");
            self.deadlines.remove(&(deadline, counter));
            return None;
        };
        self.deadlines.remove(&(command.deadline, counter));
        let sent =
            self.requests.get_mut(&command.request).expect("the request of an outstanding command is kept");
        sent.open -= 1;
        if sent.open == 0
            && let Some(sent) = self.requests.remove(&command.request)
        {
            self.retries.remove(&(sent.retry_at, command.request));
            let targets = self.congestion.targets(self.request_timeout, self.may_be_congested(now));
            let waited = now.since(sent.sent_at);
            match ending {
                Ending::Answered => {
                    self.window.on_answered(sent.share, waited, targets);
                    self.learn_from_answer(now, &sent);
                }
                Ending::TimedOut => {
                    self.window.on_timed_out(sent.share, waited, targets);
                    if sent.is_heavy() {
                        self.learn_from_heavy_timeout(now, &sent);
                    }
                }
            }
        }
        Some(command)
    }

    fn reject(&self, counter: u64, reason: RejectReason, never_executed: bool, out: &mut ClientOut) {
        let leader = Some(self.primary());
        out.rejected.push((self.request_id(counter), Rejection { reason, never_executed, leader }));
    }

    fn request_id(&self, counter: u64) -> RequestId {
        RequestId { origin: self.id, incarnation: self.incarnation, counter }
    }
}

#[cfg(test)]
mod tests;
