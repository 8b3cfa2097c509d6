//! [`Phases`]: the times at which a request passes the stages of a node, for its span.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::SystemTime;

tokio::task_local! {
    static CURRENT: Option<Phases>;
}

/// When the phases of a request ended. Each phase begins where the previous one ends. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct Phases(Arc<Mutex<Vec<(&'static str, SystemTime)>>>);

impl Phases {
    /// Returns the `Phases` of the request that the current task is handling; `None` if no trace span is exported for
    /// that request.
    pub fn current() -> Option<Self> {
        CURRENT.try_with(Clone::clone).ok()?
    }

    /// Runs a request, within which [`current`](Self::current) returns `phases`.
    pub fn scope<F: Future>(phases: Option<Self>, request: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(phases, request)
    }

    /// Notes that a phase ends now.
    pub fn end(&self, name: &'static str) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push((name, now()));
    }

    /// Removes and returns the name and the end of each phase so far.
    pub fn take(&self) -> Vec<(&'static str, SystemTime)> {
        std::mem::take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

#[expect(clippy::disallowed_methods, reason = "collectors compare the times of different hosts")]
pub(crate) fn now() -> SystemTime {
    SystemTime::now()
}
