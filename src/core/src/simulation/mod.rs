//! What a protocol implements so that the simulator can run it and check its invariants.

mod fingerprint;
mod lie;
mod probe;
mod rng;
mod simulated;

pub use fingerprint::Fingerprint;
#[doc(hidden)]
pub use inventory::submit;
pub use lie::{Lie, LieSetup};
pub use probe::{Probe, ProbeKind};
pub use rng::Rng;
pub use simulated::{CheckResult, InvariantChecker, Simulated, Violation};
