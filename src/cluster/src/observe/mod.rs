//! Reading a cluster: status, events and evidence.

pub(crate) mod events;
pub(crate) mod evidence;
pub(crate) mod evidence_file;
pub mod status;
