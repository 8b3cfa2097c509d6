//! A cluster's PKI: its CA and TLS certificates, and the signing keys that BFT protocols need.

pub(crate) mod access;
pub(crate) mod certificates;
pub(crate) mod gateway;
pub mod keys;
pub(crate) mod renewal;
