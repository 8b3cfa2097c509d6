//! [`Availability`]: whether a node or a gateway keeps up with the cluster, and what follows for its callers.
//!
//! Clients turn to another server only after a closed stream or the error `Unavailable`. So a server that does not keep
//! up must produce one of the two. This one verdict decides readiness, calls that require a leader, and open streams.
//!
//! # Who is trusted
//!
//! A node trusts its own measurements. Its peers say in their heartbeats how far they have executed the log. A node is
//! behind in two cases:
//!
//! - It *stands still* below a position that is certain: f + 1 voters claim that position, or under crash faults the
//!   leader does. So f liars can neither invent this case nor hide it.
//! - It *trails* a quorum of the voters. Such a quorum has f + 1 honest replicas, which can serve its clients. So liars
//!   cannot turn the slower half of the honest replicas away from their clients.
//!
//! A gateway relies only on the answers that its own cluster client has accepted.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use consensusctl_core::{FaultModel, NodeId, Time};
use consensusctl_telemetry::{NodeStatus, ProblemKind};

/// How long a server keeps its clients' streams open while an [`Obstacle`] prevents it from keeping up with the
/// cluster.
///
/// This is longer than an election takes, so that streams survive a change of leader.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

/// How far a node may lag behind the cluster before it counts as behind. With more lag, its calls would come close to
/// their timeout.
const MAX_LAG: Duration = Duration::from_secs(4);

/// The longest time for which arriving bytes excuse a lag beyond [`MAX_LAG`]. On a narrow link, a node may receive a
/// large write seconds after its peers. The limit keeps a trickle from holding the node's clients for ever.
const MAX_TRANSFER_EXCUSE: Duration = Duration::from_secs(4);

/// How long a gateway may wait for outstanding watch events before it counts as stalled.
///
/// The limit is generous because a gateway needs several seconds to switch away from an unresponsive node.
const MAX_FEED_LAG: Duration = Duration::from_secs(12);

/// A reason why a server does not keep up. The most serious reasons come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Obstacle {
    /// The node's data differs from that of the other nodes.
    Corrupt,
    /// The node has found a fault in its files, and takes no part in the protocol.
    Quarantined,
    /// The node has not executed what the cluster executed some seconds ago.
    Behind,
    /// The node's log takes no more writes.
    FullDisk,
    /// The node's disk does not answer.
    StalledDisk,
    /// The node has no leader, or the cluster does not answer the gateway.
    NoLeader,
    /// The store changes, but the changes do not reach the gateway.
    StalledFeed,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Corrupt => "its data differs from that of the other nodes",
            Self::Quarantined => "it is quarantined after a fault in its files",
            Self::Behind => "it has fallen behind the other nodes",
            Self::FullDisk => "its disk is full",
            Self::StalledDisk => "its disk has stalled",
            Self::NoLeader => "it has no leader",
            Self::StalledFeed => "it does not receive the cluster's changes",
        })
    }
}

/// What a call needs from the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// Inspects or repairs the server or the cluster.
    Maintenance,
    /// Checks a password.
    Login,
    /// A call that manages users.
    Auth,
    /// Reads or writes the store, and ends within the request timeout.
    Store,
    /// A stream that keeps leases alive.
    KeepAlive,
    /// Waits for changes without a time limit: a watch, or a call that waits for a lock.
    Waiting,
}

impl CallKind {
    /// Whether a call of this kind may stay open indefinitely.
    pub(crate) fn is_open_ended(self) -> bool {
        matches!(self, Self::KeepAlive | Self::Waiting)
    }
}

/// The properties of a client's call that determine whether a server is available for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CallNeeds {
    /// The kind of the call's method.
    pub(crate) kind: CallKind,
    /// Whether the call should fail if the server has no leader or cannot keep up with the cluster.
    ///
    /// Clients request this with etcd's `hasleader` metadata.
    pub(crate) requires_leader: bool,
}

impl Obstacle {
    fn affects(self, CallNeeds { kind, requires_leader }: CallNeeds) -> bool {
        match self {
            // The leader or a quorum answers a keep-alive. Its client may have no other server, and would lose its lease.
            Self::Behind | Self::FullDisk | Self::StalledDisk if kind == CallKind::KeepAlive => false,
            // The operator has to log in to disarm the alarm.
            Self::Corrupt => !matches!(kind, CallKind::Maintenance | CallKind::Login | CallKind::Auth),
            // The operator has to log in to save the node's memory.
            Self::Quarantined => requires_leader || !matches!(kind, CallKind::Maintenance | CallKind::Login),
            Self::Behind => requires_leader || kind != CallKind::Maintenance,
            // All nodes may have these obstacles at once. So the node serves what it can, such as serializable reads.
            Self::FullDisk | Self::StalledDisk | Self::NoLeader => requires_leader || kind.is_open_ended(),
            Self::StalledFeed => kind == CallKind::Waiting,
        }
    }

    /// Whether the obstacle often ends within [`GRACE_PERIOD`].
    fn may_be_brief(self) -> bool {
        matches!(self, Self::FullDisk | Self::StalledDisk | Self::NoLeader)
    }

    /// Returns the reason why a node with `problem` must refuse calls; `None` if it can keep serving them.
    fn of(problem: ProblemKind, status: &NodeStatus, fault_model: FaultModel) -> Option<Self> {
        match problem {
            // A BFT replica relies on its own finding, not on an alarm that someone has raised.
            ProblemKind::Corrupt => {
                (fault_model == FaultModel::Crash || status.divergence.is_some()).then_some(Self::Corrupt)
            }
            // A disk that is only nearly full still takes the deletions that free it.
            ProblemKind::FullDisk => status.disk_full.then_some(Self::FullDisk),
            ProblemKind::Quarantined => Some(Self::Quarantined),
            ProblemKind::StalledDisk => Some(Self::StalledDisk),
            // These problems either leave the node working, or are the same at every node.
            ProblemKind::PeerLost(_)
            | ProblemKind::SlowLink(_)
            | ProblemKind::LossyLink(_)
            | ProblemKind::ClockSkew(_)
            | ProblemKind::SlowDisk
            | ProblemKind::QuotaReached
            | ProblemKind::DataDiffers
            | ProblemKind::CertificateDue
            | ProblemKind::UnusableFiles
            | ProblemKind::UnwritableMarker
            | ProblemKind::OutdatedFile
            | ProblemKind::OutdatedAddress
            | ProblemKind::CrashLoop
            | ProblemKind::Crashed
            | ProblemKind::Starved
            | ProblemKind::SchedulingGaps
            | ProblemKind::DiskStalls
            | ProblemKind::SlowRequests
            | ProblemKind::StalledStreams
            | ProblemKind::LoopbackOnly
            | ProblemKind::NearLimit(_) => None,
        }
    }
}

/// Whether a server keeps up with the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Availability {
    obstacles: Vec<Obstacle>,
    /// Whether there have been obstacles for [`GRACE_PERIOD`].
    is_lasting: bool,
}

impl Availability {
    /// Whether the server keeps up with the cluster, which means that no [`Obstacle`] applies.
    pub(crate) fn keeps_up(&self) -> bool {
        self.obstacles.is_empty()
    }

    /// The reasons why the server does not keep up, the most serious first.
    pub(crate) fn obstacles(&self) -> &[Obstacle] {
        &self.obstacles
    }

    /// Why a new call is refused, if it is.
    pub(crate) fn refuses(&self, call: CallNeeds) -> Option<Obstacle> {
        if call.requires_leader { self.affecting(call).next() } else { self.ends(call) }
    }

    /// Returns the obstacle that forces the server to end a call in progress, or `None` if the call can continue.
    pub(crate) fn ends(&self, call: CallNeeds) -> Option<Obstacle> {
        self.affecting(call).find(|obstacle| self.is_lasting || !obstacle.may_be_brief())
    }

    fn affecting(&self, call: CallNeeds) -> impl Iterator<Item = Obstacle> {
        self.obstacles.iter().copied().filter(move |obstacle| obstacle.affects(call))
    }
}

/// What a gateway has found out with one read of the cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GatewayObservation {
    /// When the gateway sent the request that produced this observation.
    pub(crate) asked: Time,
    /// The store's revision; `None` if the cluster has not answered.
    pub(crate) revision: Option<u64>,
    /// The revision up to which the gateway has received all changes; `None` while nobody watches.
    pub(crate) received: Option<u64>,
}

/// Turns the regular observations of one server into its [`Availability`].
#[derive(Debug, Default)]
pub(crate) struct AvailabilityJudge {
    /// The time since which the server has continuously failed to keep up; `None` while it keeps up.
    obstructed_since: Option<Time>,
    standstill: Lag,
    trail: Lag,
    /// Whether the node was behind at the previous observation.
    is_behind: bool,
}

impl AvailabilityJudge {
    /// Determines a node's availability from its `status`, which must include the node's health measurements.
    pub(crate) fn node(
        &mut self,
        now: Time,
        status: &NodeStatus,
        fault_model: FaultModel,
        has_leader: bool,
    ) -> Availability {
        let problems = status.problems().into_iter();
        let mut obstacles: Vec<_> =
            problems.filter_map(|it| Obstacle::of(it.kind, status, fault_model)).collect();
        if !has_leader {
            obstacles.push(Obstacle::NoLeader);
        }
        let own = status.replica.applied;
        let cluster = ClusterProgress::of(status, fault_model);
        let max_lag = MAX_LAG + self.transfer_excuse(status);
        let stands_still = self.standstill.exceeds(max_lag, now, own, cluster.certain.min(own + 1));
        let trails = self.trail.exceeds(max_lag, now, own, cluster.of_quorum);
        self.is_behind = stands_still || trails;
        if self.is_behind {
            obstacles.push(Obstacle::Behind);
        }
        self.conclude(now, now, obstacles)
    }

    /// How much of a node's lag is explained by messages that arrive slowly. A node that has to catch up has no excuse.
    fn transfer_excuse(&self, status: &NodeStatus) -> Duration {
        if self.is_behind || status.replica.receiving.is_some() {
            return Duration::ZERO;
        }
        let arriving_ms = status.measurements.links.iter().map(|link| link.arriving_ms).max();
        Duration::from_millis(arriving_ms.unwrap_or_default()).min(MAX_TRANSFER_EXCUSE)
    }

    /// Determines a gateway's availability from its latest read of the cluster.
    pub(crate) fn gateway(&mut self, now: Time, observation: GatewayObservation) -> Availability {
        let GatewayObservation { asked, revision, received } = observation;
        let mut obstacles = Vec::new();
        if revision.is_none() {
            obstacles.push(Obstacle::NoLeader);
        }
        // Any progress counts: the callers of a busy gateway may have no other server to turn to.
        let due = revision.zip(received).map_or(0, |(revision, received)| revision.min(received + 1));
        if self.standstill.exceeds(MAX_FEED_LAG, now, received.unwrap_or_default(), due) {
            obstacles.push(Obstacle::StalledFeed);
        }
        self.conclude(asked, now, obstacles)
    }

    fn conclude(&mut self, observed_from: Time, now: Time, mut obstacles: Vec<Obstacle>) -> Availability {
        obstacles.sort_unstable();
        let since = self.obstructed_since.unwrap_or(observed_from);
        self.obstructed_since = (!obstacles.is_empty()).then_some(since);
        let is_lasting = self.obstructed_since.is_some_and(|since| now.since(since) >= GRACE_PERIOD);
        Availability { obstacles, is_lasting }
    }
}

/// Tracks for how long a server has lagged. Each entry is a time, and an index or revision that the server should have
/// reached by then but still has not.
#[derive(Debug, Default)]
struct Lag(VecDeque<(Time, u64)>);

impl Lag {
    /// Records that the server has reached the index or revision `own`, and should have reached `due`. Returns whether
    /// the server lags by `limit` or longer.
    fn exceeds(&mut self, limit: Duration, now: Time, own: u64, due: u64) -> bool {
        self.0.push_back((now, due));
        self.0.retain(|(_, position)| own < *position && *position <= due);
        let overdue = self.0.partition_point(|(since, _)| now.since(*since) >= limit);
        // The newest of the overdue positions is the last one that the server will reach.
        self.0.drain(..overdue.saturating_sub(1));
        overdue > 0
    }
}

/// How far the other voters have executed the log, according to their heartbeats. An index is 0 if too few voters have
/// reported.
struct ClusterProgress {
    /// The highest index known to be executed elsewhere: the one that f + 1 voters report under BFT, or that the leader
    /// reports under crash faults.
    certain: u64,
    /// The highest index that a quorum has reached.
    of_quorum: u64,
}

impl ClusterProgress {
    fn of(status: &NodeStatus, fault_model: FaultModel) -> Self {
        let voters: Vec<NodeId> = status.configuration.voters().collect();
        let links = status.measurements.links.iter();
        let mut heard: Vec<_> = links.filter(|link| link.is_heard() && voters.contains(&link.peer)).collect();
        heard.sort_unstable_by_key(|link| Reverse(link.applied));
        let witness = match fault_model {
            FaultModel::Crash => heard.iter().find(|link| Some(link.peer) == status.replica.leader),
            FaultModel::Byzantine => heard.get(fault_model.max_byzantine(voters.len())),
        };
        let last_of_quorum = heard.get(fault_model.quorum(voters.len()) - 1);
        Self {
            certain: witness.map_or(0, |link| link.applied),
            of_quorum: last_of_quorum.map_or(0, |link| link.applied),
        }
    }
}
