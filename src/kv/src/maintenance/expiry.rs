//! [`Expiry`]: measures the time since leases were renewed, and finds those that have expired.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consensusctl_core::{Time, probe};

use crate::{ExpiryVote, Leases, Renewal};

/// How long to wait before voting again that a lease has expired, if the lease still exists. The first vote may have
/// been lost, or other replicas may not agree yet.
const VOTE_REPEAT_INTERVAL: Duration = Duration::from_secs(1);

/// How many renewals, and how many timers, one check examines at most. With many leases, a check would otherwise hold up its
/// thread.
const STEP: usize = 10_000;

/// Tracks when each lease expires, by the local replica's clock.
///
/// Each grant or keep-alive of a lease is a *renewal*. A lease's timer restarts when the replica first
/// [sees](Self::check) a renewal. That is always after the renewal was executed, so a lease may expire late, but never
/// early.
///
/// Restarting the node restarts all timers. Installing a snapshot restarts the timers of leases with renewals that the
/// replica had not seen.
#[derive(Clone, Debug)]
pub struct Expiry {
    max_votes: usize,
    /// The minimum time before a lease expires, even if its TTL is shorter.
    minimum: Duration,
    /// The number of the latest lease renewal (grant or keep-alive) that this tracker has processed.
    seen: u64,
    /// For each lease id, the number of the latest renewal seen, and the time at which the lease expires.
    timers: BTreeMap<i64, (u64, Time)>,
    /// The leases in `timers`, ordered by when they expire.
    due: BTreeSet<(Time, i64)>,
    /// Where [`Self::reconcile`] continues; `None` if it has nothing to do.
    sweep: Option<Sweep>,
}

/// The progress of a comparison between the timers and the leases.
#[derive(Clone, Copy, Debug)]
struct Sweep {
    /// The id of the next lease whose timer is examined; `None` once all are.
    next_timer: Option<i64>,
    /// The number of the last renewal that is known to have a timer.
    renewal: u64,
}

impl Default for Expiry {
    fn default() -> Self {
        Self::new(Self::MAX_VOTES)
    }
}

impl Expiry {
    /// How many expiry votes a node puts into one command, so that no command takes long.
    pub const MAX_VOTES: usize = 1000;

    /// Creates a tracker that returns at most `max_votes` expiry votes at once, so that no command takes long.
    pub fn new(max_votes: usize) -> Self {
        Self {
            max_votes,
            minimum: Duration::ZERO,
            seen: 0,
            timers: BTreeMap::new(),
            due: BTreeSet::new(),
            sweep: None,
        }
    }

    /// Sets the minimum duration of every lease.
    ///
    /// `minimum` should cover the time to detect a failed leader, because clients cannot renew their leases during that
    /// time. etcd raises short TTLs for the same reason.
    #[must_use]
    pub fn outlasting(self, minimum: Duration) -> Self {
        Self { minimum, ..self }
    }

    /// Gives all leases their full time again.
    pub fn restart(&mut self) {
        *self = Self { minimum: self.minimum, ..Self::new(self.max_votes) };
    }

    /// Takes new renewals into account, and returns the leases that have expired.
    pub fn check(&mut self, now: Time, leases: &Leases) -> Vec<ExpiryVote> {
        if leases.latest_renewal() < self.seen {
            probe!(Rare, "a repair takes back renewals of leases");
            self.restart(); // The state was wrong and was replaced by an older one.
        }
        probe!("a lease is shorter than the grace period", if leases.renewed_after(self.seen).take(STEP).any(|it| time_of(it) < self.minimum));
        let mut renewals = leases.renewed_after(self.seen);
        renewals.by_ref().take(STEP).for_each(|renewal| self.start(renewal, now));
        self.seen = renewals.next().map_or(leases.latest_renewal(), |next| next.number - 1);
        let mut expiry_votes = Vec::new();
        while expiry_votes.len() < self.max_votes
            && let Some((at, lease)) = self.due.first().copied().filter(|(at, _)| *at <= now)
        {
            self.due.remove(&(at, lease));
            let Some((renewal, due)) = self.timers.get_mut(&lease) else { continue };
            let vote = ExpiryVote { lease, renewal: *renewal };
            if !leases.is_current(vote) {
                self.timers.remove(&lease);
                if let Some((renewal, _)) = leases.get(lease) {
                    self.start(renewal, now);
                }
                continue;
            }
            *due = now + VOTE_REPEAT_INTERVAL;
            self.due.insert((*due, lease));
            expiry_votes.push(vote);
        }
        if self.sweep.is_some() || self.timers.len() != leases.len() {
            self.reconcile(now, leases);
        }
        probe!("more leases expire than fit into one command", if self.due.first().is_some_and(|(at, _)| *at <= now));
        expiry_votes
    }

    /// Whether `leases` has renewals that no [check](Self::check) has taken into account yet.
    pub fn is_behind(&self, leases: &Leases) -> bool {
        self.seen < leases.latest_renewal()
    }

    /// How long a lease has left until it expires, given its latest renewal.
    pub fn remaining(&self, renewal: Renewal, now: Time) -> Duration {
        let full = time_of(renewal).max(self.minimum);
        match self.timers.get(&renewal.lease) {
            Some((number, due)) if *number == renewal.number => due.since(now).min(full),
            _ => full,
        }
    }

    fn start(&mut self, renewal: Renewal, now: Time) {
        let due = now + time_of(renewal).max(self.minimum);
        if let Some((_, before)) = self.timers.insert(renewal.lease, (renewal.number, due)) {
            self.due.remove(&(before, renewal.lease));
        }
        self.due.insert((due, renewal.lease));
    }

    /// Takes a step towards timers that match `leases`: drops outdated timers, and starts a timer for each lease that has none.
    ///
    /// The timer of a lease that has ended is outdated. Timers can be missing after a snapshot has replaced the state.
    fn reconcile(&mut self, now: Time, leases: &Leases) {
        let mut sweep = self.sweep.take().unwrap_or(Sweep { next_timer: Some(i64::MIN), renewal: 0 });
        if let Some(first) = sweep.next_timer {
            sweep.next_timer = self.drop_outdated(first, leases);
        }
        if sweep.next_timer.is_some() {
            self.sweep = Some(sweep);
            return;
        }
        let mut renewals = leases.renewed_after(sweep.renewal);
        for renewal in renewals.by_ref().take(STEP) {
            if !self.timers.contains_key(&renewal.lease) {
                self.start(renewal, now);
            }
        }
        self.sweep = renewals.next().map(|next| Sweep { renewal: next.number - 1, ..sweep });
    }

    /// Drops outdated timers, from that of the lease `first` on. Returns the lease at which to continue, if there is one.
    fn drop_outdated(&mut self, first: i64, leases: &Leases) -> Option<i64> {
        let mut timers = self.timers.range(first..);
        let is_outdated = |(lease, (renewal, _)): &(&i64, &(u64, Time))| {
            !leases.is_current(ExpiryVote { lease: **lease, renewal: *renewal })
        };
        let outdated: Vec<_> =
            timers.by_ref().take(STEP).filter(is_outdated).map(|(lease, (_, at))| (*at, *lease)).collect();
        let next = timers.next().map(|(lease, _)| *lease);
        for (at, lease) in outdated {
            self.timers.remove(&lease);
            self.due.remove(&(at, lease));
        }
        next
    }
}

fn time_of(renewal: Renewal) -> Duration {
    Duration::from_secs(renewal.ttl.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{LeaseOp, Op, Store};

    fn at(seconds: u64) -> Time {
        Time::from_origin(Duration::from_secs(seconds))
    }

    fn lease(store: &mut Store, op: LeaseOp) {
        store.execute(&Op::Lease(op)).unwrap();
    }

    fn over(expiry: &mut Expiry, seconds: u64, store: &Store) -> Vec<i64> {
        expiry.check(at(seconds), store.leases()).into_iter().map(|vote| vote.lease).collect()
    }

    #[test]
    fn a_short_lease_outlasts_a_long_timeout() {
        let mut store = Store::new();
        let mut expiry = Expiry::default().outlasting(Duration::from_secs(12));
        lease(&mut store, LeaseOp::Grant { id: 1, ttl: 2 });
        expiry.restart();
        assert_eq!(expiry.remaining(store.leases().renewed_after(0).next().unwrap(), at(0)).as_secs(), 12);
        assert_eq!([0, 11, 12].map(|seconds| over(&mut expiry, seconds, &store).len()), [0, 0, 1]);
    }

    #[test]
    fn a_lease_is_over_when_its_time_has_passed_since_the_last_renewal() {
        let mut store = Store::new();
        let mut expiry = Expiry::default();
        lease(&mut store, LeaseOp::Grant { id: 1, ttl: 10 });
        lease(&mut store, LeaseOp::Grant { id: 2, ttl: 10 });
        assert_eq!(over(&mut expiry, 5, &store), [] as [i64; 0]);
        assert_eq!(over(&mut expiry, 14, &store), [] as [i64; 0]);
        lease(&mut store, LeaseOp::KeepAlive(vec![1]));
        assert_eq!(over(&mut expiry, 15, &store), [2]);
        assert!(over(&mut expiry, 15, &store).is_empty(), "it was just reported");
        assert_eq!(over(&mut expiry, 16, &store), [2], "the report had no effect");
        lease(&mut store, LeaseOp::Revoke(2));
        assert_eq!(over(&mut expiry, 24, &store), [] as [i64; 0]);
        assert_eq!(over(&mut expiry, 25, &store), [1]);
    }

    #[test]
    fn after_a_restart_leases_get_their_whole_time_again() {
        let mut store = Store::new();
        let mut expiry = Expiry::default();
        lease(&mut store, LeaseOp::Grant { id: 1, ttl: 10 });
        assert_eq!(over(&mut expiry, 0, &store), [] as [i64; 0]);
        expiry.restart();
        assert_eq!(over(&mut expiry, 9, &store), [] as [i64; 0]);
        assert_eq!(over(&mut expiry, 18, &store), [] as [i64; 0]);
        assert_eq!(over(&mut expiry, 19, &store), [1]);
    }

    #[test]
    fn many_leases_are_timed_and_forgotten_in_steps() {
        let mut store = Store::new();
        let mut expiry = Expiry::default();
        let count = 5 * STEP as i64 / 2;
        (1..=count).for_each(|id| lease(&mut store, LeaseOp::Grant { id, ttl: 10 }));
        over(&mut expiry, 0, &store);
        assert!(expiry.timers.len() < count as usize);
        (2..count).for_each(|id| lease(&mut store, LeaseOp::Revoke(id)));
        assert!((0..10).all(|_| over(&mut expiry, 0, &store).is_empty()));
        assert_eq!((expiry.timers.len(), expiry.due.len()), (2, 2));
        assert_eq!(over(&mut expiry, 10, &store), [1, count]);
    }

    #[test]
    fn the_leases_of_a_state_that_replaced_a_wrong_one_are_found() {
        let mut wrong = Store::new();
        let mut right = Store::new();
        let mut expiry = Expiry::default();
        lease(&mut wrong, LeaseOp::Grant { id: 1, ttl: 10 });
        lease(&mut right, LeaseOp::Grant { id: 2, ttl: 10 });
        lease(&mut right, LeaseOp::Grant { id: 3, ttl: 10 });
        assert_eq!(over(&mut expiry, 0, &wrong), [] as [i64; 0]);
        assert_eq!(over(&mut expiry, 1, &right), [] as [i64; 0]);
        assert_eq!(over(&mut expiry, 11, &right), [3], "lease 2 is noticed now");
        lease(&mut right, LeaseOp::Revoke(3));
        assert_eq!(over(&mut expiry, 20, &right), [] as [i64; 0]);
        assert_eq!(over(&mut expiry, 21, &right), [2]);
    }
}
