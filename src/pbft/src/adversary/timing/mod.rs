//! Attacks that withhold, delay or repeat messages, or flood the network.

pub(crate) mod censor;
pub(crate) mod delay;
pub(crate) mod drag;
pub(crate) mod flood;
mod held;
pub(crate) mod replay;
pub(crate) mod silent;
pub(crate) mod starve;
