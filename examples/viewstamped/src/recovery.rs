//! Recovery from the log on disk: of one replica that restarts, and of a cluster that has lost its quorum.

use consensusctl_core::{
    Configuration, Incomplete, Index, Lsn, Remains, Salvaged, SnapshotMeta, TrustedCluster, probe,
};

use crate::log::{Log, Record};
use crate::message::LogRank;
use crate::{OpNumber, View};

/// The state of a replica as rebuilt from its records on disk.
pub(crate) struct Replayed {
    pub(crate) view: View,
    pub(crate) last_normal_view: View,
    /// The commit-number on disk. It may be behind, because it is written only along with operations.
    pub(crate) commit_number: OpNumber,
    pub(crate) log: Log,
}

/// Rebuilds a replica's log and view from its records, skipping operations that the checkpoint covers. Without records,
/// the replica starts by entering view 1.
pub(crate) fn replay(
    checkpoint: Option<&SnapshotMeta>,
    records: impl Iterator<Item = (Lsn, Record)>,
) -> Replayed {
    let log = checkpoint.map_or_default(Log::after);
    let mut state =
        Replayed { view: View::ZERO.next(), last_normal_view: View::ZERO, commit_number: log.base(), log };
    for (lsn, record) in records {
        match record {
            Record::View { view, last_normal_view, op_number } => {
                state.view = view;
                state.last_normal_view = last_normal_view;
                state.log.truncate(op_number);
            }
            Record::Op { op_number, previous, commit_number, op } => {
                state.log.truncate(op_number.prev());
                // Invariant 2: if it follows another operation, a checkpoint of another replica has replaced it.
                if state.log.view_at(op_number.prev()) == Some(previous) {
                    state.log.push(op, lsn);
                } else {
                    probe!(Rare, "a checkpoint has replaced a log on disk", if op_number > state.log.base());
                }
                state.commit_number = state.commit_number.max(commit_number);
            }
        }
    }
    state
}

/// Recovers the operations from the disks of a stopped cluster, for `cluster recover`. As in a view change, the most
/// recent log among a quorum contains all committed operations.
pub(crate) fn salvage(cluster: &TrustedCluster, disks: Vec<Remains<Record>>) -> Vec<Salvaged> {
    let intact: Vec<_> = disks.iter().filter(|disk| disk.intact.is_some()).map(|disk| disk.id).collect();
    let tally =
        Configuration::without_addresses(cluster.members.iter().copied()).tally(|id| intact.contains(&id));
    let states: Vec<_> = disks
        .into_iter()
        .map(|disk| {
            let state = replay(disk.snapshot.as_ref(), disk.records.into_iter());
            let rank = LogRank { last_normal_view: state.last_normal_view, op_number: state.log.op_number() };
            (disk.intact.map(|_| rank), state)
        })
        .collect();
    let best = states.iter().filter_map(|(rank, _)| *rank).max();
    let salvaged = |(rank, Replayed { log, commit_number, .. })| {
        let incomplete = if tally.is_quorum() {
            (rank != best).then_some(Incomplete::After(commit_number))
        } else {
            Some(Incomplete::NoQuorum(tally))
        };
        let slots = (log.base().0 + 1..).map_while(|number| log.slot(Index(number))).collect();
        Salvaged { slots, committed: commit_number, incomplete }
    };
    states.into_iter().map(salvaged).collect()
}
