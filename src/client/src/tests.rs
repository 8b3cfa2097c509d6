//! Tests the client against nodes that follow a script.

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::{Decode as _, Encode as _, NodeId};
use consensusctl_kv as kv;
use consensusctl_kv::{Command, KvError, Op, PutRequest, PutResponse, Reply, SessionTag};
use futures_util::stream::{BoxStream, StreamExt as _};
use tokio::net::{TcpListener, TcpSocket};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use tonic::{Code, Request, Response, Status};

use super::proto::pb::etcdserverpb as pb;
use super::proto::pb::etcdserverpb::kv_server::{Kv, KvServer};
use super::proto::pb::etcdserverpb::maintenance_server::{Maintenance, MaintenanceServer};
use super::proto::pb::session::session_service_server::{SessionService, SessionServiceServer};
use super::proto::pb::session::{
    BatchRequest, BatchResponse, BatchResult, ExecuteRequest, ExecuteResponse, OpenRequest, OpenResponse,
    SummarizeRequest, SummarizeResponse,
};
use super::proto::{Execution, Reason, session_of, set_leader, set_outcome, set_reason};
use super::*;

/// A scripted reaction of a mock node to one put. Once its script is used up, the node answers normally.
enum ScriptedReply {
    Fail(Status),
    Hang,
    /// The results with which the test node answers a batch call. If this is not the next scripted reply, the node
    /// refuses batch calls as unsupported.
    Batch(Vec<BatchResult>),
}

/// A node that follows a script and records the puts that it receives.
#[derive(Clone)]
struct TestNode {
    id: u64,
    leader: u64,
    script: Arc<Mutex<VecDeque<ScriptedReply>>>,
    /// The session tag of each put that this node has received, in order; `None` for a put without a session.
    received: Arc<Mutex<Vec<Option<SessionTag>>>>,
    opened_sessions: Arc<Mutex<u64>>,
}

impl TestNode {
    /// Starts a node on a free port, and returns its address, too.
    async fn start(id: u64, leader: u64, script: impl IntoIterator<Item = ScriptedReply>) -> (Self, String) {
        let node = Self {
            id,
            leader,
            script: Arc::new(Mutex::new(script.into_iter().collect())),
            received: Arc::default(),
            opened_sessions: Arc::default(),
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = Server::builder()
            .add_service(KvServer::new(node.clone()))
            .add_service(MaintenanceServer::new(node.clone()))
            .add_service(SessionServiceServer::new(node.clone()))
            .add_service(pb::watch_server::WatchServer::new(node.clone()))
            .serve_with_incoming(TcpListenerStream::new(listener));
        tokio::spawn(server);
        (node, address)
    }

    fn received(&self) -> Vec<Option<SessionTag>> {
        self.received.lock().unwrap().clone()
    }
}

#[tonic::async_trait]
impl Kv for TestNode {
    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        self.received.lock().unwrap().push(session_of(request.metadata()).unwrap());
        let step = self.script.lock().unwrap().pop_front();
        match step {
            None => {
                let header = pb::ResponseHeader { revision: self.id as i64, ..Default::default() };
                Ok(Response::new(pb::PutResponse { header: Some(header), prev_kv: None }))
            }
            Some(ScriptedReply::Fail(status)) => Err(status),
            Some(ScriptedReply::Hang) => std::future::pending().await,
            Some(ScriptedReply::Batch(_)) => panic!("a batch was expected"),
        }
    }

    async fn range(&self, _: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
        Err(Status::unimplemented("not supported by this test node"))
    }

    type RangeStreamStream = tokio_stream::Empty<Result<pb::RangeStreamResponse, Status>>;

    async fn range_stream(
        &self,
        _: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        Err(Status::unimplemented("not supported by this test node"))
    }

    async fn delete_range(
        &self,
        _: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        Err(Status::unimplemented("not supported by this test node"))
    }

    async fn txn(&self, _: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        Err(Status::unimplemented("not supported by this test node"))
    }

    async fn compact(
        &self,
        _: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        Err(Status::unimplemented("not supported by this test node"))
    }
}

fn unsupported<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("not supported by this test node"))
}

#[tonic::async_trait]
impl Maintenance for TestNode {
    async fn alarm(&self, _: Request<pb::AlarmRequest>) -> Result<Response<pb::AlarmResponse>, Status> {
        unsupported()
    }

    async fn defragment(
        &self,
        _: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        unsupported()
    }

    async fn hash(&self, _: Request<pb::HashRequest>) -> Result<Response<pb::HashResponse>, Status> {
        unsupported()
    }

    async fn hash_kv(&self, _: Request<pb::HashKvRequest>) -> Result<Response<pb::HashKvResponse>, Status> {
        unsupported()
    }

    async fn move_leader(
        &self,
        _: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        unsupported()
    }

    async fn downgrade(
        &self,
        _: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        unsupported()
    }

    type SnapshotStream = tokio_stream::Empty<Result<pb::SnapshotResponse, Status>>;

    async fn snapshot(
        &self,
        _: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        unsupported()
    }

    async fn status(&self, _: Request<pb::StatusRequest>) -> Result<Response<pb::StatusResponse>, Status> {
        let header = pb::ResponseHeader { member_id: self.id, ..Default::default() };
        let status = pb::StatusResponse { header: Some(header), leader: self.leader, ..Default::default() };
        Ok(Response::new(status))
    }
}

#[tonic::async_trait]
impl SessionService for TestNode {
    async fn open(&self, _: Request<OpenRequest>) -> Result<Response<OpenResponse>, Status> {
        let mut opened = self.opened_sessions.lock().unwrap();
        *opened += 1;
        Ok(Response::new(OpenResponse { session: self.id * 100 + *opened }))
    }

    async fn execute(&self, _: Request<ExecuteRequest>) -> Result<Response<ExecuteResponse>, Status> {
        Err(Status::unimplemented("the test does not need this"))
    }

    async fn summarize(&self, _: Request<SummarizeRequest>) -> Result<Response<SummarizeResponse>, Status> {
        unsupported()
    }

    async fn batch(&self, request: Request<BatchRequest>) -> Result<Response<BatchResponse>, Status> {
        let step = self.script.lock().unwrap().pop_front_if(|step| matches!(step, ScriptedReply::Batch(_)));
        let Some(ScriptedReply::Batch(results)) = step else { return unsupported() };
        let tag = |command| Command::from_bytes(command).unwrap().session;
        self.received.lock().unwrap().extend(request.into_inner().commands.into_iter().map(tag));
        Ok(Response::new(BatchResponse { results }))
    }
}

fn status(code: Code, text: &str, outcome: Execution) -> Status {
    let mut status = Status::new(code, text);
    set_outcome(&mut status, outcome);
    status
}

fn no_leader() -> ScriptedReply {
    ScriptedReply::Fail(status(Code::Unavailable, "etcdserver: no leader", Execution::NeverExecuted))
}

fn timed_out() -> ScriptedReply {
    ScriptedReply::Fail(status(Code::Unavailable, "etcdserver: request timed out", Execution::Unknown))
}

fn session_expired() -> ScriptedReply {
    let mut expired = status(Code::FailedPrecondition, "the session has expired", Execution::Unknown);
    set_reason(&mut expired, KvError::SessionExpired);
    ScriptedReply::Fail(expired)
}

/// An address on which no node listens. Its port stays bound, so that the node of another test cannot get it.
fn unused_address() -> String {
    let socket = Box::leak(Box::new(TcpSocket::new_v4().unwrap()));
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    socket.local_addr().unwrap().to_string()
}

fn a_put() -> PutRequest {
    PutRequest { key: Bytes::from_static(b"k"), ..Default::default() }
}

fn without_sessions() -> Options {
    Options { sessions: false, ..Options::default() }
}

const SHORT: Duration = Duration::from_millis(300);

#[tokio::test]
async fn the_leader_is_tried_first() {
    let (follower, first) = TestNode::start(1, 2, []).await;
    let (leader, second) = TestNode::start(2, 2, []).await;
    let client = Client::connect(&[first, second], without_sessions()).await.unwrap();
    assert_eq!(client.put(a_put()).await.unwrap().revision, 2);
    assert_eq!((follower.received().len(), leader.received().len()), (0, 1));
}

#[tokio::test]
async fn a_node_that_cannot_be_reached_or_has_no_leader_is_skipped() {
    let (node, second) = TestNode::start(2, 0, [no_leader()]).await;
    let (_, third) = TestNode::start(3, 0, []).await;
    let client =
        Client::connect(&[unused_address(), second.clone(), third], without_sessions()).await.unwrap();
    client.put(a_put()).await.unwrap();
    // If there is only one node, it is tried again: a request without effect can be repeated even without a session.
    node.script.lock().unwrap().push_back(no_leader());
    let client = Client::connect(&[second], without_sessions()).await.unwrap();
    assert_eq!(client.put(a_put()).await.unwrap().revision, 2);
}

#[tokio::test]
async fn an_error_that_names_the_leader_leads_to_it() {
    let mut hint = status(Code::Unavailable, "etcdserver: request timed out", Execution::NeverExecuted);
    set_leader(&mut hint, NodeId(3));
    let (_, first) = TestNode::start(1, 1, [ScriptedReply::Fail(hint)]).await;
    let (second, second_address) = TestNode::start(2, 1, []).await;
    let (_, third) = TestNode::start(3, 1, []).await;
    let client = Client::connect(&[first, second_address, third], without_sessions()).await.unwrap();
    // The search may have ended before node 3 answered, so the client may not know its id yet.
    client.any_node().nodes.learn(2, NodeId(3));
    assert_eq!(client.put(a_put()).await.unwrap().revision, 3);
    assert_eq!(second.received().len(), 0);
}

/// Without a session, a retry could execute the write twice.
#[tokio::test]
async fn a_write_that_may_have_been_executed_is_not_repeated_without_a_session() {
    let (first, first_address) = TestNode::start(1, 1, [timed_out()]).await;
    let (second, second_address) = TestNode::start(2, 1, []).await;
    let client = Client::connect(&[first_address, second_address], without_sessions()).await.unwrap();
    let error = client.put(a_put()).await.unwrap_err();
    assert!(matches!(&error, Error::Unknown { message } if message.contains("timed out")), "{error}");
    assert_eq!((first.received().len(), second.received().len()), (1, 0));
}

/// All attempts of a write carry the same sequence number, both after an error and after a missing answer.
#[tokio::test]
async fn a_write_in_a_session_is_repeated_with_the_same_number() {
    for step in [timed_out(), ScriptedReply::Hang] {
        let (first, first_address) = TestNode::start(1, 1, [step]).await;
        let (second, second_address) = TestNode::start(2, 1, []).await;
        let options = Options { attempt_timeout: SHORT, ..Options::default() };
        let client = Client::connect(&[first_address, second_address], options).await.unwrap();
        assert_eq!(client.put(a_put()).await.unwrap().revision, 2);
        let tag = Some(SessionTag { session: 101, sequence: 1 });
        assert_eq!((first.received(), second.received()), (vec![tag], vec![tag]));
        client.put(a_put()).await.unwrap();
        assert_eq!(second.received().last().unwrap().unwrap().sequence, 2, "each number is used once");
    }
}

#[tokio::test]
async fn an_expired_session_is_replaced() {
    let (node, address) = TestNode::start(1, 1, [session_expired()]).await;
    let client = Client::connect(&[address], Options::default()).await.unwrap();
    client.put(a_put()).await.unwrap();
    let sessions: Vec<u64> = node.received().iter().map(|tag| tag.unwrap().session).collect();
    assert_eq!(sessions, [101, 102]);
}

/// Checks that an unanswered write is not retried in a new session after its own session expires.
///
/// The first attempt may have succeeded, so such a retry could execute the write twice.
#[tokio::test]
async fn the_outcome_of_an_unanswered_write_stays_unknown_if_the_session_expires() {
    let (node, address) = TestNode::start(1, 1, [timed_out(), session_expired()]).await;
    let client = Client::connect(&[address], Options::default()).await.unwrap();
    let error = client.put(a_put()).await.unwrap_err();
    assert!(matches!(error, Error::Unknown { .. }), "{error}");
    assert_eq!(node.received().len(), 2);
}

/// Returns a reply to a batch of three puts: the first succeeded at revision 7, the second was not executed, and the
/// third has an unknown outcome.
fn mixed_batch() -> ScriptedReply {
    let answer = Reply::Ok(kv::Response::Put(PutResponse { revision: 7, prev_kv: None }));
    let result = |reply, never_executed| BatchResult { reply, never_executed };
    ScriptedReply::Batch(vec![
        result(answer.to_bytes(), false),
        result(Bytes::new(), true),
        result(Bytes::new(), false),
    ])
}

/// The revisions of three puts that are sent together; `None` where the outcome is unknown.
async fn put_three(address: String, options: Options) -> Vec<Option<i64>> {
    let client = Client::connect(&[address], options).await.unwrap();
    let revision = |result| match result {
        Ok(Ok(kv::Response::Put(put))) => Some(put.revision),
        Err(Error::Unknown { .. }) => None,
        other => panic!("{other:?}"),
    };
    client.execute_all(vec![Op::Put(a_put()); 3]).await.into_iter().map(revision).collect()
}

/// A write that gets no definite result in its batch keeps its sequence number, so that it is executed at most once.
#[tokio::test]
async fn a_write_that_its_batch_leaves_open_is_repeated_with_the_same_number() {
    let (node, address) = TestNode::start(1, 1, [mixed_batch()]).await;
    assert_eq!(put_three(address, Options::default()).await, [Some(7), Some(1), Some(1)]);
    let mut numbers: Vec<_> = node.received().iter().map(|tag| tag.unwrap().sequence).collect();
    numbers.sort_unstable();
    assert_eq!(numbers, [1, 2, 3, 3, 4]);
}

/// Without a session, retrying a write whose outcome is unknown could execute it twice.
#[tokio::test]
async fn without_a_session_only_what_a_batch_has_not_executed_is_repeated() {
    let (node, address) = TestNode::start(1, 1, [mixed_batch()]).await;
    assert_eq!(put_three(address, without_sessions()).await, [Some(7), Some(1), None]);
    assert_eq!(node.received().len(), 4);
}

#[tokio::test]
async fn a_server_that_knows_no_batches_gets_each_write_once() {
    for options in [Options::default(), without_sessions()] {
        let (node, address) = TestNode::start(1, 1, []).await;
        assert_eq!(put_three(address, options).await, [Some(1); 3]);
        assert_eq!(node.received().len(), 3);
    }
}

#[tokio::test]
async fn an_invalid_request_is_not_repeated() {
    let refusal = status(Code::InvalidArgument, "etcdserver: key is not provided", Execution::NeverExecuted);
    let (node, address) = TestNode::start(1, 1, [ScriptedReply::Fail(refusal)]).await;
    let client = Client::connect(std::slice::from_ref(&address), Options::default()).await.unwrap();
    let message = "etcdserver: key is not provided".to_owned();
    let expected = Error::Refused { reason: None, message, endpoint: address };
    assert_eq!(client.put(a_put()).await.unwrap_err(), expected);
    assert_eq!(node.received().len(), 1);
}

/// Checks that the client does not retry a request whose result is too large.
///
/// This error has the same gRPC status code as an overloaded node, so the code alone must not trigger a retry.
#[tokio::test]
async fn a_request_whose_result_is_too_large_is_not_repeated() {
    let mut refusal = status(Code::ResourceExhausted, "the result is too large", Execution::NeverExecuted);
    set_reason(&mut refusal, KvError::ResultTooLarge);
    let (node, address) = TestNode::start(1, 1, [ScriptedReply::Fail(refusal)]).await;
    let client = Client::connect(&[address], Options::default()).await.unwrap();
    let error = client.put(a_put()).await.unwrap_err();
    let reason = Reason::Store(KvError::ResultTooLarge);
    assert!(matches!(error, Error::Refused { reason: Some(found), .. } if found == reason), "{error}");
    assert_eq!(node.received().len(), 1);
}

/// The call ends by its deadline, with an error that says that nothing was executed.
#[tokio::test]
async fn a_cluster_that_cannot_be_reached_is_reported_by_the_deadline() {
    let addresses = [unused_address(), unused_address()];
    let options = Options { timeout: SHORT, ..Options::default() };
    let client = Client::connect(&addresses, options).await.unwrap();
    let ended =
        tokio::time::timeout(SHORT * 10, client.put(a_put())).await.expect("the call ends by its deadline");
    let error = ended.unwrap_err();
    let Error::Unreachable { message } = &error else { panic!("{error}") };
    assert!(addresses.iter().all(|address| message.contains(address)), "{message}");
}

#[tokio::test]
async fn the_error_for_an_invalid_address_shows_the_format() {
    for address in ["", "localhost", "a b:1"] {
        let error = Client::connect(&[address], Options::default()).await.unwrap_err();
        assert!(matches!(&error, Error::Refused { message, .. } if message.contains("host:port")), "{error}");
    }
    assert!(ControlClient::new("nowhere", None).is_err());
}

/// A stub watch service that answers every request with a progress notification. The reported revision always equals
/// the node's id.
#[tonic::async_trait]
impl pb::watch_server::Watch for TestNode {
    type WatchStream = BoxStream<'static, Result<pb::WatchResponse, Status>>;

    async fn watch(
        &self,
        requests: Request<tonic::Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let header = Some(pb::ResponseHeader { revision: self.id as i64, ..Default::default() });
        let progress = move |_| Ok(pb::WatchResponse { header, ..Default::default() });
        Ok(Response::new(requests.into_inner().map(progress).boxed()))
    }
}

#[tokio::test]
async fn a_watch_leaves_a_node_that_stays_behind_what_the_client_has_seen() {
    let (_, behind) = TestNode::start(1, 1, [ScriptedReply::Fail(Status::unavailable("full"))]).await;
    let (_, ahead) = TestNode::start(2, 1, []).await;
    let client = Client::connect(&[behind, ahead], Options::default()).await.unwrap();
    client.any_node().nodes.prefer(0);
    let mut watch = client.watch(&kv::KeyRange::ALL, 1);
    assert_eq!(watch.next().await.unwrap().through, 1);
    assert_eq!(client.put(PutRequest::default()).await.unwrap().revision, 2);
    let next = tokio::time::timeout(Duration::from_mins(1), watch.next()).await.expect("the watch moves on");
    assert_eq!(next.unwrap().through, 2);
}
