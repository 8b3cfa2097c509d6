//! Signatures, quorums and certificates (TOCS §4.1), and the configuration chain.

mod certificate;
mod configuration;
mod quorum;
mod signing;
mod surplus;
mod verified;

pub(crate) use certificate::{Validated, are_distinct_members, check_pre_prepare, check_slot, require};
pub(crate) use configuration::{
    ChainLink, ConfigurationChain, VerifiedConfiguration, digest_of, encode_chain, extend_history,
};
pub(crate) use quorum::Quorum;
pub use signing::Signer;
pub(crate) use signing::Verifier;
pub(crate) use surplus::{Ballot, Phase, ReachedQuorums, VoteUse};
