//! A running node from the view of its supervisor, either a child process or a task.
//!
//! Each member has its own task, and only this task signals or reaps it, so a process is never signalled after it was
//! reaped. Orders reach the task through a channel, and anyone can watch the resulting state.

mod process;
mod task;

pub(crate) use process::{last_error, spawn as spawn_process};
pub(crate) use task::spawn as spawn_task;
use tokio::sync::{mpsc, watch};

use crate::{Error, ErrorKind, KillSignal, ProcessId};

/// A command from the supervisor to the task that controls a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Order {
    Pause,
    /// Continue after a pause.
    Resume,
    End(KillSignal),
    /// Stop cleanly together with all other nodes, so without handing the leadership over.
    Quit,
}

/// The state of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RunState {
    /// The node was started but does not serve yet.
    Starting,
    /// The node serves.
    Running,
    /// The node is paused.
    Paused,
    /// The node has exited, for this reason.
    Ended(ExitReason),
}

/// Why a node has exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ExitReason {
    /// The reason, for people.
    pub(crate) text: String,
    /// Whether the node has exited because it is no longer a member.
    pub(crate) is_removal: bool,
}

impl ExitReason {
    /// Any reason other than the node's removal from the cluster.
    fn other(text: impl Into<String>) -> Self {
        Self { text: text.into(), is_removal: false }
    }
}

impl From<Error> for ExitReason {
    fn from(error: Error) -> Self {
        Self { text: error.message, is_removal: error.kind == ErrorKind::Removed }
    }
}

/// A node that was started. Dropping it kills the node.
#[derive(Debug)]
pub(crate) struct NodeHandle {
    /// The process in which the node runs. For an in-process node, this is the supervisor's process.
    pub process: ProcessId,
    orders: mpsc::UnboundedSender<Order>,
    state: watch::Receiver<RunState>,
}

impl NodeHandle {
    /// Returns a receiver for changes of the node's run state. The receiver does not borrow this handle.
    pub(crate) fn watch(&self) -> watch::Receiver<RunState> {
        self.state.clone()
    }

    /// Sends `order` to the task that manages the node, without waiting for it to be carried out.
    ///
    /// To wait for its effect, pass a [`watch`](Self::watch) to [`wait`]. Does nothing if the task has exited.
    pub(crate) fn order(&self, order: Order) {
        let _ = self.orders.send(order);
    }
}

/// Waits until a member has exited or is in a state that `wanted` accepts, and returns that state.
pub(crate) async fn wait(
    mut state: watch::Receiver<RunState>,
    wanted: impl Fn(&RunState) -> bool,
) -> RunState {
    let reached = state.wait_for(|state| wanted(state) || matches!(state, RunState::Ended(_))).await;
    reached
        .map_or_else(|_| RunState::Ended(ExitReason::other("its watcher has ended")), |state| state.clone())
}
