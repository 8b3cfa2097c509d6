//! Counters of what a node has done since it started.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use consensusctl_core::{Keys, NodeId, Time};
use consensusctl_telemetry::{DiskReport, Histogram, Latency, LinkCounters, LongCommand, Recent, Totals};
use consensusctl_wal as wal;

/// The counters of a node, shared by the node's tasks and threads. Each counter has only one writer.
#[derive(Debug, Default)]
pub(crate) struct NodeCounters {
    /// The node's signing keys, which count the signature operations that they perform.
    keys: Keys,
    pub(crate) fsyncs: AtomicU64,
    pub(crate) wal_batches: AtomicU64,
    pub(crate) wal_records: AtomicU64,
    pub(crate) wal_bytes: AtomicU64,
    /// The sequence number of the last log record that the node has made durable since it started.
    pub(crate) durable: AtomicU64,
    /// Whether the node knew a leader at its last sample.
    pub(crate) has_leader: AtomicBool,
    /// Each request in progress has a clone.
    pub(crate) pending: Arc<()>,
    pub(crate) proposals: AtomicU64,
    pub(crate) applied_commands: AtomicU64,
    pub(crate) rejected: AtomicU64,
    leader_changes: AtomicU64,
    /// The times of the recent changes of the leader.
    leader_change_times: Mutex<Vec<Time>>,
    /// The latest long command of a client with a key, and when it ended.
    long_command: Mutex<Option<(LongCommand, Time)>>,
    pub(crate) timings: Timings,
    pub(crate) fsync_max_us: AtomicU64,
    pub(crate) fsync_last_us: AtomicU64,
    /// When the last sync ended, in microseconds of the node's clock.
    pub(crate) fsync_ended_us: AtomicU64,
    /// When the current sync began, in microseconds of the node's clock; 0 if none is running.
    pub(crate) fsync_began_us: AtomicU64,
    /// Whether there was no space for the last snapshot.
    pub(crate) snapshot_lacks_space: AtomicBool,
    /// The number of bytes written so far for the snapshot in progress.
    pub(crate) saving_bytes: AtomicU64,
    samples: Mutex<DiskSamples>,
}

#[derive(Debug, Default)]
struct DiskSamples {
    syncs: VecDeque<Duration>,
    free_bytes: Option<u64>,
}

/// Returns the space available to unprivileged users on the file system of `dir`, in bytes.
///
/// Returns 0 if the file system has run out of inodes, and `None` if it cannot be queried.
pub fn free_bytes(dir: &Path) -> Option<u64> {
    let system = nix::sys::statvfs::statvfs(dir).ok()?;
    if system.files() > 0 && system.files_available() == 0 {
        return Some(0);
    }
    // The types differ between systems.
    (u128::from(system.blocks_available()) * u128::from(system.fragment_size())).try_into().ok()
}

/// The size of the file system of `dir`, in bytes. `None` if it reports no size.
pub(crate) fn total_bytes(dir: &Path) -> Option<u64> {
    let system = nix::sys::statvfs::statvfs(dir).ok()?;
    let bytes = u128::from(system.blocks()) * u128::from(system.fragment_size());
    bytes.try_into().ok().filter(|bytes| *bytes > 0)
}

/// A node's latency histograms: for log syncs, commits, execution and whole requests.
#[derive(Debug, Default)]
pub struct Timings {
    /// The duration of each sync of the log.
    pub fsync: Histogram,
    /// The time until a command of this node's clients is committed.
    pub commit: Histogram,
    /// The time to execute everything that is committed together.
    pub apply: Histogram,
    /// The time until a request of this node's clients is answered.
    pub request: Histogram,
}

impl NodeCounters {
    pub(crate) fn new(keys: Keys) -> Self {
        Self { keys, ..Self::default() }
    }

    pub(crate) fn leader_changed(&self, now: Time) {
        self.leader_changes.fetch_add(1, Ordering::Relaxed);
        self.recent_leader_change_times(now).push(now);
    }

    pub(crate) fn recent_leader_changes(&self, now: Time) -> u64 {
        self.recent_leader_change_times(now).len() as u64
    }

    fn recent_leader_change_times(&self, now: Time) -> MutexGuard<'_, Vec<Time>> {
        let mut times = self.leader_change_times.lock().unwrap_or_else(PoisonError::into_inner);
        times.retain(|time| now.since(*time) < Recent::WINDOW);
        times
    }

    pub(super) fn command_took_long(&self, now: Time, origin: NodeId, took: Duration) {
        let command = LongCommand { origin, took_ms: took.as_millis() as u64 };
        *self.long_command.lock().unwrap_or_else(PoisonError::into_inner) = Some((command, now));
    }

    pub(crate) fn long_command(&self, now: Time) -> Option<LongCommand> {
        let (command, ended) = (*self.long_command.lock().unwrap_or_else(PoisonError::into_inner))?;
        (now.since(ended) < Duration::from_mins(1)).then_some(command)
    }

    pub(crate) fn sync_begins(&self, now: Time) {
        self.fsync_began_us.store(micros(now.since_origin()).max(1), Ordering::Relaxed);
    }

    pub(crate) fn sync_ended(&self, now: Time, took: Duration, wal: &wal::LogCounters) {
        self.timings.fsync.add(took);
        let took = micros(took);
        self.fsync_began_us.store(0, Ordering::Relaxed);
        self.fsync_ended_us.store(micros(now.since_origin()), Ordering::Relaxed);
        self.fsync_last_us.store(took, Ordering::Relaxed);
        self.fsync_max_us.fetch_max(took, Ordering::Relaxed);
        self.fsyncs.store(wal.syncs, Ordering::Relaxed);
        self.wal_batches.store(wal.batches, Ordering::Relaxed);
        self.wal_records.store(wal.records, Ordering::Relaxed);
        self.wal_bytes.store(wal.bytes, Ordering::Relaxed);
    }

    fn samples(&self) -> MutexGuard<'_, DiskSamples> {
        self.samples.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the disk's free space, and adds the duration of a sync to the recent samples, replacing the oldest
    /// sample.
    pub(crate) fn sample_disk(&self, took: Duration, free_bytes: Option<u64>) {
        let mut samples = self.samples();
        samples.syncs.push_front(took);
        // Otherwise, the slowest disks would take the longest to be noticed.
        if took >= Duration::from_secs(1) {
            samples.syncs.push_front(took);
        }
        samples.syncs.truncate(Latency::SAMPLES);
        samples.free_bytes = free_bytes;
    }

    pub(crate) fn disk(&self, now: Time) -> DiskReport {
        let samples = self.samples();
        let began = self.fsync_began_us.load(Ordering::Relaxed);
        DiskReport {
            fsync: Latency::of(samples.syncs.iter().copied()),
            busy_ms: if began == 0 { 0 } else { micros(now.since_origin()).saturating_sub(began) / 1000 },
            free_bytes: samples.free_bytes,
            lacks_space: self.snapshot_lacks_space.load(Ordering::Relaxed),
        }
    }

    /// Describes a slow sync that is running at `now` or ended recently.
    pub(crate) fn slow_sync(&self, now: Time) -> Option<String> {
        /// A sync that takes longer than this duration counts as slow: it outlasts the shortest election timeout.
        const SLOW_SYNC_THRESHOLD: Duration = Duration::from_millis(300);
        /// How long a slow sync is reported after it ended.
        const REPORTING_PERIOD: Duration = Duration::from_secs(10);
        let since = |us: u64| now.since_origin().saturating_sub(Duration::from_micros(us));
        let seconds = |duration: Duration| format!("{:.1} s", duration.as_secs_f64());

        let began = self.fsync_began_us.load(Ordering::Relaxed);
        if began > 0 && since(began) > SLOW_SYNC_THRESHOLD {
            return Some(format!("an fsync has been running for {}", seconds(since(began))));
        }
        let last = Duration::from_micros(self.fsync_last_us.load(Ordering::Relaxed));
        let recent = since(self.fsync_ended_us.load(Ordering::Relaxed)) < REPORTING_PERIOD;
        (last > SLOW_SYNC_THRESHOLD && recent).then(|| format!("last fsync took {}", seconds(last)))
    }

    /// A message if there is no space to save snapshots.
    pub(crate) fn missing_space(&self) -> Option<String> {
        self.snapshot_lacks_space.load(Ordering::Relaxed).then(|| {
            "there is no space for a snapshot, or it exceeds the limit for files (`ulimit -f`): writes are refused when \
             the log is full"
                .to_owned()
        })
    }

    pub(crate) fn totals(&self, links: LinkCounters) -> Totals {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let uses = self.keys.uses();
        let (answered, answered_us) = self.timings.request.total();
        Totals {
            links,
            answered,
            answered_us,
            fsyncs: get(&self.fsyncs),
            wal_batches: get(&self.wal_batches),
            wal_records: get(&self.wal_records),
            wal_bytes: get(&self.wal_bytes),
            proposals: get(&self.proposals),
            applied_commands: get(&self.applied_commands),
            rejected: get(&self.rejected),
            leader_changes: get(&self.leader_changes),
            fsync_max_us: get(&self.fsync_max_us),
            fsync_last_us: get(&self.fsync_last_us),
            signatures: uses.signatures,
            verifications: uses.verifications,
        }
    }
}

fn micros(duration: Duration) -> u64 {
    duration.as_micros() as u64
}
