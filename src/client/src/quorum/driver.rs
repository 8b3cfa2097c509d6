//! The task that sends calls to the replicas, and passes the answers back.

use std::sync::Arc;
use std::time::Duration;

use consensusctl_core::{Configuration, NodeId, Protocol, Time, VotingClient};
use consensusctl_net::transport::{Inbox, Received};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep_until, timeout};

use super::calls::{Call, Calls};
use super::checkpoints::CheckpointStore;
use super::current::CurrentMembers;

/// How many calls can be in progress. As many more can wait in the queue; further callers wait until it has room.
pub(super) const MAX_CALLS: usize = 1024;

/// How often to poll for membership changes.
const MEMBERS_INTERVAL: Duration = Duration::from_secs(1);

/// How many replies to handle before acting on their results.
const MAX_REPLIES: usize = 256;

/// A cluster's replicas, as a client sees them. Their messages arrive through an inbox.
pub(super) trait Replicas<P: Protocol>: Send + Sync + 'static {
    /// Sends a message, or drops it. Never waits.
    fn send(&self, to: NodeId, message: P::Message);

    /// After a membership change, connects to these members and to no others.
    fn set_members(&mut self, members: &Configuration);

    /// How many replicas are connected.
    fn connected_count(&self) -> usize;

    /// Waits until the number of connected replicas may have changed.
    fn changed(&self) -> impl Future<Output = ()> + Send;

    /// Waits until all messages to connected replicas are on their way.
    fn drained(&self) -> impl Future<Output = ()> + Send;
}

/// How long to wait at the end for reports about wrong answers to be sent.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(250);

/// Runs until no more calls can come.
pub(super) async fn drive<C, R>(
    mut calls: Calls<C>,
    mut replicas: R,
    mut queue: mpsc::Receiver<Call<Instant>>,
    mut inbox: Inbox<<C::Protocol as Protocol>::Message>,
    members: Arc<CurrentMembers>,
    checkpoints: Option<Arc<dyn CheckpointStore>>,
) where
    C: VotingClient,
    R: Replicas<C::Protocol>,
{
    let origin = Instant::now();
    let time = |instant: Instant| Time::from_origin(instant.saturating_duration_since(origin));
    let (mut queued, mut replies) = (Vec::new(), Vec::new());
    let mut version = None;
    let mut members_due = interval_at(origin + MEMBERS_INTERVAL, MEMBERS_INTERVAL);
    members_due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        for (to, message) in calls.advance(time(Instant::now()), replicas.connected_count()) {
            replicas.send(to, message);
        }
        let room = MAX_CALLS.saturating_sub(calls.pending());
        let was_stopped = calls.distrust().is_some();
        let due = calls.deadline().map(|due| origin + due.since_origin());
        let running = tokio::select! {
            count = inbox.recv_many(&mut replies, MAX_REPLIES) => count > 0,
            count = queue.recv_many(&mut queued, room), if room > 0 => count > 0,
            () = replicas.changed(), if calls.waits_for_replicas() => true,
            () = until(due) => true,
            // Otherwise, a process that only watches would not notice a membership change.
            _ = members_due.tick() => {
                calls.look_for_members(time(Instant::now()));
                true
            }
        };
        if !running {
            if calls.has_dissenters() {
                // A connection may be stuck, and no caller depends on this.
                let _ = timeout(DRAIN_TIMEOUT, replicas.drained()).await;
            }
            return;
        }
        let now = time(Instant::now());
        // Before any reply counts: the members that the client knows may be hiding their successors.
        if let Some(store) = &checkpoints
            && let current = store.version()
            && std::mem::replace(&mut version, current) != current
            && let Some((given, listed)) = store.given()
        {
            if given.index > calls.checkpoint().index {
                replicas.set_members(&listed);
                members.follow(&listed, <C::Protocol>::FAULT_MODEL.max_byzantine(listed.ids().count()) + 1);
            }
            calls.trust(now, given, listed.ids().collect());
        }
        for Received { from, message, .. } in replies.drain(..) {
            calls.on_message(now, from, message);
        }
        if let Some(why) = calls.distrust().filter(|_| !was_stopped) {
            tracing::error!("this client accepts no more answers: {why}");
        }
        if let Some((current, votes)) = calls.changed_members() {
            if let Some(store) = &checkpoints {
                store.save(calls.checkpoint());
            }
            replicas.set_members(&current);
            members.follow(&current, votes);
        }
        for Call { command, reads, deadline, caller } in queued.drain(..) {
            calls.on_call(Call { command, reads, deadline: time(deadline), caller });
        }
    }
}

/// Sleeps until this time; forever if there is none.
async fn until(due: Option<Instant>) {
    match due {
        Some(due) => sleep_until(due).await,
        None => std::future::pending().await,
    }
}
