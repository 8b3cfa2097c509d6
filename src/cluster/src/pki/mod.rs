//! Certificates and signing keys.

pub(crate) mod certificates;
mod key_change;
pub mod keys;
pub(crate) mod renewal;
