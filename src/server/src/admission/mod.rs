//! Admission control: bounds on the connections, memory and CPU time that callers can take.
//!
//! [`Queues`](queues::Queues) holds every queue in which the calls of a server wait, and the limits on its streams.
//! The exception is [`PastReads`](past_reads::PastReads), which each source of changes holds.
//! [`ConnectionSlots`](connection_slots::ConnectionSlots) holds what all servers of a process share: connections,
//! memory and processor time. The [`budget`] decides how large the limits are. This layer knows who asks and for how much
//! memory and [work](consensusctl_kv::expensive_work), but executes nothing.
//!
//! A connection charges its member's account, and an account closes connections, so [`connection_slots`] and
//! [`members`] import each other.

pub(crate) mod budget;
pub(crate) mod connection_info;
pub(crate) mod connection_slots;
pub(crate) mod cpu_offload;
pub(crate) mod fair_queue;
pub(crate) mod forwarded;
pub(crate) mod key_turns;
pub(crate) mod logins;
pub(crate) mod members;
pub(crate) mod memory;
pub(crate) mod past_reads;
pub(crate) mod queues;
pub(crate) mod result_queue;
pub(crate) mod stream_limit;
pub(crate) mod streams;
pub(crate) mod throttle;
