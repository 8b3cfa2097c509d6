//! The memory budget of this process, and the sizes of the [`Limit`]s that follow from it.
//!
//! The budget is the [usable memory](usable_memory). The store's default quota takes an eighth of it, and the number of
//! leases follows from the quota. Calls take another part, from which the numbers of streams follow.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, Mutex, PoisonError};

use consensusctl_net::log_throttle::RepeatedWarning;
use consensusctl_telemetry::{Limit, LimitRow, Usage};
use nix::unistd::{SysconfVar, sysconf};
use procfs_core::process::StatM;
use procfs_core::{FromRead as _, Meminfo};
use tokio::time::Instant;

/// The budget of a process whose system does not say how much memory it has, in bytes.
const ASSUMED_MEMORY: u64 = 2 << 30;

/// The lowest limit for the memory of calls, in bytes: room for the largest gRPC request.
pub const MIN_CALL_MEMORY: u64 = 16 << 20;

/// Calls get a quarter of the budget, up to this many bytes. They get more only if a sixteenth of the budget is more.
const AMPLE_CALL_MEMORY: u64 = 1 << 30;

/// The memory that each connection is granted for its buffers, in bytes. These buffers are not counted one by one.
const MEMORY_PER_CONNECTION: u64 = 128 << 10;

/// The part of the budget that allows no connections, in bytes. Even a small node needs that much for its store, its
/// protocol's buffers and its calls.
const BASE_MEMORY: u64 = 80 << 20;

/// The memory for calls that allows one stream of each kind, in bytes. A typical client has two streams, of watches and of
/// keep-alives, which take 15 KiB each.
const MEMORY_PER_STREAM: usize = 40 << 10;

/// The budget that allows the hashing of one password, which takes 19 MiB, in bytes.
const MEMORY_PER_LOGIN: u64 = 128 << 20;

/// The memory for calls that allows a gateway one read of past changes, in bytes. Such a read buffers a few responses from
/// every replica.
const MEMORY_PER_PAST_READ: usize = 16 << 20;

/// The memory for calls that allows one download of a snapshot, in bytes. A download keeps an old state and a few pieces.
const MEMORY_PER_SNAPSHOT: usize = 32 << 20;

/// How many times fewer streams are allowed of methods that no fleet of clients uses, such as reflection.
const RARE_STREAM_DIVISOR: usize = 6;

static BUDGET: LazyLock<Option<u64>> = LazyLock::new(usable_memory);

static CGROUP: LazyLock<Option<MemoryCgroup>> = LazyLock::new(|| {
    let cgroups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    MemoryCgroup::tightest(&cgroups, Path::new("/sys/fs/cgroup"))
});

/// The memory that this process may use, in bytes.
pub fn memory_budget() -> u64 {
    BUDGET.unwrap_or(ASSUMED_MEMORY)
}

/// How much of a `budget` calls and their messages may take unless a setting says otherwise, in bytes.
pub(super) fn default_call_memory(budget: u64) -> usize {
    let share = (budget / 4).clamp(MIN_CALL_MEMORY, AMPLE_CALL_MEMORY).max(budget / 16);
    usize::try_from(share).unwrap_or(usize::MAX)
}

/// How many connections fit into a `budget`.
pub(super) fn max_connections(budget: u64) -> u64 {
    budget.saturating_sub(BASE_MEMORY).max(budget / 4) / MEMORY_PER_CONNECTION
}

/// How many passwords or tokens a server may check at a time: at most two, because each password also takes a processor.
pub(super) fn max_logins(budget: u64) -> usize {
    (budget / MEMORY_PER_LOGIN).clamp(1, 2) as usize
}

/// How many reads of past changes a gateway may make at a time. Each occupies a stream on every replica.
pub(crate) fn max_past_reads(call_memory: usize) -> usize {
    (call_memory / MEMORY_PER_PAST_READ).clamp(1, 16)
}

/// How many snapshots a server may send at a time: at least two, so that a single backup is not near the limit.
pub(super) fn max_snapshots(call_memory: usize) -> usize {
    (call_memory / MEMORY_PER_SNAPSHOT).clamp(2, 4)
}

/// How many streams of watches, of keep-alives and of observers a server may have, each.
pub(super) fn max_streams(call_memory: usize) -> usize {
    call_memory / MEMORY_PER_STREAM
}

/// How many streams of each other method a server may have.
pub(super) fn max_other_streams(call_memory: usize) -> usize {
    max_streams(call_memory) / RARE_STREAM_DIVISOR
}

/// How much of the budget is in use: by this process, or by all processes in the cgroup that sets the budget. Code and
/// cached files do not count, because the system can drop them.
pub(super) fn memory_usage() -> Usage {
    let page_bytes = sysconf(SysconfVar::PAGE_SIZE).ok().flatten().unwrap_or(0) as u64;
    let pages =
        StatM::from_file("/proc/self/statm").map_or(0, |pages| pages.resident.saturating_sub(pages.shared));
    let cgroup = CGROUP.as_ref().filter(|cgroup| cgroup.limit == memory_budget());
    let shared_use = cgroup.and_then(MemoryCgroup::used).unwrap_or_default();
    Usage { used: shared_use.max(pages * page_bytes), capacity: memory_budget() }
}

/// Logs that `limit` has cost a client something. Repetitions share a line.
pub(crate) fn log_reached(limit: Limit, capacity: u64) {
    static WARNINGS: Mutex<BTreeMap<Limit, RepeatedWarning>> = Mutex::new(BTreeMap::new());
    let mut warnings = WARNINGS.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(times) = warnings.entry(limit).or_default().record(Instant::now()) {
        let LimitRow { consequence, remedy, .. } = limit.row();
        tracing::warn!(times, "the limit of {} is reached: {consequence} ({remedy})", limit.amount(capacity));
    }
}

/// The memory of the machine, or the lowest limit of this process's cgroup and those above it, in bytes. `None` if the
/// system does not say.
pub fn usable_memory() -> Option<u64> {
    let machine = Meminfo::from_file("/proc/meminfo").map(|memory| memory.mem_total);
    machine.into_iter().chain(CGROUP.as_ref().map(|cgroup| cgroup.limit)).min()
}

/// A cgroup that limits the memory of its processes.
#[derive(Debug)]
struct MemoryCgroup {
    dir: PathBuf,
    /// The limit in bytes.
    limit: u64,
    /// The entry of `memory.stat` that counts the memory which no file backs.
    anonymous_entry: &'static str,
}

impl MemoryCgroup {
    /// The one with the lowest limit among a process's cgroups and their ancestors. `cgroups` has a line
    /// `ID:CONTROLLERS:PATH` for each hierarchy; version 2 names no controllers.
    fn tightest(cgroups: &str, root: &Path) -> Option<Self> {
        let of_hierarchy = |line: &str| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            let (root, file, anonymous_entry) = match controllers {
                "" => (root.to_owned(), "memory.max", "anon"),
                "memory" => (root.join("memory"), "memory.limit_in_bytes", "total_rss"),
                _ => return None,
            };
            let read = |group| {
                let dir = root.join(group);
                let limit = std::fs::read_to_string(dir.join(file)).ok()?.trim().parse().ok()?;
                Some(Self { dir, limit, anonymous_entry })
            };
            Path::new(path.trim_start_matches('/')).ancestors().filter_map(read).min_by_key(|it| it.limit)
        };
        cgroups.lines().filter_map(of_hierarchy).min_by_key(|it| it.limit)
    }

    /// The bytes that the cgroup's processes use, apart from cached files.
    fn used(&self) -> Option<u64> {
        let statistics = std::fs::read_to_string(self.dir.join("memory.stat")).ok()?;
        let mut entries = statistics.lines().filter_map(|line| line.split_once(' '));
        entries.find(|(name, _)| *name == self.anonymous_entry)?.1.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eight_gibibytes_serve_twenty_thousand_watch_streams_without_a_warning() {
        let capacity = max_streams(default_call_memory(8 << 30)) as u64;
        assert!(!Usage { used: 20_000, capacity }.is_near_limit());
    }

    #[test]
    fn a_single_backup_causes_no_warning() {
        let capacity = max_snapshots(MIN_CALL_MEMORY as usize) as u64;
        assert!(!Usage { used: 1, capacity }.is_near_limit());
    }

    #[test]
    fn a_small_server_hashes_one_password_at_a_time() {
        assert_eq!([32, 128, 256, 8192].map(|mib| max_logins(mib << 20)), [1, 1, 2, 2]);
    }

    #[test]
    fn more_memory_never_leaves_less_for_calls() {
        let shares = [32, 128, 1024, 4096, 8192, 65_536].map(|mib| default_call_memory(mib << 20) >> 20);
        assert_eq!(shares, [16, 32, 256, 1024, 1024, 4096]);
    }

    #[test]
    fn the_lowest_limit_of_the_own_cgroup_and_those_above_it_counts() {
        let root = tempfile::tempdir().unwrap();
        let files = [
            ("a/memory.max", "900\n"),
            ("a/memory.stat", "anon_thp 2\nanon 800\nfile 50\n"),
            ("a/b/memory.max", "max\n"),
            ("a/b/c/memory.max", "700\n"),
            ("memory/memory.limit_in_bytes", "500\n"),
        ];
        for (file, limit) in files {
            std::fs::create_dir_all(root.path().join(file).parent().unwrap()).unwrap();
            std::fs::write(root.path().join(file), limit).unwrap();
        }
        let limits = ["0::/", "0::/a/b", "0::/a/b/c", "5:cpu:/a\n4:memory:/elsewhere", ""];
        assert_eq!(
            limits.map(|it| MemoryCgroup::tightest(it, root.path()).map(|cgroup| cgroup.limit)),
            [None, Some(900), Some(700), Some(500), None]
        );
        assert_eq!(MemoryCgroup::tightest("0::/a/b", root.path()).unwrap().used(), Some(800));
    }
}
