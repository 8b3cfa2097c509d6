//! Background work: membership changes and rollback markers.

pub(crate) mod membership;
pub(crate) mod rollback_markers;
