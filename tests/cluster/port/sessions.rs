//! Sessions, in which each command is executed once.

use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::session::session_service_client::SessionServiceClient;
use consensusctl_client::proto::pb::session::{BatchRequest, ExecuteRequest, OpenRequest};
use consensusctl_client::proto::{MAX_BATCH_COMMANDS, OUTCOME, SESSION};
use consensusctl_core::{Decode as _, Encode as _, Index, MemberSpec, MembershipChange, NodeId};
use consensusctl_kv::{Command, KvError, Maintenance, Op, Payload, PutRequest, Reply, Response, SessionTag};
use tonic::{Code, Request};

use super::rig::{client, kv, put, range, start};

#[tokio::test]
async fn a_command_of_a_session_is_executed_once() {
    let node = start(true).await;
    let mut sessions = SessionServiceClient::connect(format!("http://{}", node.address)).await.unwrap();
    let session = sessions.open(OpenRequest {}).await.unwrap().into_inner().session;
    let mut kv = kv(&node).await;
    let mut send = async |tag: String| {
        let mut request = Request::new(pb::PutRequest::from(put("a", "1")));
        request.metadata_mut().insert(SESSION, tag.parse().unwrap());
        kv.put(request).await
    };
    for _ in 0..2 {
        let header = send(format!("{session}-1")).await.unwrap().into_inner().header.unwrap();
        assert_eq!(header.revision, 2);
    }
    let header = send(format!("{session}-2")).await.unwrap().into_inner().header.unwrap();
    assert_eq!(header.revision, 3);
    let status = send(format!("{}-1", session + 1)).await.unwrap_err();
    assert_eq!(
        (status.code(), status.message()),
        (Code::FailedPrecondition, &*KvError::SessionExpired.to_string())
    );
    assert_eq!(status.metadata().get(OUTCOME).unwrap(), "unknown");
}

/// Using a session number for a second, different command must not return a response that looks right.
#[tokio::test]
async fn a_number_used_for_two_commands_is_an_error() {
    let node = start(true).await;
    let mut sessions = SessionServiceClient::connect(format!("http://{}", node.address)).await.unwrap();
    let session = sessions.open(OpenRequest {}).await.unwrap().into_inner().session;
    let tag: tonic::metadata::MetadataValue<_> = format!("{session}-1").parse().unwrap();
    let mut kv = kv(&node).await;
    let mut first = Request::new(pb::PutRequest::from(put("a", "1")));
    first.metadata_mut().insert(SESSION, tag.clone());
    kv.put(first).await.unwrap();
    let mut second = Request::new(pb::DeleteRangeRequest { key: "a".into(), ..Default::default() });
    second.metadata_mut().insert(SESSION, tag);
    let status = kv.delete_range(second).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    assert!(status.message().contains("already used for a put"), "{}", status.message());
}

#[tokio::test]
async fn clients_cannot_change_the_members() {
    let node = start(true).await;
    let mut sessions = SessionServiceClient::connect(format!("http://{}", node.address)).await.unwrap();
    let members = [(NodeId(9), MemberSpec::new("localhost:9".to_owned(), true))].into();
    let command = Payload::MembershipChange(MembershipChange::new(Index::ZERO, members)).to_bytes();
    let refused = sessions.execute(ExecuteRequest { command }).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
}

#[tokio::test]
async fn each_command_of_a_batch_is_checked_and_answered_by_itself() {
    let node = start(true).await;
    let mut sessions = SessionServiceClient::connect(format!("http://{}", node.address)).await.unwrap();
    let session = sessions.open(OpenRequest {}).await.unwrap().into_inner().session;
    let write = Command { session: Some(SessionTag { session, sequence: 1 }), op: Op::Put(put("a", "1")) };
    let without_session = |op| Command { session: None, op }.to_bytes();
    let commands = vec![
        write.to_bytes(),
        "nonsense".into(),
        without_session(Op::Put(put("", "1"))),
        Payload::Maintenance(Maintenance::ExpireLeases(Vec::new())).to_bytes(),
        Payload::MembershipChange(MembershipChange::new(Index::ZERO, [].into())).to_bytes(),
        write.to_bytes(),
    ];
    let results = sessions.batch(BatchRequest { commands }).await.unwrap().into_inner().results;
    let revisions: Vec<_> = results
        .into_iter()
        .map(|result| Reply::from_bytes(result.reply).unwrap().map(|response| response.revision()))
        .collect();
    let malformed = Err(KvError::Malformed);
    assert_eq!(revisions, [Ok(2), malformed, Err(KvError::EmptyKey), malformed, malformed, Ok(2)]);

    let commands = vec![without_session(Op::Put(put("c", "1"))); MAX_BATCH_COMMANDS + 1];
    assert_eq!(sessions.batch(BatchRequest { commands }).await.unwrap_err().code(), Code::InvalidArgument);
    assert_eq!(client(&node).await.revision().await.unwrap(), 2);
}

#[tokio::test]
async fn a_client_gets_all_results_however_many_and_large_they_are() {
    let node = start(true).await;
    let client = client(&node).await;
    let large = PutRequest { value: vec![7; 40 << 10].into(), ..put("a", "") };
    let count = MAX_BATCH_COMMANDS + 20;
    let written = client.execute_all(vec![Op::Put(large.clone()); count]).await;
    let mut revisions: Vec<_> = written.into_iter().map(|reply| reply.unwrap().unwrap().revision()).collect();
    revisions.sort_unstable();
    assert_eq!(revisions, (2..).take(count).collect::<Vec<_>>());
    let read = client.execute_all(vec![Op::Range(range("a")); count]).await;
    let is_right =
        |reply: &_| matches!(reply, Ok(Ok(Response::Range(range))) if range.kvs[0].value == large.value);
    assert_eq!(read.iter().filter(|reply| is_right(reply)).count(), count);
    let replaced = client.execute_all(vec![Op::Put(PutRequest { prev_kv: true, ..large }); count]).await;
    let has_value = |reply: &_| matches!(reply, Ok(Ok(Response::Put(put))) if put.prev_kv.is_some());
    assert_eq!(replaced.iter().filter(|reply| has_value(reply)).count(), count);
}
