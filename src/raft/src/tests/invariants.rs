//! A server's self-checks: each invariant stops a server whose state a bug has damaged.

use std::panic::{AssertUnwindSafe, catch_unwind};

use consensusctl_core::{DataId, Epoch, Index, Lsn, NodeId};

use super::cluster::Cluster;
use crate::server::Out;
use crate::server::invariants::Before;
use crate::{
    AppendEntriesResponse, AppendOutcome, Body, Entry, InstallOutcome, InstallSnapshotResponse, Payload, Raft,
};

type Bug = fn(&mut Raft, &mut Out);

/// Returns the text with which the self-checks stop `raft` after `bug`. The text is empty if the checks pass.
pub(super) fn complaint(raft: &mut Raft, bug: Bug) -> String {
    let mut out = Out::default();
    let before = Before::new(&raft.server, &out);
    bug(raft, &mut out);
    let checks = AssertUnwindSafe(|| {
        raft.assert_invariants(&before, &out);
        raft.assert_log_invariants();
    });
    let Err(panic) = catch_unwind(checks) else { return String::new() };
    let literal = panic.downcast_ref::<&str>().map(ToString::to_string);
    literal.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap()
}

fn send_at_once(raft: &Raft, body: Body, out: &mut Out) {
    raft.server.send(NodeId(2), body, Lsn::ZERO, out);
}

fn commit_with(raft: &mut Raft, followers: &[u64], index: Index) {
    for id in followers {
        raft.leading().unwrap().leader.peers.get_mut(&NodeId(*id)).unwrap().match_index = index;
    }
    raft.server.commit_index = index;
}

#[test]
fn each_broken_invariant_stops_the_server() {
    let bugs: &[(&str, Bug)] = &[
        ("is sent before term and vote", |raft, out| {
            send_at_once(raft, Body::TimeoutNow, out);
            raft.server.write_hard_state(out);
        }),
        ("is sent before the entries are durable", |raft, out| {
            let outcome = AppendOutcome::Matched(Index(2));
            let response = AppendEntriesResponse { round: 0, data: DataId::BOOTSTRAP, outcome };
            send_at_once(raft, Body::AppendEntriesResponse(response), out);
        }),
        ("is sent before the entries are durable", |raft, out| {
            let response = InstallSnapshotResponse { index: Index(2), outcome: InstallOutcome::Done };
            send_at_once(raft, Body::InstallSnapshotResponse(response), out);
        }),
        ("entry 2 is committed, but only durable on", |raft, _| commit_with(raft, &[2], Index(2))),
        ("term and vote change", |raft, _| raft.server.term = Epoch(0)),
        ("term and vote change", |raft, _| raft.server.election.voted_for = Some(NodeId(2))),
        ("the newest record has both term and vote", |raft, _| raft.server.term = Epoch(2)),
        ("durable up to entry 2, but its record is not", |raft, _| raft.server.log.on_durable(Lsn(9))),
        ("up to the start of its term", |raft, _| raft.leading().unwrap().leader.term_start = Index(3)),
        ("committed entries are in the log", |raft, _| commit_with(raft, &[2, 3], Index(3))),
        ("the commit index never goes back", |raft, _| raft.server.commit_index = Index(0)),
        ("begins after 1, but the snapshot ends at 0", |raft, _| raft.server.log.compact_to(Index(1))),
        ("the disk may drop records", |raft, out| out.retain_from = raft.server.log.first_lsn()),
        ("no entry is from a later term", |raft, out| {
            raft.server.append_to_log(Entry { index: Index(3), term: Epoch(2), payload: Payload::Noop }, out);
        }),
        ("considers itself the leader", |raft, _| raft.server.election.leader = None),
        ("terms never decrease", |raft, _| raft.server.log.set_base_term(Epoch(2))),
    ];
    for (expected, bug) in bugs {
        // Entry 1 is committed. Entry 2 is on no disk.
        let mut cluster = Cluster::led(3);
        cluster.node_mut(1).disk_on = false;
        cluster.propose(1, "a");
        let complaint = complaint(cluster.raft_mut(1), *bug);
        assert!(complaint.contains(expected), "{expected}: {complaint:?}");
    }
}
