//! etcd's `Watch` service.
//!
//! [`WatchLoop`] decides what a stream does next. If a stream fails a later check of its permissions, it ends with an
//! error after which clients open another stream, and create their watches again.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::proto::Header;
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::watch_create_request::FilterType;
use consensusctl_client::proto::pb::etcdserverpb::watch_request::RequestUnion;
use consensusctl_client::{WatchEnd, unix_seconds};
use consensusctl_coordination::{WatchAccess, WatchCheck, WatchLoop, WatchStep};
use consensusctl_kv::{
    Action, CatchUpRead, KeyRange, KvError, TOKEN_LIFETIME, WatchError, WatchLimits, WatchRequest,
    WatchResponse, WatchResponseKind,
};
use futures_util::stream::{BoxStream, SelectAll, StreamExt as _, once, select_all, unfold};
use tokio::sync::watch;
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout};
use tokio_stream::Stream;
use tokio_stream::wrappers::IntervalStream;
use tonic::{Request, Response, Status, Streaming};

use super::catch_up::{CatchUp, CatchUpMemory};
use super::stream_task::run_apart;
use crate::admission::connection_slots::HeldMemory;
use crate::admission::stream_limit::{Share, StreamHolder};
use crate::admission::streams::WATCH_BYTES;
use crate::api::errors::{stopped, store_error_of};
use crate::service::SharedService;
use crate::service::caller::Caller;
use crate::service::subscription::Subscription;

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

#[tonic::async_trait]
impl pb::watch_server::Watch for WatchService {
    type WatchStream = BoxStream<'static, Result<pb::WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<pb::WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let caller = self.service.caller_of(&request);
        let requests = request.into_inner();
        if let Err(status) = self.service.authorize_at(&caller, WatchAccess::FRESHNESS, Action::LogIn).await {
            let why = store_error_of(&status).ok_or(status)?;
            let header = self.service.upstream.stream_header().await?;
            return Ok(Response::new(once(refuse(requests, header, why)).chain(linger()).boxed()));
        }
        let holder = StreamHolder::new(self.service.flow(&caller).await?);
        let permit = self.service.queues.streams.watches.take(&holder)?;
        let mut subscription = Subscription::start(&self.service.upstream).await?;
        let session = WatchSession {
            stream: WatchLoop::new(WatchLimits::default(), &subscription.events()),
            header: self.service.upstream.stream_header().await?,
            subscription,
            holder: holder.clone(),
            permits: BTreeMap::new(),
            requests: select_all([requests]),
            signals: signals(
                self.service.settings.watch_progress(),
                self.stopped.clone(),
                self.service.end_of_streams(&caller).await?,
            ),
            past: JoinSet::new(),
            caught_up: CatchUpMemory::None,
            queued: caller.hold(0),
            service: Arc::clone(&self.service),
            caller,
            waiting: None,
            _permit: permit,
        };
        // The connection's own task runs the session, which saves waking another one for each change.
        Ok(Response::new(holder.serve(unfold(Some(Box::new(session)), |session| async {
            let mut session = session?;
            let response = session.next().await;
            let session = response.is_ok().then_some(session);
            Some((response, session))
        }))))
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
) -> Result<pb::WatchResponse, Status> {
    drop(timeout(REFUSAL_TIMEOUT, requests.message()).await);
    Ok(response(
        header,
        WatchResponse { id: -1, revision: 0, what: WatchResponseKind::Refused(WatchError::Denied(why)) },
    ))
}

/// A running check that must finish before a watch is created.
///
/// The future yields an error if the client is not allowed to read the watched keys.
type PendingCheck = Pin<Box<dyn Future<Output = Result<Result<WatchCheck, KvError>, Status>> + Send>>;

/// A stream of watches. It ends when it is dropped, because the client is gone.
struct WatchSession {
    header: Header,
    subscription: Subscription,
    stream: WatchLoop,
    /// The guards of each watch, by watch id: its share of the port's memory for watches, its share of a member's
    /// memory quota, and its entry in the count of open watches.
    permits: BTreeMap<i64, (Share, Option<HeldMemory>, Arc<()>)>,
    holder: StreamHolder,
    /// The client's requests. A `SelectAll` polls a stream only after that stream has woken it, so waiting for requests
    /// costs nothing while changes are passed on.
    requests: SelectAll<Streaming<pb::WatchRequest>>,
    signals: SelectAll<BoxStream<'static, Signal>>,
    /// The task that reads past changes for a watch that is behind. It runs even while the client does not read.
    past: JoinSet<Result<CatchUp, Status>>,
    /// The memory of the past changes that wait for the client.
    caught_up: CatchUpMemory,
    /// The memory of the new changes that wait for the client.
    queued: Option<HeldMemory>,
    service: Arc<SharedService>,
    caller: Caller,
    /// A client request that is on hold, and the check that must finish first.
    ///
    /// The check verifies that the client may read the keys, and waits until this server has all changes that the
    /// client may have seen.
    waiting: Option<(RequestUnion, PendingCheck)>,
    _permit: Share,
}

impl WatchSession {
    /// Waits for the next response on the watch stream. An error ends the stream.
    ///
    /// This method drives the stream, and is called only while the client is reading. The method may therefore stop
    /// for good at its first `await`, where it must hold nothing that is shared or uncounted: see [`run_apart`].
    async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        let mut has_yielded = false;
        loop {
            match self.stream.step(|| self.subscription.events()) {
                WatchStep::Send(watch_response) => {
                    if let WatchResponseKind::Compacted(_) | WatchResponseKind::Failed(_) =
                        &watch_response.what
                    {
                        self.permits.remove(&watch_response.id);
                    }
                    if let WatchResponseKind::Changes { changes, .. } = &watch_response.what {
                        self.caught_up.on_sent(changes.iter().map(Arc::as_ref));
                    }
                    self.count_memory();
                    return Ok(response(self.header, watch_response));
                }
                WatchStep::Wait => {
                    self.count_memory();
                    self.handle_event().await?;
                }
                // A check keeps megabytes of events, so the earlier responses must be on their way first.
                WatchStep::Authorize(_) if !has_yielded => {
                    self.stream.postpone_check();
                    yield_now().await;
                    has_yielded = true;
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
            self.caught_up = CatchUpMemory::None;
        }
        if let Some(held) = self.queued.as_mut().filter(|held| held.bytes() != watches.queued_bytes()) {
            held.set(watches.queued_bytes());
        }
    }

    /// Starts to read the changes that a watch lacks.
    fn read_past(&mut self, CatchUpRead { keys, from }: CatchUpRead) {
        let first = self.subscription.past(keys.clone(), from);
        let second = self.subscription.past(keys, from);
        self.past.spawn(CatchUp::read(first, second, self.caller.memory()));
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
                (request, Ok(check)) => {
                    self.stream.on_admitted(&check);
                    self.carry_out(request);
                }
                (_, Err(why)) => self.stream.watches.refuse(WatchError::Denied(why), &self.subscription.events()),
            },
            () = self.subscription.changed_for(&mut self.stream.watches) => {}
            Some(read) = self.past.join_next() => {
                let CatchUp { changes, memory } = read.map_err(|error| Status::internal(error.to_string()))??;
                self.caught_up = memory;
                match changes {
                    Ok(changes) => self.stream.watches.on_read(Ok(changes), &self.subscription.events()),
                    Err(WatchEnd::Compacted(end)) => self.stream.watches.on_read(Err(end), &self.subscription.events()),
                    Err(end) => self.stream.watches.on_failed_read(end.to_string()),
                }
            }
            Some(signal) = self.signals.next() => match signal {
                Signal::Progress => self.stream.watches.notify_progress(),
                Signal::End(why) => return Err(why),
            },
        }
        Ok(())
    }

    fn on_request(&mut self, request: RequestUnion) {
        let RequestUnion::CreateRequest(create) = &request else { return self.carry_out(request) };
        // The client may already know about changes that have not arrived here. A watch from now on must not return
        // these, and no watch begins at an earlier revision than the client has seen.
        let events = self.subscription.events();
        let check = WatchAccess::before_creating(watch_request(create).keys, &events);
        let has_arrived = (1..=events.through()).contains(&create.start_revision);
        let synced = (!has_arrived).then(|| self.subscription.sync());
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
        self.waiting = Some((request, Box::pin(run_apart(admission))));
    }

    fn carry_out(&mut self, request: RequestUnion) {
        match request {
            RequestUnion::CreateRequest(create) => self.create(watch_request(&create)),
            RequestUnion::CancelRequest(cancel) => {
                self.stream.watches.cancel(cancel.watch_id);
                self.permits.remove(&cancel.watch_id);
            }
            RequestUnion::ProgressRequest(_) => self.stream.watches.request_progress(),
        }
    }

    fn create(&mut self, request: WatchRequest) {
        let events = self.subscription.events();
        let bytes = WATCH_BYTES + request.keys.key.len() + request.keys.range_end.len();
        let Some(permit) = self.service.queues.streams.watch_memory.take(&self.holder, bytes) else {
            return self.stream.watches.refuse(WatchError::NoMemory, &events);
        };
        if let Some(id) = self.stream.watches.create(request, &events) {
            let held = self.caller.hold_if_member(bytes);
            self.permits.insert(id, (permit, held, Arc::clone(&self.service.activity.watches)));
        }
    }
}

/// Waits for the permission check of the request in `waiting`, and returns the request with the check's result. Never
/// completes if `waiting` is `None`.
async fn admitted(
    waiting: &mut Option<(RequestUnion, PendingCheck)>,
) -> Result<(RequestUnion, Result<WatchCheck, KvError>), Status> {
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

fn response(header: Header, watch_response: WatchResponse) -> pb::WatchResponse {
    let WatchResponse { id, revision, what } = watch_response;
    let response =
        pb::WatchResponse { header: Some(header.at(revision)), watch_id: id, ..pb::WatchResponse::default() };
    match what {
        WatchResponseKind::Created => pb::WatchResponse { created: true, ..response },
        WatchResponseKind::Refused(error) => {
            pb::WatchResponse { created: true, canceled: true, cancel_reason: error.to_string(), ..response }
        }
        WatchResponseKind::Cancelled => pb::WatchResponse { canceled: true, ..response },
        WatchResponseKind::Failed(reason) => {
            pb::WatchResponse { canceled: true, cancel_reason: reason, ..response }
        }
        WatchResponseKind::Compacted(compacted) => pb::WatchResponse {
            canceled: true,
            compact_revision: compacted.revision,
            cancel_reason: KvError::Compacted.to_string(),
            ..response
        },
        WatchResponseKind::Changes { changes, prev_kv, more } => {
            let events =
                changes.iter().map(|change| consensusctl_client::proto::to_event(change, prev_kv)).collect();
            pb::WatchResponse { events, fragment: more, ..response }
        }
        WatchResponseKind::Progress => response,
    }
}
