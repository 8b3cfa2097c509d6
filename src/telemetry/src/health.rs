//! What a node measures, and the [problems](NodeStatus::problems) that follow from its status.
//!
//! The logs, the probes, the metrics, systemd, `status` and `doctor` all use this one judgement. A busy machine delays
//! some heartbeats and syncs, but not all of them. So a link or a disk counts as slow only if its *fastest* recent
//! sample is slow.

use std::net::SocketAddr;
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_core::text::{counted, joined};
use serde::{Deserialize, Serialize};

use crate::{DialError, Limit, NodeStatus};

/// How long a peer or a disk may be unresponsive before it is reported as lost or stalled.
///
/// This is long enough for three TCP retransmissions.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);

/// A round trip or a disk sync is negligible if the protocol's timeout is this many times as long (Raft paper, §5.6).
const TIMEOUT_FACTOR: u64 = 10;

/// How many round trips must fit into the protocol's timeout. An election or a forwarded write takes two round trips.
/// The third leaves room for syncs and queues.
const ROUND_TRIPS_PER_TIMEOUT: u64 = 3;

/// The entry of [`consensusctl_core::Status::details`] in which a protocol reports a timeout that follows the links.
const ADAPTED_TIMEOUT_DETAIL: &str = "timeout_ms";

/// A link stands out if its round trips take this many times as long as those of each other link of the node. Smaller
/// differences are usual between regions.
const OUTLIER_FACTOR: u64 = 4;

/// A disk whose syncs take less than this many microseconds is not to blame if they do not fit into the timeout.
const USUAL_SYNC_US: u64 = 5000;

/// The largest difference between two clocks that is not reported, in milliseconds, as in etcd.
const MAX_SKEW_MS: u64 = 1000;

/// The recent measurements of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Measurements {
    /// The time since the node's start.
    pub uptime_ms: u64,
    /// How long the node's protocol waits before it suspects a leader.
    pub timeout_ms: u64,
    /// The link from each peer, in ascending order.
    pub links: Vec<LinkReport>,
    /// The disk with the node's log.
    pub disk: DiskReport,
    /// How many new leaders the node has seen within [`Recent::WINDOW`](crate::Recent::WINDOW). Planned turns do not count.
    pub recent_leader_changes: u64,
    /// The latest long command of a client with a key, within the last minute.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub long_command: Option<LongCommand>,
}

/// A command that has kept the state machine from executing others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LongCommand {
    /// The client that has sent the command.
    pub origin: NodeId,
    /// How long the execution took.
    pub took_ms: u64,
}

impl LongCommand {
    fn problem(self) -> Problem {
        let Self { origin, took_ms } = self;
        let text = format!("a command of client {origin} has held up all others for {took_ms} ms");
        Problem { kind: ProblemKind::SlowRequests, text }
    }
}

/// Why a link counts as slow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Slowness {
    /// Too few round trips fit into the protocol's timeout.
    EndangersTimers {
        /// The protocol's timeout.
        timeout_ms: u64,
        /// The shortest timeout that would fit the link.
        needed_ms: u64,
    },
    /// The timeout fits, but the node's other links are much faster.
    Outlier,
}

/// Continues a sentence that has named the round-trip time.
impl std::fmt::Display for Slowness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::EndangersTimers { timeout_ms, needed_ms } => {
                write!(f, "so the timeout of {timeout_ms} ms should be at least {needed_ms} ms")
            }
            Self::Outlier => f.write_str("much longer than on other links"),
        }
    }
}

impl Measurements {
    /// Whether even the fastest sample of `latency` takes a noticeable part of the protocol's timeout.
    pub fn is_noticeable(&self, latency: Latency) -> bool {
        latency.min_us > self.timeout_ms.saturating_mul(1000 / TIMEOUT_FACTOR)
    }

    /// Whether the node has been running for long enough that its peers should hear it.
    pub fn is_settled(&self) -> bool {
        Duration::from_millis(self.uptime_ms) >= SILENCE_TIMEOUT
    }
}

/// The lowest and the median of recent samples, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Latency {
    /// The lowest sample; 0 while there are too few samples.
    pub min_us: u64,
    /// The median sample. For an even number of samples, this is the higher of the two in the middle.
    pub median_us: u64,
}

impl Latency {
    /// The minimum number of samples needed before a latency can be judged as slow.
    pub const SAMPLES: usize = 5;

    /// The lowest and the median of `samples`; `None` if there are no samples.
    pub fn of(samples: impl IntoIterator<Item = Duration>) -> Option<Self> {
        let mut samples: Vec<u64> = samples.into_iter().map(|sample| sample.as_micros() as u64).collect();
        samples.sort_unstable();
        let median_us = *samples.get(samples.len() / 2)?;
        Some(Self { min_us: if samples.len() < Self::SAMPLES { 0 } else { samples[0] }, median_us })
    }
}

/// Shows the median.
impl std::fmt::Display for Latency {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.*} ms", usize::from(self.median_us < 10_000), self.median_us as f64 / 1e3)
    }
}

/// What a node knows from the heartbeats of one peer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkReport {
    /// The peer at the other end of the link.
    pub peer: NodeId,
    /// The time since the peer's last heartbeat, or since the peer became known.
    pub silent_ms: u64,
    /// Whether TCP packets still arrive from the peer although its heartbeats have stopped.
    ///
    /// If so, the link is broken from this node to the peer: the peer cannot send new data because it gets no
    /// acknowledgements.
    pub packets_arrive: bool,
    /// Whether the peer's last heartbeat says that it does not hear this node.
    pub is_deaf: bool,
    /// Why this node has no connection to the peer.
    #[serde(rename = "connection_error")]
    pub dial_error: Option<DialError>,
    /// How many of this node's connections to the peer have failed or ended.
    pub dial_failures: u64,
    /// The round-trip time to the peer; `None` unless this node and the peer hear each other.
    pub round_trip: Option<Latency>,
    /// How many in a thousand of the peer's packets or heartbeats are lost; 0 if losses are only occasional.
    pub loss_per_mille: u64,
    /// For how much of the last [`Self::TRANSFER_WINDOW`] messages to a responsive peer have waited for the link.
    pub queued_ms: u64,
    /// For how much of the last [`Self::TRANSFER_WINDOW`] incomplete messages from the peer have been arriving.
    pub arriving_ms: u64,
    /// A conservative estimate of how far the peer's clock is ahead of this node's clock, in milliseconds. Negative if
    /// it is behind.
    pub clock_offset_ms: i64,
    /// The highest index that the peer claims to have executed, as of about a second ago.
    pub applied: u64,
    /// Whether the peer says that it has [diverged](NodeStatus::divergence).
    pub has_diverged: bool,
    /// What the peer says about itself.
    pub advertised: Advertised,
}

/// What a member tells others about itself, from its own configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Advertised {
    /// The member's name, for people.
    pub name: Option<String>,
    /// Where clients reach the member, as `host:port`, if its address is only for peers.
    pub client_address: Option<String>,
    /// The member's `--advertise-client-urls`, if it runs with etcd's flags.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub client_urls: Vec<String>,
    /// The member's `--initial-advertise-peer-urls`, if it runs with etcd's flags.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peer_urls: Vec<String>,
}

impl Advertised {
    /// The most bytes that all texts may have together, because each heartbeat carries them.
    pub const MAX_BYTES: usize = 3072;
}

impl LinkReport {
    /// The period over which slow transfers are added up. The period is longer than a call's default timeout.
    pub const TRANSFER_WINDOW: Duration = Duration::from_secs(10);

    /// Whether messages to the peer have recently waited for the link most of the time.
    pub fn is_saturated(&self) -> bool {
        Duration::from_millis(self.queued_ms) > Self::TRANSFER_WINDOW / 2
    }

    /// Whether the link from the peer loses packets while transfers occupy the link most of the time. The likely cause
    /// is a full queue, not a faulty path.
    pub fn overflows(&self) -> bool {
        self.loss_per_mille > 0 && Duration::from_millis(self.arriving_ms) > Self::TRANSFER_WINDOW / 2
    }

    /// Whether the peer has answered this node's last call, although there is no link. The network then works.
    pub fn is_turned_away(&self) -> bool {
        self.dial_error.as_ref().is_some_and(|error| error.is_refusal() || *error == DialError::Founding)
    }

    /// Whether heartbeats arrive.
    pub fn is_heard(&self) -> bool {
        Duration::from_millis(self.silent_ms) < SILENCE_TIMEOUT
    }

    /// Whether the clocks of this node and of the peer differ too much.
    pub fn is_skewed(&self) -> bool {
        self.clock_offset_ms.unsigned_abs() > MAX_SKEW_MS
    }
}

/// The measurements of a node's disk. The node tests the disk while there is nothing to write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskReport {
    /// How long syncs of the log take.
    pub fsync: Option<Latency>,
    /// For how long the current write or sync has been running.
    pub busy_ms: u64,
    /// The space that the node may still use.
    pub free_bytes: Option<u64>,
    /// Whether the free space is too little for another segment, or for a snapshot.
    pub lacks_space: bool,
}

/// A file of a node that cannot be relied on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StorageFault {
    /// What is wrong with the file. The kind decides the remedy.
    pub kind: StorageFaultKind,
    /// The path of the faulty file on the node's host.
    pub file: String,
    /// What was observed, for people.
    pub what: String,
}

/// What is wrong with a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StorageFaultKind {
    /// The file is gone.
    Missing,
    /// The file does not hold what the node has written.
    Damaged,
    /// The file names another cluster or node as its owner.
    Foreign,
    /// Another version of the program has written the file, in a format that this version does not read.
    OtherFormat,
    /// An operation on the file has failed. The data may be intact.
    Io,
}

impl std::fmt::Display for StorageFault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.file, self.what)
    }
}

/// A health problem that a node has detected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// What the problem is about. A node has at most one problem of each kind.
    pub kind: ProblemKind,
    /// A sentence about the node, without its name.
    pub text: String,
}

/// A kind of health problem that a node can report. A variant's `NodeId` is the peer that the problem concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "`NodeStatus::problems` has the condition and the text of each")]
pub enum ProblemKind {
    PeerLost(NodeId),
    SlowLink(NodeId),
    LossyLink(NodeId),
    ClockSkew(NodeId),
    SlowDisk,
    StalledDisk,
    FullDisk,
    Quarantined,
    UnwritableMarker,
    QuotaReached,
    DataDiffers,
    Corrupt,
    CertificateDue,
    UnusableFiles,
    OutdatedFile,
    OutdatedAddress,
    NearLimit(Limit),
    CrashLoop,
    Crashed,
    Starved,
    SchedulingGaps,
    DiskStalls,
    SlowRequests,
    StalledStreams,
    LoopbackOnly,
}

impl NodeStatus {
    /// Why one of the node's links counts as slow, if it does. Distance alone is no fault.
    pub fn slowness_of(&self, link: &LinkReport) -> Option<Slowness> {
        let round_trip = link.round_trip.filter(|latency| self.measurements.is_noticeable(*latency))?;
        let needed_ms = round_trip.min_us.saturating_mul(ROUND_TRIPS_PER_TIMEOUT).div_ceil(1000);
        let adapted_ms = self.replica.details.get(ADAPTED_TIMEOUT_DETAIL).copied();
        let timeout_ms = adapted_ms.unwrap_or(self.measurements.timeout_ms);
        if needed_ms > timeout_ms {
            return Some(Slowness::EndangersTimers { timeout_ms, needed_ms });
        }
        let others = self.measurements.links.iter().filter(|other| other.peer != link.peer);
        let slowest_other_us = others.filter_map(|other| Some(other.round_trip?.min_us)).max()?;
        let stands_out = slowest_other_us > 0 && round_trip.min_us / OUTLIER_FACTOR > slowest_other_us;
        stands_out.then_some(Slowness::Outlier)
    }

    /// Whether the store has more than 80 % of its quota.
    pub fn is_near_quota(&self) -> bool {
        self.store_bytes / 4 > self.quota_bytes / 5
    }

    /// What is wrong according to this status, apart from the protocol's own [reasons](consensusctl_core::Status::why).
    pub fn problems(&self) -> Vec<Problem> {
        let Measurements { timeout_ms, links, disk, .. } = &self.measurements;
        let mut problems = Vec::new();
        let mut report =
            |kind, text: Option<String>| problems.extend(text.map(|text| Problem { kind, text }));
        let slow = |latency: Option<Latency>| {
            let latency = latency.filter(|it| self.measurements.is_noticeable(*it))?;
            Some(if latency.median_us < USUAL_SYNC_US {
                format!(
                    "its timeout of {timeout_ms} ms is too short for any usual disk: fsync takes {latency}"
                )
            } else {
                format!("its disk is slow: fsync takes {latency}, too long for a timeout of {timeout_ms} ms")
            })
        };
        for link @ LinkReport { peer, .. } in links {
            if !link.is_heard() {
                let why = if link.packets_arrive {
                    Some("its packets arrive, so those to it are lost".to_owned())
                } else {
                    link.dial_error.as_ref().map(ToString::to_string)
                };
                let why = why.map_or_default(|why| format!(": {why}"));
                report(ProblemKind::PeerLost(*peer), Some(format!("does not hear node {peer}{why}")));
                continue;
            }
            let percent = link.loss_per_mille / 10;
            let seconds = link.clock_offset_ms as f64 / 1e3;
            let slowness = link.round_trip.zip(self.slowness_of(link));
            report(
                ProblemKind::SlowLink(*peer),
                slowness.map(|(time, reason)| format!("round trips to node {peer} take {time}, {reason}")),
            );
            report(
                ProblemKind::LossyLink(*peer),
                (percent > 0 && !link.overflows())
                    .then(|| format!("the link from node {peer} loses {percent} %")),
            );
            report(
                ProblemKind::ClockSkew(*peer),
                link.is_skewed().then(|| format!("the clock of node {peer} differs by {seconds:+.1} s")),
            );
        }
        if Duration::from_millis(disk.busy_ms) >= SILENCE_TIMEOUT {
            report(
                ProblemKind::StalledDisk,
                Some(format!("its disk has stalled for {} s", disk.busy_ms / 1000)),
            );
        } else {
            report(ProblemKind::SlowDisk, slow(disk.fsync));
        }
        let free = disk.free_bytes.unwrap_or_default() >> 20;
        let quota = self.quota_bytes >> 20;
        report(
            ProblemKind::FullDisk,
            (self.disk_full || disk.lacks_space).then(|| format!("its disk is full: {free} MiB are left")),
        );
        let has_alarm =
            |name: &str, member| self.alarms.iter().any(|it| it.name == name && it.member == member);
        report(
            ProblemKind::QuotaReached,
            has_alarm(AlarmReport::NO_SPACE, None).then(|| {
                if self.is_near_quota() {
                    format!("the store has reached its quota of {quota} MiB, so writes are refused")
                } else {
                    "the alarm NOSPACE refuses writes, although the store is below its quota".to_owned()
                }
            }),
        );
        report(
            ProblemKind::DataDiffers,
            has_alarm(AlarmReport::CORRUPT, None).then(|| {
                "the alarm CORRUPT refuses writes, because acknowledged writes may be lost".to_owned()
            }),
        );
        let corruption = match self.divergence {
            Some(divergence) => Some(divergence.to_string()),
            None => has_alarm(AlarmReport::CORRUPT, Some(self.id)).then(|| "its data is corrupt".to_owned()),
        };
        report(ProblemKind::Corrupt, corruption.map(|why| format!("{why}, so it refuses clients")));
        let days = self
            .certificate_days
            .filter(|_| self.certificate_is_due)
            .map(|days| counted(days.saturating_add(1), "day", "days"));
        report(
            ProblemKind::CertificateDue,
            days.map(|days| format!("its certificate expires within {days}")),
        );
        report(ProblemKind::UnusableFiles, self.unusable_files.clone());
        problems.extend(self.measurements.long_command.map(LongCommand::problem));
        problems.extend(self.outdated_settings());
        problems.extend(self.outdated_address());
        problems.extend(self.storage_problems());
        problems.extend(self.loopback_only());
        problems.extend(self.recent.problems(Duration::from_millis(self.measurements.uptime_ms)));
        problems.extend(Limit::ALL.into_iter().filter_map(|limit| self.near(limit)));
        problems
    }

    /// Returns a problem if peers cannot reach the node because it listens only on its own host.
    ///
    /// That is on purpose if the member's address is a loopback address, too, or if a proxy lets peers through.
    fn loopback_only(&self) -> Option<Problem> {
        let sockets = &self.sockets.peers;
        let address = &self.configuration.get(self.id)?.address;
        let is_meant = address.starts_with("localhost:")
            || address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback());
        let is_local = !sockets.is_empty() && sockets.iter().all(|socket| socket.ip().is_loopback());
        let links = &self.measurements.links;
        let is_cut_off = !links.is_empty() && links.iter().all(|link| !link.is_heard() || link.is_deaf);
        (is_local && !is_meant && is_cut_off).then(|| Problem {
            kind: ProblemKind::LoopbackOnly,
            text: format!("listens only on {}, so other hosts cannot reach it at {address}", joined(sockets)),
        })
    }

    /// Returns a problem if the node has used up most of `limit`.
    fn near(&self, limit: Limit) -> Option<Problem> {
        let row = limit.row();
        let usage = self.limits.get(row.name).filter(|usage| usage.is_near_limit())?;
        let capacity = limit.amount(usage.capacity);
        Some(Problem {
            kind: ProblemKind::NearLimit(limit),
            text: format!(
                "{} % of {capacity} are in use; at the limit, {}",
                usage.percent(),
                row.consequence
            ),
        })
    }

    fn storage_problems(&self) -> impl Iterator<Item = Problem> {
        let quarantine = self.quarantine.iter().map(|fault| Problem {
            kind: ProblemKind::Quarantined,
            text: format!("is quarantined: {fault}"),
        });
        let marker = self.marker_fault.iter().map(|fault| Problem {
            kind: ProblemKind::UnwritableMarker,
            text: format!("cannot write its rollback marker: {fault}"),
        });
        quarantine.chain(marker)
    }

    /// Returns a problem that lists the settings on which the node's configuration file disagrees with the cluster, if
    /// there are any.
    fn outdated_settings(&self) -> Option<Problem> {
        let mut differences = Vec::new();
        for (name, value) in &self.cluster_settings {
            if let Some(own) = self.settings.get(name).filter(|own| **own != value.to_string()) {
                differences.push(format!("{name} is {value}, not {own}"));
            }
        }
        (!differences.is_empty()).then(|| Problem {
            kind: ProblemKind::OutdatedFile,
            text: format!("its file disagrees with the cluster: {}", joined(&differences)),
        })
    }

    /// Returns a problem if the node's address in its configuration file differs from its address in the cluster's
    /// membership.
    fn outdated_address(&self) -> Option<Problem> {
        let address = &self.configuration.get(self.id)?.address;
        let own = self.settings.get("member.address")?;
        (!address.is_empty() && address != own.trim_matches('"')).then(|| Problem {
            kind: ProblemKind::OutdatedAddress,
            text: format!("its file disagrees with the cluster: its address is {address:?}, not {own}"),
        })
    }
}

/// An alarm that is raised.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlarmReport {
    /// etcd's name for the alarm.
    pub name: String,
    /// The member that the alarm is about, or `None` for an alarm about the whole cluster.
    ///
    /// An alarm about the whole cluster makes the cluster refuse writes.
    pub member: Option<NodeId>,
}

impl AlarmReport {
    /// The name of the alarm for a store that has reached its quota.
    pub const NO_SPACE: &str = "NOSPACE";
    /// The name of the alarm for data that differs from the data of other nodes.
    pub const CORRUPT: &str = "CORRUPT";
}

/// The recent requests at a node. Each list has the highest numbers first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ActivityReport {
    /// Prefixes of keys, with their requests per minute.
    pub prefixes: Vec<(String, u64)>,
    /// Clients, with their requests per minute.
    pub clients: Vec<(String, u64)>,
    /// The slowest requests, with the microseconds that they took.
    pub slowest: Vec<(String, u64)>,
}
