//! The invariants that apply to every protocol.

pub(crate) mod agreement;
mod model;
pub(crate) mod overhead;
