//! The invariants that apply to every protocol.

pub(crate) mod agreement;
pub(crate) mod difference;
pub(crate) mod outages;
pub(crate) mod steps;
