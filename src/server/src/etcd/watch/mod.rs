//! etcd's `Watch` service.
//!
//! [`WatchLoop`] decides what a stream does next. If a stream fails a later check of its permissions, it ends with an
//! error after which clients open another stream, and create their watches again.

mod encoding;
mod large_revision;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use consensusctl_client::proto::Header;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::watch_create_request::FilterType;
use consensusctl_client::proto::pb::etcdserverpb::watch_request::RequestUnion;
use consensusctl_client::{WatchEnd, unix_seconds};
use consensusctl_kv::{
    Action, CatchUpRead, Change, EventBuffer, KeyRange, KvError, MissedChanges, TOKEN_LIFETIME,
    WATCH_RESPONSE_BYTES, WatchError, WatchLimits, WatchRequest, WatchResponse, WatchResponseKind, Watches,
};
use consensusctl_kv::{WatchAccess, WatchCheck, WatchLoop, WatchStep};
use encoding::{PART_BYTES, UnsentChanges, begin_message, head_of};
use futures_util::stream::{BoxStream, SelectAll, StreamExt as _, once, select_all, unfold};
use http_body::Frame;
use http_body_util::StreamBody;
use large_revision::LargeRevision;
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout};
use tokio_stream::Stream;
use tokio_stream::wrappers::IntervalStream;
use tonic::codec::{BufferSettings, CompressionEncoding};
use tonic::{Status, Streaming};
use tonic_prost::ProstDecoder;

use super::stream_task::run_apart;
use crate::admission::connection_slots::HeldMemory;
use crate::admission::memory::holding;
use crate::admission::stream_limit::{Share, StreamHolder};
use crate::admission::streams::WATCH_BYTES;
use crate::api::errors::{stopped, store_error_of};
use crate::api::frames::{ENCODING, failure, response_of, success};
use crate::node::fanout::{FollowedKeys, Subscriber};
use crate::service::SharedService;
use crate::service::caller::Caller;

/// How many later parts of a large message may wait in the connection's buffer.
const BUFFERED_PARTS: usize = 2;

/// How long to wait for the first watch request of an unauthenticated caller. As in etcd, the refusal is sent in
/// response to that request.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves etcd's `Watch`.
#[derive(Clone)]
pub(crate) struct WatchService {
    pub(crate) service: Arc<SharedService>,
    /// Turns true when the port is closed.
    pub(crate) stopped: watch::Receiver<bool>,
}

impl WatchService {
    /// The path of the service's only method. The gRPC library does not serve it, because it encodes only whole messages.
    pub(crate) const PATH: &str = "/etcdserverpb.Watch/Watch";

    /// Serves a stream of watches.
    pub(crate) async fn serve(self, request: Request) -> Response {
        let parts = match self.open(request).await {
            Ok(parts) => parts,
            Err(status) => return status.into_http(),
        };
        let frames = unfold(Some(parts), |parts| async {
            let mut parts = parts?;
            Some(match parts.next().await {
                Some(Ok(part)) => (Frame::data(part), Some(parts)),
                Some(Err(status)) => (failure(&status), None),
                None => (success(), None),
            })
        });
        response_of(Body::new(StreamBody::new(frames.fuse().map(Ok::<_, !>))))
    }

    /// Admits the caller, and returns the parts of the encoded responses.
    async fn open(&self, request: Request) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
        let compression = match request.headers().get(ENCODING).map(AsRef::as_ref) {
            None | Some(b"identity") => None,
            Some(b"gzip") => Some(CompressionEncoding::Gzip),
            Some(_) => return Err(Status::unimplemented("requests can be compressed only with gzip")),
        };
        let request = tonic::Request::from_http(request);
        let caller = self.service.caller_of(&request);
        let decoder = ProstDecoder::new(BufferSettings::default());
        let max_bytes = Some(self.service.settings.max_message_bytes());
        let requests = Streaming::new_request(decoder, request.into_inner(), compression, max_bytes);
        if let Err(status) = self.service.authorize_at(&caller, WatchAccess::FRESHNESS, Action::LogIn).await {
            let why = store_error_of(&status).ok_or(status)?;
            let header = self.service.upstream.reports.stream_header();
            return Ok(once(refuse(requests, header, why)).chain(linger()).boxed());
        }
        let holder = StreamHolder::new(self.service.flow(&caller).await?);
        let permit = self.service.admission.streams.watches.take(&holder)?;
        let expires = self.service.end_of_streams(&caller).await?;
        let subscriber = self.service.upstream.subscribe().await?;
        let session = Box::new(WatchSession {
            stream: WatchLoop::new(WatchLimits::default(), &subscriber.look().0),
            header: self.service.upstream.reports.stream_header(),
            subscriber,
            holder: holder.clone(),
            permits: BTreeMap::new(),
            requests: select_all([requests]),
            signals: signals(self.service.settings.watch_progress(), self.stopped.clone(), expires),
            past: JoinSet::new(),
            unsent: UnsentChanges::default(),
            large_revision: None,
            buffered_parts: Arc::new(Semaphore::new(BUFFERED_PARTS)),
            caught_up: None,
            queued: caller.hold(0),
            service: Arc::clone(&self.service),
            caller,
            waiting: None,
            _permit: permit,
        });
        // The connection's own task runs the session, which saves waking another one for each change.
        Ok(holder.serve(unfold(session, |mut session| async { Some((session.next_part().await, session)) })))
    }
}

/// Returns an empty stream that ends after a short delay.
///
/// It keeps a watch stream open after a refusal has been sent. If the stream ended immediately, etcd's client could
/// miss the refusal and wait forever.
fn linger<T>() -> impl Stream<Item = T> {
    once(tokio::time::sleep(Duration::from_millis(500))).flat_map(|()| futures_util::stream::empty())
}

/// Waits for the first request on the watch stream of an unauthenticated caller, and returns a response that refuses
/// it.
///
/// The refusal has the same form as in etcd, so that etcd's clients react by logging in again.
async fn refuse(
    mut requests: Streaming<pb::WatchRequest>,
    header: Header,
    why: KvError,
) -> Result<Bytes, Status> {
    drop(timeout(REFUSAL_TIMEOUT, requests.message()).await);
    let refusal =
        WatchResponse { id: -1, revision: 0, what: WatchResponseKind::Refused(WatchError::Denied(why)) };
    let mut message = BytesMut::new();
    begin_message(&mut message, &head_of(header, &refusal), 0);
    Ok(message.freeze())
}

/// A watch that has yet to be created.
struct NewWatch {
    request: WatchRequest,
    /// The request's memory, until the watch has its share of the memory for watches.
    _held: Option<HeldMemory>,
}

/// The memory that a watch takes, in bytes.
fn memory_of(request: &WatchRequest) -> usize {
    WATCH_BYTES + request.keys.key.len() + request.keys.range_end.len()
}

/// What a watch holds until it ends.
struct WatchGuards {
    _keys: FollowedKeys,
    /// The watch's share of the port's memory for watches.
    _share: Share,
    /// The watch's share of a member's memory quota.
    _held: Option<HeldMemory>,
    /// The watch's entry in the count of open watches.
    _count: Arc<()>,
}

/// The changes that were read for a watch that is behind, and the memory that they take.
type CaughtUp = (Result<MissedChanges, WatchEnd>, Option<HeldMemory>);

/// A running check that must finish before a watch is created.
///
/// The future yields an error if the client is not allowed to read the watched keys.
type PendingCheck = Pin<Box<dyn Future<Output = Result<Result<WatchCheck, KvError>, Status>> + Send>>;

/// A stream of watches. It ends when it is dropped, because the client is gone.
struct WatchSession {
    header: Header,
    subscriber: Subscriber,
    stream: WatchLoop,
    /// The guards of each watch, by its id.
    permits: BTreeMap<i64, WatchGuards>,
    holder: StreamHolder,
    /// The client's requests. A `SelectAll` polls a stream only after that stream has woken it, so waiting for requests
    /// costs nothing while changes are passed on.
    requests: SelectAll<Streaming<pb::WatchRequest>>,
    signals: SelectAll<BoxStream<'static, Signal>>,
    /// The task that reads past changes for a watch that is behind. It runs even while the client does not read.
    past: JoinSet<Result<CaughtUp, Status>>,
    /// The rest of the message that is being sent.
    unsent: UnsentChanges,
    /// The rest of the revision that is being sent from the store.
    large_revision: Option<Box<LargeRevision>>,
    buffered_parts: Arc<Semaphore>,
    /// The memory of the past changes that wait for the client.
    caught_up: Option<HeldMemory>,
    /// The memory of the new changes that wait for the client.
    queued: Option<HeldMemory>,
    service: Arc<SharedService>,
    caller: Caller,
    /// A request for a watch that is on hold, and the check that must finish first.
    ///
    /// The check verifies that the client may read the keys, and waits until this server has all changes that the
    /// client may have seen.
    waiting: Option<(NewWatch, PendingCheck)>,
    _permit: Share,
}

impl WatchSession {
    /// Waits for the next part of the encoded responses. An error ends the stream.
    ///
    /// This method drives the stream, and is called only while the client is reading. The method may therefore stop
    /// for good at its first `await`, where it must hold nothing that is shared or uncounted: see [`run_apart`].
    async fn next_part(&mut self) -> Result<Bytes, Status> {
        loop {
            let is_in_message = !self.unsent.is_empty() || self.large_revision.is_some();
            let place = if is_in_message {
                Arc::clone(&self.buffered_parts).acquire_owned().await.ok()
            } else {
                None
            };
            let part = if let Some(revision) = self.large_revision.take() {
                let part;
                (part, self.large_revision) = run_apart(revision.next_part()).await?;
                part
            } else {
                self.encode_responses().await?
            };
            if !part.is_empty() {
                return Ok(if place.is_some() { holding(part, place) } else { part });
            }
        }
    }

    /// Waits for something to send, and encodes as much of the waiting responses as fits into a part.
    async fn encode_responses(&mut self) -> Result<Bytes, Status> {
        let mut part = BytesMut::new();
        loop {
            if self.unsent.is_empty() {
                let response = self.next_response().await?;
                self.begin(response, &mut part);
            }
            self.unsent.fill(&mut part);
            if part.len() >= PART_BYTES
                || self.large_revision.is_some()
                || !self.stream.watches.has_responses()
            {
                self.count_memory();
                return Ok(part.freeze());
            }
        }
    }

    /// Begins to encode a response.
    fn begin(&mut self, response: WatchResponse, part: &mut BytesMut) {
        let head = head_of(self.header, &response);
        match response.what {
            WatchResponseKind::Changes { changes, prev_kv, .. } => {
                self.unsent = UnsentChanges::begin(part, &head, changes, prev_kv);
            }
            WatchResponseKind::LargeRevision(request) => {
                let replica =
                    self.service.upstream.replica.clone().expect("only a store names a large revision");
                let flow = self.holder.flow().clone();
                self.large_revision =
                    Some(Box::new(LargeRevision::new(replica, flow, request, response.revision, head)));
            }
            WatchResponseKind::Compacted(_) | WatchResponseKind::Failed(_) => {
                self.permits.remove(&response.id);
                begin_message(part, &head, 0);
            }
            _ => begin_message(part, &head, 0),
        }
    }

    /// Takes the stream's steps until it has a response. Does not wait if it already has one.
    async fn next_response(&mut self) -> Result<WatchResponse, Status> {
        loop {
            let latest = |watches: &mut Watches| {
                // Each stream counts the changes that it shares with others, but reading them from the store is slower.
                let is_scarce = self.queued.as_ref().is_some_and(|held| !held.is_plentiful());
                let reads_store = is_scarce && self.service.upstream.replica.is_some();
                watches.set_max_revision_bytes(if reads_store { WATCH_RESPONSE_BYTES } else { usize::MAX });
                look(&self.subscriber, watches)
            };
            match self.stream.step(latest) {
                WatchStep::Send(response) => return Ok(response),
                WatchStep::Wait => {
                    self.count_memory();
                    self.handle_event().await?;
                }
                WatchStep::Authorize(action) => {
                    let service = Arc::clone(&self.service);
                    let caller = self.caller.clone();
                    let verdict = run_apart(async move { service.authorize(&caller, action).await }).await;
                    verdict.map_err(|why| {
                        Status::unavailable(format!(
                            "permissions have changed, so watch again: {}",
                            why.message()
                        ))
                    })?;
                    self.stream.on_authorized();
                }
                WatchStep::Advanced { read, has_more } => {
                    if let Some(lacking) = read {
                        self.read_past(lacking);
                    }
                    if has_more {
                        yield_now().await;
                    }
                }
                WatchStep::End => return Err(stopped()),
            }
        }
    }

    /// Counts the changes that still wait for the client, which may stop reading after any response.
    fn count_memory(&mut self) {
        let watches = &self.stream.watches;
        if !watches.has_responses() {
            self.caught_up = None;
        }
        let bytes = if watches.has_responses() { watches.queued_bytes() } else { self.unsent.bytes() };
        if let Some(held) = self.queued.as_mut().filter(|held| held.bytes() != bytes) {
            held.set(bytes);
        }
    }

    /// Starts to read the changes that a watch lacks.
    fn read_past(&mut self, read: CatchUpRead) {
        let memory = self.caller.memory();
        let flow = self.holder.flow().clone();
        let reading = self.service.upstream.changes.past_changes(read, flow, memory.clone());
        self.past.spawn(async move {
            let missed = reading.await?;
            let bytes = match &missed {
                Ok(MissedChanges::Changes(read)) => read.changes.iter().map(Change::bytes).sum(),
                Ok(MissedChanges::LargeRevision) | Err(_) => 0,
            };
            Ok((missed, memory.map(|memory| memory.hold(bytes))))
        });
    }

    fn events(&mut self) -> EventBuffer {
        look(&self.subscriber, &mut self.stream.watches)
    }

    /// Waits for the next event, and handles it.
    async fn handle_event(&mut self) -> Result<(), Status> {
        tokio::select! {
            // A client may end its requests and still listen.
            Some(request) = self.requests.next(), if self.waiting.is_none() => {
                // As in etcd, a request of an unknown kind has no effect.
                if let Some(request) = request?.request_union {
                    self.on_request(request);
                }
            }
            admitted = admitted(&mut self.waiting) => match admitted? {
                (watch, Ok(check)) => {
                    self.stream.on_admitted(&check);
                    self.create(watch.request);
                }
                (_, Err(why)) => {
                    let events = self.events();
                    self.stream.watches.refuse(WatchError::Denied(why), &events);
                }
            },
            () = self.subscriber.changed() => {}
            Some(read) = self.past.join_next() => {
                let missed;
                (missed, self.caught_up) = read.map_err(|error| Status::internal(error.to_string()))??;
                let events = self.events();
                match missed {
                    Ok(missed) => self.stream.watches.on_read(Ok(missed), &events),
                    Err(WatchEnd::Compacted(end)) => self.stream.watches.on_read(Err(end), &events),
                    Err(end) => self.stream.watches.on_failed_read(end.to_string()),
                }
            }
            Some(signal) = self.signals.next() => match signal {
                Signal::Progress => {
                    self.events();
                    self.stream.watches.notify_progress();
                }
                Signal::End(why) => return Err(why),
            },
        }
        Ok(())
    }

    fn on_request(&mut self, request: RequestUnion) {
        match request {
            RequestUnion::CreateRequest(create) => self.begin_check(watch_request(&create)),
            RequestUnion::CancelRequest(cancel) => {
                self.events();
                self.stream.watches.cancel(cancel.watch_id);
                self.permits.remove(&cancel.watch_id);
            }
            RequestUnion::ProgressRequest(_) => self.stream.watches.request_progress(),
        }
    }

    /// Puts the request for a watch on hold until its check has passed.
    fn begin_check(&mut self, request: WatchRequest) {
        let held = self.caller.hold(memory_of(&request));
        // The client may already know about changes that have not arrived here. A watch from now on must not return
        // these, and no watch begins at an earlier revision than the client has seen.
        let events = self.events();
        let check = WatchAccess::before_creating(request.keys.clone(), &events);
        let has_arrived = (1..=events.through()).contains(&request.start_revision);
        let synced = (!has_arrived).then(|| self.service.upstream.changes.sync(&self.subscriber));
        let service = Arc::clone(&self.service);
        let caller = self.caller.clone();
        let admission = async move {
            if let Some(synced) = synced {
                synced.await?;
            }
            match service.authorize(&caller, check.action.clone()).await {
                Ok(()) => Ok(Ok(check)),
                Err(status) => store_error_of(&status).map(Err).ok_or(status),
            }
        };
        self.waiting = Some((NewWatch { request, _held: held }, Box::pin(run_apart(admission))));
    }

    fn create(&mut self, request: WatchRequest) {
        let keys = self.subscriber.follow(request.keys.clone());
        let events = self.events();
        let bytes = memory_of(&request);
        let Some(permit) = self.service.admission.streams.watch_memory.take(&self.holder, bytes) else {
            return self.stream.watches.refuse(WatchError::NoMemory, &events);
        };
        if let Some(id) = self.stream.watches.create(request, &events) {
            let held = self.caller.hold_if_member(bytes);
            let count = Arc::clone(&self.service.activity.watches);
            self.permits.insert(id, WatchGuards { _keys: keys, _share: permit, _held: held, _count: count });
        }
    }
}

/// Returns the latest changes, after moving `watches` past the revisions that do not concern them.
fn look(subscriber: &Subscriber, watches: &mut Watches) -> EventBuffer {
    let (events, quiet) = subscriber.look();
    watches.skip(quiet);
    events
}

/// Waits for the permission check of the request in `waiting`, and returns the request with the check's result. Never
/// completes if `waiting` is `None`.
async fn admitted(
    waiting: &mut Option<(NewWatch, PendingCheck)>,
) -> Result<(NewWatch, Result<WatchCheck, KvError>), Status> {
    let Some((_, admission)) = waiting else { return std::future::pending().await };
    let admitted = admission.await?;
    match waiting.take() {
        Some((request, _)) => Ok((request, admitted)),
        None => std::future::pending().await,
    }
}

/// A control event for a watch stream: send progress notifications, or end the stream.
enum Signal {
    /// It is time for progress notifications.
    Progress,
    /// The stream must end.
    End(Status),
}

/// Returns the [`Signal`]s that tell a watch stream to send progress notifications, or to end.
///
/// `period` is the interval of progress notifications. `expires` is when the stream must end, in seconds since 1970.
fn signals(
    period: Duration,
    mut is_closed: watch::Receiver<bool>,
    expires: Option<u64>,
) -> SelectAll<BoxStream<'static, Signal>> {
    let closed = async move {
        // An error means that the port is no longer served.
        drop(is_closed.wait_for(|is_closed| *is_closed).await);
        Signal::End(stopped())
    };
    let mut progress = interval_at(Instant::now() + period, period);
    progress.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let progress = IntervalStream::new(progress);
    let mut signals = select_all([progress.map(|_| Signal::Progress).boxed(), once(closed).boxed()]);
    signals.extend(expires.map(|expires| {
        let end = sleep(Duration::from_secs(expires.saturating_sub(unix_seconds()).min(TOKEN_LIFETIME)));
        once(end).map(|()| Signal::End(Status::unavailable("the token has expired: watch again"))).boxed()
    }));
    signals
}

/// Converts etcd's `WatchCreateRequest` to the store's `WatchRequest`.
///
/// As in etcd, an empty key stands for the smallest possible key, and unknown filters are ignored.
fn watch_request(create: &pb::WatchCreateRequest) -> WatchRequest {
    let filters: Vec<FilterType> = create.filters().collect();
    // Copies, because a slice would keep the whole message in memory.
    let key = if create.key.is_empty() { KeyRange::ALL.key } else { Bytes::copy_from_slice(&create.key) };
    WatchRequest {
        id: create.watch_id,
        keys: KeyRange { key, range_end: Bytes::copy_from_slice(&create.range_end) },
        start_revision: create.start_revision,
        prev_kv: create.prev_kv,
        no_put: filters.contains(&FilterType::Noput),
        no_delete: filters.contains(&FilterType::Nodelete),
        progress_notify: create.progress_notify,
        fragment: create.fragment,
    }
}
