//! The task that sends calls to the replicas, and passes the answers back.

use std::time::Duration;

use consensusctl_core::{Configuration, Distrust, NodeId, Protocol, Time};
use consensusctl_engine::{QuorumError, Witnesses};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use super::calls::{Calls, QuorumCall};
use crate::transport::{Inbox, Received};

/// Asks the driver task to reread the trusted checkpoint. The driver answers after it has reported the members.
pub type Refresh = oneshot::Sender<()>;

/// How many messages of each replica can wait for the driver. While there are more, the replica's connection is not
/// read.
pub const INBOX_CAPACITY: usize = 1024;

/// How many calls can be in progress. The same number of calls can wait in the queue; further callers wait until it has
/// room.
pub const MAX_CALLS: usize = 1024;

/// How many replies to handle before acting on their results.
const MAX_REPLIES: usize = 256;

/// A cluster's replicas, as a client sees them. Their messages arrive through an inbox.
pub trait Replicas<P: Protocol>: Send + Sync + 'static {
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

/// How long a closing client waits for its last messages to be sent. These messages report replicas that gave wrong
/// answers.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(250);

/// Runs the driver task, which sends calls to the replicas and returns the agreed answers to the callers. Ends when no
/// more calls or refreshes can arrive.
///
/// `follow` is told the proven members before any call ends.
pub async fn drive<P: Protocol, E: From<QuorumError>>(
    mut calls: Calls<P, E>,
    mut replicas: impl Replicas<P>,
    mut queue: mpsc::Receiver<QuorumCall<E, Instant>>,
    mut refreshes: mpsc::Receiver<Refresh>,
    mut inbox: Inbox<P::Message>,
    mut follow: impl FnMut(Result<Option<Witnesses<'_>>, Distrust>),
) {
    let origin = Instant::now();
    let time = |instant: Instant| Time::from_origin(instant.saturating_duration_since(origin));
    let mut queued = Vec::new();
    let mut replies = Vec::new();
    let mut refreshing: Vec<Refresh> = Vec::new();
    loop {
        let messages = calls.advance(time(Instant::now()), replicas.connected_count(), |new, witnesses| {
            if let Some(new) = new {
                replicas.set_members(new);
            }
            follow(witnesses);
        });
        for refresh in refreshing.drain(..) {
            // The caller may have stopped waiting.
            let _ = refresh.send(());
        }
        for (to, message) in messages {
            replicas.send(to, message);
        }
        let room = MAX_CALLS.saturating_sub(calls.pending());
        let due = origin + calls.quorum.deadline().since_origin();
        let running = tokio::select! {
            count = inbox.recv_many(&mut replies, MAX_REPLIES) => count > 0,
            count = queue.recv_many(&mut queued, room), if room > 0 => count > 0,
            count = refreshes.recv_many(&mut refreshing, MAX_CALLS) => count > 0,
            () = replicas.changed(), if calls.quorum.waits_for_replicas() => true,
            () = sleep_until(due) => true,
        };
        if !running {
            if calls.quorum.has_dissenters() {
                // A connection may be stuck, and no caller depends on this.
                let _ = timeout(DRAIN_TIMEOUT, replicas.drained()).await;
            }
            return;
        }
        let now = time(Instant::now());
        calls.read_checkpoint(now);
        for Received { from, message, .. } in replies.drain(..) {
            calls.quorum.on_message(now, from, message);
        }
        for QuorumCall { command, reads, deadline, caller } in queued.drain(..) {
            calls.on_call(QuorumCall { command, reads, deadline: time(deadline), caller });
        }
    }
}
