//! The built-in protocols, as entries of the [registry](consensusctl_server::registry).
//!
//! ```
//! consensusctl_protocols::register();
//! let pbft = consensusctl_server::registry::find("pbft").unwrap();
//! assert_eq!(pbft.vocabulary.leader, "primary");
//! assert_eq!(pbft.tolerance(7), "a cluster of 7 nodes tolerates 2 faults");
//! ```
//!
//! A program with a protocol of its own makes an entry with [`Entry::of`], and passes it to the command line together
//! with [`BUILT_IN`].

use consensusctl_pbft as pbft;
use consensusctl_pbft::Pbft;
use consensusctl_raft::Raft;
use consensusctl_server::registry;
use consensusctl_server::registry::Entry;
use consensusctl_sim::Simulator;

/// Raft: five nodes by default, with ports from 5001.
pub static RAFT: Entry = Entry::of::<Raft>().with_nodes(5).with_port(5001);

/// PBFT: with ports from 6001, and a quorum client.
pub static PBFT: Entry = Entry::of::<Pbft>().with_port(6001).with_voting_client::<pbft::Client>();

/// Both protocols with their simulators, as the command line takes them. Raft is the default.
pub static BUILT_IN: [(&Entry, Option<Simulator>); 2] =
    [(&RAFT, Some(Simulator::of::<Raft>())), (&PBFT, Some(Simulator::of::<Pbft>()))];

/// [Registers](registry::register) the built-in protocols, for programs and tests that do not run the command line.
pub fn register() {
    registry::register([&RAFT, &PBFT]);
}

/// Registers the built-in protocols, and returns Raft.
pub fn raft() -> &'static Entry {
    register();
    &RAFT
}

/// Registers the built-in protocols, and returns PBFT.
pub fn pbft() -> &'static Entry {
    register();
    &PBFT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_quorums_share_an_honest_node_and_faults_leave_a_quorum() {
        let table =
            |entry: &Entry| (1..=7).map(|n| (entry.max_faults(n), entry.quorum(n))).collect::<Vec<_>>();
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
            [words.role("leader"), words.role("candidate"), words.role("other")],
            ["primary", "changing view", "other"]
        );
    }
}
