//! The decisions of the store's clients: retries, the numbers of a session, and under BFT which ranges and changes to accept.

pub(crate) mod attempts;
pub(crate) mod range_agreement;
pub(crate) mod sequence_numbers;
pub(crate) mod watch_agreement;
