//! A node's links: whom it calls, whom it accepts, and what it learns about itself from its peers.

pub(crate) mod address_book;
pub(crate) mod assembly;
pub(crate) mod founding;
pub(crate) mod handshake;
pub(crate) mod marker_keeper;
pub(crate) mod markers;
pub(crate) mod member_tracker;
pub(crate) mod removals;
#[cfg(test)]
mod tests;
