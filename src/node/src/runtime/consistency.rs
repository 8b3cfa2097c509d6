//! The thread that drives the [`ConsistencyChecker`], and what it shows to the rest of the node.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Receiver;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use consensusctl_core::machine::Divergence;
use consensusctl_core::{Protocol, StateMachine};
use consensusctl_engine::{ConsistencyChecker, SampleRequest};

use super::threads::ThreadContext;
use crate::messages::ToChecker;

/// The outcome of the checker's last round.
#[derive(Debug, Default)]
pub(crate) struct Consistency {
    outcome: Mutex<Outcome>,
    /// Whether there is a divergence. Every call reads this.
    has_diverged: AtomicBool,
}

#[derive(Debug, Default)]
struct Outcome {
    report: Bytes,
    divergence: Option<Divergence>,
    /// Each request is used once, so that the apply thread samples nothing while the checker is busy.
    request: SampleRequest,
}

impl Consistency {
    fn outcome(&self) -> MutexGuard<'_, Outcome> {
        self.outcome.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn publish(&self, checker: &ConsistencyChecker, request: SampleRequest) {
        let divergence = checker.divergence();
        let before = std::mem::replace(
            &mut *self.outcome(),
            Outcome { report: checker.report(), divergence, request },
        );
        self.has_diverged.store(divergence.is_some(), Ordering::Relaxed);
        match divergence {
            _ if divergence == before.divergence => {}
            Some(divergence) => tracing::error!("the node serves no clients: {divergence}"),
            None => tracing::info!("a quorum has confirmed the node's state"),
        }
    }

    pub(crate) fn has_diverged(&self) -> bool {
        self.has_diverged.load(Ordering::Relaxed)
    }

    pub(crate) fn divergence(&self) -> Option<Divergence> {
        self.outcome().divergence
    }

    /// The report for the peers, and the divergence that was found in the same round.
    pub(crate) fn report(&self) -> (Bytes, Option<Divergence>) {
        let outcome = self.outcome();
        (outcome.report.clone(), outcome.divergence)
    }

    pub(crate) fn take_request(&self) -> SampleRequest {
        std::mem::take(&mut self.outcome().request)
    }
}

/// Hashes sampled states, and records and compares results. Returns when the apply thread has ended.
pub(crate) fn run_checker<P: Protocol, M: StateMachine>(
    context: &ThreadContext<P>,
    mut checker: ConsistencyChecker,
    work: &Receiver<ToChecker<M>>,
) {
    let clock = || context.clock.now();
    for item in work {
        if !context.may_use_disk() {
            return;
        }
        match item {
            ToChecker::Sample(state) => checker.hash(state, &clock),
            ToChecker::Round(round, results) => checker.on_round(&round, results, &clock),
        }
        context.consistency.publish(&checker, checker.request(clock()));
    }
}
