//! [`LeaseTimes`]: when a node must vote to expire each lease, and how much time the node must report as left.

use std::collections::BTreeMap;
use std::time::Duration;

use consensusctl_core::Time;
use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_kv::{ExpiryVote, Leases, Renewal};

use crate::workload::kv::leases::expiry_vote;

/// After how long a vote to expire a lease must be repeated.
const REVOTE_INTERVAL: Duration = Duration::from_secs(1);

/// The simulator's own timers for the leases at one node.
///
/// The timers follow the *lease clock*, which is the node's clock minus the node's outages. A timer starts at the first
/// check that finds the renewal in the node's store. So one rule covers executed renewals, snapshots and restarts.
#[derive(Debug, Default)]
pub(super) struct LeaseTimes {
    /// The shortest time that any lease lasts.
    minimum: Duration,
    /// How many votes fit into one proposal.
    max_votes: usize,
    /// The node's total time without a leader, as of its last check.
    pub(super) outages: Duration,
    /// The number of the store's latest renewal, as of the last check.
    latest_renewal: u64,
    timers: BTreeMap<ExpiryVote, Timer>,
}

/// When the next vote on a lease is due, by the lease clock.
///
/// The bounds differ only once a lease has expired at a follower. A follower that becomes the leader may take one
/// [`REVOTE_INTERVAL`] to vote.
#[derive(Clone, Copy, Debug)]
struct Timer {
    earliest: Duration,
    latest: Duration,
}

impl Timer {
    fn at(due: Duration) -> Self {
        Self { earliest: due, latest: due }
    }
}

impl LeaseTimes {
    pub(super) fn new(minimum: Duration, max_votes: usize) -> Self {
        Self { minimum, max_votes, ..Self::default() }
    }

    /// Gives all leases their full time again, because clients may have been unable to keep them alive until now.
    pub(super) fn start_over(&mut self) {
        self.timers.clear();
    }

    fn lease_clock(&self, now: Time) -> Duration {
        now.since_origin().saturating_sub(self.outages)
    }

    fn full_time(&self, renewal: Renewal) -> Duration {
        Duration::from_secs(renewal.ttl.unsigned_abs()).max(self.minimum)
    }

    /// Starts the timers of the new renewals in `leases`, and drops the timers that no longer apply.
    pub(super) fn follow(&mut self, now: Time, leases: &Leases) {
        if leases.latest_renewal() < self.latest_renewal {
            self.start_over(); // A repair has rolled the state back.
        }
        self.latest_renewal = leases.latest_renewal();
        let timer_of = |renewal| {
            let vote = expiry_vote(renewal);
            let new = Timer::at(self.lease_clock(now) + self.full_time(renewal));
            (vote, self.timers.get(&vote).copied().unwrap_or(new))
        };
        self.timers = leases.renewed_after(0).map(timer_of).collect();
    }

    /// Checks that the node's `votes` name exactly the leases whose time is over, as far as they fit into a proposal.
    /// `abstains` is whether the node must leave all votes to its leader.
    pub(super) fn check_votes(&mut self, now: Time, votes: &[ExpiryVote], abstains: bool) -> CheckResult {
        let clock = self.lease_clock(now);
        let allowed = if abstains { 0 } else { self.max_votes };
        if votes.len() > allowed {
            return Err(Violation::new(
                "leases-last",
                format!("a node with {allowed} votes proposes {votes:?}"),
            ));
        }
        for vote in votes {
            let timer = self.timers.insert(*vote, Timer::at(clock + REVOTE_INTERVAL));
            let detail = match timer.map(|timer| timer.earliest.saturating_sub(clock)) {
                Some(Duration::ZERO) => continue,
                Some(left) => format!("a node votes {left:?} too early to expire lease {}", vote.lease),
                None => format!("a node votes on an outdated renewal of lease {}", vote.lease),
            };
            return Err(Violation::new("leases-last", detail));
        }
        for (vote, timer) in &mut self.timers {
            if abstains && timer.earliest <= clock {
                timer.latest = timer.latest.max(clock + REVOTE_INTERVAL);
            } else if timer.latest <= clock && votes.len() < allowed {
                let overdue = clock.saturating_sub(timer.latest);
                let detail = format!("lease {} has been over for {overdue:?}, but gets no vote", vote.lease);
                return Err(Violation::new("leases-end", detail));
            }
        }
        Ok(())
    }

    /// Checks the time that the node has `reported` as left. A renewal that the node has not seen has its full time.
    pub(super) fn check_remaining(&self, now: Time, renewal: Renewal, reported: Duration) -> CheckResult {
        let clock = self.lease_clock(now);
        let full = self.full_time(renewal);
        let timer = self.timers.get(&expiry_vote(renewal)).copied().unwrap_or(Timer::at(clock + full));
        let until = |due: Duration| due.saturating_sub(clock).min(full);
        let describe = |due| {
            format!("lease {} has {:?} left, but a node reports {reported:?}", renewal.lease, until(due))
        };
        if reported < until(timer.earliest) {
            Err(Violation::new("leases-last", describe(timer.earliest)))
        } else if reported > until(timer.latest) {
            Err(Violation::new("leases-end", describe(timer.latest)))
        } else {
            Ok(())
        }
    }
}
