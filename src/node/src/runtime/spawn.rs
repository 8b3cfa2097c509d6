//! Starts the threads and the core task of a node, and reports if one of them fails.

use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;

use consensusctl_core::machine::Observer;
use consensusctl_core::{NodeId, Protocol, StateMachine};
use consensusctl_engine::{ConsistencyChecker, Executor, LogLoop, Logger, SnapshotStore};
use consensusctl_wal::DataDir;
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::apply::{ApplyChannels, ApplyStage, run_queries};
use super::consistency::run_checker;
use super::threads::{self, ThreadContext};
use crate::core::Work;
use crate::failure::NodeFailure;
use crate::messages::ApplyProgress;

/// The parts of the engine that move to the worker threads, such as the logger and the executor.
pub(crate) struct Stages<M: StateMachine> {
    pub(crate) logger: Logger,
    pub(crate) log_loop: LogLoop,
    pub(crate) executor: Executor<M>,
    pub(crate) observer: Box<dyn Observer<M> + Send>,
    pub(crate) snapshot_store: SnapshotStore<M>,
    pub(crate) consistency: ConsistencyChecker,
}

/// Spawns a node's worker threads. Returns their join handles, and the channels for sending work to them.
pub(crate) fn start_threads<P: Protocol, M: StateMachine>(
    id: NodeId,
    context: &Arc<ThreadContext<P>>,
    stages: Stages<M>,
    data_dir: &Arc<DataDir>,
    failed: &watch::Sender<Option<NodeFailure>>,
) -> std::io::Result<(Vec<JoinHandle<()>>, Work<M>)> {
    let Stages { logger, log_loop, executor, observer, snapshot_store, consistency } = stages;
    let (to_checker, for_checker) = mpsc::channel();
    let (to_log, for_log) = mpsc::channel();
    let (to_apply, for_apply) = mpsc::channel();
    let (to_queries, for_queries) = mpsc::channel();
    let (to_snapshots, for_snapshots) = mpsc::channel();
    let (to_segments, for_segments) = mpsc::channel();
    let channels = ApplyChannels {
        apply: to_apply,
        queries: to_queries,
        checker: to_checker,
        snapshot_store: to_snapshots.clone(),
        progress: watch::Sender::new(ApplyProgress::of(&executor)),
    };
    let (apply_stage, state) = ApplyStage::share(context.clone(), executor, observer, channels);
    let work = Work { log: to_log, segments: to_segments, state, snapshot_store: to_snapshots };
    let segment_thread = spawn(format!("segments-{id}"), data_dir.clone(), failed.clone(), {
        let context = context.clone();
        let log = work.log.clone();
        let reader = logger.reader();
        move || {
            threads::run_segments(&context, &reader, &for_segments, &log)
                .or_else(|error| context.on_storage_error(&error))
        }
    })?;
    let checker_thread = spawn(format!("check-{id}"), data_dir.clone(), failed.clone(), {
        let context = context.clone();
        move || {
            run_checker(&context, consistency, &for_checker);
            Ok(())
        }
    })?;
    let log_thread = spawn(format!("log-{id}"), data_dir.clone(), failed.clone(), {
        let context = context.clone();
        let work = work.clone();
        let dir = data_dir.path().to_owned();
        move || {
            let ended = threads::run_log(&context, logger, log_loop, &dir, &for_log, &work.segments);
            // A sync that has failed must not look like one that has stalled.
            context.counters.fsync_began_us.store(0, Ordering::Relaxed);
            ended.or_else(|error| context.on_storage_error(&error))
        }
    })?;
    let apply_thread = spawn(format!("apply-{id}"), data_dir.clone(), failed.clone(), {
        let context = context.clone();
        move || {
            ApplyStage::run(&apply_stage, &context, &for_apply)
                .map_err(|error| NodeFailure::Broken(error.to_string()))
        }
    })?;
    let query_thread = spawn(format!("queries-{id}"), data_dir.clone(), failed.clone(), {
        let context = context.clone();
        move || {
            run_queries(&context, &for_queries);
            Ok(())
        }
    })?;
    let snapshot_thread = spawn(format!("snapshots-{id}"), data_dir.clone(), failed.clone(), {
        let context = context.clone();
        let work = work.clone();
        move || {
            threads::run_snapshots(&context, snapshot_store, &for_snapshots, &work.state.apply)
                .or_else(|error| context.on_storage_error(&error))
        }
    })?;
    Ok((vec![log_thread, segment_thread, apply_thread, query_thread, snapshot_thread, checker_thread], work))
}

/// Spawns the task that runs the node's protocol core.
///
/// If the task panics, the node is reported as broken through `failed`. If another part of the node is reported as
/// broken, the task is aborted, so that no request waits for a thread that has died.
pub(crate) fn spawn_core(
    core: impl Future<Output = ()> + Send + 'static,
    failed: watch::Sender<Option<NodeFailure>>,
) -> AbortHandle {
    let core = tokio::spawn(core);
    let abort = core.abort_handle();
    let abort_if_broken = core.abort_handle();
    let mut failure = failed.subscribe();
    tokio::spawn(async move {
        tokio::select! {
            ended = core => if ended.is_err_and(|error| error.is_panic()) {
                let why = "the protocol's task panicked: see the log".to_owned();
                failed.send_replace(Some(NodeFailure::Broken(why)));
            },
            _ = failure.wait_for(|why| matches!(why, Some(NodeFailure::Broken(_)))) => abort_if_broken.abort(),
        }
    });
    abort
}

/// Runs `work` on its own thread. An error or a panic becomes the node's failure.
///
/// The thread keeps the data directory's `lock` meanwhile, so that the next process finds nobody who still writes there.
pub(crate) fn spawn(
    name: String,
    lock: impl Send + 'static,
    failed: watch::Sender<Option<NodeFailure>>,
    work: impl FnOnce() -> Result<(), NodeFailure> + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.clone()).spawn(move || {
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        drop(lock);
        let why = match result {
            Ok(Ok(())) => return,
            Ok(Err(why)) => why,
            Err(panic) => {
                let message = panic.downcast_ref::<String>().map(String::as_str);
                let message = message.or_else(|| panic.downcast_ref().copied()).unwrap_or("no message");
                NodeFailure::Broken(format!("thread {name} {}: {message}", NodeFailure::PANIC_MARKER))
            }
        };
        tracing::error!("the node is stopping: {why}");
        failed.send_replace(Some(why));
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_keeps_the_lock_for_as_long_as_it_works() {
        let lock = Arc::new(());
        let held = Arc::downgrade(&lock);
        let (report, holders) = mpsc::channel();
        let work = move || report.send(held.strong_count()).map_err(|_| NodeFailure::Removed);
        spawn("log".to_owned(), lock, watch::Sender::default(), work).unwrap().join().unwrap();
        assert_eq!(holders.recv(), Ok(1));
    }

    #[test]
    fn a_failure_has_the_message_of_its_panic() {
        let failure_of = |work: fn() -> Result<(), NodeFailure>| {
            let (failed, failure) = watch::channel(None);
            spawn("apply".to_owned(), (), failed, work).unwrap().join().unwrap();
            failure.borrow().as_ref().unwrap().to_string()
        };
        assert!(failure_of(|| panic!("empty")).contains("thread apply panicked: empty"));
        assert!(failure_of(|| panic!("slot {}", NodeId(3))).contains("thread apply panicked: slot 3"));
    }

    #[tokio::test]
    async fn the_core_ends_when_a_thread_has_panicked() {
        let (failed, _failure) = watch::channel(None);
        let (responder, caller) = tokio::sync::oneshot::channel::<()>();
        let idle_core = async move {
            let _waiting = responder;
            std::future::pending::<()>().await;
        };
        spawn_core(idle_core, failed.clone());
        spawn("apply".to_owned(), (), failed, || panic!("empty")).unwrap();
        tokio::time::timeout(std::time::Duration::from_mins(1), caller).await.unwrap().unwrap_err();
    }
}
