//! [`run_apart`]: how a response stream calls the store.
//!
//! A response stream is polled only while its client reads.
//! So a call that the stream polled itself could stop halfway, and keep its permit and
//! its uncounted result for as long as the client likes.

use futures_util::future::{Either, FutureExt as _};
use tokio::task::JoinSet;
use tonic::Status;

/// Starts `work` at once, and returns the result. If the work has to wait, it continues on a task of its own. Dropping the
/// future cancels the work.
pub(super) fn run_apart<T, F>(work: F) -> impl Future<Output = Result<T, Status>> + Send + use<T, F>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Status>> + Send + 'static,
{
    let mut work = Box::pin(work);
    if let Some(result) = (&mut work).now_or_never() {
        return Either::Left(std::future::ready(result));
    }
    let mut task = JoinSet::new();
    task.spawn(work);
    Either::Right(async move {
        let ended = task.join_next().await.expect("the set has one task");
        ended.map_err(|error| Status::internal(error.to_string()))?
    })
}
