//! [`StreamLimits`]: the limits on each kind of stream that a server offers.

use std::collections::BTreeMap;

use consensusctl_client::proto::pb::DESCRIPTORS;
use prost_reflect::DescriptorPool;
use tonic::Status;

use super::stream_limit::{Share, StreamHolder, StreamLimit};
use crate::api::errors::too_many_streams;
use crate::api::is_for_peers;

/// The maximum number of watch streams on a server.
///
/// Each stream can hold one unsent response in memory if its client stops reading. With this limit, those responses
/// normally take up to 512 MiB in total, at 128 KiB each. That total is not a hard bound, because the changes of a
/// single revision can exceed 128 KiB.
const MAX_WATCH_STREAMS: usize = 4096;

/// The maximum number of streams of keep-alives on a server.
const MAX_KEEP_ALIVE_STREAMS: usize = 16_384;

/// The maximum number of streams of etcd's `Election.Observe` on a server.
const MAX_OBSERVER_STREAMS: usize = 4096;

/// The maximum number of streams of one method on a server. Addresses share the limit fairly.
const MAX_METHOD_STREAMS: usize = 4096;

/// How many snapshots a server sends at the same time. Each snapshot keeps an old state in memory.
const MAX_SNAPSHOTS: usize = 4;

/// How much memory the keys of all watches of a server may take, in units of [`WATCH_UNIT_BYTES`]: 256 MiB.
const MAX_WATCH_UNITS: usize = 512 * 1024;

/// The size of the units in which the memory of watches is counted, in bytes.
///
/// A watch is charged one unit, plus the length of its `key` and `range_end` in units, rounded down.
pub(crate) const WATCH_UNIT_BYTES: usize = 512;

/// The streaming methods whose limit is shared out by user instead of by address. Their handlers apply the limit
/// themselves, after they have authenticated the caller.
const LIMITED_BY_USER: [&str; 3] =
    ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive", "/v3electionpb.Election/Observe"];

/// A server's limits on streaming calls, such as watches and lease keep-alives.
///
/// The streams that carry consensus messages are limited separately, by the transport.
pub(crate) struct StreamLimits {
    pub(crate) watches: StreamSlots,
    /// The memory for the keys of all watches, in units of [`WATCH_UNIT_BYTES`].
    pub(crate) watch_memory: StreamLimit,
    pub(crate) keep_alives: StreamSlots,
    pub(crate) observers: StreamSlots,
    pub(crate) snapshots: StreamSlots,
    /// The limit on concurrent streams for each streaming gRPC method, keyed by its path. Excludes the methods in
    /// [`LIMITED_BY_USER`].
    pub(crate) by_method: BTreeMap<String, StreamSlots>,
}

impl StreamLimits {
    pub(super) fn new() -> Self {
        Self {
            watches: StreamSlots::new("watch", MAX_WATCH_STREAMS),
            watch_memory: StreamLimit::new(MAX_WATCH_UNITS),
            keep_alives: StreamSlots::new("keep-alive", MAX_KEEP_ALIVE_STREAMS),
            observers: StreamSlots::new("observer", MAX_OBSERVER_STREAMS),
            snapshots: StreamSlots::new("snapshot", MAX_SNAPSHOTS),
            by_method: slots_by_method(),
        }
    }
}

/// A limit on the number of streams of one kind.
pub(crate) struct StreamSlots {
    /// The name of the kind of stream, for errors.
    kind: String,
    capacity: usize,
    limit: StreamLimit,
}

impl StreamSlots {
    fn new(kind: &str, capacity: usize) -> Self {
        Self { kind: kind.to_owned(), capacity, limit: StreamLimit::new(capacity) }
    }

    /// Reserves a slot for a new stream of `holder`.
    ///
    /// Fails if all slots are taken and `holder` already has its fair share of them.
    pub(crate) fn take(&self, holder: &StreamHolder) -> Result<Share, Status> {
        self.limit.take(holder, 1).ok_or_else(|| too_many_streams(&self.kind, self.capacity))
    }
}

/// Creates a limit on concurrent streams for each streaming gRPC method, by request path.
///
/// The methods are read from the protobuf descriptors, so new methods are covered automatically. Peer methods and those
/// in `LIMITED_BY_USER` are left out.
fn slots_by_method() -> BTreeMap<String, StreamSlots> {
    let mut limits = BTreeMap::new();
    for descriptors in [
        DESCRIPTORS,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ] {
        let pool = DescriptorPool::decode(descriptors).expect("the build encodes valid descriptors");
        for method in pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()) {
            let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
            let is_stream = method.is_client_streaming() || method.is_server_streaming();
            if is_stream && !is_for_peers(&path) && !LIMITED_BY_USER.contains(&path.as_str()) {
                let slots = StreamSlots::new(&path, MAX_METHOD_STREAMS);
                limits.insert(path, slots);
            }
        }
    }
    limits
}
