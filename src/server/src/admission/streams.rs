//! [`StreamLimits`]: the limits on each kind of stream that a server offers.

use std::collections::BTreeMap;

use consensusctl_client::proto::pb::DESCRIPTORS;
use consensusctl_telemetry::{Limit, Usage};
use prost_reflect::DescriptorPool;
use tonic::Status;

use super::budget::{max_other_streams, max_snapshots, max_streams};
use super::stream_limit::{Share, StreamHolder, StreamLimit};
use crate::api::errors::too_many_streams;
use crate::api::is_for_peers;

/// The memory that a watch takes apart from its `key` and `range_end`, in bytes.
pub(crate) const WATCH_BYTES: usize = 512;

/// The streaming methods whose limit is shared out by user instead of by address. Their handlers apply the limit
/// themselves, after they have authenticated the caller.
const LIMITED_BY_USER: [&str; 3] =
    ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive", "/v3electionpb.Election/Observe"];

/// A server's limits on streaming calls, such as watches and lease keep-alives.
///
/// The streams that carry consensus messages are limited separately, by the transport.
pub(crate) struct StreamLimits {
    pub(crate) watches: StreamSlots,
    /// The memory for the keys of all watches, in bytes.
    pub(crate) watch_memory: StreamLimit,
    pub(crate) keep_alives: StreamSlots,
    pub(crate) observers: StreamSlots,
    pub(crate) snapshots: StreamSlots,
    /// The limit on concurrent streams for each streaming gRPC method, keyed by its path. Excludes the methods in
    /// [`LIMITED_BY_USER`].
    pub(crate) by_method: BTreeMap<String, StreamSlots>,
}

impl StreamLimits {
    /// Creates the limits of a server whose calls may take `call_memory` bytes.
    ///
    /// The streams and their unsent responses count towards that memory, so slow clients cannot make them exceed it.
    pub(super) fn new(call_memory: usize) -> Self {
        let streams = max_streams(call_memory);
        Self {
            watches: StreamSlots::new(Limit::WatchStreams, "watch", streams),
            watch_memory: StreamLimit::new(Limit::WatchMemory, call_memory / 2),
            keep_alives: StreamSlots::new(Limit::KeepAliveStreams, "keep-alive", streams),
            observers: StreamSlots::new(Limit::ObserverStreams, "observer", streams),
            snapshots: StreamSlots::new(Limit::Snapshots, "snapshot", max_snapshots(call_memory)),
            by_method: slots_by_method(max_other_streams(call_memory)),
        }
    }

    /// How much of each limit is in use. The busiest of the other methods stands for all of them.
    pub(super) fn usage(&self) -> [(Limit, Usage); 6] {
        let others = self.by_method.values().map(|slots| slots.limit.usage());
        [
            (Limit::WatchStreams, self.watches.limit.usage()),
            (Limit::WatchMemory, self.watch_memory.usage()),
            (Limit::KeepAliveStreams, self.keep_alives.limit.usage()),
            (Limit::ObserverStreams, self.observers.limit.usage()),
            (Limit::OtherStreams, others.max_by_key(|usage| usage.used).unwrap_or_default()),
            (Limit::Snapshots, self.snapshots.limit.usage()),
        ]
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
    fn new(limit: Limit, kind: &str, capacity: usize) -> Self {
        Self { kind: kind.to_owned(), capacity, limit: StreamLimit::new(limit, capacity) }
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
fn slots_by_method(capacity: usize) -> BTreeMap<String, StreamSlots> {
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
                let slots = StreamSlots::new(Limit::OtherStreams, &path, capacity);
                limits.insert(path, slots);
            }
        }
    }
    limits
}
