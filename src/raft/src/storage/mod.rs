//! The persistent state of a server: its log in memory, and its records on disk.

pub(crate) mod disk;
pub(crate) mod log;
pub(crate) mod record;
