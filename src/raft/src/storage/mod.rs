//! The persistent state of a server: its log in memory, its records on disk, and recovery from them.
//!
//! Only `recover` imports `server`, because it builds one.

pub(crate) mod disk;
pub(crate) mod log;
pub(crate) mod record;
pub(crate) mod recover;
