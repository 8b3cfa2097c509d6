//! [`Feed`]: the changes of a cluster, for the watches of a gateway.
//!
//! A gateway has no store, so a single watch of all keys serves all of its callers. That watch returns what the
//! gateway's [`Client`] accepts, and runs only while someone watches. Changes that are no longer among the latest are
//! requested from the cluster. So is a large revision: the feed skips it, and each watch asks only for its own keys.

use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use consensusctl_client::{Client, WatchEnd, WatchScope};
use consensusctl_kv::{
    Action, AuthOp, AuthResult, CatchUpRead, Change, Changes, KeyRange, KvError, MissedChanges, Update,
    WATCH_RESPONSE_BYTES,
};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::admission::budget::max_past_reads;
use crate::admission::connection_slots::{ConnectionMemory, ConnectionSlots};
use crate::admission::work::{Lane, Work};
use crate::api::errors::{CallKind, client_error, deadline_exceeded, store_error_of};
use crate::api::flow::Flow;
use crate::node::fanout::{Fanout, Subscriber};
use crate::upstream::changes::{PastChanges, Synced};
use crate::upstream::read_points::{ReadPoint, ReadPoints};

/// How long a gateway waits for its feed of changes to catch up with the cluster's revision.
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// The size of the largest revision that the feed takes, in bytes. The feed also stops reading while it holds back this
/// much to check whether permissions have changed.
const FEED_BYTES: usize = 4 << 20;

/// The size of the largest revision that a read of past changes takes without a reservation, in bytes.
const UNRESERVED_BYTES: usize = 512 << 10;

/// By which factor a read of past changes raises its limit after a revision has exceeded it.
const LIMIT_GROWTH: usize = 8;

/// How long to wait before the cluster is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// How often a refused read of past changes is repeated. A login hashes a password, which is slow on a busy machine.
const LOGIN_RETRIES: u32 = 50;

/// The cluster's changes, as a gateway receives them. Clones share the feed.
#[derive(Clone, Debug)]
pub(crate) struct Feed {
    client: Client,
    publisher: Arc<Fanout>,
    work: Work,
    /// Whether each change is received from several replicas.
    is_byzantine: bool,
    /// Whether a task is publishing changes.
    is_running: Arc<Mutex<bool>>,
}

impl Feed {
    pub(crate) fn new(client: Client, work: Work, is_byzantine: bool) -> Self {
        Self { client, publisher: Arc::default(), work, is_byzantine, is_running: Arc::default() }
    }

    /// Adds a subscriber. The subscriber is up to date only after a [`sync`](Self::sync).
    pub(crate) fn subscribe(&self) -> Subscriber {
        let subscriber = self.publisher.subscribe();
        let was_running = std::mem::replace(&mut *self.running(), true);
        if !was_running {
            tokio::spawn(self.clone().run());
        }
        subscriber
    }

    /// The revision up to which all changes have arrived; `None` while nobody watches.
    pub(crate) fn received(&self) -> Option<i64> {
        self.publisher.has_subscribers().then(|| self.publisher.through())
    }

    fn running(&self) -> std::sync::MutexGuard<'_, bool> {
        self.is_running.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Watches the cluster and publishes its changes until no subscribers are left. Restarts the watch after an error.
    async fn run(self) {
        let mut permissions = 0;
        loop {
            match self.publish(&mut permissions).await {
                // The next watch begins after the large revision.
                Ok(()) | Err(WatchEnd::TooLarge { .. }) => {}
                Err(why) => {
                    self.client.check_login();
                    tracing::debug!(%why, "restarting the watch on the cluster");
                    sleep(RETRY_PAUSE).await;
                }
            }
            let mut running = self.running();
            // Anyone who subscribes from now on sees that no task is running.
            if !self.publisher.has_subscribers() {
                *running = false;
                return;
            }
        }
    }

    /// Watches all keys of the cluster, and publishes the changes to the gateway's own watch streams.
    ///
    /// The cluster checks only the rights of the gateway's user, so the gateway itself must notice when a caller loses
    /// a permission. It therefore reads the cluster's auth status before publishing each group of changes.
    /// `permissions` holds the last seen version of that status.
    async fn publish(&self, permissions: &mut u64) -> Result<(), WatchEnd> {
        let revision = self.client.revision().await.map_err(WatchEnd::Refused)?;
        let scope = WatchScope { max_revision_bytes: FEED_BYTES, ..WatchScope::of(KeyRange::ALL) };
        let mut watch = self.client.watch_scope(scope, revision + 1);
        let mut unconfirmed = vec![Update::Jump(revision)];
        loop {
            let confirming = std::mem::take(&mut unconfirmed);
            let mut unconfirmed_bytes = 0;
            let mut status = pin!(self.client.auth(AuthOp::Status));
            let status = loop {
                tokio::select! {
                    status = &mut status, if !confirming.is_empty() => break Some(status),
                    changes = watch.next(), if unconfirmed_bytes < FEED_BYTES => match changes? {
                        // Mere progress reveals nothing.
                        changes if changes.changes.is_empty() && confirming.is_empty() => {
                            self.publisher.publish([Update::Changes(changes)]).await;
                        }
                        changes => {
                            unconfirmed_bytes += size_of::<Update>() + bytes_of(&changes.changes);
                            unconfirmed.push(Update::Changes(changes));
                        }
                    },
                    () = self.publisher.closed() => return Ok(()),
                }
                if confirming.is_empty() {
                    break None;
                }
            };
            if let Some(AuthResult::Status(status)) = status.transpose().map_err(WatchEnd::Refused)? {
                let have_changed = std::mem::replace(permissions, status.version()) != status.version();
                self.publisher
                    .publish(have_changed.then_some(Update::Permissions).into_iter().chain(confirming))
                    .await;
            }
        }
    }

    /// Reads the changes that a watch has missed, up to those that the feed has published. Stops earlier if the changes
    /// fill a watch response. A large revision is read only after room was reserved for it in `memory`.
    pub(crate) fn past(
        &self,
        read: CatchUpRead,
        flow: Flow,
        memory: Option<ConnectionMemory>,
    ) -> PastChanges {
        let feed = self.clone();
        let until = self.publisher.through();
        Box::pin(async move {
            let CatchUpRead { keys, from, prev_kv } = read;
            let call_memory = ConnectionSlots::of_this_process().limit();
            let units = Lane::LocalScans.capacity().div_ceil(max_past_reads(call_memory));
            let read_up_to = async |max_revision_bytes| {
                let _permit = feed.work.admit(Lane::LocalScans, &flow, units, 0).await;
                let scope = WatchScope { keys: keys.clone(), prev_kv, max_revision_bytes };
                Ok::<_, Status>(read_past(&feed.client, scope, from, until).await.map(MissedChanges::Changes))
            };
            let mut limit = UNRESERVED_BYTES;
            let mut past = read_up_to(limit).await;
            let Some(memory) = memory else { return past };
            // Half of the memory for calls is reserved at most. The copies of further replicas fit into the other half.
            let copies = if feed.is_byzantine { 2 } else { 1 };
            let room = call_memory / 2 / copies;
            let most = room.min(WatchScope::of(KeyRange::ALL).max_revision_bytes);
            while matches!(past, Ok(Err(WatchEnd::TooLarge { .. }))) && limit < most {
                limit = most.min(limit * LIMIT_GROWTH);
                let _reservation = memory.reserve(limit * copies).await;
                past = read_up_to(limit).await;
            }
            past
        })
    }

    /// Waits until the feed's `progress` includes everything that the cluster had executed before the call.
    ///
    /// If the cluster needs a login, fails at once unless the gateway may watch.
    pub(crate) fn sync(&self, mut progress: watch::Receiver<i64>, read_points: Arc<ReadPoints>) -> Synced {
        let client = self.client.clone();
        Box::pin(async move {
            // Clients do not continue after an error that says that the gateway is busy.
            let ReadPoint { auth, revision, .. } =
                read_points.next().await.map_err(|_| deadline_exceeded(false, CallKind::Read))?;
            if auth.enabled {
                check_may_watch(&client).await?;
            }
            let reached = timeout(SYNC_TIMEOUT, progress.wait_for(|through| *through >= revision)).await;
            match reached {
                Ok(Ok(_)) => Ok(()),
                Ok(Err(_)) | Err(_) => Err(deadline_exceeded(false, CallKind::Read)),
            }
        })
    }
}

/// Fails if the gateway lacks a user who may watch all keys. Other errors pass, because they may be temporary.
async fn check_may_watch(client: &Client) -> Result<(), Status> {
    let problem =
        match client.auth(AuthOp::Check(Action::Watch(vec![KeyRange::ALL]))).await.map_err(client_error) {
            Err(status) => match store_error_of(&status) {
                Some(KvError::UserEmpty) if !client.has_user() => "this gateway was started without --user",
                Some(KvError::PermissionDenied) => "the --user of this gateway may not read all keys",
                _ => return Ok(()),
            },
            Ok(_) => return Ok(()),
        };
    Err(Status::failed_precondition(format!(
        "{problem}, so it cannot serve watches or wait for locks while auth is enabled"
    )))
}

/// Fetches the changes of `scope` from the cluster, from revision `from` on. Stops once revision `until` is reached, or
/// the changes fill a watch response.
async fn read_past(client: &Client, scope: WatchScope, from: i64, until: i64) -> Result<Changes, WatchEnd> {
    let mut watch = client.watch_scope(scope.clone(), from);
    let mut past = Changes { through: from - 1, changes: Vec::new() };
    let mut bytes = 0;
    let mut retries = 0;
    while past.through < until && bytes < WATCH_RESPONSE_BYTES {
        match watch.next().await {
            Ok(Changes { through, changes }) => {
                bytes += bytes_of(&changes);
                past.through = through;
                past.changes.extend(changes);
            }
            // The next read ends for the same reason.
            Err(_) if past.through >= from => break,
            // The gateway's own login may be outdated, for example because auth has just been enabled.
            Err(WatchEnd::Refused(_)) if retries < LOGIN_RETRIES => {
                retries += 1;
                client.check_login();
                sleep(RETRY_PAUSE).await;
                watch = client.watch_scope(scope.clone(), from);
            }
            Err(end) => return Err(end),
        }
    }
    Ok(past)
}

fn bytes_of(changes: &[Change]) -> usize {
    changes.iter().map(Change::bytes).sum()
}
