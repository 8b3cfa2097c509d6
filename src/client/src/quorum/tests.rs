//! Tests the quorum client, with a scripted sans-I/O client and replicas that the test controls.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use consensusctl_core::testing::{Toy, ToyMessage};
use consensusctl_core::{Distrust, Scheme, SecretKey, TrustedCheckpoint};
use consensusctl_kv::{PutRequest, PutResponse, RangeRequest, RangeResponse, ReadSummary};
use consensusctl_net::transport::{InboxSender, Received, inbox};
use consensusctl_telemetry::MessageId;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use super::scripted::{
    GARBLED, INCARNATION_ENDED, MISMATCHED, STORE_ERROR, ScriptedClient, TestReplicas, VOTES, checked,
};
use super::*;
use crate::proto::pb::session as pb;
use crate::proto::pb::session::session_service_server::{SessionService, SessionServiceServer};
use crate::watch::WatchEnd;

type CallResult = Result<Bytes, QuorumError>;

const ME: NodeId = NodeId(1001);

fn key(id: u64) -> SecretKey {
    SecretKey::from_seed(Scheme::Tag, [id as u8; 32])
}

fn config() -> QuorumConfig {
    QuorumConfig {
        max_command_bytes: 3 << 19,
        limits: Limits::default(),
        cluster_id: 7,
        members: (1..=4).map(|id| (NodeId(id), "127.0.0.1:1".to_owned())).collect(),
        bootstrap: Configuration::without_addresses((1..=4).map(NodeId)),
        id: ME,
        keys: Keys::new(key(99), (1..=4).map(|id| (NodeId(id), key(id).public())).collect()),
        checkpoints: None,
        votes: VOTES,
        retry: Duration::from_millis(100),
    }
}

fn at(ms: u64) -> Time {
    Time::from_origin(Duration::from_millis(ms))
}

fn calls() -> Calls<Toy> {
    config().calls::<ScriptedClient>(&Options { timeout: Duration::from_secs(5), ..Options::default() })
}

/// Makes a call that only reads.
fn read(calls: &mut Calls<Toy>, deadline: Time) -> oneshot::Receiver<CallResult> {
    let (caller, result) = oneshot::channel();
    calls.on_call(QuorumCall { command: Bytes::from_static(b"read"), reads: true, deadline, caller });
    result
}

fn write(calls: &mut Calls<Toy>, deadline: Time) -> oneshot::Receiver<CallResult> {
    let (caller, result) = oneshot::channel();
    calls.on_call(QuorumCall { command: Bytes::from_static(b"write"), reads: false, deadline, caller });
    result
}

fn answer(calls: &mut Calls<Toy>, now: Time, from: u64, number: u64) {
    calls.quorum.on_message(now, NodeId(from), checked(ToyMessage::Answer { number }));
}

#[test]
fn nothing_is_sent_before_enough_replicas_are_connected_so_the_call_ends_as_not_executed() {
    let mut calls = calls();
    let mut first = read(&mut calls, at(50));
    assert_eq!(calls.advance(at(0), 0, |_, _| {}), []);
    assert!(calls.quorum.waits_for_replicas());
    assert_eq!(calls.quorum.deadline(), at(50));
    assert_eq!(calls.advance(at(50), 0, |_, _| {}), []);
    let error = Error::from(first.try_recv().unwrap().unwrap_err());
    assert_eq!(error, Error::Unreachable { message: "none of the 4 replicas answers".to_owned() });

    let mut second = read(&mut calls, at(100));
    assert_eq!(calls.advance(at(60), 1, |_, _| {}), []);
    assert_eq!(calls.advance(at(100), 1, |_, _| {}), []);
    let error = Error::from(second.try_recv().unwrap().unwrap_err());
    assert!(error.never_executed());
    assert_eq!(error.to_string(), "1 of 4 replicas could be reached, but 2 must agree on the answer");
    assert_eq!((calls.pending(), calls.quorum.deadline()), (0, at(1000)), "it only polls for members");
}

#[test]
fn calls_that_waited_for_replicas_are_sent_together_once_enough_are_connected() {
    let mut calls = calls();
    let _waiting = [read(&mut calls, at(500)), read(&mut calls, at(500))];
    assert_eq!(calls.advance(at(0), 1, |_, _| {}), []);
    let sent = calls.advance(at(10), 2, |_, _| {});
    assert_eq!(sent.len(), 2 * 4, "each call to each replica");
    assert!(!calls.quorum.waits_for_replicas());
    assert_eq!(calls.quorum.deadline(), at(110), "this is when the client repeats them");
    assert_eq!(calls.advance(at(110), 2, |_, _| {}).len(), 2);
}

#[test]
fn one_replica_is_not_enough_but_two_that_agree_are() {
    let mut calls = calls();
    let mut result = read(&mut calls, at(500));
    calls.advance(at(0), 4, |_, _| {});
    answer(&mut calls, at(1), 4, 666);
    answer(&mut calls, at(2), 4, 666);
    answer(&mut calls, at(3), 1, 42);
    calls.advance(at(3), 4, |_, _| {});
    assert!(result.try_recv().is_err(), "no two replicas agree yet");
    answer(&mut calls, at(4), 2, 42);
    calls.advance(at(4), 4, |_, _| {});
    let agreed = Reply::from_bytes(result.try_recv().unwrap().unwrap()).unwrap().unwrap();
    assert_eq!(PutResponse::of(agreed).unwrap().revision, 42);
    assert_eq!(calls.pending(), 0);
}

#[test]
fn without_agreement_the_outcome_is_unknown_and_the_error_says_how_many_answered() {
    let mut calls = calls();
    answer(&mut calls, at(0), 3, 1);
    let mut result = read(&mut calls, at(500));
    calls.advance(at(1), 4, |_, _| {});
    answer(&mut calls, at(2), 1, 1);
    answer(&mut calls, at(2), 2, 2);
    calls.advance(at(500), 4, |_, _| {});
    let error = Error::from(result.try_recv().unwrap().unwrap_err());
    assert!(!error.never_executed());
    let text = "the outcome is unknown: timed out waiting for a quorum; 2 of 4 replicas answered";
    assert_eq!(error.to_string(), text, "replica 3 sent its message before the call");
    // An agreement that comes too late is ignored.
    answer(&mut calls, at(501), 3, 1);
    calls.advance(at(501), 4, |_, _| {});
}

#[test]
fn a_rejection_says_whether_it_may_have_been_executed() {
    for (number, never_executed) in [(2, true), (3, false)] {
        let mut calls = calls();
        let mut result = read(&mut calls, at(500));
        calls.advance(at(0), 4, |_, _| {});
        calls.quorum.on_message(at(1), NodeId(1), checked(ToyMessage::Tell { number }));
        calls.advance(at(1), 4, |_, _| {});
        let error = Error::from(result.try_recv().unwrap().unwrap_err());
        assert_eq!(error.never_executed(), never_executed);
        assert!(error.to_string().contains("too many requests; 1 of 4 replicas answered"), "{error}");
    }
}

/// The commands that were sent to replica 1.
fn commands(sent: &[(NodeId, ToyMessage)]) -> Vec<Bytes> {
    let payload = |(_, message): &(NodeId, ToyMessage)| match message {
        ToyMessage::Ask { payload, .. } => payload.clone(),
        other => panic!("{other:?} is not a request"),
    };
    sent.iter().filter(|(to, _)| *to == NodeId(1)).map(payload).collect()
}

/// Makes replicas 1 and 2 answer the first waiting request with `number`, which is enough for the client to accept the
/// answer.
///
/// Returns the messages that the client sends next.
fn agree(calls: &mut Calls<Toy>, now: Time, number: u64) -> Vec<(NodeId, ToyMessage)> {
    answer(calls, now, 1, number);
    answer(calls, now, 2, number);
    calls.advance(now, 4, |_, _| {})
}

#[test]
fn a_write_is_sent_only_after_the_replicas_have_answered_this_incarnation() {
    let mut calls = calls();
    let mut result = write(&mut calls, at(500));
    let sent = commands(&calls.advance(at(0), 4, |_, _| {}));
    assert_eq!(sent.len(), 1);
    let opening = Command::from_bytes(sent[0].clone()).unwrap();
    assert!(opening.op.is_read_only(), "{opening:?}");
    assert!(calls.advance(at(1), 4, |_, _| {}).is_empty(), "one read opens the incarnation");
    assert_eq!(commands(&agree(&mut calls, at(2), 7)), ["write"]);
    agree(&mut calls, at(3), 42);
    let agreed = Reply::from_bytes(result.try_recv().unwrap().unwrap()).unwrap().unwrap();
    assert_eq!(PutResponse::of(agreed).unwrap().revision, 42);
    let _next = write(&mut calls, at(500));
    assert_eq!(commands(&calls.advance(at(4), 4, |_, _| {})), ["write"], "the incarnation is open");
}

#[test]
fn a_write_in_an_incarnation_that_was_never_opened_is_certainly_not_executed() {
    let mut calls = calls();
    let mut result = write(&mut calls, at(500));
    calls.advance(at(0), 4, |_, _| {});
    answer(&mut calls, at(1), 3, 7);
    calls.advance(at(500), 4, |_, _| {});
    let error = Error::from(result.try_recv().unwrap().unwrap_err());
    assert!(error.never_executed());
    let message = "timed out waiting for a quorum; 1 of 4 replicas answered".to_owned();
    assert_eq!(error, Error::Unreachable { message });
}

#[test]
fn if_the_replicas_refuse_an_incarnation_the_client_continues_in_a_higher_one_without_errors() {
    let mut calls = calls();
    let mut first = read(&mut calls, at(500));
    let mut second = write(&mut calls, at(500));
    assert_eq!(
        commands(&calls.advance(at(0), 4, |_, _| {})).len(),
        2,
        "the read, and the one that opens the incarnation"
    );
    let again = commands(&agree(&mut calls, at(1), INCARNATION_ENDED));
    assert_eq!(
        (again.len(), &again[0][..]),
        (2, &b"read"[..]),
        "both are sent again in the next incarnation"
    );
    agree(&mut calls, at(2), 41);
    assert!(first.try_recv().unwrap().is_ok());
    agree(&mut calls, at(3), 42);
    agree(&mut calls, at(4), 43);
    assert!(second.try_recv().unwrap().is_ok());
}

#[test]
fn the_outcome_of_a_write_is_unknown_if_its_incarnation_is_dropped_but_the_next_write_succeeds() {
    let mut calls = calls();
    let _opens = read(&mut calls, at(500));
    calls.advance(at(0), 4, |_, _| {});
    agree(&mut calls, at(1), 1);
    let mut lost = write(&mut calls, at(500));
    calls.advance(at(2), 4, |_, _| {});
    assert_eq!(agree(&mut calls, at(3), INCARNATION_ENDED), []);
    let error = Error::from(lost.try_recv().unwrap().unwrap_err());
    assert!(
        matches!(&error, Error::Unknown { message } if message.starts_with("the replicas have forgotten")),
        "{error}"
    );
    let mut next = write(&mut calls, at(500));
    calls.advance(at(4), 4, |_, _| {});
    agree(&mut calls, at(5), 2);
    agree(&mut calls, at(6), 3);
    assert!(next.try_recv().unwrap().is_ok());
}

/// A client with a running driver, and the test's control over its replicas.
struct Harness {
    client: std::sync::Arc<QuorumClient>,
    connected: watch::Sender<usize>,
    sent: mpsc::UnboundedReceiver<(NodeId, ToyMessage)>,
    replies: InboxSender<ToyMessage>,
}

fn harness(timeout: Duration) -> Harness {
    harness_with(&config(), timeout)
}

fn harness_with(config: &QuorumConfig, timeout: Duration) -> Harness {
    let (connected, watched) = watch::channel(4);
    let (sending, sent) = mpsc::unbounded_channel();
    let (replies, inbox) = inbox(64);
    let options = Options { timeout, ..Options::default() };
    let replicas = TestReplicas { connected: watched, sent: sending };
    let client = QuorumClient::start(
        config,
        options.clone(),
        config.calls::<ScriptedClient>(&options),
        replicas,
        inbox,
    )
    .unwrap();
    Harness { client: std::sync::Arc::new(client), connected, sent, replies }
}

impl Harness {
    /// Waits until the next call is sent, and lets two replicas answer it.
    async fn agree(&mut self, number: u64) {
        self.sent.recv().await.unwrap();
        for id in [2, 3] {
            let message = checked(ToyMessage::Answer { number });
            self.replies
                .send(Received { from: NodeId(id), id: MessageId::default(), message })
                .await
                .unwrap();
        }
        while self.sent.try_recv().is_ok() {}
    }
}

fn a_put() -> Op {
    Op::Put(PutRequest { key: Bytes::from_static(b"k"), ..PutRequest::default() })
}

fn a_get() -> Op {
    Op::Range(RangeRequest { key: Bytes::from_static(b"k"), ..RangeRequest::default() })
}

/// A timeout that no test reaches.
const LONG: Duration = Duration::from_mins(1);

#[tokio::test]
async fn a_put_returns_the_answer_of_two_replicas() {
    let mut harness = harness(LONG);
    harness.connected.send_replace(0);
    let calling = tokio::spawn({
        let client = std::sync::Arc::clone(&harness.client);
        async move { client.execute::<PutResponse>(a_put()).await }
    });
    tokio::task::yield_now().await;
    harness.connected.send_replace(2);
    harness.agree(1).await; // This opens the client's incarnation.
    let (_, sent) = harness.sent.recv().await.unwrap();
    let ToyMessage::Ask { payload, .. } = sent else { panic!("{sent:?} is not a request") };
    assert_eq!(Command::from_bytes(payload), Ok(Command { session: None, op: a_put() }));
    for id in [1, 4] {
        let message = checked(ToyMessage::Answer { number: 42 });
        harness.replies.send(Received { from: NodeId(id), id: MessageId::default(), message }).await.unwrap();
    }
    assert_eq!(calling.await.unwrap().unwrap().revision, 42);
    drop(harness.client);
    while harness.sent.recv().await.is_some() {}
}

#[tokio::test]
async fn the_replicas_can_agree_on_an_error_or_an_invalid_answer() {
    for (number, text) in [
        (GARBLED + 1, "the outcome is unknown: the replicas' answer cannot be read"),
        (STORE_ERROR + 1, "etcdserver: key not found"),
        (
            MISMATCHED + 1,
            "the outcome is unknown: the replicas' answer cannot be read: it is for another kind of request",
        ),
    ] {
        let mut harness = harness(LONG);
        let client = std::mem::replace(&mut harness.client, self::harness(LONG).client);
        let (answer, ()) = tokio::join!(client.execute::<PutResponse>(a_put()), async {
            harness.agree(1).await;
            harness.agree(number).await;
        });
        let error = answer.unwrap_err();
        assert!(error.to_string().starts_with(text), "{error}");
    }
}

#[tokio::test]
async fn a_scan_in_the_log_keeps_its_permit_until_it_is_answered_even_if_its_caller_gives_up() {
    let mut harness = harness(LONG);
    let client = std::sync::Arc::clone(&harness.client);
    let scan = RangeRequest { key: "a".into(), range_end: "b".into(), ..RangeRequest::default() };
    let taken = || MAX_ORDERED_SCANS - client.ordered_scans.available_permits();
    let fall_back_to_the_log = async {
        harness.agree(STORE_ERROR).await;
        while taken() == 0 {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        reply = client.execute::<RangeResponse>(Op::Range(scan)) => panic!("{reply:?} came without an answer"),
        () = fall_back_to_the_log => {}
    }
    assert_eq!(taken(), 1);

    harness.agree(STORE_ERROR + 1).await;
    let all_permits = client.ordered_scans.acquire_many(MAX_ORDERED_SCANS as u32);
    drop(tokio::time::timeout(LONG / 2, all_permits).await.expect("the answer frees the permit"));
}

#[tokio::test]
async fn a_scan_behind_unanswered_ones_times_out_and_does_not_blame_its_caller() {
    let harness = harness(LONG);
    let _unanswered = harness.client.ordered_scans.acquire_many(MAX_ORDERED_SCANS as u32).await;
    let scan = RangeRequest { key: "a".into(), range_end: "b".into(), ..RangeRequest::default() };
    let command = Command { session: None, op: Op::Range(scan) };
    let error = harness.client.order_scan(command, Instant::now()).await.unwrap_err();
    assert!(matches!(error, Error::Unreachable { .. }), "{error}");
}

/// A store that is empty until the test supplies the operator's checkpoint.
#[derive(Debug, Default)]
struct GivenCheckpoint {
    checkpoint: OnceLock<TrustedCheckpoint>,
    next_read_fails: AtomicBool,
}

impl GivenCheckpoint {
    /// Supplies a checkpoint that demands a higher f than the members have.
    fn rule_out_members(&self) {
        self.checkpoint
            .get_or_init(|| TrustedCheckpoint { min_faults: VOTES, ..TrustedCheckpoint::default() });
    }
}

impl CheckpointStore for GivenCheckpoint {
    fn version(&self) -> Option<(u64, u64, SystemTime)> {
        self.checkpoint.get().map(|_| (0, 0, SystemTime::UNIX_EPOCH))
    }

    fn given(&self) -> Option<(TrustedCheckpoint, Configuration)> {
        if self.next_read_fails.swap(false, Ordering::Relaxed) {
            return None;
        }
        self.checkpoint.get().map(|given| (*given, config().bootstrap))
    }

    fn save(&self, _verified: TrustedCheckpoint) {}
}

fn config_with(store: &Arc<GivenCheckpoint>) -> QuorumConfig {
    let checkpoints: Arc<dyn CheckpointStore> = Arc::<GivenCheckpoint>::clone(store);
    QuorumConfig { checkpoints: Some(checkpoints), ..config() }
}

/// The error of a client after [`GivenCheckpoint::rule_out_members`].
fn too_weak() -> Error {
    let why = Distrust::TooWeak { index: config().bootstrap.index, min_faults: VOTES };
    Error::refused_locally(why.to_string())
}

/// A client whose members are ruled out after the client has connected, but before the members answer.
///
/// The members have no services, so they agree on a refusal. The client must not pass on that refusal.
async fn harness_with_late_members() -> Harness {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let members = (1..=4).map(|id| (NodeId(id), address.to_string())).collect();
    let store = Arc::new(GivenCheckpoint::default());
    let config = QuorumConfig { members, ..config_with(&store) };
    let connections = TcpListenerStream::new(listener).map(move |connection| {
        store.rule_out_members();
        connection
    });
    tokio::spawn(Server::builder().add_routes(Routes::default()).serve_with_incoming(connections));
    harness_with(&config, LONG)
}

#[tokio::test]
async fn a_watch_rereads_the_trusted_checkpoint_before_it_believes_the_members() {
    let harness = harness_with_late_members().await;
    let mut changes = harness.client.watch(WatchScope::of(consensusctl_kv::KeyRange::ALL), 1);
    assert_eq!(changes.next().await.err(), Some(WatchEnd::Refused(too_weak())));
}

#[tokio::test]
async fn a_lease_time_does_not_count_if_the_members_are_ruled_out_during_the_vote() {
    let harness = harness_with_late_members().await;
    let renewal = Renewal { number: 1, lease: 1, ttl: 60 };
    assert_eq!(harness.client.remaining_time(renewal).await, Err(too_weak()));
}

#[tokio::test]
async fn a_maintenance_answer_does_not_count_if_the_members_are_ruled_out_during_the_vote() {
    let harness = harness_with_late_members().await;
    let cluster = harness.client.maintenance().await.unwrap();
    assert_eq!(cluster.members().await.unwrap_err().message(), too_weak().to_string());
}

/// A replica that rules out the members in `store`, and then signs an empty result for a range read.
struct LateReplica {
    id: u64,
    store: Arc<GivenCheckpoint>,
}

#[tonic::async_trait]
impl SessionService for LateReplica {
    async fn open(&self, _: Request<pb::OpenRequest>) -> Result<Response<pb::OpenResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn execute(&self, _: Request<pb::ExecuteRequest>) -> Result<Response<pb::ExecuteResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn batch(&self, _: Request<pb::BatchRequest>) -> Result<Response<pb::BatchResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn summarize(
        &self,
        request: Request<pb::SummarizeRequest>,
    ) -> Result<Response<pb::SummarizeResponse>, Status> {
        self.store.rule_out_members();
        let pb::SummarizeRequest { range, limit, nonce } = request.into_inner();
        let reply = Ok(consensusctl_kv::Response::Range(RangeResponse::default()));
        let summary = ReadSummary::of(reply, limit as usize).to_bytes();
        let statement = ReadSummary::statement(config().cluster_id, nonce, &range, &summary);
        let signature = key(self.id).sign(&statement).to_bytes();
        Ok(Response::new(pb::SummarizeResponse { summary, signature }))
    }
}

#[tokio::test]
async fn a_range_read_does_not_count_if_the_members_are_ruled_out_during_the_vote() {
    let store = Arc::new(GivenCheckpoint::default());
    let mut members = Vec::new();
    for id in 1..=4 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        members.push((NodeId(id), listener.local_addr().unwrap().to_string()));
        let service = SessionServiceServer::new(LateReplica { id, store: Arc::clone(&store) });
        tokio::spawn(
            Server::builder().add_service(service).serve_with_incoming(TcpListenerStream::new(listener)),
        );
    }
    // The client without the store shows that the replicas' answers are valid.
    for (config, is_accepted) in [(config_with(&store), false), (config(), true)] {
        let harness = harness_with(&QuorumConfig { members: members.clone(), ..config }, LONG);
        let client = &harness.client;
        client.members.witnesses().await.unwrap();
        let deadline = Instant::now() + LONG;
        let reading =
            client.members.read(&client.login, RangeRequest::default(), ResultLimit::OnePage, 1, deadline);
        assert_eq!(Box::pin(reading).await.is_some(), is_accepted);
    }
}

#[tokio::test(start_paused = true)]
async fn maintenance_does_not_use_members_that_the_operator_has_ruled_out() {
    let store = Arc::new(GivenCheckpoint::default());
    let harness = harness_with(&config_with(&store), LONG);
    assert!(harness.client.maintenance().await.is_ok());

    store.rule_out_members();
    assert_eq!(harness.client.maintenance().await.err(), Some(too_weak()));
}

#[test]
fn a_checkpoint_is_read_again_after_a_failed_read() {
    let store = Arc::new(GivenCheckpoint::default());
    let mut calls = config_with(&store).calls::<ScriptedClient>(&Options::default());
    store.rule_out_members();
    store.next_read_fails.store(true, Ordering::Relaxed);
    calls.read_checkpoint(at(0));
    calls.read_checkpoint(at(1));
    assert!(calls.quorum.distrust().is_some());
}

#[tokio::test]
async fn no_members_are_believed_after_the_client_has_stopped() {
    let harness = harness(LONG);
    let members = Arc::clone(&harness.client.members);
    let witnesses = members.witnesses().await.unwrap();
    Arc::into_inner(harness.client).unwrap().close().await;
    assert!(!members.still_believes(&witnesses).await);
    assert!(members.witnesses().await.is_err());
}

#[tokio::test]
async fn former_members_are_not_believed_if_the_new_addresses_are_unusable() {
    let config = config();
    let (refresh, mut refreshes) = mpsc::channel(1);
    let members = MemberEndpoints::new(&config, Options::default(), refresh).unwrap();
    tokio::spawn(async move {
        while let Some(refresh) = refreshes.recv().await {
            refresh.send(()).unwrap();
        }
    });
    members.follow(Ok(Some((&config.bootstrap, VOTES))));
    let former = members.witnesses().await.unwrap();

    let mut unusable = Configuration::bootstrap([(NodeId(5), "no-port".to_owned())]);
    unusable.index.0 += 1;
    members.follow(Ok(Some((&unusable, 1))));
    assert!(!members.still_believes(&former).await);
    assert!(members.witnesses().await.is_err());
}

#[tokio::test]
async fn invalid_requests_are_not_sent() {
    let mut harness = harness(LONG);
    let empty = harness.client.execute::<PutResponse>(Op::Put(PutRequest::default())).await.unwrap_err();
    assert!(empty.to_string().contains("key is not provided"), "{empty}");
    let value = Bytes::from(vec![0; config().max_command_bytes]);
    let large = Op::Put(PutRequest { key: Bytes::from_static(b"k"), value, ..PutRequest::default() });
    let large = harness.client.execute::<PutResponse>(large).await.unwrap_err();
    assert!(large.never_executed() && large.to_string().contains("too large"), "{large}");
    assert!(harness.sent.try_recv().is_err());
}

#[tokio::test]
async fn calls_above_the_limit_are_refused_and_all_calls_end() {
    let harness = harness(Duration::from_millis(300));
    let calls = (0..3 * MAX_CALLS).map(|_| harness.client.execute::<RangeResponse>(a_get()));
    let mut unknown = 0;
    let mut refused = 0;
    for ended in join_all(calls).await {
        match ended.unwrap_err() {
            Error::Unknown { .. } => unknown += 1,
            Error::Refused { .. } => refused += 1,
            other @ Error::Unreachable { .. } => panic!("{other}"),
        }
    }
    assert_eq!(unknown + refused, 3 * MAX_CALLS);
    assert!(unknown >= MAX_CALLS, "{unknown} were sent");
    assert!(refused > 0, "there is no limit");
}

/// Runs all futures concurrently.
async fn join_all<F: Future>(all: impl Iterator<Item = F>) -> Vec<F::Output> {
    let mut waiting: Vec<_> = all.map(|future| (Box::pin(future), None)).collect();
    std::future::poll_fn(|cx| {
        let mut ready = true;
        for (future, output) in waiting.iter_mut().filter(|(_, output)| output.is_none()) {
            match future.as_mut().poll(cx) {
                std::task::Poll::Ready(done) => *output = Some(done),
                std::task::Poll::Pending => ready = false,
            }
        }
        if ready { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
    })
    .await;
    waiting.into_iter().filter_map(|(_, output)| output).collect()
}
