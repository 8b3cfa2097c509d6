//! A node as a task in the supervisor's own runtime.

use consensusctl_server::registry::Entry;
use tokio::sync::{mpsc, watch};

use super::{ExitReason, NodeHandle, Order, RunState};
use crate::{KillSignal, NodeServer, ProcessId, ServerConfig};

/// Starts a node as a task.
pub(crate) fn spawn(entry: &'static Entry, config: ServerConfig) -> NodeHandle {
    let (orders, inbox) = mpsc::unbounded_channel();
    let (report, state) = watch::channel(RunState::Starting);
    tokio::spawn(async move {
        let why = match NodeServer::start(entry, config).await {
            Ok(server) => watch_over(server, inbox, &report).await,
            Err(error) => error.into(),
        };
        report.send_replace(RunState::Ended(why));
    });
    NodeHandle { process: ProcessId::current(), orders, state }
}

/// Applies the supervisor's orders, such as pause or stop, to an in-process node until the node exits. Returns why it
/// exited.
async fn watch_over(
    mut server: NodeServer,
    mut inbox: mpsc::UnboundedReceiver<Order>,
    report: &watch::Sender<RunState>,
) -> ExitReason {
    report.send_replace(RunState::Running);
    loop {
        tokio::select! {
            failure = server.failed() => match server.recover(failure).await {
                Ok(again) => server = again,
                Err(error) => return error.into(),
            },
            order = inbox.recv() => match order {
                Some(Order::Pause) => {
                    server.pause();
                    report.send_replace(RunState::Paused);
                }
                Some(Order::Resume) => {
                    server.resume();
                    report.send_replace(RunState::Running);
                }
                Some(order @ (Order::End(KillSignal::Term) | Order::Quit)) => {
                    server.resume();
                    if order != Order::Quit {
                        server.handle().retire().await;
                    }
                    server.stop().await;
                    return ExitReason::other("stopped");
                }
                // `None`: the supervisor has dropped the member, which kills the node.
                Some(Order::End(KillSignal::Kill)) | None => {
                    server.kill().await;
                    return ExitReason::other("killed");
                }
            },
        }
    }
}
