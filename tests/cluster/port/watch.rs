use consensusctl_client::proto::REQUIRE_LEADER;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::watch_client::WatchClient;
use consensusctl_client::proto::pb::etcdserverpb::watch_request::RequestUnion;
use consensusctl_client::proto::pb::mvccpb::Event;
use consensusctl_kv::{CompactionRequest, DeleteRangeRequest, PutRequest};
use consensusctl_telemetry::{Limit, ProblemKind};
use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status, Streaming};

use super::rig::{Served, TIMEOUT, capacity_of, channel, client, put, start, start_among};

/// A stream of watches, as a client sees it.
struct Stream {
    requests: Option<mpsc::Sender<pb::WatchRequest>>,
    responses: Streaming<pb::WatchResponse>,
}

impl Stream {
    async fn open(address: &str, require_leader: bool) -> Result<Self, Status> {
        let (requests, stream) = mpsc::channel(100);
        let mut request = Request::new(ReceiverStream::new(stream));
        if require_leader {
            request.metadata_mut().insert(REQUIRE_LEADER, MetadataValue::from_static("true"));
        }
        let mut client = WatchClient::new(channel(address).await).max_decoding_message_size(usize::MAX);
        let responses = client.watch(request).await?.into_inner();
        Ok(Self { requests: Some(requests), responses })
    }

    /// A stream with one watch.
    async fn watching(node: &Served, create: pb::WatchCreateRequest) -> Self {
        let mut stream = Self::open(&node.address, false).await.unwrap();
        stream.create(create).await;
        assert!(stream.response().await.created);
        stream
    }

    async fn send(&self, request: RequestUnion) {
        let request = pb::WatchRequest { request_union: Some(request) };
        self.requests.as_ref().unwrap().send(request).await.unwrap();
    }

    async fn create(&self, create: pb::WatchCreateRequest) {
        self.send(RequestUnion::CreateRequest(create)).await;
    }

    async fn next(&mut self) -> Result<Option<pb::WatchResponse>, Status> {
        timeout(TIMEOUT, self.responses.message()).await.expect("a response is due")
    }

    async fn response(&mut self) -> pb::WatchResponse {
        self.next().await.unwrap().unwrap()
    }

    /// The next events: their type, key, value and previous value.
    async fn events(&mut self) -> Vec<String> {
        let text = |event: Event| {
            let kind = event.r#type();
            let kv = event.kv.unwrap();
            let previous = event.prev_kv.map(|kv| format!(" was {}", kv.value.escape_ascii()));
            let key = kv.key.escape_ascii();
            let value = kv.value.escape_ascii();
            format!("{} {kind:?} {key}={value}{}", kv.mod_revision, previous.unwrap_or_default())
        };
        self.response().await.events.into_iter().map(text).collect()
    }
}

#[tokio::test]
async fn one_connection_cannot_take_all_streams() {
    let node = start(false).await;
    let greedy = WatchClient::new(channel(&node.address).await);
    let open = async |_| greedy.clone().watch(tokio_stream::pending()).await.map(tonic::Response::into_inner);
    let capacity = capacity_of(&node, Limit::WatchStreams).await;
    let streams = futures_util::future::try_join_all((0..capacity).map(open)).await.unwrap();
    assert_eq!(open(0).await.unwrap_err().code(), Code::ResourceExhausted);
    let problems = node.node.handle.full_status(false).await.unwrap().problems();
    assert!(problems.iter().any(|it| it.kind == ProblemKind::NearLimit(Limit::WatchStreams)), "{problems:?}");
    let mut other = Stream::open(&node.address, false).await.unwrap();
    other.create(watch("a")).await;
    assert!(other.response().await.created);
    let mut streams = futures_util::stream::select_all(streams);
    let ended = timeout(TIMEOUT, tokio_stream::StreamExt::next(&mut streams)).await.unwrap();
    assert_eq!(ended.unwrap().unwrap_err().code(), Code::Unavailable);
}

const LARGE_VALUE_BYTES: usize = 1 << 20;

async fn call_memory(node: &Served) -> usize {
    let status = node.node.handle.full_status(false).await.unwrap();
    status.limits[Limit::CallMemory.row().name].used as usize
}

/// Writes and deletes `keys` large values. Returns the request for a watch of that deletion.
async fn delete_large_values(node: &Served, keys: usize) -> pb::WatchCreateRequest {
    let client = client(node).await;
    for number in 0..keys {
        let value = vec![number as u8; LARGE_VALUE_BYTES].into();
        client
            .put(PutRequest { key: format!("k{number:03}").into(), value, ..PutRequest::default() })
            .await
            .unwrap();
    }
    let all = DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let start_revision = client.delete(all).await.unwrap().revision;
    pb::WatchCreateRequest { range_end: "l".into(), start_revision, prev_kv: true, ..watch("k") }
}

/// Checks that `events` are the deletions of [`delete_large_values`], from the key with the number `first` on.
fn check_deletions(events: &[Event], first: usize) {
    for (number, event) in (first..).zip(events) {
        assert_eq!(event.kv.as_ref().unwrap().key, format!("k{number:03}"));
        assert!(
            event.prev_kv.as_ref().unwrap().value == vec![number as u8; LARGE_VALUE_BYTES],
            "value {number}"
        );
    }
}

/// The revision has 70 MiB, and the port has 128 MiB for its calls.
#[tokio::test]
async fn a_large_revision_reaches_all_watches_and_those_that_do_not_read_hold_little_of_it() {
    const KEYS: usize = 70;
    let node = start(false).await;
    let create = delete_large_values(&node, KEYS).await;
    let open =
        async |fragment| Stream::watching(&node, pb::WatchCreateRequest { fragment, ..create.clone() }).await;
    let mut stalled = join_all((0..10).map(|number| open(number < 5))).await;
    let mut whole = open(false).await;
    let events = whole.response().await.events;
    assert_eq!(events.len(), KEYS);
    check_deletions(&events, 0);
    assert!(call_memory(&node).await < stalled.len() * LARGE_VALUE_BYTES / 2);
    for number in 0..KEYS {
        let pb::WatchResponse { events, fragment, .. } = stalled[0].response().await;
        assert_eq!((events.len(), fragment), (1, number + 1 < KEYS));
        check_deletions(&events, number);
    }
}

#[tokio::test]
async fn a_compaction_ends_the_stream_that_is_sending_its_revision_and_no_wrong_message_arrives() {
    let node = start(false).await;
    let create = delete_large_values(&node, 20).await;
    let revision = create.start_revision;
    let mut stream = Stream::watching(&node, pb::WatchCreateRequest { fragment: true, ..create }).await;
    check_deletions(&stream.response().await.events, 0);
    let client = client(&node).await;
    client.put(put("a", "")).await.unwrap();
    client.compact(CompactionRequest { revision: revision + 1 }).await.unwrap();
    let mut received = 1;
    while let Ok(response) = stream.next().await {
        check_deletions(&response.unwrap().events, received);
        received += 1;
    }
    assert!(received < 20);
}

#[tokio::test]
async fn a_stream_keeps_no_buffer_for_its_largest_response() {
    let node = start(false).await;
    let mut streams = join_all((0..16).map(|_| Stream::watching(&node, watch("a")))).await;
    let client = client(&node).await;
    for value in [vec![b'v'; LARGE_VALUE_BYTES], Vec::new()] {
        client.put(PutRequest { value: value.clone().into(), ..put("a", "") }).await.unwrap();
        for stream in &mut streams {
            assert!(stream.response().await.events[0].kv.as_ref().unwrap().value == value);
        }
    }
    assert!(call_memory(&node).await < streams.len() * LARGE_VALUE_BYTES / 2);
}

fn watch(key: &'static str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.into(), ..Default::default() }
}

#[tokio::test]
async fn many_watches_share_a_stream() {
    let node = start(false).await;
    let client = client(&node).await;
    let mut stream = Stream::open(&node.address, false).await.unwrap();
    client.put(put("a", "1")).await.unwrap();
    let all =
        pb::WatchCreateRequest { range_end: "\0".into(), prev_kv: true, start_revision: 2, ..watch("") };
    stream.create(pb::WatchCreateRequest { watch_id: 7, ..all }).await;
    let created = stream.response().await;
    assert_eq!((created.watch_id, created.created, created.canceled), (7, true, false));
    assert_eq!(created.header.unwrap().revision, 2);
    assert_eq!(stream.events().await, ["2 Put a=1"]);
    stream.create(pb::WatchCreateRequest { filters: vec![0], ..watch("a") }).await;
    assert_eq!(stream.response().await.watch_id, 0);
    client.put(put("a", "2")).await.unwrap();
    assert_eq!(stream.events().await, ["3 Put a=2 was 1"]);
    client.delete(DeleteRangeRequest { key: "a".into(), ..Default::default() }).await.unwrap();
    assert_eq!(stream.events().await, ["4 Delete a="], "without the previous value, and without writes");
    assert_eq!(stream.events().await, ["4 Delete a= was 2"]);
    stream.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 7 })).await;
    let cancelled = stream.response().await;
    assert_eq!((cancelled.watch_id, cancelled.canceled), (7, true));
}

#[tokio::test]
async fn a_client_may_end_its_requests_and_still_listen() {
    let node = start(false).await;
    let client = client(&node).await;
    let mut stream = Stream::open(&node.address, false).await.unwrap();
    stream.create(watch("a")).await;
    assert!(stream.response().await.created);
    stream.requests = None;
    client.put(put("a", "1")).await.unwrap();
    assert_eq!(stream.events().await, ["2 Put a=1"]);
}

#[tokio::test]
async fn a_watch_of_compacted_changes_ends_with_the_revision_to_continue_from() {
    let node = start(false).await;
    let client = client(&node).await;
    let mut stream = Stream::open(&node.address, false).await.unwrap();
    for value in ["1", "2", "3"] {
        client.put(put("a", value)).await.unwrap();
    }
    client.compact(CompactionRequest { revision: 3 }).await.unwrap();
    stream.create(pb::WatchCreateRequest { start_revision: 2, ..watch("a") }).await;
    assert!(stream.response().await.created);
    let ended = stream.response().await;
    assert_eq!((ended.canceled, ended.compact_revision), (true, 3));
    assert_eq!(ended.cancel_reason, "etcdserver: mvcc: required revision has been compacted");
    stream.create(pb::WatchCreateRequest { start_revision: 3, ..watch("a") }).await;
    assert!(stream.response().await.created);
    assert_eq!(stream.events().await, ["3 Put a=2", "4 Put a=3"]);
}

#[tokio::test]
async fn a_refused_watch_says_why_and_the_stream_continues() {
    let node = start(false).await;
    let mut stream = Stream::open(&node.address, false).await.unwrap();
    stream.create(pb::WatchCreateRequest { range_end: "a".into(), ..watch("b") }).await;
    let refused = stream.response().await;
    assert_eq!((refused.watch_id, refused.created, refused.canceled), (-1, true, true));
    assert_eq!(refused.cancel_reason, "mvcc: watcher range is empty");
    stream.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 99 })).await;
    stream.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})).await;
    let progress = stream.response().await;
    assert_eq!((progress.watch_id, progress.events.len()), (-1, 0), "an unknown watch cannot be cancelled");
    assert_eq!(progress.header.unwrap().revision, 1);
}

#[tokio::test]
async fn a_stream_that_requires_a_leader_is_refused_without_one() {
    let node = start_among(&[(2, "127.0.0.1:1"), (3, "127.0.0.1:2")], false).await;
    let error = Stream::open(&node.address, true).await.err().unwrap();
    assert_eq!((error.code(), error.message()), (Code::Unavailable, "etcdserver: no leader"));
    // Other streams wait for a read point, because the node cannot tell whether auth is enabled.
    assert_eq!(
        Stream::open(&node.address, false).await.err().map(|status| status.code()),
        Some(Code::Unavailable)
    );
}
