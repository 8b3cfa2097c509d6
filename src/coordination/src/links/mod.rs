//! A node's links: whom it calls, whom it accepts, and what it learns about itself from its peers.

pub(crate) mod address_book;
pub(crate) mod handshake;
pub(crate) mod markers;
pub(crate) mod monitor;
pub(crate) mod removals;
#[cfg(test)]
mod tests;
