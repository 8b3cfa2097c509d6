//! [`CatchUpEstimator`]: the progress of new members, and the time remaining.

use std::collections::BTreeMap;

use consensusctl_core::text::counted;
use consensusctl_core::{NodeId, Receiving};
use indicatif::HumanBytes;
use tokio::time::Instant;

use crate::ObservedNode;

/// Estimates how long lagging nodes need to catch up, first with a snapshot and then with log entries.
#[derive(Debug, Default)]
pub(crate) struct CatchUpEstimator {
    /// The first progress sample of each lagging node: the number of missing snapshot pieces or log entries, and the
    /// time of the sample.
    ///
    /// The key is the node's id and the index of the snapshot that it is receiving, if any.
    first: BTreeMap<(NodeId, Option<u64>), (u64, Instant)>,
}

impl CatchUpEstimator {
    /// Describes how far `node` is behind and how long it will take to catch up at its rate so far.
    ///
    /// Returns `None` if the node is not known to be behind.
    pub(crate) fn of(&mut self, node: &ObservedNode) -> Option<String> {
        let behind = node.behind.filter(|behind| *behind > 0)?;
        Some(self.describe(node.id, behind, node.replica()?.receiving, Instant::now()))
    }

    fn describe(&mut self, id: NodeId, behind: u64, snapshot: Option<Receiving>, now: Instant) -> String {
        let mut parts = vec![format!("{} behind", counted(behind, "entry", "entries"))];
        let mut missing = behind;
        if let Some(Receiving { bytes, pieces, total, .. }) = snapshot {
            missing = total.saturating_sub(pieces).into();
            let percent = 100 * u64::from(pieces) / u64::from(total.max(1));
            parts.push(format!("has {} of a snapshot ({percent} %)", HumanBytes(bytes)));
        }
        let (first, since) = *self.first.entry((id, snapshot.map(|it| it.index))).or_insert((missing, now));
        if missing < first {
            let left = (now - since).as_secs_f64() * missing as f64 / (first - missing) as f64;
            parts.push(format!("about {left:.0} s left"));
        }
        parts.join(", ")
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_snapshot_and_the_entries_after_it_are_timed_separately() {
        let mut catch_up = CatchUpEstimator::default();
        let start = Instant::now();
        let mut at = |seconds, behind, pieces: Option<u32>| {
            let snapshot = pieces.map(|pieces| Receiving {
                index: 9,
                bytes: u64::from(pieces) << 20,
                pieces,
                total: 50,
            });
            catch_up.describe(NodeId(4), behind, snapshot, start + Duration::from_secs(seconds))
        };
        assert_eq!(at(0, 900, Some(10)), "900 entries behind, has 10.00 MiB of a snapshot (20 %)");
        assert_eq!(
            at(2, 950, Some(20)),
            "950 entries behind, has 20.00 MiB of a snapshot (40 %), about 6 s left"
        );
        assert_eq!(at(8, 100, None), "100 entries behind");
        assert_eq!(at(9, 50, None), "50 entries behind, about 1 s left");
    }
}
