//! Admission control: shares three resources between callers. This layer knows who asks for how much, but executes
//! nothing.
//!
//! | resource | of a server ([`Admission`]) | of the process ([`ConnectionSlots`]) |
//! |---|---|---|
//! | work | [`work`], and for strangers [`logins`] | [`throttle`], for connections that have had no answer |
//! | memory | | [`memory`], and [`result_queue`] for large results |
//! | slots | [`streams`] | connections |
//!
//! The [`budget`] decides how much memory and how many slots there are.
//!
//! A connection charges its member's account, and an account closes connections, so [`connection_slots`] and
//! [`members`] import each other.

pub(crate) mod budget;
pub(crate) mod connection_info;
pub(crate) mod connection_slots;
pub(crate) mod cpu_offload;
pub(crate) mod fair_queue;
pub(crate) mod logins;
pub(crate) mod members;
pub(crate) mod memory;
pub(crate) mod result_queue;
pub(crate) mod stream_limit;
pub(crate) mod streams;
pub(crate) mod throttle;
pub(crate) mod work;

use budget::memory_usage;
use connection_slots::ConnectionSlots;
use consensusctl_telemetry::{Limit, Usage};
use logins::LoginThrottle;
use streams::StreamLimits;
use work::Work;

/// The resources that all ports of a server share.
pub(crate) struct Admission {
    pub(crate) work: Work,
    pub(crate) logins: LoginThrottle,
    pub(crate) streams: StreamLimits,
}

impl Admission {
    pub(crate) fn new(work: Work) -> Self {
        let call_memory = ConnectionSlots::of_this_process().limit();
        Self { work, logins: LoginThrottle::new(), streams: StreamLimits::new(call_memory) }
    }

    /// How much of each limit of this server and of its process is in use.
    pub(crate) fn usage(&self) -> impl Iterator<Item = (Limit, Usage)> + use<> {
        let process = ConnectionSlots::of_this_process().usage();
        [(Limit::Memory, memory_usage())].into_iter().chain(process).chain(self.streams.usage())
    }
}
