//! [`Client`]: the commands and requests that are outstanding.

mod built_in;
mod voting;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::transport::Overtime;
use consensusctl_core::{
    ClientOutput, ClientSetup, Distrust, NodeId, Outcome, Proposal, RejectReason, Rejection, RequestId, Time,
};

use super::audience::Audience;
use super::congestion::Congestion;
use super::queue::Queue;
use super::votes::{ReportedViews, Votes};
use super::window::{Share, Window, bulk_bytes};
use crate::check::Checker;
use crate::message::{
    ConfigurationCertificate, FetchMembers, Message, REQUEST_SPAN, Reply, Request, Signed, View,
};
use crate::options::Options;
use crate::proof::{ConfigurationChain, Signer, VerifiedConfiguration, digest_of};

/// How often in each retry interval the client checks whether the transfer that holds a retry has ended.
const HOLD_CHECKS: u32 = 4;

/// The depth in the [`Window`] above which a request is heavy, in bytes. Copies of less hardly burden a narrow link.
const HEAVY_DEPTH: usize = 4096;

/// The minimum time between two reports to the cluster that a given replica has sent a wrong reply.
const DISPUTE_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum time between two requests for newer cluster configurations.
const FETCH_INTERVAL: Duration = Duration::from_millis(100);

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

    /// Asks the replicas in `contacts` for configurations that are newer than the client's.
    fn ask_for_members(&mut self, now: Time, out: &mut ClientOut) {
        self.asked_members = Some(now);
        let fetch = FetchMembers { after: self.members.after() };
        out.messages.extend(self.contacts.iter().map(|id| (*id, Message::FetchMembers(fetch))));
    }

    /// Verifies and adopts newer configurations that a replica has sent. An empty list means that newer configurations
    /// may exist, so the client asks that replica for them.
    fn on_successors(
        &mut self,
        now: Time,
        from: NodeId,
        successors: Vec<ConfigurationCertificate>,
        out: &mut ClientOut,
    ) {
        if successors.is_empty() {
            if self.asked_members.is_none_or(|asked| now.since(asked) >= FETCH_INTERVAL) {
                self.asked_members = Some(now);
                let fetch = FetchMembers { after: self.members.after() };
                out.messages.push((from, Message::FetchMembers(fetch)));
            }
            return;
        }
        if let Some(conflict) = self.conflict_in(&successors) {
            self.stopped = Some(conflict);
        }
        // Checked again, because the checkpoint or the newest configuration may have changed since the message was
        // checked.
        let configurations = self.checker.configurations();
        let (Ok(new), None) = (configurations.check_chain(&successors), self.stopped) else { return };
        let trusted = configurations.trusted();
        let known = configurations.latest().configuration.index;
        let unknown = successors.into_iter().filter(|next| next.configuration.index > known);
        let is_weak = |members: &VerifiedConfiguration| {
            trusted.admits(&members.checkpoint()).err().filter(|why| matches!(why, Distrust::TooWeak { .. }))
        };
        let mut weak = is_weak(&configurations.latest());
        for (next, verified) in unknown.zip(new) {
            // The checkpoint vouches for the configurations that lead to it, however weak they are.
            weak = weak.or(is_weak(&verified));
            if weak.is_some() {
                break;
            }
            configurations.add(next);
        }
        self.follow_members(now, out);
        self.stopped = weak;
    }

    /// Looks in `successors` for a fork in the membership history: proof that the previous configuration has also
    /// certified a successor other than the client's current configuration.
    ///
    /// A fork is ignored if the previous configuration tolerated fewer faults than the current one, or if the trusted
    /// checkpoint already vouches for the current one.
    fn conflict_in(&self, successors: &[ConfigurationCertificate]) -> Option<Distrust> {
        let configurations = self.checker.configurations();
        let before = configurations.of_slot(self.members.after());
        let is_strong = before.quorum.f() >= self.members.quorum.f();
        if self.members.configuration.index <= configurations.trusted().index || !is_strong {
            return None;
        }
        let next = successors.iter().find(|next| next.configuration.index > before.configuration.index)?;
        let conflicts = digest_of(&next.configuration) != self.members.digest && before.proves(next).is_ok();
        conflicts.then_some(Distrust::Conflict { index: next.configuration.index })
    }

    /// Whether the client may accept replies from this configuration: it has not stopped trusting the cluster, and its
    /// trusted checkpoint allows the configuration (invariant 5).
    fn trusts(&self, members: &VerifiedConfiguration) -> bool {
        self.stopped.is_none()
            && self.checker.configurations().trusted().admits(&members.checkpoint()).is_ok()
    }

    /// Switches to the newest known configuration, if it is new and trusted, and resends all outstanding requests.
    ///
    /// Replies collected so far are discarded. They must not be added to those of the new members, because both groups
    /// together may contain more than f Byzantine replicas.
    pub(crate) fn follow_members(&mut self, now: Time, out: &mut ClientOut) {
        let latest = self.checker.configurations().latest();
        if latest.after() <= self.members.after() || !self.trusts(&latest) {
            return;
        }
        self.replica_view = self.is_built_in().then(|| View::first_after(latest.after()));
        self.answered.clear();
        self.contacts = latest.quorum.members().to_vec();
        self.members = latest;
        self.views = ReportedViews::default();
        self.commands.values_mut().for_each(|command| command.votes = Votes::default());
        for number in self.requests.keys().copied().collect::<Vec<_>>() {
            self.send_again(now, number, out);
        }
    }

    pub(crate) fn on_propose(&mut self, now: Time, proposals: Vec<Proposal>, out: &mut ClientOut) {
        for proposal in proposals {
            let RequestId { origin, incarnation, counter } = proposal.id;
            assert_eq!(
                (origin, incarnation),
                (self.id, self.incarnation),
                "a client must propose only its own commands"
            );
            assert!(!self.commands.contains_key(&counter), "a counter must be used only once");
            if let Some(reason) = self.refusal(&proposal) {
                self.reject(counter, reason, true, out);
                continue;
            }
            let deadline = now + self.request_timeout;
            self.deadlines.insert((deadline, counter));
            self.queue.insert(deadline, proposal);
        }
        self.send_queued(now, out);
    }

    /// Why a command must be rejected, if at all.
    fn refusal(&self, proposal: &Proposal) -> Option<RejectReason> {
        // The store might no longer know whether it has executed such an old counter.
        let too_late = proposal.id.counter.saturating_add(REQUEST_SPAN) <= self.newest;
        if too_late {
            Some(RejectReason::TooManyRequests)
        } else {
            self.queue.refusal(proposal, &self.options)
        }
    }

    /// Sends the queued commands, packed into as few requests as possible.
    ///
    /// A command stays queued if its counter is [`REQUEST_SPAN`] or more above that of the oldest unanswered command.
    /// Bulk commands also need room in the [`Window`].
    fn send_queued(&mut self, now: Time, out: &mut ClientOut) {
        if self.asked_members.is_none() && self.queue.has_any() {
            self.ask_for_members(now, out);
        }
        let overtime = if self.is_congested(now) { self.request_timeout } else { Duration::ZERO };
        let needed_deadline = Time::from_origin((now + self.window.allowance()).since(Time::ZERO + overtime));
        loop {
            let oldest = self.commands.keys().next().copied();
            let taken = self.queue.take(now, oldest, self.window.room(), needed_deadline, self.work_of);
            let Some(first) = taken.first() else { return };
            let commands = taken.iter().map(|(_, proposal)| (proposal.id.counter, proposal.command.clone()));
            let body = Request {
                client: self.id,
                incarnation: self.incarnation,
                time: first.1.time,
                commands: commands.collect(),
            };
            let request = if self.is_built_in() {
                self.members.verifier.sign_known(&self.signer, body)
            } else {
                self.signer.sign(body)
            };
            let has_bulk = taken.iter().any(|(_, proposal)| bulk_bytes(proposal) > 0);
            let is_private = self.send(now, &request, has_bulk, out);
            self.remember(now, &taken, request, is_private);
        }
    }

    /// Whether the links of the client's replica have recently reported a slow transfer.
    fn is_congested(&self, now: Time) -> bool {
        self.overtime.has_transfer_within(now, self.request_timeout / 2)
    }

    /// Whether bandwidth may be the cause of a long latency. Only a built-in client can rule this out.
    fn may_be_congested(&self, now: Time) -> bool {
        !self.is_built_in() || self.is_congested(now)
    }

    /// Sends a request, and returns `true` if it went only to the primary.
    ///
    /// The request goes to all replicas instead if the client does not know the current view, and hence the primary.
    /// Some small requests also go to all replicas: see [`Audience`].
    fn send(&mut self, now: Time, request: &Signed<Request>, has_bulk: bool, out: &mut ClientOut) -> bool {
        let is_costly = has_bulk || self.is_congested(now);
        let cost =
            if is_costly { request.narrow_transfer_time(self.members.quorum.n()) } else { Duration::ZERO };
        let is_private = request.is_large() || !self.audience.wants_broadcast(now, cost);
        let Some(view) = self.confirmed_view().filter(|_| is_private) else {
            self.audience.on_broadcast(now);
            self.send_to_all(request, out);
            return false;
        };
        out.messages.push((self.members.quorum.primary(view), Message::Request(request.clone())));
        true
    }

    fn send_to_all(&self, request: &Signed<Request>, out: &mut ClientOut) {
        let to_each = |member: &NodeId| (*member, Message::Request(request.clone()));
        out.messages.extend(self.members.quorum.members().iter().map(to_each));
    }

    /// Sends the primary of a new view the requests that it may lack. The budget of retries would hold them back.
    fn send_to_new_primary(
        &mut self,
        now: Time,
        may_lack: impl Fn(&SentRequest) -> bool,
        out: &mut ClientOut,
    ) {
        self.audience.rely_on_primary();
        let primary = self.primary();
        for sent in self.requests.values_mut().filter(|sent| may_lack(sent)) {
            sent.last_sent_at = now;
            out.messages.push((primary, Message::Request(sent.request.clone())));
        }
    }

    fn remember(
        &mut self,
        now: Time,
        taken: &[(Time, Proposal)],
        request: Signed<Request>,
        is_private: bool,
    ) {
        let number = self.next_request;
        self.next_request += 1;
        for (deadline, proposal) in taken {
            let counter = proposal.id.counter;
            self.newest = self.newest.max(counter);
            let command = SentCommand { request: number, deadline: *deadline, votes: Votes::default() };
            self.commands.insert(counter, command);
        }
        let bytes = taken.iter().map(|(_, proposal)| proposal.command.len()).sum();
        let share = self.window.on_sent(taken.iter().map(|(_, proposal)| bulk_bytes(proposal)).sum());
        let retry_at = now + self.congestion.timer(0);
        let timed_in = self.confirmed_view().filter(|_| !is_private || request.is_large());
        self.retries.insert((retry_at, number));
        self.requests.insert(
            number,
            SentRequest {
                request,
                open: taken.len(),
                bytes,
                share,
                sent_at: now,
                last_sent_at: now,
                timed_in,
                is_private,
                retry_at,
                doublings: 0,
            },
        );
    }

    pub(crate) fn on_reply(&mut self, now: Time, reply: Signed<Reply>, out: &mut ClientOut) {
        let reply = Arc::new(reply);
        let Reply { view, client, incarnation, ref results, replica, .. } = reply.body;
        if (client, incarnation) != (self.id, self.incarnation) || view.config_index() != self.members.after()
        {
            return;
        }
        if !self.trusts(&self.members) {
            return;
        }
        let before = self.confirmed_view();
        self.views.insert(replica, view);
        self.last_reply = Some(now);
        for (counter, result) in results {
            let Some(command) = self.commands.get_mut(counter) else {
                self.on_late_result(now, &reply, *counter, result, out);
                continue;
            };
            let votes = command.votes.insert(&reply, result);
            if votes >= self.votes_needed(result) {
                self.accept(now, *counter, result.clone(), out);
            }
        }
        if self.confirmed_view() > before {
            self.send_to_new_primary(now, |sent| sent.is_private, out);
        }
        self.send_queued(now, out);
    }

    /// How many replicas must report `result` to end the wait for a command.
    ///
    /// Large answers are not kept, so a replica may report an answer as forgotten while that of another is still on its
    /// way. The wait ends only if at most f replicas are left, and the client's own replica cannot compute the answer.
    fn votes_needed(&self, result: &Outcome) -> usize {
        let quorum = &self.members.quorum;
        match result {
            Outcome::Forgotten if self.is_built_in() => usize::MAX,
            Outcome::Forgotten => quorum.n() - quorum.f(),
            Outcome::Answered(_) | Outcome::IncarnationEnded { .. } => quorum.weak(),
        }
    }

    /// Adds the replicas whose replies contradict f + 1 others to `out.dissenters`.
    ///
    /// Also forwards each dissenter's reply to the other replicas, at most once per dissenter and [`DISPUTE_INTERVAL`].
    fn dispute(&mut self, now: Time, votes: &Votes, out: &mut ClientOut) {
        for (dissenter, reply) in votes.dissenters(self.members.quorum.weak()) {
            out.dissenters.insert(dissenter);
            let recently = self.disputed.get(&dissenter).is_some_and(|at| now.since(*at) < DISPUTE_INTERVAL);
            let Some(reply) = reply.filter(|_| !recently) else { continue };
            self.disputed.insert(dissenter, now);
            let others = self.members.quorum.members().iter().filter(|id| **id != dissenter);
            out.messages.extend(others.map(|id| (*id, Message::Disputed(reply.clone()))));
        }
    }

    /// Ends an outstanding command with a result that enough replicas gave, or that the client's own replica computed.
    fn accept(&mut self, now: Time, counter: u64, result: Outcome, out: &mut ClientOut) {
        let command = self.forget(now, counter, Ending::Answered).expect("the command is outstanding");
        self.dispute(now, &command.votes, out);
        self.await_late_replies(counter, command.votes);
        match result {
            Outcome::Answered(answer) => out.answers.push((self.request_id(counter), answer)),
            Outcome::Forgotten => out.lost.push(self.request_id(counter)),
            Outcome::IncarnationEnded { newest } => {
                out.ended = out.ended.max(Some(newest));
                self.reject(counter, RejectReason::TimedOut, false, out);
            }
        }
    }

    /// Rejects the commands that have timed out, and sends the retries that are due.
    ///
    /// `is_under_way` tells whether a transfer explains the wait for a heavy request that was sent at the given time.
    pub(crate) fn run_timers(
        &mut self,
        now: Time,
        is_under_way: impl Fn(&Signed<Request>, Time) -> bool,
        out: &mut ClientOut,
    ) {
        while let Some((_, counter)) = self.first_timeout().filter(|(at, _)| *at <= now) {
            let never_sent = !self.commands.contains_key(&counter);
            self.forget(now, counter, Ending::TimedOut);
            self.reject(counter, RejectReason::TimedOut, never_sent, out);
        }
        while let Some((_, number)) = self.retries.first().copied().filter(|(at, _)| *at <= now) {
            let is_oldest = self.requests.keys().next() == Some(&number);
            let sent = &self.requests[&number];
            let is_held = sent.is_heavy()
                && (sent.request.is_large() || self.may_be_congested(now))
                && self.audience.may_hold(now)
                && (now.since(sent.last_sent_at) < self.allowance_for_size(sent)
                    || is_under_way(&sent.request, sent.last_sent_at));
            if is_held {
                self.set_timer(number, now + self.congestion.retry() / HOLD_CHECKS);
            } else if self.congestion.admit_retry(now, sent.request.size(), is_oldest, self.is_congested(now))
            {
                self.send_again(now, number, out);
            } else {
                self.set_timer(number, now + self.congestion.timer(sent.doublings));
            }
        }
        self.send_queued(now, out);
    }

    /// How long a heavy request may take without any sign of a transfer.
    ///
    /// Only replicas learn of transfers from their links. So any other client assumes narrow links until it has a
    /// measurement. If the backups lack the request, half of a call's time is left for replacing the primary.
    fn allowance_for_size(&self, sent: &SentRequest) -> Duration {
        if !sent.request.is_large() {
            let target = self.congestion.targets(self.request_timeout, true).overload;
            let longest = target.saturating_mul(2).min(self.request_timeout / 2);
            return self.window.allowance().min(longest);
        }
        let assumed = sent.request.narrow_transfer_time(self.members.quorum.n());
        match self.congestion.large_timer(sent.bytes) {
            Some(measured) => measured,
            None if self.is_built_in() => Duration::ZERO,
            None if sent.is_private => assumed.min(self.request_timeout / 2),
            None => assumed,
        }
    }

    /// Resends the request with this `number` to all replicas, and restarts its timer with backoff.
    ///
    /// Sending to the primary alone would not be enough, because it may have been replaced or be faulty.
    fn send_again(&mut self, now: Time, number: u64, out: &mut ClientOut) {
        let sent = self.requests.get_mut(&number).expect("a request with a retry timer is kept");
        sent.doublings = sent.doublings.saturating_add(1);
        if sent.is_heavy() {
            self.audience.on_heavy_retry();
        }
        if sent.is_private && !sent.request.is_large() {
            self.audience.on_private_retry(now, sent.sent_at);
        }
        sent.is_private = false;
        sent.last_sent_at = now;
        let retry_at = now + self.congestion.timer(sent.doublings);
        let request = sent.request.clone();
        self.send_to_all(&request, out);
        self.set_timer(number, retry_at);
    }

    fn set_timer(&mut self, number: u64, retry_at: Time) {
        let sent = self.requests.get_mut(&number).expect("a request with a retry timer is kept");
        self.retries.remove(&(sent.retry_at, number));
        sent.retry_at = retry_at;
        self.retries.insert((sent.retry_at, number));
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

    fn learn_from_answer(&mut self, now: Time, sent: &SentRequest) {
        if sent.is_private {
            self.audience.rely_on_primary();
        }
        if sent.timed_in.is_none() || sent.timed_in != self.confirmed_view() {
            return;
        }
        if sent.request.is_large() {
            // The answer may belong to either copy. Counting the whole wait before the retry would double the timer
            // with each request that the primary ignores. Counting half keeps the timer, and adds what was missing.
            let before_retry = sent.last_sent_at.since(sent.sent_at);
            self.congestion.on_large_latency(sent.bytes, before_retry / 2 + now.since(sent.last_sent_at));
        } else {
            self.congestion.on_small_latency(now.since(sent.sent_at));
        }
    }

    /// Adapts to a heavy request that has timed out. Replies to other requests tell a slow cluster from a dead one.
    fn learn_from_heavy_timeout(&mut self, now: Time, sent: &SentRequest) {
        if sent.is_private && self.primary() != self.id {
            self.audience.on_unseen_timeout(now);
        }
        if !sent.request.is_large() {
            return;
        }
        if !self.is_built_in() && self.last_reply > Some(sent.sent_at) {
            self.congestion.on_large_latency(sent.bytes, now.since(sent.last_sent_at));
        } else {
            self.congestion.forget_large_latency();
        }
    }

    fn reject(&self, counter: u64, reason: RejectReason, never_executed: bool, out: &mut ClientOut) {
        let leader = Some(self.primary());
        out.rejected.push((self.request_id(counter), Rejection { reason, never_executed, leader }));
    }

    fn request_id(&self, counter: u64) -> RequestId {
        RequestId { origin: self.id, incarnation: self.incarnation, counter }
    }

    /// When the oldest command times out, and the counter of that command.
    fn first_timeout(&self) -> Option<(Time, u64)> {
        self.deadlines
            .first()
            .map(|(at, counter)| (self.overtime.extend(*at, self.request_timeout), *counter))
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let retry = self.retries.first().map(|(at, _)| *at);
        Time::earliest(&[retry, self.first_timeout().map(|(at, _)| at)])
    }
}

#[cfg(test)]
mod tests;
