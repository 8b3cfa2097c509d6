//! Background work: membership changes, the removal of former members, and rollback markers.

pub(crate) mod membership;
pub(crate) mod rollback_markers;
