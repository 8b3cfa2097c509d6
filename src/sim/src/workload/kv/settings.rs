//! [`WorkloadSettings`]: the features and sizes of a run. Each limit is small in some runs, so that they reach it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::NodeId;
use consensusctl_core::simulation::Rng;
use consensusctl_kv::{Expiry, Generator, HistoryLimits, StoreConfig, StoreLimits, WatchLimits};
use consensusctl_scenario::{ClientKind, Scenario};

use super::requests::BULK_KEYS;

/// How many watches a client has.
pub(super) const WATCHES_PER_CLIENT: usize = 4;

/// How much more memory each member has than the member before it, in bytes. So the default quotas of members differ.
const MEMORY_STEP: u64 = 8000;

/// A size of memory in bytes whose default quota no run reaches. The quota is still so small that members vote at once.
const AMPLE_MEMORY: u64 = 1 << 30;

/// The size of a large value, in bytes. A transaction with one such value fits into the 4 KiB that simulated nodes
/// allow for a request. On the narrowest uplink, the copies for two peers take half a second.
pub(super) const LARGE_VALUE_BYTES: usize = 2500;

/// How often the clients of a scenario about performance send each kind of request, as weights. None of these requests
/// is invalid, so each failure is the cluster's.
#[derive(Clone, Copy, Debug)]
pub(super) struct SteadyMix {
    pub(super) puts: u32,
    pub(super) reads: u32,
    pub(super) swaps: u32,
}

#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct WorkloadSettings {
    pub(super) store: StoreConfig,
    pub(super) watches: WatchLimits,
    /// The size in bytes of a node's buffer of watch events. A gateway buffers the same amount per replica.
    pub(super) buffer_bytes: usize,
    pub(super) max_expiry_votes: usize,
    /// The factor by which the minimum of leases exceeds the protocol's grace period, as if the timeouts were longer.
    /// With the default timeouts, the store grants no lease that is shorter than the grace period.
    pub(super) grace_factor: u32,
    pub(super) keys: Arc<[Bytes]>,
    /// The only requests of the clients; `None` if the clients send requests of every kind.
    pub(super) steady_mix: Option<SteadyMix>,
    /// Whether a program at each node keeps leases alive.
    pub(super) has_leases: bool,
    /// Whether simulated clients attach keys to leases and take locks.
    pub(super) has_locks: bool,
    /// Whether the first client enables auth, and keeps changing the permissions of the others.
    pub(super) has_users: bool,
    /// Whether the first client raises alarms.
    pub(super) has_alarms: bool,
    /// Whether the clients of a user share a session, as the callers of a gateway do.
    pub(super) shares_sessions: bool,
    /// Whether the clients begin their calls at the same moments, so that slots have several commands.
    pub(super) is_bursty: bool,
    /// Whether all clients begin with puts of the same key, so that the key has a long history before any compaction.
    pub(super) has_hot_key: bool,
    pub(super) usual: StoreLimits,
    /// The member, if any, that is deliberately misconfigured to keep no history and to allow no data.
    pub(super) misconfigured: Option<NodeId>,
    /// Whether the operator changes the limits when the faults end: each member gets more memory, and the
    /// misconfigured member gets the usual limits.
    corrects_limits: bool,
    /// Whether the members at times find their disks nearly full.
    pub(super) has_small_disks: bool,
}

impl WorkloadSettings {
    pub(super) fn draw(rng: &mut Rng, nodes: usize) -> Self {
        let numbered = |count: usize| (0..count).map(|number| Bytes::from(format!("k{number:04}"))).collect();
        let keys: Vec<Bytes> = match rng.weighted(&[25, 25, 25, 12, 10, 3]) {
            Some(0) => Vec::new(),
            Some(1) => numbered(6),
            Some(2) => numbered(30),
            Some(3) => numbered(400),
            Some(4) => Generator::colliding_keys(),
            _ => numbered(3000),
        };
        let store = StoreConfig::default();
        let watches = WatchLimits::default();
        // A write that cannot be undone must fit, also one of many keys.
        let small_result = if keys.len() > BULK_KEYS { 4 << 10 } else { 1 << 10 };
        let history = HistoryLimits {
            revisions: rng.chance(250).then(|| *rng.pick(&[100, 400])),
            time: rng.chance(150).then(|| Duration::from_secs(*rng.pick(&[3, 15]))),
        };
        let small_quota = 100_000 + 300 * keys.len() as u64;
        let unconfigured = StoreLimits { history, ..StoreLimits::default() };
        Self {
            store: StoreConfig {
                max_sessions: *rng.pick(&[2, 4, store.max_sessions, store.max_sessions]),
                session_window: *rng.pick(&[2, 4, store.session_window]),
                session_reply_bytes: *rng.pick(&[200, store.session_reply_bytes]),
                max_leases: *rng.pick(&[6, store.max_leases, store.max_leases]),
                max_result_bytes: *rng.pick(&[small_result, 4 << 10, store.max_result_bytes]),
                max_scans: *rng.pick(&[3, store.max_scans, store.max_scans]),
                max_examined: *rng.pick(&[2, store.max_examined, store.max_examined]),
                max_reported_changes: *rng.pick(&[1, 20, store.max_reported_changes]),
                // A compaction visits 4096 buckets: at once, or in dozens of steps.
                compaction_step: *rng.pick(&[150, 1000, store.compaction_step]),
                background_step: *rng.pick(&[4, 20, store.background_step]),
                ..store
            },
            watches: {
                let response_bytes = *rng.pick(&[1 << 10, watches.response_bytes]);
                WatchLimits {
                    response_bytes,
                    max_revision_bytes: response_bytes,
                    fragment_bytes: *rng.pick(&[600, watches.fragment_bytes]),
                    max_queued: *rng.pick(&[2, 20, watches.max_queued]),
                    max_compared: *rng.pick(&[4, watches.max_compared]),
                    max_watches: *rng.pick(&[WATCHES_PER_CLIENT, watches.max_watches]),
                }
            },
            buffer_bytes: *rng.pick(&[1 << 10, 16 << 10, 8 << 20]),
            max_expiry_votes: *rng.pick(&[1, Expiry::MAX_VOTES]),
            grace_factor: *rng.pick(&[1, 1, 2]),
            steady_mix: None,
            has_leases: true,
            has_locks: rng.chance(400),
            has_users: rng.chance(350),
            has_alarms: rng.chance(150),
            shares_sessions: rng.chance(400),
            is_bursty: rng.chance(400),
            has_hot_key: false,
            usual: match rng.below(12) {
                0 => StoreLimits { quota: Some(small_quota), ..unconfigured },
                1 | 2 => StoreLimits { memory: 8 * small_quota, ..unconfigured },
                3..6 => StoreLimits { memory: AMPLE_MEMORY, ..unconfigured },
                6..8 => StoreLimits { quota: Some(u64::MAX), ..unconfigured },
                _ => unconfigured,
            },
            corrects_limits: rng.chance(500),
            has_small_disks: rng.chance(150),
            misconfigured: (nodes > 2 && rng.chance(150)).then(|| NodeId(rng.between(1, nodes as u64))),
            keys: Generator::keys_with(keys),
        }
    }

    /// Turns off the features and limits that could make the store refuse the writes and locks that `scenario` waits
    /// for.
    pub(super) fn fit(&mut self, scenario: &Scenario) {
        self.has_users = false;
        self.has_alarms = false;
        self.misconfigured = None;
        self.usual.quota = Some(u64::MAX);
        self.has_small_disks = false;
        self.grace_factor = 1;
        self.store.max_leases = StoreConfig::default().max_leases;
        self.has_locks |= scenario.may_start(ClientKind::Locks) || scenario.may_start(ClientKind::Leases);
        if scenario.is_about_performance() {
            self.make_realistic(scenario);
        }
    }

    /// Gives the store its default limits, and leaves out all load that `scenario` does not ask for.
    fn make_realistic(&mut self, scenario: &Scenario) {
        let clients = |kind| scenario.workload.clients.get(&kind).map_or(0, |count| *count as u32);
        self.steady_mix = Some(SteadyMix {
            puts: clients(ClientKind::Writes),
            reads: clients(ClientKind::Reads),
            swaps: clients(ClientKind::Transactions),
        });
        self.store = StoreConfig::default();
        self.watches = WatchLimits::default();
        self.usual = StoreLimits::default();
        self.keys = Generator::keys_with([]);
        self.has_leases = scenario.may_start(ClientKind::Leases);
        self.has_locks = scenario.may_start(ClientKind::Locks);
        self.shares_sessions = false;
        self.is_bursty = false;
    }

    /// Whether some puts have large values. This is so if the limits on results and watches leave room for such values.
    pub(super) fn has_large_values(&self) -> bool {
        self.steady_mix.is_none()
            && self.store.max_result_bytes == StoreConfig::default().max_result_bytes
            && self.buffer_bytes > LARGE_VALUE_BYTES
    }

    /// The limits in the settings of `member`. `is_calm` is whether the faults have ended.
    pub(super) fn limits_of(&self, member: NodeId, is_calm: bool) -> StoreLimits {
        let is_corrected = is_calm && self.corrects_limits;
        let memory = self.usual.memory + (member.0 + u64::from(is_corrected)) * MEMORY_STEP;
        if self.misconfigured == Some(member) && !is_corrected {
            return StoreLimits {
                is_like_etcd: false,
                history: HistoryLimits { revisions: Some(1), time: None },
                quota: Some(0),
                memory,
            };
        }
        StoreLimits { memory, ..self.usual }
    }
}
