//! What all layers know about the API and its calls.
//!
//! The API has [`errors`], [`frames`], [`settings`] and a [`version`]. A call has a [`deadline`], a [`claim`] to be some user, and
//! the [`flow`] of its connection. This layer has no state.

pub(crate) mod claim;
pub(crate) mod deadline;
pub(crate) mod errors;
pub(crate) mod flow;
pub(crate) mod frames;
pub(crate) mod settings;
pub(crate) mod version;

/// Whether a request path belongs to the protocol's peer-to-peer transport, which has its own checks and limits.
pub(crate) fn is_for_peers(path: &str) -> bool {
    let service = path.strip_prefix("/consensusctl.");
    service.is_some_and(|service| !service.starts_with("session.") && !service.starts_with("control."))
}
