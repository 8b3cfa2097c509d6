//! How much memory this process may use, and in which pages.

use std::path::Path;

use procfs_core::{FromRead as _, Meminfo};

/// The memory of the machine, or the lowest limit of this process's cgroup and those above it, in bytes. `None` if the
/// system does not say.
pub fn usable_memory() -> Option<u64> {
    let machine = Meminfo::from_file("/proc/meminfo").map(|memory| memory.mem_total);
    let cgroups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    machine.into_iter().chain(cgroup_limit(&cgroups, Path::new("/sys/fs/cgroup"))).min()
}

/// Disables transparent huge pages for this process and its future children.
///
/// Huge pages help at startup, because they speed up loading a large store. They hurt latency afterwards, because the
/// first request to touch a new huge page must wait until the whole page is zeroed.
pub(crate) fn stop_using_huge_pages() {
    // If this fails, only latency suffers.
    #[cfg(target_os = "linux")]
    let _ = nix::sys::prctl::set_thp_disable(true);
}

/// The lowest memory limit of a process's cgroups and their ancestors, in bytes. `cgroups` has a line
/// `ID:CONTROLLERS:PATH` for each hierarchy; version 2 names no controllers.
fn cgroup_limit(cgroups: &str, root: &Path) -> Option<u64> {
    let limit = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let (root, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => return None,
        };
        let read = |group| std::fs::read_to_string(root.join(group).join(file)).ok()?.trim().parse().ok();
        Path::new(path.trim_start_matches('/')).ancestors().filter_map(read).min()
    };
    cgroups.lines().filter_map(limit).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_the_own_cgroup_and_those_above_it_counts() {
        let root = tempfile::tempdir().unwrap();
        let files = [
            ("a/memory.max", "900\n"),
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
            limits.map(|it| cgroup_limit(it, root.path())),
            [None, Some(900), Some(700), Some(500), None]
        );
    }
}
