//! [`Meter`]: measures what a load costs the nodes, using their own counters.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consensusctl_client::{ControlClient, Error};
use consensusctl_cluster::Access;
use consensusctl_telemetry::Totals;
use procfs_core::FromRead;
use procfs_core::process::{Io, Stat, Status};
use serde::Serialize;
use tokio::task::JoinSet;

/// How long a node may take to report its counters while it is under load.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads the counters of a set of nodes.
#[derive(Debug)]
pub(crate) struct Meter {
    nodes: Vec<ControlClient>,
}

/// The counters of all nodes at one time, by address. Each comes with the incarnation of the node, since a restart
/// resets them.
pub(crate) type Reading = BTreeMap<String, (u64, Totals)>;

/// The average cost of one command in messages, signatures and disk writes, summed over all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Costs {
    /// Messages sent between nodes, and to clients that use the same links.
    pub messages: f64,
    /// Bytes in the messages that the nodes sent.
    pub message_bytes: f64,
    /// Signatures made.
    pub signatures: f64,
    /// Signatures checked.
    pub verifications: f64,
    /// Syncs of the logs.
    pub fsyncs: f64,
    /// Bytes written to logs.
    pub wal_bytes: f64,
}

/// The disk writes and the memory that a node needs for each byte of values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Footprint {
    /// Bytes written to disk for each byte that is put, as the operating system counts them.
    pub disk: f64,
    /// The bytes of resident memory per stored byte, measured after the benchmark has written all keys.
    pub memory_filled: f64,
    /// The bytes of resident memory per stored byte at the end of the measurement.
    ///
    /// This includes the memory for old revisions, and memory that was used for snapshots.
    pub memory_loaded: f64,
}

impl Meter {
    /// Creates a meter for the nodes at these addresses. Must be called within a tokio runtime.
    pub(crate) fn new(addresses: &[String], access: &Access) -> Result<Self, Error> {
        let client = |address: &String| Ok(access.control_client(address)?.with_timeout(REPORT_TIMEOUT));
        Ok(Self { nodes: addresses.iter().map(client).collect::<Result<_, Error>>()? })
    }

    /// Asks the first of the measured nodes for the log index of its snapshot. Returns `None` if the request fails.
    pub(crate) async fn snapshot(&self) -> Option<u64> {
        Some(self.nodes.first()?.status(true).await.ok()?.replica.snapshot)
    }

    /// Reads the counters of all nodes in parallel. Nodes that do not report any are left out.
    pub(crate) async fn read(&self) -> Reading {
        let mut asked = JoinSet::new();
        for node in &self.nodes {
            let node = node.clone();
            asked.spawn(async move {
                let report = node.status(true).await.ok()?;
                Some((node.address().to_owned(), (report.incarnation, report.counters)))
            });
        }
        asked.join_all().await.into_iter().flatten().collect()
    }
}

/// The number of ticks per second in the CPU times that Linux reports. It does not depend on the kernel's timer
/// frequency.
const TICKS_PER_SECOND: f64 = 100.0;

/// The combined resource usage of a set of processes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    pub(crate) processor: Duration,
    /// Bytes written to disk, if the system counts them.
    pub(crate) written: Option<u64>,
    /// The processes' total resident memory, in bytes.
    pub(crate) resident: u64,
}

/// What these processes have used so far. `None` if there are none, or the system does not say.
pub(crate) fn usage(processes: &BTreeSet<u32>) -> Option<Usage> {
    fn sum<T: FromRead>(processes: &BTreeSet<u32>, file: &str, field: fn(T) -> Option<u64>) -> Option<u64> {
        processes.iter().map(|pid| field(T::from_file(format!("/proc/{pid}/{file}")).ok()?)).sum()
    }
    let ticks = sum(processes, "stat", |stat: Stat| Some(stat.utime + stat.stime))?;
    (!processes.is_empty()).then_some(Usage {
        processor: Duration::from_secs_f64(ticks as f64 / TICKS_PER_SECOND),
        written: sum(processes, "io", |io: Io| Some(io.write_bytes)),
        resident: sum(processes, "status", |status: Status| status.vmrss)? << 10,
    })
}

/// The average cost of a command, given that `commands` commands were executed between two readings of the counters.
/// `None` if it is unknown, for example because a node stopped or started in between.
pub(crate) fn costs(before: &Reading, after: &Reading, commands: u64) -> Option<Costs> {
    let incarnations = |reading: &Reading| {
        reading.iter().map(|(address, (incarnation, _))| (address.clone(), *incarnation)).collect::<Vec<_>>()
    };
    if commands == 0 || before.is_empty() || incarnations(before) != incarnations(after) {
        return None;
    }
    let each = |counter: fn(&Totals) -> u64| {
        let sum = |reading: &Reading| reading.values().map(|(_, counters)| counter(counters)).sum::<u64>();
        sum(after).saturating_sub(sum(before)) as f64 / commands as f64
    };
    Some(Costs {
        messages: each(|counters| counters.links.messages_sent),
        message_bytes: each(|counters| counters.links.bytes_sent),
        signatures: each(|counters| counters.signatures),
        verifications: each(|counters| counters.verifications),
        fsyncs: each(|counters| counters.fsyncs),
        wal_bytes: each(|counters| counters.wal_bytes),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(incarnation: u64, fsyncs: [u64; 2], signatures: u64) -> Reading {
        let counters = |fsyncs| Totals { fsyncs, signatures, ..Totals::default() };
        let [one, two] = fsyncs.map(counters);
        [("a:1".to_owned(), (1, one)), ("a:2".to_owned(), (incarnation, two))].into()
    }

    #[test]
    fn the_cost_of_a_command_is_the_sum_over_all_nodes() {
        let costs = costs(&reading(1, [10, 20], 5), &reading(1, [14, 26], 5), 5).unwrap();
        assert_eq!(costs, Costs { fsyncs: 2.0, ..Costs::default() });
    }

    #[test]
    fn there_are_no_costs_if_they_cannot_be_known() {
        let before = reading(1, [10, 20], 5);
        let after = reading(1, [14, 26], 5);
        assert_eq!(costs(&before, &after, 0), None, "no command was answered");
        assert_eq!(costs(&before, &reading(2, [14, 0], 5), 5), None, "a node was restarted");
        assert_eq!(costs(&Reading::new(), &Reading::new(), 5), None, "no node reports counters");
        let mut fewer = after;
        fewer.pop_last();
        assert_eq!(costs(&before, &fewer, 5), None, "a node is gone");
    }
}
