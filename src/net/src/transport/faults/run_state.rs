//! [`RunState`]: whether links are running, paused or stopped.

use std::sync::Arc;

use tokio::sync::watch;

use super::gate::Gate;

/// Whether a node's links are running, paused or stopped.
///
/// Stopping is separate from the pause [`Gate`], because a node that is killed while paused must still close its
/// connections.
#[derive(Clone)]
pub(crate) struct RunState {
    gate: Gate,
    stopped: Arc<watch::Sender<bool>>,
}

impl RunState {
    pub(crate) fn new(gate: Gate) -> Self {
        Self { gate, stopped: Arc::new(watch::Sender::new(false)) }
    }

    /// Ends all current and future calls of [`wait_until_running`](Self::wait_until_running).
    pub(crate) fn stop(&self) {
        self.stopped.send_replace(true);
    }

    pub(crate) fn is_stopped(&self) -> bool {
        *self.stopped.borrow()
    }

    pub(crate) fn is_paused(&self) -> bool {
        self.gate.is_paused()
    }

    /// Waits while the node is paused. Returns `true` when the links may run, or `false` if they were stopped.
    pub(crate) async fn wait_until_running(&self) -> bool {
        let mut stopped = self.stopped.subscribe();
        tokio::select! {
            biased;
            _ = stopped.wait_for(|stopped| *stopped) => false,
            () = self.gate.wait_until_open() => true,
        }
    }
}
