//! The members of a cluster, membership changes, and which configurations a client trusts.

pub(crate) mod configuration;
pub(crate) mod request;
pub(crate) mod trust;
