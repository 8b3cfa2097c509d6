//! The persistent state of a server: its log in memory, its records on disk, and recovery from them.

pub(crate) mod disk;
pub(crate) mod log;
pub(crate) mod record;
pub(crate) mod recover;
