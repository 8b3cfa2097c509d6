//! Signatures, quorums and certificates (TOCS §4.1), the configuration chain, and the validation of incoming messages.

mod certificate;
mod check;
mod configuration;
mod quorum;
mod signing;
mod verified;

pub(crate) use certificate::{Validated, are_distinct_members, check_pre_prepare, require};
pub(crate) use check::Checker;
pub(crate) use configuration::{
    ConfigurationChain, VerifiedConfiguration, digest_of, encode_chain, extend_history,
};
pub(crate) use quorum::Quorum;
pub use signing::Signer;
pub(crate) use signing::Verifier;
