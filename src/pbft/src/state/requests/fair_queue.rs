//! [`FairQueue`]: fairness between clients.
//!
//! This is start-time fair queueing (Goyal, Vin and Cheng, SIGCOMM'96). Each request gets a start position on a virtual
//! line of bytes: the end of its client's previous request, or the position up to which requests have been served if
//! that is higher. The request with the lowest start is next. So two clients that always have requests waiting get half
//! of the bytes each. A client with few requests gets a place near the front, no matter how many the others have
//! waiting.

use std::collections::BTreeMap;

use consensusctl_core::NodeId;

/// A request's sort key in the fair queue: its virtual start time, with ties broken by order of arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StartTag {
    start: u64,
    number: u64,
}

/// Orders requests so that all clients get an equal share of bytes (start-time fair queueing).
#[derive(Debug, Default)]
pub(super) struct FairQueue {
    /// The queue's virtual time, in bytes, which advances as requests are ordered.
    served: u64,
    /// The virtual finish time of each client's last request, for fair queuing. Virtual time is measured in bytes.
    ///
    /// The map stays small, because only clients with a known signing key get an entry.
    ends: BTreeMap<NodeId, u64>,
    numbers: u64,
}

impl FairQueue {
    /// Assigns a place in the queue to a new request of size `bytes` from `client`.
    pub(super) fn next(&mut self, client: NodeId, bytes: usize) -> StartTag {
        self.numbers += 1;
        let end = self.ends.entry(client).or_default();
        let start = self.served.max(*end);
        *end = start + bytes as u64;
        StartTag { start, number: self.numbers }
    }

    /// Notes that a request has been ordered.
    pub(super) fn reached(&mut self, tag: StartTag) {
        self.served = self.served.max(tag.start);
    }
}
