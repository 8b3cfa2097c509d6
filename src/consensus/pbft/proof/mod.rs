//! What proves a statement: signatures, thresholds and certificates (TOCS §4.1), and the check of everything that
//! arrives.

mod certificate;
mod check;
mod generation;
mod quorum;
mod signing;
mod verified;

pub(super) use certificate::{are_distinct_members, check_pre_prepare, require};
pub use check::Checker;
pub use generation::{Generation, Generations};
pub(super) use generation::{digest_of, encode_chain, extend_history};
pub use quorum::Quorum;
pub(super) use quorum::most_faulty;
pub use signing::{Signer, Verifier};
