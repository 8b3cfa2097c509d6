//! [`Watch`]: the changes to some keys, as they happen.
//!
//! A watch outlives the nodes that serve it: if a connection ends, it continues at the same or another node, with the
//! first revision that it has not seen. So it returns every change once, in order.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_kv::{Change, Changes, Compacted, KeyRange};
use consensusctl_net::{MessageReader, Undecoded};
use prost::Message as _;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

use crate::Error;
use crate::etcd::endpoint::Endpoint;
use crate::proto::etcd_texts::is_out_of_watch_memory;
use crate::proto::pb::etcdserverpb as pb;
use crate::proto::pb::etcdserverpb::watch_client::WatchClient;
use crate::proto::pb::etcdserverpb::watch_request::RequestUnion;
use crate::proto::{REQUIRE_LEADER, UnexpectedResponse, check_items};
use crate::watch_budget::WatchBudget;

/// How many batches of changes a watch queues until its caller reads them.
const MAX_WAITING_REPORTS: usize = 1;

/// How many unread bytes a watch buffers from a node. Beyond that, the stream is dropped, and the watch resumes on a
/// new stream.
const MAX_BACKLOG_BYTES: usize = 8 << 20;

/// The size limit for one watch response, in bytes.
///
/// Nodes split large revisions into fragments of 1.5 MiB. A fragment is larger only if it consists of a single change
/// with its previous value.
const MAX_RESPONSE_BYTES: usize = 24 << 20;

/// The default limit for the changes of one revision, in bytes.
const MAX_REVISION_BYTES: usize = 256 << 20;

/// How long a node may leave a request for progress unanswered, or stay at an old revision, before the node counts as
/// failed.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// How many bytes of an incomplete response count as a sign of life. On a narrow link, a large response takes longer
/// than [`SILENCE_TIMEOUT`], and would take as long again from another node.
const SIGN_OF_LIFE_BYTES: usize = 64 << 10;

/// How often to ask a node up to which revision it has reported everything.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The pause before a node is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// One item of a watch: the next batch of changes, or the reason why the watch has ended.
pub(crate) type WatchReport = Result<Changes, WatchEnd>;

/// What a watch returns, and how much memory that may take.
#[derive(Clone, Debug)]
pub struct WatchScope {
    /// The key or range that is watched.
    pub keys: KeyRange,
    /// Whether each change comes with the previous key-value pair.
    pub prev_kv: bool,
    /// The watch ends with [`WatchEnd::TooLarge`] at a revision with more changes than this, in bytes. Under BFT, the
    /// watch holds a revision once for each replica.
    pub max_revision_bytes: usize,
}

impl WatchScope {
    /// All that there is to know about the changes of `keys`, with revisions of up to 256 MiB.
    pub fn of(keys: KeyRange) -> Self {
        Self { keys, prev_kv: true, max_revision_bytes: MAX_REVISION_BYTES }
    }
}

/// The highest revision in the responses that a client has accepted. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct SeenRevision(Arc<AtomicI64>);

impl SeenRevision {
    pub(crate) fn note(&self, revision: i64) {
        self.0.fetch_max(revision, Ordering::Relaxed);
    }

    fn get(&self) -> i64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Why a watch has ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchEnd {
    /// Changes that the watch has not returned yet were compacted.
    #[error(transparent)]
    Compacted(#[from] Compacted),
    /// The changes of a single revision exceed [`WatchScope::max_revision_bytes`].
    #[error("revision {revision} has more changes than this watch may hold: continue after it")]
    TooLarge {
        /// The revision whose changes were too large for the watch to return.
        revision: i64,
    },
    /// The cluster refuses to serve the watch.
    #[error(transparent)]
    Refused(Error),
}

/// A stream of the changes to some keys. Dropping the stream ends the watch.
#[derive(Debug)]
pub struct Watch {
    reports: mpsc::Receiver<WatchReport>,
    /// The tasks that read the nodes' reports until the watch is dropped.
    _tasks: JoinSet<()>,
}

impl Watch {
    /// Creates a watch, and spawns `task` to produce its changes.
    pub(crate) fn new<F>(task: impl FnOnce(mpsc::Sender<WatchReport>) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (sender, reports) = mpsc::channel(MAX_WAITING_REPORTS);
        let mut tasks = JoinSet::new();
        tasks.spawn(task(sender));
        Self { reports, _tasks: tasks }
    }

    /// Polls for what [`next`](Self::next) returns.
    pub(crate) fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<WatchReport> {
        let ended = || WatchEnd::Refused(Error::Unreachable { message: "the watch has ended".to_owned() });
        self.reports.poll_recv(context).map(|report| report.unwrap_or_else(|| Err(ended())))
    }

    /// The next changes, in order of revision. The list may be empty: then only `through`, the revision up to which all
    /// changes have been returned, has advanced. After an error, the watch has ended.
    pub async fn next(&mut self) -> Result<Changes, WatchEnd> {
        poll_fn(|context| self.poll_next(context)).await
    }
}

/// Watches the keys of `scope` from revision `from` on, and sends their changes to `reports`.
///
/// Moves on to the next of `endpoints` if the current node fails, or if it stays behind `seen`, the revision that the
/// client has already seen. Returns when the receiver of `reports` is dropped, or when a node refuses the watch.
pub(crate) async fn follow(
    endpoints: impl Iterator<Item = Endpoint>,
    scope: WatchScope,
    mut from: i64,
    seen: SeenRevision,
    budget: WatchBudget,
    reports: mpsc::Sender<WatchReport>,
) {
    for endpoint in endpoints {
        let Err(ended) = try_to_follow(&endpoint, &scope, &mut from, &seen, &budget, &reports).await;
        let end = match ended {
            Ended::Everywhere(end) => end,
            Ended::Here(why) if why.code() == Code::Unimplemented => {
                WatchEnd::Refused(endpoint.refusal(&why))
            }
            Ended::Dropped => return,
            Ended::Here(why) => {
                tracing::debug!(endpoint = endpoint.name(), %why, "a watch continues at the next node");
                tokio::select! {
                    () = sleep(RETRY_PAUSE) => continue,
                    () = reports.closed() => return,
                }
            }
        };
        // The caller may have dropped the watch.
        let _ = reports.send(Err(end)).await;
        return;
    }
}

/// Why a watch on a connection has ended.
enum Ended {
    /// The watch ends for good, because every other node would fail in the same way.
    Everywhere(WatchEnd),
    /// Only this connection has failed. The watch can resume on another connection.
    Here(Status),
    /// The caller has dropped the watch.
    Dropped,
}

impl From<Status> for Ended {
    fn from(status: Status) -> Self {
        Self::Here(status)
    }
}

async fn try_to_follow(
    endpoint: &Endpoint,
    scope: &WatchScope,
    from: &mut i64,
    seen: &SeenRevision,
    budget: &WatchBudget,
    reports: &mpsc::Sender<WatchReport>,
) -> Result<!, Ended> {
    let (requests, stream) = mpsc::channel(2);
    let create = pb::WatchCreateRequest {
        key: scope.keys.key.clone(),
        range_end: scope.keys.range_end.clone(),
        start_revision: *from,
        prev_kv: scope.prev_kv,
        fragment: true,
        ..Default::default()
    };
    send(&requests, RequestUnion::CreateRequest(create));
    let mut request = Request::new(ReceiverStream::new(stream));
    // Without a leader, nothing would ever arrive, although another node may have one.
    request.metadata_mut().insert(REQUIRE_LEADER, MetadataValue::from_static("true"));
    let mut client = WatchClient::new(Undecoded(endpoint.connection()));
    let opened = timeout(SILENCE_TIMEOUT, client.watch(request)).await;
    let (_, _, extensions) = opened.map_err(|_| silent())??.into_parts();
    let sizes = budget.clone();
    // With a fixed limit, a fast replica would have to begin a large revision again and again.
    let has_room = move |bytes| bytes <= MAX_BACKLOG_BYTES || bytes <= sizes.confirmed_peak() / 2;
    let (responses, ahead) = MessageReader::take(&extensions, has_room);
    ahead.during(report_changes(endpoint, (&requests, responses), scope, from, seen, budget, reports)).await
}

/// Reads the responses of an open watch stream, and forwards their changes to the watch's caller.
async fn report_changes(
    endpoint: &Endpoint,
    (requests, mut responses): (&mpsc::Sender<pb::WatchRequest>, MessageReader),
    scope: &WatchScope,
    from: &mut i64,
    seen: &SeenRevision,
    budget: &WatchBudget,
    reports: &mpsc::Sender<WatchReport>,
) -> Result<!, Ended> {
    let mut progress = interval(PROGRESS_INTERVAL);
    progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut silence = Instant::now() + SILENCE_TIMEOUT;
    // The changes of a revision that has arrived only in part.
    let mut rest = Vec::new();
    let mut rest_bytes = 0;
    loop {
        let sign_of_life = Notify::new();
        let mut arriving = pin!(next_response(&mut responses, budget, rest_bytes, &sign_of_life));
        let response = loop {
            tokio::select! {
                response = &mut arriving => break response?,
                _ = progress.tick() => send(requests, RequestUnion::ProgressRequest(pb::WatchProgressRequest {})),
                () = sign_of_life.notified() => silence = Instant::now() + SILENCE_TIMEOUT,
                () = sleep_until(silence) => return Err(silent().into()),
                () = reports.closed() => return Err(Ended::Dropped),
            }
        };
        let is_part = response.fragment;
        let Changes { through, changes } = changes_of(endpoint, response)?;
        rest_bytes += changes.iter().map(Change::bytes).sum::<usize>();
        rest.extend(changes.into_iter().map(detached));
        let last = rest.last().map_or(0, Change::revision);
        // More changes of the last revision may follow a part.
        let through = if is_part { last.saturating_sub(1) } else { through };
        let stays_behind = !is_part && through < *from && *from <= seen.get();
        if through >= *from {
            let later = rest.split_off(rest.partition_point(|change| change.revision() <= through));
            let changes = std::mem::replace(&mut rest, later);
            rest_bytes -= changes.iter().map(Change::bytes).sum::<usize>();
            *from = through.saturating_add(1);
            reports.send(Ok(Changes { through, changes })).await.map_err(|_| Ended::Dropped)?;
        }
        if rest_bytes > scope.max_revision_bytes {
            return Err(Ended::Everywhere(WatchEnd::TooLarge { revision: last }));
        }
        if !stays_behind {
            silence = Instant::now() + SILENCE_TIMEOUT;
        }
    }
}

/// Reads and decodes the next watch response. Before each of the two steps, waits until the replica's [`WatchBudget`]
/// allows the memory. `held` is the number of bytes that earlier responses still take.
async fn next_response(
    responses: &mut MessageReader,
    budget: &WatchBudget,
    held: usize,
    sign_of_life: &Notify,
) -> Result<pb::WatchResponse, Status> {
    let length = responses.next_length(MAX_RESPONSE_BYTES).await?;
    budget.wait_for(held + length).await;
    let encoded = read_in_parts(responses, length, sign_of_life).await?;
    let events = check_items::<pb::WatchResponse>(&encoded)?;
    budget.wait_for(held + length + events * size_of::<Change>()).await;
    pb::WatchResponse::decode(encoded).map_err(|error| Status::internal(error.to_string()))
}

/// Reads a message of `length` bytes, and notifies `sign_of_life` after each part of a large message.
async fn read_in_parts(
    responses: &mut MessageReader,
    length: usize,
    sign_of_life: &Notify,
) -> Result<Bytes, Status> {
    if length <= SIGN_OF_LIFE_BYTES {
        return responses.read(length).await;
    }
    let mut message = Vec::with_capacity(length);
    while message.len() < length {
        let part = responses.read(SIGN_OF_LIFE_BYTES.min(length - message.len())).await?;
        message.extend_from_slice(&part);
        sign_of_life.notify_one();
    }
    Ok(message.into())
}

/// Copies the keys and values of `change` into allocations of their own.
///
/// As slices of the watch response in which they arrived, they would keep that whole response in memory, including any
/// padding.
fn detached(mut change: Change) -> Change {
    for kv in std::iter::once(&mut change.kv).chain(&mut change.prev_kv) {
        kv.key = Bytes::copy_from_slice(&kv.key);
        kv.value = Bytes::copy_from_slice(&kv.value);
    }
    change
}

fn silent() -> Status {
    Status::deadline_exceeded("the node no longer responds")
}

/// Sends a request on a watch stream, or drops it if the channel is full.
///
/// Dropping is harmless: every request after the first only asks for progress, and one such request is enough.
fn send(requests: &mpsc::Sender<pb::WatchRequest>, request: RequestUnion) {
    let _ = requests.try_send(pb::WatchRequest { request_union: Some(request) });
}

/// The changes in a response. A response without events means that there are no changes up to the revision in its
/// header, unless it only confirms that the watch was created.
fn changes_of(endpoint: &Endpoint, response: pb::WatchResponse) -> Result<Changes, Ended> {
    let pb::WatchResponse { header, created, canceled, compact_revision, cancel_reason, events, .. } =
        response;
    if compact_revision > 0 {
        return Err(Ended::Everywhere(Compacted { revision: compact_revision }.into()));
    }
    if is_out_of_watch_memory(&cancel_reason) {
        return Err(Status::resource_exhausted(cancel_reason).into());
    }
    if canceled {
        let refused = endpoint.refusal(&Status::failed_precondition(cancel_reason));
        return Err(Ended::Everywhere(WatchEnd::Refused(refused)));
    }
    let malformed = |error: UnexpectedResponse| Status::internal(error.to_string());
    let changes =
        events.into_iter().map(TryInto::try_into).collect::<Result<Vec<_>, _>>().map_err(malformed)?;
    let through = if created { 0 } else { header.map_or(0, |header| header.revision) };
    Ok(Changes { through, changes })
}
