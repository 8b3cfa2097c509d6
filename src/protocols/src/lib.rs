//! The built-in protocols, as entries of the [registry].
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

mod version_0_2;

use consensusctl_pbft as pbft;
use consensusctl_pbft::Pbft;
use consensusctl_raft::Raft;
use consensusctl_server::registry;
use consensusctl_server::registry::Entry;
use consensusctl_sim::Simulator;

/// Raft: five nodes by default, with ports from 5001.
pub static RAFT: Entry =
    Entry::of::<Raft>().with_nodes(5).with_port(5001).with_earlier_version(version_0_2::of::<Raft>());

/// PBFT: with ports from 6001, and a quorum client.
pub static PBFT: Entry = Entry::of::<Pbft>()
    .with_port(6001)
    .with_voting_client::<pbft::Client>()
    .with_earlier_version(version_0_2::of::<Pbft>());

/// The built-in protocols, Raft and PBFT, each paired with its simulator. Raft is the command line's default.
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
