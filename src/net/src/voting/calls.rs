//! [`Calls`]: connects [`QuorumCalls`] with the callers, the clock, the checkpoint files and the log of this process.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use consensusctl_core::text::counted;
use consensusctl_core::{Configuration, Distrust, NodeId, Protocol, Time, WallTime};
use consensusctl_engine::{ClientHost, Incarnations, QuorumCalls, QuorumError, Witnesses};
use tokio::sync::oneshot;

use super::checkpoints::CheckpointStore;

/// A command to execute, and the channel to the caller who waits for its answer.
///
/// `E` is the caller's type of errors. `T` is the type of the deadline: an `Instant` until the call reaches the driver task, which converts it to its own
/// clock.
#[derive(Debug)]
pub struct QuorumCall<E, T = Time> {
    /// An encoded command of the state machine.
    pub command: Bytes,
    /// Whether the command only reads, so that executing it twice does no harm.
    pub reads: bool,
    /// When the caller must get a result, even if the outcome is not known.
    pub deadline: T,
    /// Gets the answer on which enough replicas agree, or why there is none.
    pub caller: oneshot::Sender<Result<Bytes, E>>,
}

/// Supplies the sans-I/O client logic with the real wall-clock time, and with new incarnation numbers.
#[derive(Debug)]
pub struct ThisProcess;

impl ClientHost for ThisProcess {
    fn wall_time(&self) -> WallTime {
        WallTime(since_epoch().as_millis() as u64)
    }

    fn new_incarnation(&mut self, above: u64) -> u64 {
        static NUMBERS: LazyLock<Mutex<Incarnations>> =
            LazyLock::new(|| Mutex::new(Incarnations::new(std::process::id())));
        NUMBERS.lock().unwrap_or_else(PoisonError::into_inner).next(since_epoch(), above, rand::random())
    }
}

/// The calls in progress, and their callers.
pub struct Calls<P: Protocol, E> {
    /// The decisions of the client.
    pub quorum: QuorumCalls<P>,
    callers: BTreeMap<u64, oneshot::Sender<Result<Bytes, E>>>,
    checkpoints: Option<Arc<dyn CheckpointStore>>,
    /// The result of `CheckpointStore::version` when the operator's trusted checkpoint was last read. It is used to
    /// detect changes.
    version: Option<(u64, u64, SystemTime)>,
    has_stopped: bool,
}

impl<P: Protocol, E: From<QuorumError>> Calls<P, E> {
    /// Begins without calls. With `checkpoints`, the client remembers the members across restarts.
    pub fn new(quorum: QuorumCalls<P>, checkpoints: Option<Arc<dyn CheckpointStore>>) -> Self {
        Self { quorum, callers: BTreeMap::new(), checkpoints, version: None, has_stopped: false }
    }

    /// How many calls are in progress.
    pub fn pending(&self) -> usize {
        self.callers.len()
    }

    /// Queues a call, which the next [`advance`](Self::advance) may send.
    pub fn on_call(&mut self, QuorumCall { command, reads, deadline, caller }: QuorumCall<E>) {
        self.callers.insert(self.quorum.on_call(command, reads, deadline), caller);
    }

    /// Rereads the trusted checkpoint (the membership that the operator vouches for) if it may have changed, and passes
    /// it to the protocol's client. After a failed read, the next call tries again.
    pub fn read_checkpoint(&mut self, now: Time) {
        if let Some(store) = &self.checkpoints
            && let current = store.version()
            && self.version != current
            && let Some((given, listed)) = store.given()
        {
            self.version = current;
            self.quorum.on_checkpoint(now, given, listed);
        }
    }

    /// Processes all pending work, and returns the messages to send. `connected` is the number of connected replicas.
    ///
    /// `follow` is told the cluster's members before any call is completed. Its first argument is the configuration to
    /// connect to, if that has changed. Its second argument has the verified members that reads and watches may query.
    pub fn advance(
        &mut self,
        now: Time,
        connected: usize,
        follow: impl FnOnce(Option<&Configuration>, Result<Option<Witnesses<'_>>, Distrust>),
    ) -> Vec<(NodeId, P::Message)> {
        let out = self.quorum.advance(now, connected, &mut ThisProcess);
        if let Some((store, verified)) = self.checkpoints.as_ref().zip(out.verified) {
            store.save(verified);
        }
        follow(out.members.as_deref(), self.quorum.witnesses());
        for node in &out.dissenters {
            let others = counted(self.quorum.votes() as u64, "other replica", "other replicas");
            tracing::warn!("ignored the answer of node {node}: it differs from that of {others}");
        }
        let distrust = self.quorum.distrust();
        if let (Some(why), false) = (distrust, std::mem::replace(&mut self.has_stopped, distrust.is_some())) {
            tracing::error!("this client accepts no more answers: {why}");
        }
        for (number, result) in out.ended {
            if let Some(caller) = self.callers.remove(&number) {
                // The caller may have stopped waiting. Its command is executed all the same.
                let _ = caller.send(result.map_err(E::from));
            }
        }
        out.messages
    }
}

#[expect(clippy::disallowed_methods, reason = "a later process must get a higher incarnation")]
fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
