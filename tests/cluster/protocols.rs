//! What the registry derives for the built-in protocols.

use consensusctl_core::Role;
use consensusctl_protocols::{PBFT, RAFT};
use consensusctl_server::registry::Entry;

#[test]
fn two_quorums_share_an_honest_node_and_faults_leave_a_quorum() {
    let table = |entry: &Entry| (1..=7).map(|n| (entry.max_faults(n), entry.quorum(n))).collect::<Vec<_>>();
    assert_eq!(table(&RAFT), [(0, 1), (0, 2), (1, 2), (1, 3), (2, 3), (2, 4), (3, 4)]);
    assert_eq!(table(&PBFT), [(0, 1), (0, 2), (0, 2), (1, 3), (1, 4), (1, 4), (2, 5)]);
}

#[test]
fn the_tolerance_of_a_cluster_is_a_sentence() {
    assert_eq!(PBFT.tolerance(5), "a cluster of 5 nodes tolerates 1 fault");
    assert_eq!(
        PBFT.tolerance(3),
        "a cluster of 3 nodes tolerates no faults; it takes 4 nodes to tolerate one"
    );
    assert_eq!(RAFT.tolerance(5), "a cluster of 5 nodes tolerates 2 faults");
}

#[test]
fn roles_are_translated_to_the_protocols_terms() {
    let words = PBFT.vocabulary;
    assert_eq!(
        [words.role(Role::Leader), words.role(Role::Candidate), words.role(Role::PreCandidate)],
        ["primary", "changing view", "pre-candidate"]
    );
}
