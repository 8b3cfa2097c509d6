//! Attacks that withhold, delay or repeat messages, or flood the network.

pub(crate) mod censor;
pub(crate) mod delay;
pub(crate) mod flood;
pub(crate) mod replay;
pub(crate) mod silent;
