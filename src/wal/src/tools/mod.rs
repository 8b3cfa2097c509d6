//! Tools for the data directory of a stopped node: `wal inspect`, `verify`, `repair` and `clean`, and restoring a backup.

pub(crate) mod clean;
pub(crate) mod inspect;
pub(crate) mod owners;
pub(crate) mod repair;
pub(crate) mod restoring;
pub(crate) mod verify;
