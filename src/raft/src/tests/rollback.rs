//! A server restarts with an older copy of its disk, and nobody can tell.

use consensusctl_core::{
    CommitPoint, Configuration, Digest, DisasterRecovery as _, Epoch, Index, LostCommit, NodeId, SnapshotMeta,
};

use super::cluster::Cluster;
use crate::message::{AppendEntries, InstallSnapshot};
use crate::{Body, Entry, Payload};

/// Makes server `id` forget a committed entry, by rolling back its disk.
///
/// The entry is first committed on `id` and `holders` only. Then all of these servers crash, and the disk of `id` is
/// reset to its state before the entry.
fn with_old_copy(cluster: &mut Cluster, id: u64, holders: &[u64]) {
    let copy = cluster.records(id).len();
    for other in (1..=5).filter(|other| *other != id && !holders.contains(other)) {
        cluster.isolate(other);
    }
    cluster.propose(1, "acknowledged");
    cluster.settle();
    assert_eq!(cluster.commit(1), 2, "a quorum has it");
    cluster.crash(id);
    cluster.truncate_disk(id, copy);
    cluster.heal();
    for holder in holders {
        cluster.crash(*holder);
    }
}

#[test]
#[should_panic(expected = "two entries committed at 2")]
fn an_old_copy_that_nobody_notices_can_lose_an_entry() {
    let mut cluster = Cluster::led(5);
    with_old_copy(&mut cluster, 3, &[1, 2]);
    cluster.restart(3);
    cluster.advance(20_000);
}

#[test]
fn a_server_reports_a_leader_that_lacks_what_was_committed() {
    for restarts in [false, true] {
        let mut cluster = Cluster::led(3);
        cluster.propose(1, "acknowledged");
        cluster.settle();
        if restarts {
            let committed = cluster.raft(2).commit_point().unwrap();
            cluster.restart(2);
            cluster.raft_mut(2).remember(committed);
        }
        let old = cluster.raft(1).term();
        let new = cluster.raft(1).term().next();
        let mut append = |entries| {
            let prev_index = Index(1);
            let commit = Index(1);
            let append = AppendEntries { prev_index, prev_term: old, commit, round: 0, reply: true, entries };
            cluster.inject(3, 2, new.0, Body::AppendEntries(append));
            cluster.node(2).status().lost
        };
        assert_eq!(append(Vec::new()), None);
        let lost = append(vec![Entry { index: Index(2), term: new, payload: Payload::Noop }]);
        assert_eq!(lost, Some(LostCommit { index: 2, is_executed: true }));

        let configuration = Configuration::without_addresses((1..=3).map(NodeId));
        let meta =
            SnapshotMeta { index: Index(9), epoch: new, configuration, digest: Digest::default(), pieces: 1 };
        let piece = InstallSnapshot { meta, number: 0, data: bytes::Bytes::from_static(b"p") };
        cluster.inject(3, 2, new.0, Body::InstallSnapshot(piece));
        assert!(cluster.raft(2).server.snapshots.receiving.is_none(), "a snapshot would erase the entry");
        assert_eq!(cluster.terms(2), [old.0; 2], "it keeps the entry");
    }
}

#[test]
fn a_loss_is_reported_exactly_if_no_log_can_hold_both_entries() {
    // The server has executed entry 1@1, and remembers that 5@2 was committed.
    for (index, term, is_executed) in [
        (4, 2, None),
        (5, 2, None),
        (6, 2, None),
        (4, 3, Some(false)),
        (5, 1, Some(false)),
        (6, 1, Some(false)),
        (1, 3, Some(true)),
    ] {
        let mut cluster = Cluster::led(3);
        cluster.raft_mut(2).remember(CommitPoint { epoch: Epoch(2), index: Index(5) });
        let heartbeat = AppendEntries {
            prev_index: Index(index),
            prev_term: Epoch(term),
            commit: Index(0),
            round: 0,
            reply: true,
            entries: Vec::new(),
        };
        (0..2).for_each(|_| cluster.inject(3, 2, 3, Body::AppendEntries(heartbeat.clone())));
        let status = cluster.node(2).status();
        assert_eq!(status.lost.map(|lost| lost.is_executed), is_executed, "{index}@{term}");
        assert_eq!(status.abstains, is_executed == Some(true));
        assert_eq!(status.why.concat().contains("acknowledged writes were lost"), status.abstains);
    }
}
