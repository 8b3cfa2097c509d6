//! Votes that arrive after their quorum.

use consensusctl_core::{Digest, Input, NodeId, Signature};

use super::cluster::{Cluster, sequence, view};
use crate::message::{Batch, Commit, Message, Signed};

/// The replica whose votes are late.
const LATE: u64 = 4;
const OTHER: Digest = Digest([9; 32]);
const FORGED: Option<&str> = Some("a signature is invalid");

/// Makes a vote of the late replica in view 0, for a slot and a digest.
type Vote = fn(&Cluster, u64, Digest) -> Message;

const VOTES: [Vote; 2] = [
    |cluster, slot, digest| Message::Prepare(cluster.signers.prepare(LATE, view(0), sequence(slot), digest)),
    |cluster, slot, digest| {
        let commit = Commit { view: view(0), sequence: sequence(slot), digest, replica: NodeId(LATE) };
        Message::Commit(cluster.signers.signer(LATE).sign(commit))
    },
];

fn forged(vote: Message) -> Message {
    let signature = Signature([7; 64]);
    match vote {
        Message::Prepare(vote) => Message::Prepare(Signed { signature, ..vote }),
        Message::Commit(vote) => Message::Commit(Signed { signature, ..vote }),
        other => panic!("no vote: {other:?}"),
    }
}

/// A cluster that has decided slot 1 without the late replica, and the digest of that slot.
fn decided_without_the_late_replica() -> (Cluster, Digest) {
    let mut cluster = Cluster::new(4);
    cluster.isolate(LATE);
    let request = cluster.sign(1, "a");
    cluster.send(1, &request);
    cluster.settle();
    assert_eq!(cluster.applied(2), 1);
    cluster.heal();
    (cluster, Batch(vec![request]).digest())
}

fn convicted(cluster: &Cluster, id: u64) -> Vec<NodeId> {
    cluster.replica(id).convicted().collect()
}

#[test]
fn a_surplus_vote_is_not_verified_but_shows_that_its_sender_takes_part() {
    for vote in VOTES {
        let (mut cluster, digest) = decided_without_the_late_replica();
        let verifications = |cluster: &Cluster| cluster.replica(2).context().keys.uses().verifications;
        let takes_part =
            |cluster: &Cluster| cluster.replica(2).slots()[&sequence(1)].has_support_of(NodeId(LATE));
        let before = verifications(&cluster);
        assert!(before > 0 && !takes_part(&cluster));
        cluster.inject(LATE, 2, vote(&cluster, 1, digest));
        assert_eq!(verifications(&cluster), before);
        assert!(takes_part(&cluster));
    }
}

#[test]
fn every_other_vote_is_verified() {
    for vote in VOTES {
        let (cluster, digest) = decided_without_the_late_replica();
        for (case, from, slot, digest, refusal) in [
            ("a surplus vote", LATE, 1, digest, None),
            ("another replica passes it on", 3, 1, digest, FORGED),
            ("another batch", LATE, 1, OTHER, FORGED),
            ("a slot without a quorum", LATE, 2, digest, FORGED),
        ] {
            assert_eq!(cluster.refusal(2, from, forged(vote(&cluster, slot, digest))), refusal, "{case}");
        }
    }
}

#[test]
fn a_forged_surplus_vote_is_never_passed_on() {
    let (mut cluster, digest) = decided_without_the_late_replica();
    for vote in VOTES {
        cluster.inject(LATE, 2, forged(vote(&cluster, 1, digest)));
    }
    let slot = format!("{:?}", cluster.replica(2).slots()[&sequence(1)]);
    assert!(slot.contains("signature"), "the slot shows the signatures that it keeps");
    assert!(!slot.contains(&format!("{:?}", Signature([7; 64]))), "{slot}");
}

#[test]
fn a_late_commit_for_another_batch_convicts_its_signer_despite_forged_surplus_votes() {
    let [_, commit] = VOTES;
    let (mut cluster, digest) = decided_without_the_late_replica();
    for vote in VOTES {
        cluster.inject(LATE, 2, forged(vote(&cluster, 1, digest)));
    }
    assert_eq!(convicted(&cluster, 2), []);
    cluster.inject(LATE, 2, commit(&cluster, 1, OTHER));
    assert_eq!(convicted(&cluster, 2), [NodeId(LATE)]);
}

#[test]
fn a_vote_that_is_no_longer_surplus_when_it_is_handled_is_verified_then() {
    for vote in VOTES {
        let (mut cluster, digest) = decided_without_the_late_replica();
        let message = cluster.check(2, LATE, forged(vote(&cluster, 1, digest))).unwrap();
        cluster.replica(2).context().reached_quorums.forget(sequence(1));
        cluster.handle(2, Input::Message { from: NodeId(LATE), message });
        assert!(!cluster.replica(2).slots()[&sequence(1)].has_support_of(NodeId(LATE)));
    }
}

#[test]
fn a_signer_cannot_take_back_a_commit_that_a_lagging_replica_needs() {
    for is_same_batch in [true, false] {
        let (mut cluster, decided) = decided_without_the_late_replica();
        let digest = if is_same_batch { decided } else { OTHER };
        let commit = Commit { view: view(5), sequence: sequence(1), digest, replica: NodeId(3) };
        cluster.inject(3, 2, Message::Commit(cluster.signers.signer(3).sign(commit)));
        cluster.crash(1);
        cluster.crash(3);
        cluster.wait_until("replica 2 alone proves the decision", |cluster| cluster.applied(LATE) == 1);
    }
}
