//! The steps of the operator's `member` and `keys` commands.

pub(crate) mod desired;
pub(crate) mod requested_change;
pub(crate) mod signed_change;
