//! The invariants that apply to every protocol.

pub(crate) mod agreement;
pub(crate) mod difference;
pub(crate) mod engine;
pub(crate) mod misfits;
pub(crate) mod outages;
pub(crate) mod quorums;
pub(crate) mod reference;
pub(crate) mod restarts;
pub(crate) mod steps;
