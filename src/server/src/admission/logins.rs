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

use super::fair_queue::{FairQueue, Permit};
use crate::api::errors::stopped;
use crate::api::flow::Flow;

/// The maximum number of passwords or tokens that a server processes at the same time.
///
/// The limit is low because each password takes 19 MiB of memory and considerable processor time.
const MAX_LOGINS: usize = 2;

/// How long a failed login keeps occupying one of the [`MAX_LOGINS`] permits. This limits a server to ten password
/// guesses a second.
const FAILURE_PAUSE: Duration = Duration::from_millis(200);

/// How long a failed login is remembered. At most 600 logins can fail in this time.
const FAILURE_MEMORY: Duration = Duration::from_mins(1);

/// How long a request for a login challenge keeps occupying a login permit. This limits the rate of such requests,
/// because a gateway has to ask the cluster for each challenge.
const CHALLENGE_PAUSE: Duration = Duration::from_millis(20);

/// Why a login attempt keeps its permit for a while after it has finished, which slows down further attempts.
#[derive(Clone, Copy)]
pub(crate) enum LoginPause {
    /// The login failed because the credentials were wrong.
    Failure,
    /// The login attempt requested a challenge from the cluster.
    Challenge,
}

/// Throttles password and token checks by making callers wait in fair queues.
pub(crate) struct LoginThrottle {
    logins: FairQueue,
    /// The time and the source (user or address, and connection) of each recent failed login, oldest first.
    failures: Arc<Mutex<VecDeque<(Instant, Flow)>>>,
    /// Extra queues that callers with a recent failed login must pass before they join the main login queue.
    ///
    /// Queue 1 is for connections on which a login has failed. Queue 0 is for other connections from the same
    /// addresses.
    demoted: [FairQueue; 2],
}

impl LoginThrottle {
    pub(super) fn new() -> Self {
        Self {
            logins: FairQueue::new(MAX_LOGINS),
            failures: Arc::default(),
            demoted: [1, 1].map(FairQueue::new),
        }
    }

    /// Waits for a login permit, and then runs `work`, which processes a password or a token.
    ///
    /// Once started, `work` keeps the permit even if the caller gives up. `pause` inspects the result, and decides
    /// whether the permit is held for an additional time.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        flow: Option<&Flow>,
        work: impl Future<Output = T> + Send + 'static,
        pause: fn(&T) -> Option<LoginPause>,
    ) -> Result<T, Status> {
        let flow = flow.cloned().unwrap_or_default();
        let failures = Arc::clone(&self.failures);
        let permit = self.wait_for_permit(&flow).await;
        let work = tokio::spawn(async move {
            let result = work.await;
            match pause(&result) {
                Some(LoginPause::Failure) => {
                    failures.lock().unwrap_or_else(PoisonError::into_inner).push_back((Instant::now(), flow));
                    sleep(FAILURE_PAUSE).await;
                }
                Some(LoginPause::Challenge) => sleep(CHALLENGE_PAUSE).await,
                None => {}
            }
            drop(permit);
            result
        });
        work.await.map_err(|_| stopped())
    }

    /// Waits for a login permit.
    ///
    /// If a login from the caller's address has failed recently, the caller must first pass one of the `demoted`
    /// queues. The permit of that queue is returned as the second value.
    async fn wait_for_permit(&self, flow: &Flow) -> (Permit, Option<Permit>) {
        let mut queue = None::<usize>;
        let shared = Flow::default();
        loop {
            let first = match queue {
                Some(queue) => Some(self.demoted[queue].acquire(flow).await),
                None => None,
            };
            let permit = self.logins.acquire(if first.is_some() { &shared } else { flow }).await;
            let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
            failures.retain(|(at, _)| at.elapsed() < FAILURE_MEMORY);
            let related = failures.iter().filter(|(_, failed)| failed.principal == flow.principal);
            let now = related.map(|(_, failed)| usize::from(failed == flow)).max();
            if now <= std::mem::replace(&mut queue, now) {
                return (permit, first);
            }
        }
    }
}
