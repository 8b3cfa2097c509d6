//! Attacks on the order of requests, in the normal case and in view changes.

pub(crate) mod bad_view_change;
pub(crate) mod equivocate;
pub(crate) mod skip_ahead;
pub(crate) mod wrong_digest;
