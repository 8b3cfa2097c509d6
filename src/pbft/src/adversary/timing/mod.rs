//! Attacks that withhold, delay or repeat messages without changing them.

pub(crate) mod censor;
pub(crate) mod delay;
pub(crate) mod flood;
pub(crate) mod replay;
pub(crate) mod silent;
