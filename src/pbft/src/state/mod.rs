//! The parts of a replica. Each is a type with private state that knows nothing about the replica that owns it.

pub(crate) mod archive;
pub(crate) mod checkpoints;
pub(crate) mod context;
pub(crate) mod disk;
pub(crate) mod observers;
pub(crate) mod ordering;
pub(crate) mod patience;
pub(crate) mod peers;
pub(crate) mod reads;
pub(crate) mod record;
pub(crate) mod repeats;
pub(crate) mod requests;
pub(crate) mod slot_help;
pub(crate) mod transfer;
pub(crate) mod views;

#[cfg(test)]
pub(crate) mod tests;
