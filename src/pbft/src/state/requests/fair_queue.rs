//! [`FairQueue`]: fairness between clients.
//!
//! This is start-time fair queueing (Goyal, Vin and Cheng, SIGCOMM'96). Each request gets a start position on a virtual
//! line of bytes: the end of its client's previous request, or the position up to which requests have been served if
//! that is higher. The request with the lowest start is next. So two clients that always have requests waiting get half
//! of the bytes each. A client with few requests gets a place near the front, no matter how many the others have
//! waiting.

use std::collections::BTreeMap;

use consensusctl_core::NodeId;

/// A request's position: its start and, for equal starts, the order of arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StartTag {
    start: u64,
    number: u64,
}

/// Assigns the start tags.
#[derive(Debug, Default)]
pub(super) struct FairQueue {
    /// The position up to which requests have been served.
    served: u64,
    /// The end of each client's last request. Only clients with keys have an entry, so there are few.
    ends: BTreeMap<NodeId, u64>,
    numbers: u64,
}

impl FairQueue {
    /// The start tag of a new request.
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
