//! Admission control: bounds on the connections, memory and CPU time that callers can take.

pub(crate) mod authenticator;
pub(crate) mod availability;
pub(crate) mod connection_slots;
pub(crate) mod cpu_offload;
pub(crate) mod fair_queue;
pub(crate) mod members;
pub(crate) mod memory;
pub(crate) mod result_queue;
pub(crate) mod stream_limit;
pub(crate) mod throttle;
