//! Files, locks, memory, ports and processes on this machine.

pub(crate) mod files;
pub(crate) mod lock;
pub(crate) mod memory;
pub(crate) mod paths;
pub(crate) mod ports;
pub(crate) mod process;
