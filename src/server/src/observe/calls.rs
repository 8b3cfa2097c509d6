//! [`CallCounters`]: the calls of each gRPC method, for the metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use consensusctl_client::proto::pb::DESCRIPTORS;
use consensusctl_telemetry::Histogram;
use prost_reflect::{DescriptorPool, MethodDescriptor};
use tokio::time::Instant;
use tonic::Code;

/// The call counters of each client API method, by request path.
///
/// Unknown paths are not counted, because callers could make up any number of them.
#[derive(Debug)]
pub(crate) struct CallCounters(pub(crate) BTreeMap<String, Arc<MethodCounters>>);

#[derive(Debug, Default)]
pub(crate) struct MethodCounters {
    pub(crate) service: String,
    pub(crate) name: String,
    /// The kind of the method: [`UNARY`], or the kind of stream.
    pub(crate) kind: &'static str,
    pub(crate) started: AtomicU64,
    /// The number of completed calls, by status code.
    pub(crate) handled: [AtomicU64; Code::Unauthenticated as usize + 1],
    pub(crate) durations: Histogram,
    pub(crate) received_bytes: AtomicU64,
    pub(crate) sent_bytes: AtomicU64,
}

pub(crate) const UNARY: &str = "unary";

impl Default for CallCounters {
    fn default() -> Self {
        let pool = DescriptorPool::decode(DESCRIPTORS).expect("the build encodes valid descriptors");
        let entry = |method: MethodDescriptor| {
            let kind = match (method.is_client_streaming(), method.is_server_streaming()) {
                (true, _) => "bidi_stream",
                (false, true) => "server_stream",
                (false, false) => UNARY,
            };
            let service = method.parent_service().full_name().to_owned();
            let name = method.name().to_owned();
            (
                format!("/{service}/{name}"),
                Arc::new(MethodCounters { service, name, kind, ..Default::default() }),
            )
        };
        let services = pool
            .services()
            .filter(|it| !it.package_name().starts_with("consensusctl.") || it.name() == "SessionService");
        Self(services.flat_map(|service| service.methods().map(entry).collect::<Vec<_>>()).collect())
    }
}

impl CallCounters {
    pub(crate) fn begin(&self, path: &str) -> Option<CountedCall> {
        let method = Arc::clone(self.0.get(path)?);
        method.started.fetch_add(1, Relaxed);
        Some(CountedCall { method, began: Instant::now(), code: Code::Cancelled })
    }
}

/// A guard for a gRPC call in progress. Dropping it counts the call as handled in its method's metrics.
pub(crate) struct CountedCall {
    pub(crate) method: Arc<MethodCounters>,
    began: Instant,
    /// The call's status code; `Cancelled` until there is an outcome.
    code: Code,
}

impl CountedCall {
    pub(crate) fn end(mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for CountedCall {
    fn drop(&mut self) {
        self.method.handled[self.code as usize].fetch_add(1, Relaxed);
        self.method.durations.add(self.began.elapsed());
    }
}
