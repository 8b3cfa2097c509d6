//! Checks that the files of a running node are still what a restart would need.
//!
//! A sync succeeds even if its file has been removed, and a node rarely reads what it has written. So a node could
//! acknowledge writes for months after its data was lost. Three checks prevent that:
//!
//! | check | when | finds |
//! |---|---|---|
//! | of one name | after each sync, and before each rename or removal | a file that was removed, replaced or resized |
//! | [of all names](GuardedDisk::check_names) | whenever the node asks | the same, for files that are not being written |
//! | [`Scrubber`] | slowly, in the background | content that does not match its checksum or its owner |
//!
//! [`GuardedDisk`] sees every change that the node makes to its directory. Any other change is a fault.

mod disk;
mod scrubber;

pub use disk::GuardedDisk;
pub use scrubber::Scrubber;
