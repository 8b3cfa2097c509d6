//! [`Gate`]: pauses everything that a node in this process does, as SIGSTOP pauses a process.

use std::sync::Arc;

use tokio::sync::watch;

/// A switch that pauses a node. All clones share one state: a node passes clones to its links, its timers and its disk.
///
/// Code that must stop while the node is paused calls [`wait_until_open`](Self::wait_until_open) before each step. A
/// step that has begun is finished.
///
/// A gate is open at first.
#[derive(Clone, Debug, Default)]
pub struct Gate(Arc<watch::Sender<bool>>);

impl Gate {
    /// Pauses everything that waits for the gate.
    pub fn pause(&self) {
        self.0.send_replace(true);
    }

    /// Opens the gate again.
    pub fn resume(&self) {
        self.0.send_replace(false);
    }

    /// Whether the gate is paused.
    pub fn is_paused(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits until the gate is no longer paused. Returns immediately if it is not paused.
    pub async fn wait_until_open(&self) {
        if !self.is_paused() {
            return;
        }
        let opened = self.0.subscribe().wait_for(|paused| !paused).await.is_ok();
        assert!(opened, "the gate owns the sender, so the channel cannot close");
    }
}
