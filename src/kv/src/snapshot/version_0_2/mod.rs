//! The store of version 0.2: its snapshots, and the rules by which it executed its log.
//!
//! This is the part of `consensusctl_protocols::version_0_2` that needs the store's internals.

mod pieces;
mod rules;

pub use pieces::restore;
pub use rules::{LeaseLimit, UnknownOutcome, replay};
