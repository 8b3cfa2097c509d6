//! Replicas detect contradictions, keep the evidence, and send it to each other.

use consensusctl_core::{Conviction, Digest, NodeId};

use super::cluster::{Cluster, sequence as at, view};
use crate::evidence::MAX_PIECES_PER_KIND;
use crate::message::{Batch, Checkpoint, Commit, Message, PrePrepare, Sequence, Signed, Stable, View};
use crate::state::record::Record;
use crate::testing::Signers;

const A: Digest = Digest([1; 32]);
const B: Digest = Digest([2; 32]);
const BYZANTINE: u64 = 4;

fn commit(
    signers: &Signers,
    replica: u64,
    (view, sequence): (View, Sequence),
    digest: Digest,
) -> Signed<Commit> {
    signers.signer(replica).sign(Commit { view, sequence, digest, replica: NodeId(replica) })
}

fn convicted(cluster: &Cluster, id: u64) -> Vec<Conviction> {
    cluster.status(id).convicted
}

fn inject_votes(cluster: &mut Cluster, to: u64, number: u64) {
    for digest in [A, B] {
        let vote = cluster.signers.prepare(BYZANTINE, view(0), at(number), digest);
        cluster.inject(BYZANTINE, to, Message::Prepare(vote));
    }
    cluster.settle();
}

#[test]
fn evidence_reaches_all_other_replicas_and_survives_restarts() {
    let mut cluster = Cluster::new(4);
    inject_votes(&mut cluster, 2, 3);
    let wanted = Conviction {
        id: NodeId(BYZANTINE),
        pieces: 1,
        newest: "two PREPAREs for view 0, sequence 3".to_owned(),
    };
    for id in 1..=3 {
        assert_eq!(convicted(&cluster, id), std::slice::from_ref(&wanted), "n{id}");
        cluster.restart(id);
        assert_eq!(convicted(&cluster, id), std::slice::from_ref(&wanted), "n{id} after a restart");
    }
    assert_eq!(convicted(&cluster, BYZANTINE), [], "a replica keeps no evidence against itself");
}

#[test]
fn evidence_survives_the_truncation_of_the_log() {
    let mut cluster = Cluster::new(4);
    inject_votes(&mut cluster, 2, 3);
    for counter in 1..=24 {
        cluster.put(counter, &format!("c{counter}"));
    }
    assert!(cluster.node(2).saved_index() >= 16, "the log was truncated");
    cluster.restart(2);
    assert_eq!(convicted(&cluster, 2).len(), 1);
}

#[test]
fn the_evidence_against_one_replica_is_limited_and_has_no_duplicates() {
    let mut cluster = Cluster::new(4);
    for number in 1..=8 {
        inject_votes(&mut cluster, 2, number);
        inject_votes(&mut cluster, 2, number);
    }
    assert_eq!(convicted(&cluster, 2)[0].pieces, MAX_PIECES_PER_KIND as u64);
    let records = cluster.durable_records(2).filter(|record| matches!(record, Record::Evidence { .. }));
    assert_eq!(records.count(), 2 * MAX_PIECES_PER_KIND);
}

#[test]
fn contradictions_inside_other_replicas_messages_count() {
    let mut cluster = Cluster::new(4);
    // The primary sent replica 2 another PRE-PREPARE than replica 3, whose VIEW-CHANGE contains it.
    let pre_prepare: Signed<PrePrepare> = cluster.signers.pre_prepare(view(0), at(2), A);
    let batch = Batch::default();
    cluster.inject(1, 2, Message::PrePrepare { pre_prepare, batch });
    let other = cluster.signers.prepared(view(0), at(2), B);
    let change = cluster.signers.view_change(3, view(1), Stable::default(), vec![other]);
    cluster.inject(3, 2, Message::ViewChange(change));
    cluster.deliver_kinds(&["PrePrepare", "ViewChange"]);
    assert_eq!(convicted(&cluster, 2)[0].id, NodeId(1));
}

#[test]
fn a_commit_and_a_view_change_that_hides_it_convict_in_either_order() {
    for commit_first in [true, false] {
        let mut cluster = Cluster::new(4);
        let vote = Message::Commit(commit(&cluster.signers, BYZANTINE, (view(0), at(2)), A));
        let change = cluster.signers.view_change(BYZANTINE, view(1), Stable::default(), Vec::new());
        let mut both = vec![vote, Message::ViewChange(change)];
        if !commit_first {
            both.reverse();
        }
        for message in both {
            cluster.inject(BYZANTINE, 2, message);
        }
        cluster.settle();
        let held = convicted(&cluster, 2);
        assert!(held[0].newest.contains("hides"), "{held:?}");
    }
}

#[test]
fn a_refused_new_view_convicts_its_signer_and_is_not_entered() {
    let mut cluster = Cluster::new(4);
    let all = [1, 2, 4].map(|id| cluster.signers.view_change(id, view(3), Stable::default(), Vec::new()));
    let mut body = cluster.signers.new_view(view(3), all.to_vec()).body;
    body.pre_prepares.push(cluster.signers.pre_prepare(view(3), at(1), A));
    let wrong = cluster.signers.signer(BYZANTINE).sign(body);
    cluster.inject(BYZANTINE, 2, Message::NewView(wrong));
    cluster.settle();
    assert_eq!(cluster.view(2), 0);
    assert_eq!(convicted(&cluster, 3)[0].newest, "a NEW-VIEW for view 3 whose O does not follow from its V");
}

#[test]
fn votes_for_many_views_push_out_only_votes_of_the_same_signer() {
    let mut cluster = Cluster::new(4);
    let vote = |cluster: &Cluster, id, v, digest| {
        Message::Prepare(cluster.signers.prepare(id, view(v), at(2), digest))
    };
    for message in [vote(&cluster, 3, 0, A), vote(&cluster, BYZANTINE, 1, A)] {
        cluster.inject(BYZANTINE, 2, message);
    }
    for v in (100..400).filter(|v| v % 4 != 3) {
        let far = vote(&cluster, BYZANTINE, v, A);
        cluster.inject(BYZANTINE, 2, far);
    }
    cluster.settle();
    for message in [vote(&cluster, 3, 0, B), vote(&cluster, BYZANTINE, 1, B)] {
        cluster.inject(BYZANTINE, 2, message);
    }
    cluster.settle();
    let ids: Vec<u64> = convicted(&cluster, 2).iter().map(|conviction| conviction.id.0).collect();
    assert_eq!(ids, [3, BYZANTINE], "the votes for distant views were dropped first");
}

#[test]
fn two_different_checkpoints_for_one_number_convict() {
    let mut cluster = Cluster::new(4);
    for digest in [A, B] {
        let checkpoint: Signed<Checkpoint> = cluster.signers.checkpoint(BYZANTINE, at(4), digest);
        cluster.inject(BYZANTINE, 2, Message::Checkpoint(checkpoint));
    }
    cluster.settle();
    assert_eq!(convicted(&cluster, 2)[0].newest, "two CHECKPOINTs for sequence 4");
}

/// A replica that signed a CHECKPOINT for a corrupted state must not sign a conflicting one after repairing the state.
///
/// Otherwise, a memory error would get an honest replica convicted as Byzantine.
#[test]
fn a_replica_that_has_repaired_its_state_keeps_its_first_checkpoint() {
    let mut cluster = Cluster::new(4);
    (1..=4).for_each(|counter| cluster.put(counter, "x"));
    cluster.node_mut(2).store.corrupt();
    // It signs CHECKPOINTs for 8 and 12 before it receives those of the others.
    (5..=12).for_each(|counter| cluster.put_without_checkpoints_to(2, counter, "x"));
    assert_eq!(cluster.applied(2), 12);
    let is_at = |message: &Message, sequence| matches!(message, Message::Checkpoint(signed) if signed.body.sequence == at(sequence));
    while cluster.deliver_if(|envelope| envelope.to == 2 && is_at(&envelope.message, 8)) {}
    cluster.block_kind("Checkpoint", 2);
    cluster.block_kind("Stable", 2);
    let executed_again = |cluster: &Cluster| cluster.node(2).traced("signs no second CHECKPOINT");
    cluster.wait_until("it to execute the numbers up to 12 again", executed_again);
    cluster.heal();
    cluster.wait_until("replica 2 to be healthy", |cluster| cluster.status(2).why.is_empty());
    (13..=20).for_each(|counter| cluster.put(counter, "x"));
    cluster.wait_executed(&["x"; 20]);
    for id in 1..=4 {
        assert_eq!(convicted(&cluster, id), [], "n{id}");
    }
}

/// Sends replica `to` two contradictory COMMITs of `byzantine` for view 0.
fn convict(cluster: &mut Cluster, byzantine: u64, to: u64) {
    for digest in [A, B] {
        let vote = commit(&cluster.signers, byzantine, (view(0), at(3)), digest);
        cluster.inject(byzantine, to, Message::Commit(vote));
    }
}

#[test]
fn a_convicted_primary_is_replaced_even_without_a_waiting_request() {
    let mut cluster = Cluster::new(4);
    convict(&mut cluster, 1, 3);
    cluster.settle();
    for id in 1..=4 {
        assert_eq!((cluster.view(id), cluster.is_active(id)), (1, true), "n{id}");
    }
    assert!(cluster.node(3).traced("the primary is convicted"));
    cluster.put(1, "x");
    cluster.wait_executed(&["x"]);
}

#[test]
fn evidence_is_sent_again_to_replicas_that_stay_with_a_convicted_primary() {
    let mut cluster = Cluster::new(4);
    cluster.lose_kind("Evidence");
    convict(&mut cluster, 1, 3);
    cluster.settle();
    assert_eq!(
        [1, 2, 3, 4].map(|id| cluster.view(id)),
        [0, 0, 1, 0],
        "the others do not follow a single replica"
    );
    cluster.heal();
    let left = |cluster: &Cluster| (1..=4).all(|id| cluster.view(id) == 1 && cluster.is_active(id));
    cluster.wait_until("all replicas to leave the view", left);
    assert_eq!([2, 4].map(|id| convicted(&cluster, id)[0].id), [NodeId(1); 2]);
}

#[test]
fn views_of_convicted_primaries_are_skipped() {
    let mut cluster = Cluster::new(7);
    convict(&mut cluster, 2, 5);
    cluster.settle();
    assert_eq!(cluster.view(5), 0, "the liar is not the primary");
    convict(&mut cluster, 1, 5);
    let left = |cluster: &Cluster| (1..=7).all(|id| cluster.view(id) == 2 && cluster.is_active(id));
    cluster.wait_until("node 3 to become the primary", left);
}

#[test]
fn with_more_than_f_convicted_replicas_the_view_changes_stop() {
    let mut cluster = Cluster::new(4);
    for byzantine in [1, 2, 4] {
        convict(&mut cluster, byzantine, 3);
    }
    cluster.advance(5_000);
    assert!(cluster.view(3) <= 3, "{}", cluster.view(3));
}

#[test]
fn after_a_restart_a_replica_still_leaves_a_convicted_primary() {
    let mut cluster = Cluster::new(4);
    convict(&mut cluster, 1, 3);
    cluster.settle();
    cluster.restart(3);
    cluster.advance(500);
    assert_eq!((cluster.view(3), cluster.is_active(3)), (1, true));
}

#[test]
fn a_replica_notices_contradictions_between_view_changes_new_views_and_proofs() {
    let signers = Signers::new(4);
    let leave = |id, stable| signers.view_change(id, view(3), stable, Vec::new());
    let new_view = |ids: [u64; 3]| {
        Message::NewView(signers.new_view(view(3), ids.map(|id| leave(id, Stable::default())).into()))
    };
    let stable = signers.stable(at(4), A);
    let cases = [
        (
            "two VIEW-CHANGEs for view 3",
            [Stable::default(), stable.clone()].map(|stable| Message::ViewChange(leave(BYZANTINE, stable))),
        ),
        ("two NEW-VIEWs for view 3", [[1, 3, 4], [1, 2, 4]].map(new_view)),
        (
            "two CHECKPOINTs for sequence 4",
            [Message::Checkpoint(signers.checkpoint(3, at(4), B)), Message::Stable(stable)],
        ),
    ];
    for (charge, [first, second]) in cases {
        let mut cluster = Cluster::new(4);
        cluster.inject(BYZANTINE, 2, first.clone());
        cluster.inject(BYZANTINE, 2, first);
        assert!(!cluster.node(2).traced("Evidence"), "a repetition is not examined as evidence");
        cluster.inject(BYZANTINE, 2, second);
        let charges: Vec<_> =
            convicted(&cluster, 2).into_iter().map(|conviction| conviction.newest).collect();
        assert_eq!(charges, [charge]);
    }
}
