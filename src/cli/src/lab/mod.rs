//! Commands that test, measure and teach.

pub(crate) mod bench;
pub(crate) mod check;
pub(crate) mod learn;
pub(crate) mod sim;
pub(crate) mod test;
