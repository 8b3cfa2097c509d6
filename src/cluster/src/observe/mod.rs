//! Reading a cluster: status, events, evidence and members.

pub(crate) mod events;
pub(crate) mod evidence_file;
pub(crate) mod live_members;
pub(crate) mod proven;
pub mod status;
