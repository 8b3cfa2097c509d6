//! [`LeaseKeeper`] and [`Maintainer`]: what a member proposes on its own.
//!
//! Each of the two has at most one proposal in progress. The caller checks at a regular interval, proposes what it is
//! given like a client's command, and reports the outcome.

use std::time::Duration;

use consensusctl_core::{FaultModel, Time, WallTime, probe};
use consensusctl_kv::{
    CompactionResponse, DiskSpace, Expiry, Leases, Maintenance, MaintenanceVoter, Renewal, Reply, Response,
    Store,
};

/// How often a member checks whether it should propose a lease expiry or other maintenance.
///
/// etcd looks for expired leases at the same interval.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// What a member knows about the cluster's leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// For how long the member has been without a leader since its start.
    pub leaderless: Duration,
    /// Whether the member is the leader or primary.
    pub leads: bool,
}

/// Tracks the remaining time of leases on one member, and votes to revoke those that have expired.
///
/// In a crash-tolerant protocol, only the leader votes. Under BFT, every replica does.
///
/// All members track the time, so that a new leader can continue the countdown. The countdown pauses while there is no
/// leader, because clients cannot renew leases then.
#[derive(Clone, Debug)]
pub struct LeaseKeeper {
    fault_model: FaultModel,
    expiry: Expiry,
    /// The member's total time without a leader, as of the last check.
    leaderless: Duration,
    is_proposing: bool,
}

impl LeaseKeeper {
    /// Creates the lease keeper for a node that has just started. Every lease begins with its full TTL.
    pub fn new(fault_model: FaultModel, expiry: Expiry) -> Self {
        Self { fault_model, expiry, leaderless: Duration::ZERO, is_proposing: false }
    }

    /// The expiry votes to propose now, if there are any.
    pub fn check(&mut self, now: Time, leases: &Leases, leadership: Leadership) -> Option<Maintenance> {
        self.leaderless = leadership.leaderless;
        if self.is_proposing {
            return None;
        }
        let follows_leader = self.fault_model == FaultModel::Crash;
        let votes = self.expiry.check(self.lease_time(now), leases);
        self.is_proposing = !votes.is_empty() && (leadership.leads || !follows_leader);
        self.is_proposing.then_some(Maintenance::ExpireLeases(votes))
    }

    /// Records whether the pending proposal of lease expiry votes was ordered by the protocol.
    ///
    /// Returns `true` if the caller should check for expired leases again at once. More votes may be due, because one
    /// proposal cannot hold them all when thousands of leases expire together.
    pub fn on_outcome(&mut self, is_ordered: bool) -> bool {
        self.is_proposing = false;
        if !is_ordered {
            // While nothing can be ordered, clients cannot keep their leases alive, either.
            probe!("expiry votes cannot be ordered");
            self.expiry.restart();
        }
        is_ordered
    }

    /// How long a lease has left until it expires, given its latest renewal.
    pub fn remaining(&self, renewal: Renewal, now: Time) -> Duration {
        self.expiry.remaining(renewal, self.lease_time(now))
    }

    /// The clock by which leases expire: `now` minus the total time without a leader. This clock can step back when a
    /// leader turns out to have failed.
    fn lease_time(&self, now: Time) -> Time {
        Time::from_origin(now.since_origin().saturating_sub(self.leaderless))
    }
}

/// Decides which maintenance commands a node proposes.
///
/// The commands cast the node's votes on compaction, the storage quota, disk space and the current time, or continue a
/// compaction in progress.
#[derive(Clone, Debug)]
pub struct Maintainer {
    fault_model: FaultModel,
    voter: MaintenanceVoter,
    continues: bool,
    is_proposing: bool,
}

impl Maintainer {
    /// Creates a `Maintainer` that gets the commands to propose from `voter`.
    pub fn new(fault_model: FaultModel, voter: MaintenanceVoter) -> Self {
        Self { fault_model, voter, continues: false, is_proposing: false }
    }

    /// Records a measurement of this member's disk space, or `None` if measuring failed. See
    /// [`MaintenanceVoter::on_disk_space`].
    pub fn on_disk_space(&mut self, space: Option<DiskSpace>) {
        self.voter.on_disk_space(space);
    }

    /// Returns the maintenance command that this node should propose now.
    ///
    /// Returns `None` if none is due, or if the previous proposal is still pending.
    pub fn check(
        &mut self,
        store: &Store,
        now: Time,
        wall: WallTime,
        leadership: Leadership,
    ) -> Option<Maintenance> {
        if self.is_proposing {
            return None;
        }
        // A Byzantine primary might not continue a compaction.
        self.continues = leadership.leads || self.fault_model == FaultModel::Byzantine;
        self.voter.next(store, now, wall, self.continues).inspect(|_| self.is_proposing = true)
    }

    /// Handles the outcome of a maintenance proposal. `reply` is `None` if no reply arrived.
    ///
    /// Returns a follow-up proposal if this node should continue an unfinished compaction. Any other work waits for the
    /// next periodic check.
    pub fn on_outcome(&mut self, reply: Option<&Reply>) -> Option<Maintenance> {
        let is_pending =
            matches!(reply, Some(Ok(Response::Compact(CompactionResponse { pending: true, .. }))));
        self.is_proposing = is_pending && self.continues;
        self.is_proposing.then_some(Maintenance::ContinueCompaction)
    }
}
