//! [`LoginThrottle`]: makes guessing passwords and tokens slow.
//!
//! Every check of a password or token needs a permit from one [`FairQueue`]. A failed check keeps its permit for a
//! while, even if the caller does not wait for the answer. This bounds the rate of guesses, however many callers guess.
//! All callers with a recent failure count as a single caller in that queue, so they cannot delay the others for long.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tonic::Status;

use super::budget::{max_logins, memory_budget};
use super::fair_queue::{FairQueue, Permit};
use crate::api::errors::stopped;
use crate::api::flow::Flow;

/// How long a failed login keeps its permit. With two permits, this limits a server to ten password guesses a second.
const FAILURE_PAUSE: Duration = Duration::from_millis(200);

/// How long a failed login is remembered. At most 600 logins can fail in this time.
const FAILURE_MEMORY: Duration = Duration::from_mins(1);

/// The time and the source (user or address, and connection) of each recent failed login, oldest first.
type Failures = Arc<Mutex<VecDeque<(Instant, Flow)>>>;

/// Throttles password and token checks by making callers wait in fair queues.
pub(crate) struct LoginThrottle {
    logins: FairQueue,
    failures: Failures,
    /// Extra queues that callers with a recent failed login must pass before they join the main login queue.
    ///
    /// Queue 1 is for connections on which a login has failed. Queue 0 is for other connections from the same
    /// addresses.
    demoted: [FairQueue; 2],
}

impl LoginThrottle {
    pub(super) fn new() -> Self {
        Self {
            logins: FairQueue::new(max_logins(memory_budget())),
            failures: Arc::default(),
            demoted: [1, 1].map(FairQueue::new),
        }
    }

    /// Waits for a login permit, and then [runs](LoginPermit::run) `work`.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        flow: Option<&Flow>,
        work: impl Future<Output = T> + Send + 'static,
        is_wrong: fn(&T) -> bool,
    ) -> Result<T, Status> {
        self.acquire(flow).await.run(work, is_wrong).await
    }

    /// Waits for a login permit.
    ///
    /// If a login from the caller's address has failed recently, the caller must first pass one of the `demoted`
    /// queues. Cancel safe.
    pub(crate) async fn acquire(&self, flow: Option<&Flow>) -> LoginPermit {
        let flow = flow.cloned().unwrap_or_default();
        let mut queue = None::<usize>;
        let shared = Flow::default();
        loop {
            let first = match queue {
                Some(queue) => Some(self.demoted[queue].acquire(&flow).await),
                None => None,
            };
            let permit = self.logins.acquire(if first.is_some() { &shared } else { &flow }).await;
            let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
            failures.retain(|(at, _)| at.elapsed() < FAILURE_MEMORY);
            let related = failures.iter().filter(|(_, failed)| failed.principal == flow.principal);
            let now = related.map(|(_, failed)| usize::from(*failed == flow)).max();
            if now <= std::mem::replace(&mut queue, now) {
                return LoginPermit { _permits: (permit, first), flow, failures: Arc::clone(&self.failures) };
            }
        }
    }
}

/// The right to process one password or token.
pub(crate) struct LoginPermit {
    _permits: (Permit, Option<Permit>),
    flow: Flow,
    failures: Failures,
}

impl LoginPermit {
    /// Runs `work`, which keeps the permit even if the caller gives up. If its result shows a wrong guess, the permit is
    /// kept for [`FAILURE_PAUSE`] more.
    pub(crate) async fn run<T: Send + 'static>(
        self,
        work: impl Future<Output = T> + Send + 'static,
        is_wrong: fn(&T) -> bool,
    ) -> Result<T, Status> {
        let work = tokio::spawn(async move {
            let result = work.await;
            if is_wrong(&result) {
                let failure = (Instant::now(), self.flow.clone());
                self.failures.lock().unwrap_or_else(PoisonError::into_inner).push_back(failure);
                sleep(FAILURE_PAUSE).await;
            }
            drop(self);
            result
        });
        work.await.map_err(|_| stopped())
    }
}
