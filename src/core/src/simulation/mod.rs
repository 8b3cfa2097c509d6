//! What a protocol implements so that the simulator can run it and check its invariants.

mod fingerprint;
mod rng;
mod simulated;

pub use fingerprint::Fingerprint;
pub use rng::Rng;
pub use simulated::{CheckResult, InvariantChecker, Simulated, Violation};
