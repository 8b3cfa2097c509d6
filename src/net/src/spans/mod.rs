//! OpenTelemetry spans of requests, sent to a collector over OTLP.
//!
//! A node or gateway makes one span for each request to the store, below the caller's span if the request has
//! a W3C `traceparent`. On a node, it has a child for each phase. The standard `OTEL_…` variables configure the
//! [export](SpanExport), as they do for the applications around the cluster.
//!
//! # Invariants
//!
//! 1. Without a collector in the environment, there is no thread, and a request allocates nothing for spans.
//! 2. No request waits for the collector. Spans that do not fit into the library's bounded queue are dropped.
//! 3. The protocol's task and the apply thread only record times. The task of the request makes the spans.
//! 4. Spans contain no keys, values or names of users.
//!
//! # Left out
//!
//! Messages between nodes carry no trace, because one message serves many requests. [`consensusctl_telemetry`]
//! shows them.

mod export;
mod request;

pub use export::SpanExport;
pub use request::{RequestSpan, propagate};
