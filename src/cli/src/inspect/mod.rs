//! Commands that inspect a cluster: its status, logs, traces, evidence and data on disk.

pub(crate) mod doctor;
pub(crate) mod evidence;
pub(crate) mod logs;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod trace;
pub(crate) mod ui;
pub(crate) mod wal;
