//! A client and n replicas, f of which may send anything.

use bytes::Bytes;
use consensusctl_core::{Configuration, Outcome, Proposal, Signature, WallTime};

use super::replies::DISPUTE_INTERVAL;
use super::*;
use crate::client::audience::{BROADCAST_INTERVAL, IGNORED_PERIOD, UNSEEN_PERIOD};
use crate::message::{MAX_COMMANDS, REQUEST_BYTES, REQUEST_SPAN, Reply};
use crate::testing::{CLIENT, CLUSTER, Signers};

const RETRY: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(5);

/// A client, and everything that it has requested or returned so far.
struct Harness {
    signers: Signers,
    client: Client,
    now: Time,
    sent: Vec<(u64, Signed<Request>)>,
    answers: Vec<(u64, Bytes)>,
    lost: Vec<u64>,
    rejected: Vec<(u64, Rejection)>,
    dissenters: Vec<NodeId>,
    /// The newest incarnation of the client whose session the replicas have reported as ended.
    ended: Option<u64>,
    /// The replies that the client has sent on in `Disputed` messages, each paired with the id of the receiving
    /// replica.
    disputed: Vec<(u64, Signed<Reply>)>,
}

impl Harness {
    fn new(replicas: u64) -> Self {
        Self::with_options(replicas, &Options::default())
    }

    /// A client that knows that the replicas are in view 0.
    fn with_options(replicas: u64, options: &Options) -> Self {
        let mut harness = Self::without_view(replicas, options);
        (1..=replicas).for_each(|replica| harness.client.views.insert(NodeId(replica), View::ZERO));
        harness.client.audience.on_broadcast(harness.now);
        harness
    }

    fn without_view(replicas: u64, options: &Options) -> Self {
        Self::with_id(CLIENT, replicas, options)
    }

    fn with_id(id: u64, replicas: u64, options: &Options) -> Self {
        let signers = Signers::new(replicas);
        let setup = ClientSetup {
            max_command_bytes: Options::default().max_request_bytes,
            work_of: |_| 0,
            id: NodeId(id),
            incarnation: 1,
            cluster_id: CLUSTER,
            bootstrap: Configuration::without_addresses(signers.quorum.members().iter().copied()),
            contacts: Vec::new(),
            keys: signers.keys(id),
            retry: RETRY,
            request_timeout: TIMEOUT,
        };
        let client = Client::with_options(setup, options);
        let now = Time::ZERO;
        Self {
            signers,
            client,
            now,
            sent: Vec::new(),
            answers: Vec::new(),
            lost: Vec::new(),
            rejected: Vec::new(),
            dissenters: Vec::new(),
            ended: None,
            disputed: Vec::new(),
        }
    }

    /// A client that has measured fast links, so that its window has room for four full requests.
    fn with_fast_links() -> Self {
        let mut harness = Self::new(4);
        let share = harness.client.window.on_sent(REQUEST_BYTES);
        let targets = harness.client.congestion.targets(TIMEOUT, true);
        harness.client.window.on_answered(share, Duration::ZERO, targets);
        harness
    }

    fn step(&mut self, act: impl FnOnce(&mut Client, Time, &mut ClientOut)) {
        let mut out = ClientOut::default();
        act(&mut self.client, self.now, &mut out);
        for (to, message) in out.messages {
            match message {
                Message::Request(request) => {
                    assert!(self.signers.verifier().verify(&request));
                    self.sent.push((to.0, request));
                }
                Message::Disputed(reply) => self.disputed.push((to.0, reply)),
                other => panic!("a client sends {other:?}"),
            }
        }
        self.answers.extend(out.answers.into_iter().map(|(id, answer)| (id.counter, answer)));
        self.lost.extend(out.lost.into_iter().map(|id| id.counter));
        self.dissenters.extend(out.dissenters);
        self.ended = self.ended.max(out.ended);
        self.rejected.extend(out.rejected.into_iter().map(|(id, rejection)| (id.counter, rejection)));
    }

    fn propose(&mut self, counters: impl IntoIterator<Item = u64>) {
        self.propose_bytes(counters, 3);
    }

    fn propose_bytes(&mut self, counters: impl IntoIterator<Item = u64>, length: usize) {
        let proposal = |counter| Proposal {
            id: RequestId { origin: self.client.id, incarnation: 1, counter },
            time: WallTime(9),
            command: vec![7; length].into(),
        };
        let proposals = counters.into_iter().map(proposal).collect();
        self.step(|client, now, out| client.on_propose(now, proposals, out));
    }

    fn reply(&mut self, replica: u64, view: u64, results: &[(u64, Option<&'static str>)]) {
        let outcome = |text: Option<&'static str>| match text {
            Some(text) => Outcome::Answered(Bytes::from_static(text.as_bytes())),
            None => Outcome::Forgotten,
        };
        let outcomes = results.iter().map(|(counter, result)| (*counter, outcome(*result))).collect();
        self.outcomes(replica, view, outcomes);
    }

    fn outcomes(&mut self, replica: u64, view: u64, results: Vec<(u64, Outcome)>) {
        let body = Reply {
            view: View(view),
            client: self.client.id,
            incarnation: 1,
            results,
            replica: NodeId(replica),
            history: consensusctl_core::Digest::default(),
        };
        let message = Message::Reply(self.signers.signer(replica).sign(body));
        let checked = self.client.checker.check(NodeId(replica), message).unwrap();
        let Message::Reply(reply) = checked else { panic!("not a REPLY") };
        self.step(|client, now, out| client.on_reply(now, reply, out));
    }

    fn replies(&mut self, replicas: impl IntoIterator<Item = u64>, counter: u64, result: &'static str) {
        for replica in replicas {
            self.reply(replica, 0, &[(counter, Some(result))]);
        }
    }

    fn wait(&mut self, pause: Duration) {
        self.now = self.now + pause;
        self.step(|client, now, out| client.run_timers(now, |_, _| false, out));
    }

    /// The receivers of all requests since the last call.
    fn receivers(&mut self) -> Vec<u64> {
        self.sent.drain(..).map(|(to, _)| to).collect()
    }

    fn counters(&self) -> Vec<Vec<u64>> {
        let of =
            |request: &Signed<Request>| request.body.commands.iter().map(|(counter, _)| *counter).collect();
        self.sent.iter().map(|(_, request)| of(request)).collect()
    }
}

#[test]
fn requests_go_to_all_replicas_until_the_view_is_known_and_then_to_the_primary() {
    let mut harness = Harness::without_view(4, &Options::default());
    harness.propose([1]);
    assert_eq!(harness.receivers(), [1, 2, 3, 4]);
    harness.reply(4, 9, &[(1, Some("a"))]);
    harness.propose([2]);
    assert_eq!(harness.receivers(), [1, 2, 3, 4], "a single replica is not trusted");
    harness.reply(2, 2, &[(1, Some("a"))]);
    harness.propose([3]);
    assert_eq!(harness.receivers(), [3], "f + 1 have reached view 2");
}

#[test]
fn f_plus_1_equal_results_are_an_answer_and_fewer_are_not() {
    for (n, f) in [(1, 0), (4, 1), (6, 1), (7, 2), (10, 3)] {
        let mut harness = Harness::new(n);
        harness.propose([1]);
        harness.replies(1..=f, 1, "yes");
        assert!(harness.answers.is_empty(), "n = {n}: f replies are no answer");
        harness.replies([f + 1], 1, "yes");
        assert_eq!(harness.answers, [(1, Bytes::from_static(b"yes"))], "n = {n}");
        harness.replies(1..=n, 1, "yes");
        assert_eq!(harness.answers.len(), 1, "answered once");
        assert_eq!(harness.client.next_deadline(), None, "nothing is left to do");
    }
}

#[test]
fn f_adversaries_can_neither_cause_nor_prevent_an_answer() {
    let mut harness = Harness::new(7);
    harness.propose([1]);
    for _ in 0..3 {
        harness.replies([6, 7], 1, "lie");
    }
    harness.replies([1, 2], 1, "truth");
    assert_eq!(harness.answers, []);
    harness.replies([3], 1, "truth");
    assert_eq!(harness.answers, [(1, Bytes::from_static(b"truth"))]);
}

#[test]
fn a_replica_counts_once_even_if_it_repeats_or_changes_its_result() {
    let mut harness = Harness::new(4);
    harness.propose([1]);
    harness.replies([4, 4, 4], 1, "a");
    assert!(harness.answers.is_empty(), "repeating does not count");
    harness.replies([4], 1, "b");
    harness.replies([3], 1, "a");
    assert!(harness.answers.is_empty(), "its previous result no longer counts");
    harness.replies([4], 1, "a");
    assert_eq!(harness.answers.len(), 1);
}

#[test]
fn results_are_compared_command_by_command_however_they_are_grouped() {
    let mut harness = Harness::new(4);
    harness.propose([1, 2, 3]);
    harness.reply(1, 0, &[(1, Some("a")), (2, Some("b")), (3, Some("c"))]);
    harness.reply(2, 5, &[(2, Some("b")), (9, Some("never asked"))]);
    assert_eq!(harness.answers, [(2, Bytes::from_static(b"b"))], "views are not compared");
    harness.reply(3, 0, &[(1, Some("a")), (3, Some("c"))]);
    assert_eq!(harness.answers.len(), 3);
}

/// Checks that the client keeps waiting for a result after replicas report that they have forgotten it.
///
/// Replicas do not store large results, so a retry can be answered with "forgotten" while the original reply is still
/// on its way.
#[test]
fn replicas_that_have_forgotten_a_result_do_not_end_the_wait_for_it() {
    let mut harness = Harness::new(4);
    harness.propose([1]);
    harness.reply(2, 0, &[(1, Some("a"))]);
    for replica in [1, 2, 3] {
        harness.reply(replica, 0, &[(1, None)]);
    }
    assert!(harness.answers.is_empty() && harness.lost.is_empty() && harness.rejected.is_empty());
    harness.reply(1, 0, &[(1, Some("a"))]);
    assert_eq!(harness.answers, [(1, Bytes::from_static(b"a"))]);
}

#[test]
fn an_answer_is_lost_once_too_few_replicas_can_still_send_it() {
    // The client's id, the number of replicas, and after how many reports the answer is lost.
    for (id, replicas, lost_after) in
        [(CLIENT, 4, Some(3)), (CLIENT, 5, Some(4)), (CLIENT, 7, Some(5)), (4, 4, None)]
    {
        let mut harness = Harness::with_id(id, replicas, &Options::default());
        harness.propose([1]);
        let last_report = (1..=replicas).filter(|replica| *replica != id).find(|replica| {
            harness.reply(*replica, 0, &[(1, None)]);
            harness.lost == [1]
        });
        assert_eq!(last_report, lost_after, "client {id} of {replicas} replicas");
    }
}

#[test]
fn replies_to_another_incarnation_do_not_count() {
    let mut harness = Harness::new(4);
    harness.propose([1]);
    for replica in 1..=4 {
        let results = vec![(1, Outcome::Answered(Bytes::new()))];
        let reply = Reply {
            view: View(3),
            client: NodeId(CLIENT),
            incarnation: 2,
            results,
            replica: NodeId(replica),
            history: consensusctl_core::Digest::default(),
        };
        let reply = harness.signers.signer(replica).sign(reply);
        harness.step(|client, now, out| client.on_reply(now, reply, out));
    }
    assert_eq!(harness.answers, []);
    assert_eq!(harness.client.view(), View(0));
}

#[test]
fn waiting_commands_are_sent_to_the_primary_in_one_request() {
    let mut harness = Harness::new(4);
    harness.propose([5, 6, 7]);
    assert_eq!(harness.counters(), [[5, 6, 7]]);
    assert_eq!(harness.receivers(), [1]);
    harness.propose(8..=8 + MAX_COMMANDS as u64);
    assert_eq!(harness.counters().iter().map(Vec::len).collect::<Vec<_>>(), [MAX_COMMANDS, 1]);
}

#[test]
fn only_a_single_command_may_exceed_the_size_limit_of_a_request() {
    let mut harness = Harness::with_fast_links();
    harness.propose_bytes(1..=4, REQUEST_BYTES / 2);
    assert_eq!(harness.counters(), [[1, 2], [3, 4]]);
    harness.propose_bytes([5, 6], REQUEST_BYTES + 1);
    assert_eq!(harness.counters()[2..], [[5], [6]]);
    harness.propose_bytes([7], Options::default().max_request_bytes + 1);
    assert_eq!((harness.rejected[0].0, harness.rejected[0].1.reason), (7, RejectReason::TooLarge));
    assert!(harness.rejected[0].1.never_executed);
}

#[test]
fn an_unanswered_request_is_sent_to_all_replicas_at_growing_intervals() {
    let mut harness = Harness::new(4);
    harness.propose([1]);
    let first = harness.sent[0].1.clone();
    assert_eq!(harness.receivers(), [1]);
    for doubled in [1, 2, 4, 8, 8] {
        let pause = RETRY * doubled;
        assert_eq!(harness.client.next_deadline(), Some(harness.now + pause));
        harness.wait(pause / 2);
        assert!(harness.receivers().is_empty(), "too early");
        harness.wait(pause / 2);
        assert!(harness.sent.iter().all(|(_, request)| *request == first));
        assert_eq!(harness.receivers(), [1, 2, 3, 4]);
    }
    harness.replies([2, 3], 1, "yes");
    harness.wait(RETRY * 8);
    assert!(harness.receivers().is_empty(), "it was answered");
}

#[test]
fn the_view_is_the_highest_that_f_plus_1_replicas_have_reached() {
    let mut harness = Harness::new(4);
    harness.propose([1, 2, 3]);
    harness.reply(4, 999_999, &[(1, Some("lie"))]);
    assert_eq!(harness.client.view(), View(0), "a single replica is not trusted");
    harness.reply(2, 1, &[(1, Some("a"))]);
    assert_eq!(harness.client.view(), View(1), "at least one honest replica has reached it");
    harness.reply(3, 2, &[(1, Some("a"))]);
    harness.reply(3, 1, &[(2, Some("a"))]);
    assert_eq!(harness.client.view(), View(2), "views do not go back");
    harness.sent.clear();
    harness.propose([4]);
    assert_eq!(harness.receivers(), [3]);
}

#[test]
fn outstanding_counters_span_no_more_than_the_store_remembers() {
    let mut harness = Harness::new(4);
    harness.propose(1..=REQUEST_SPAN + 10);
    let sent = |harness: &Harness| harness.counters().into_iter().flatten().max().unwrap();
    assert_eq!(sent(&harness), REQUEST_SPAN);
    harness.replies([1, 2], 2, "yes");
    assert_eq!(sent(&harness), REQUEST_SPAN, "the oldest is still outstanding");
    harness.replies([1, 2], 1, "yes");
    assert_eq!(sent(&harness), REQUEST_SPAN + 2, "1 and 2 are answered");

    harness.sent.clear();
    harness.propose([REQUEST_SPAN + 500]);
    assert_eq!(harness.sent, []);
    let mut harness = Harness::new(4);
    harness.propose([5000]);
    harness.propose([5000 - REQUEST_SPAN, 5001 - REQUEST_SPAN]);
    let refused = &harness.rejected[0];
    assert_eq!((refused.0, refused.1.reason), (5000 - REQUEST_SPAN, RejectReason::TooManyRequests));
    assert!(refused.1.never_executed && harness.rejected.len() == 1, "the other one is within the span");
    assert_eq!(harness.counters(), [[5000], [5001 - REQUEST_SPAN]]);
}

#[test]
fn the_queue_is_limited() {
    let options = Options { max_pending_requests: 3, max_client_requests: 1, ..Options::default() };
    let mut harness = Harness::with_options(4, &options);
    harness.propose([1]);
    harness.propose([REQUEST_SPAN + 1, REQUEST_SPAN + 2, REQUEST_SPAN + 3, REQUEST_SPAN + 4]);
    let (counter, rejection) = &harness.rejected[0];
    assert_eq!((*counter, rejection.reason), (REQUEST_SPAN + 4, RejectReason::TooManyRequests));
    assert!(rejection.never_executed);
    harness.replies([1, 2], 1, "yes");
    assert_eq!(harness.counters()[1..], [[REQUEST_SPAN + 1, REQUEST_SPAN + 2, REQUEST_SPAN + 3]]);
    assert_eq!(harness.client.queue.bytes(), 0);
}

#[test]
fn only_commands_that_were_never_sent_time_out_as_never_executed() {
    let mut harness = Harness::new(4);
    harness.propose([1, REQUEST_SPAN + 1]);
    harness.wait(TIMEOUT);
    let outcomes: Vec<_> =
        harness.rejected.iter().map(|(counter, r)| (*counter, r.reason, r.never_executed)).collect();
    let timed_out = RejectReason::TimedOut;
    assert_eq!(outcomes, [(1, timed_out, false), (REQUEST_SPAN + 1, timed_out, true)]);
    assert_eq!(harness.client.next_deadline(), None);
    harness.replies([1, 2, 3], 1, "late");
    assert!(harness.answers.is_empty(), "a rejected command is not answered");
}

#[test]
fn an_incarnation_has_ended_when_f_plus_1_replicas_name_the_same_newest_one() {
    let mut harness = Harness::new(4);
    harness.propose([1]);
    harness.outcomes(4, 0, vec![(1, Outcome::IncarnationEnded { newest: u64::MAX })]);
    harness.outcomes(2, 0, vec![(1, Outcome::IncarnationEnded { newest: 7 })]);
    assert_eq!((harness.ended, harness.rejected.len()), (None, 0), "a single replica is not trusted");
    harness.outcomes(3, 0, vec![(1, Outcome::IncarnationEnded { newest: 7 })]);
    assert_eq!(harness.ended, Some(7));
    assert_eq!(
        harness.rejected.iter().map(|(counter, why)| (*counter, why.never_executed)).collect::<Vec<_>>(),
        [(1, false)]
    );
    assert_eq!(harness.dissenters, []);
}

#[test]
fn large_results_are_counted_but_not_kept() {
    let mut votes = Votes::default();
    let mut vote = |replica, result: Outcome| {
        let results = vec![(1, result.clone())];
        let client = NodeId(CLIENT);
        let replica = NodeId(replica);
        let body = Reply {
            view: View::ZERO,
            client,
            incarnation: 1,
            results,
            replica,
            history: consensusctl_core::Digest::default(),
        };
        let reply = Arc::new(Signed { body, signature: Signature([0; 64]) });
        (votes.insert(&reply, &result), Arc::strong_count(&reply))
    };
    let large = Outcome::Answered(Bytes::from(vec![1; 1 << 20]));
    assert_eq!(vote(1, large.clone()), (1, 1), "counted, but not kept");
    assert_eq!(vote(2, large), (2, 1));
    assert_eq!(vote(3, Outcome::Forgotten), (1, 2), "a short reply is kept, in case it is disputed");
}

#[test]
fn one_request_per_interval_is_sent_to_all_replicas() {
    let mut harness = Harness::new(4);
    harness.propose([1]);
    assert_eq!(harness.receivers(), [1], "another one was sent to all just now");
    harness.replies([2, 3], 1, "yes");
    harness.wait(BROADCAST_INTERVAL);
    harness.propose([2]);
    assert_eq!(harness.receivers(), [1, 2, 3, 4]);
    harness.propose([3]);
    assert_eq!(harness.receivers(), [1]);
}

#[test]
fn replicas_that_contradict_the_accepted_answer_are_reported() {
    let mut harness = Harness::new(4);
    harness.propose([1, 2]);
    harness.reply(4, 0, &[(1, Some("lie")), (2, None)]);
    harness.replies([2, 3], 1, "yes");
    harness.replies([2, 3], 2, "yes");
    assert_eq!(harness.dissenters, [NodeId(4)], "a forgotten result is not a contradiction");
}

#[test]
fn a_contradicted_reply_is_sent_to_the_other_replicas_once_per_interval() {
    let mut harness = Harness::new(4);
    let mut receivers = |pause, counter| {
        harness.wait(pause);
        harness.propose([counter]);
        harness.reply(4, 0, &[(counter, Some("lie"))]);
        harness.replies([2, 3], counter, "yes");
        harness.disputed.drain(..).map(|(to, reply)| (to, reply.body.replica.0)).collect::<Vec<_>>()
    };
    assert_eq!(receivers(Duration::ZERO, 1), [(1, 4), (2, 4), (3, 4)], "not to the Byzantine replica itself");
    assert_eq!(receivers(DISPUTE_INTERVAL / 2, 2), []);
    assert_eq!(receivers(DISPUTE_INTERVAL / 2, 3).len(), 3);
    harness.wait(DISPUTE_INTERVAL);
    harness.propose([4]);
    harness.reply(4, 0, &[(4, None)]);
    harness.replies([2, 3], 4, "yes");
    assert_eq!(harness.disputed, [], "a forgotten result is not disputed");
}

#[test]
fn the_retry_timer_follows_the_latency_up_to_a_limit() {
    for (latency, timer) in [(RETRY / 4, RETRY), (3 * RETRY, 6 * RETRY), (20 * RETRY, 8 * RETRY)] {
        let mut harness = Harness::new(4);
        for counter in 1..=5 {
            harness.propose([counter]);
            harness.wait(latency);
            harness.replies([1, 2], counter, "a");
        }
        harness.propose([6]);
        assert_eq!(harness.client.next_deadline(), Some(harness.now + timer));
    }
}

#[test]
fn large_commands_wait_for_the_window_and_their_retries_for_the_budget() {
    let mut harness = Harness::with_fast_links();
    harness.propose_bytes(1..=6, REQUEST_BYTES);
    assert_eq!(harness.counters(), [[1], [2], [3], [4]]);
    harness.sent.clear();
    harness.wait(TIMEOUT / 2);
    assert_eq!(harness.counters(), [[1]; 4], "only the oldest is repeated");
    harness.sent.clear();
    harness.reply(2, 1, &[(1, Some("a"))]);
    harness.reply(3, 1, &[(1, Some("a"))]);
    assert_eq!(harness.counters(), [[2], [3], [4]], "the slow answer has left no room for more");
    assert_eq!(harness.receivers(), [2; 3], "the next primary gets the others at once");
}

/// Otherwise, a faulty primary could make the client more patient by delaying requests.
#[test]
fn latency_counts_only_if_the_backups_of_the_same_view_saw_the_request() {
    for (is_broadcast, views_per_request, timer) in
        [(true, 0, 4 * RETRY), (false, 0, RETRY), (true, 1, RETRY)]
    {
        let mut harness = Harness::new(4);
        for counter in 1..=5 {
            harness.client.audience = Audience::default();
            if !is_broadcast {
                harness.client.audience.on_broadcast(harness.now);
            }
            harness.propose([counter]);
            harness.wait(2 * RETRY);
            for replica in [1, 2] {
                harness.reply(replica, counter * views_per_request, &[(counter, Some("a"))]);
            }
        }
        assert_eq!(harness.client.congestion.timer(0), timer);
    }
}

/// Lets the client's own replica execute a command.
fn execute(harness: &mut Harness, counter: u64, result: &'static str) {
    let results = [(counter, Outcome::Answered(result.into()))];
    harness.step(|client, now, out| client.on_executed(now, 1, results, out));
}

#[test]
fn only_the_liar_is_reported_whenever_and_whatever_the_own_replica_executes() {
    for own in ["yes", "lie"] {
        for order in [[4, 2, 3], [2, 4, 3], [2, 3, 4]] {
            for replies_before in 0..order.len() {
                let mut harness = Harness::with_id(1, 4, &Options::default());
                harness.propose([1]);
                for (position, peer) in order.into_iter().enumerate() {
                    if position == replies_before {
                        execute(&mut harness, 1, own);
                        assert_eq!(harness.answers.len(), 1);
                    }
                    harness.replies([peer], 1, if peer == 4 { "lie" } else { "yes" });
                }
                assert_eq!(harness.answers.len(), 1);
                assert_eq!(harness.dissenters, [NodeId(4)], "{own} after {replies_before} of {order:?}");
                assert!(harness.client.answered.is_empty());
            }
        }
    }
}

#[test]
fn a_limited_number_of_commands_waits_for_late_replies() {
    let mut harness = Harness::with_id(1, 4, &Options::default());
    harness.propose(1..=REQUEST_SPAN + 2);
    for counter in 1..=REQUEST_SPAN + 2 {
        harness.replies([2], counter, "yes");
        execute(&mut harness, counter, "yes");
    }
    assert_eq!(harness.client.answered.len(), built_in::MAX_ANSWERED);
}

#[test]
fn of_the_commands_without_any_reply_only_the_spot_checked_ones_wait() {
    let mut harness = Harness::with_id(1, 4, &Options::default());
    harness.propose(1..=300);
    (1..=300).for_each(|counter| execute(&mut harness, counter, "yes"));
    assert!(harness.client.answered.keys().eq(&[1, 257]));
}

#[test]
fn a_large_request_is_no_sample_and_gets_time_for_its_size_until_the_links_prove_fast() {
    let mut harness = Harness::new(4);
    harness.wait(BROADCAST_INTERVAL);
    harness.propose_bytes([1], REQUEST_BYTES);
    harness.wait(4 * RETRY);
    assert_eq!(harness.receivers(), [1]);

    let mut harness = Harness::new(4);
    harness.propose_bytes([1], REQUEST_BYTES);
    harness.replies([1, 2], 1, "yes");
    harness.propose_bytes([2], REQUEST_BYTES);
    harness.wait(RETRY);
    assert_eq!(harness.receivers(), [1, 1, 1, 2, 3, 4]);
}

#[test]
fn a_first_large_request_is_repeated_early_only_if_the_backups_lack_it() {
    for (mut harness, repeated) in [(Harness::without_view(4, &Options::default()), 0), (Harness::new(4), 4)]
    {
        harness.propose_bytes([1], 1_000_000);
        assert_ne!(harness.sent, []);
        harness.sent.clear();
        harness.wait(TIMEOUT * 3 / 4);
        assert_eq!(harness.sent.len(), repeated);
    }
}

#[test]
fn endless_transfers_do_not_hide_large_requests_from_the_backups_forever() {
    let mut harness = Harness::new(4);
    for (counter, receivers) in [(1, 1), (2, 5), (3, 1)] {
        harness.propose_bytes([counter], REQUEST_BYTES);
        for pause in [TIMEOUT / 2, TIMEOUT / 2, UNSEEN_PERIOD] {
            harness.now = harness.now + pause;
            harness.step(|client, now, out| client.run_timers(now, |_, _| true, out));
        }
        assert_eq!(harness.receivers().len(), receivers);
    }
}

#[test]
fn short_commands_and_values_with_enough_time_overtake_the_waiting_values() {
    let mut harness = Harness::new(4);
    harness.propose_bytes(1..=3, 200_000);
    harness.propose([4]);
    assert_eq!(harness.counters(), [[1], [4]]);
    harness.now = harness.now + TIMEOUT * 2 / 5;
    harness.propose_bytes([5, 6], 200_000);
    harness.replies([1, 2], 1, "slow");
    assert_eq!(harness.counters()[2..], [[5]]);
}

#[test]
fn a_transfer_keeps_the_retries_of_many_commands_rare_at_every_size() {
    for length in [10, 500, 600, 4000, 30_000, 40_000, 1_000_000] {
        let mut harness = Harness::with_id(2, 4, &Options::default());
        (1..=32).for_each(|counter| harness.propose_bytes([counter], length));
        harness.sent.clear();
        harness.now = harness.now + RETRY;
        harness.client.overtime.on_transfer(harness.now);
        harness.step(|client, now, out| client.run_timers(now, |_, _| true, out));
        let to_primary = harness.sent.iter().filter(|(to, _)| *to == 1);
        let repeated: usize = to_primary.map(|(_, request)| request.size()).sum();
        assert!(repeated < 5000, "{repeated} bytes for commands of {length} bytes");
    }
}

#[test]
fn a_client_that_the_primary_ignores_sends_to_all_replicas_for_a_while() {
    let mut harness = Harness::new(4);
    for counter in 1..=2 {
        harness.propose([counter]);
        assert_eq!(harness.receivers(), [1]);
        harness.wait(RETRY);
        harness.replies([2, 3], counter, "yes");
        harness.sent.clear();
    }
    for (counter, pause, receivers) in
        [(3, Duration::ZERO, 4), (4, IGNORED_PERIOD, 4), (5, Duration::ZERO, 1)]
    {
        harness.wait(pause);
        harness.propose([counter]);
        assert_eq!(harness.receivers().len(), receivers);
        harness.replies([2, 3], counter, "yes");
    }
}
