//! A cluster's PKI: its CA and TLS certificates, and the signing keys that BFT protocols need.

pub(crate) mod certificates;
mod key_change;
pub mod keys;
pub(crate) mod renewal;
