//! Work beside the path of a request.

pub(crate) mod membership;
pub(crate) mod removals;
pub(crate) mod rollback_markers;
