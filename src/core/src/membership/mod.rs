//! The members of a cluster, and membership changes.

pub(crate) mod configuration;
pub(crate) mod request;
