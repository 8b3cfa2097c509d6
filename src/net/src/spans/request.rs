//! [`RequestSpan`]: the span of one request, and its phases.

use std::time::SystemTime;

use opentelemetry::context::FutureExt as _;
use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator as _};
use opentelemetry::trace::{self, Span as _, SpanBuilder, SpanKind, TraceContextExt as _};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracer;
use tonic::metadata::{AsciiMetadataKey, MetadataMap};
use tonic::{Code, Status};

use super::export::TRACER;
use crate::phases::{Phases, now};

/// The size limit for trace context headers, in bytes.
///
/// Longer headers are ignored, because they would take memory until their spans are exported. The W3C standard asks for
/// support of at least this length.
const MAX_HEADER_BYTES: usize = 512;

/// The tracing span of a request.
///
/// The span ends when this value is dropped, so it also ends if the caller cancels the request.
pub struct RequestSpan {
    tracer: &'static SdkTracer,
    context: Context,
    /// `None` unless the span is recorded.
    phases: Option<Phases>,
    began: SystemTime,
    outcome: Code,
}

impl RequestSpan {
    /// Starts the tracing span of a request, taking the parent span from its gRPC `metadata`. Returns `None` if span
    /// export is disabled.
    pub fn begin(
        metadata: &MetadataMap,
        describe: impl FnOnce() -> (&'static str, Vec<KeyValue>),
    ) -> Option<Box<Self>> {
        let tracer = TRACER.get()?;
        let parent = TraceContextPropagator::new().extract_with_context(&Context::new(), &Headers(metadata));
        let (name, attributes) = describe();
        let began = now();
        let span = SpanBuilder::from_name(name)
            .with_kind(SpanKind::Server)
            .with_start_time(began)
            .with_attributes(attributes)
            .start_with_context(tracer, &parent);
        let phases = span.is_recording().then(Phases::default);
        let context = parent.with_span(span);
        Some(Box::new(Self { tracer, context, phases, began, outcome: Code::Cancelled }))
    }

    /// Runs the request. Within the request, [`Phases::current`] and [`propagate`] refer to this span.
    pub async fn run<T>(mut self, request: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        let result = Phases::scope(self.phases.clone(), request.with_context(self.context.clone())).await;
        self.outcome = result.as_ref().map_or_else(Status::code, |_| Code::Ok);
        result
    }
}

impl Drop for RequestSpan {
    fn drop(&mut self) {
        let mut began = self.began;
        for (name, ended) in self.phases.as_ref().map_or_default(Phases::take) {
            let phase = SpanBuilder::from_name(name).with_start_time(began);
            phase.start_with_context(self.tracer, &self.context).end_with_timestamp(ended);
            began = ended;
        }
        let span = self.context.span();
        span.set_attribute(KeyValue::new("rpc.grpc.status_code", self.outcome as i64));
        if self.outcome != Code::Ok {
            // The error's own text might name a key.
            span.set_status(trace::Status::error(format!("{:?}", self.outcome)));
        }
        span.end();
    }
}

/// Makes an outgoing call part of the trace of the request that this task is running, if any.
pub fn propagate(metadata: &mut MetadataMap) {
    if TRACER.get().is_some() {
        TraceContextPropagator::new().inject(&mut Headers(metadata));
    }
}

/// An adapter through which OpenTelemetry reads and writes the trace context in a call's gRPC metadata.
struct Headers<M>(M);

impl Extractor for Headers<&MetadataMap> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok().filter(|value| value.len() <= MAX_HEADER_BYTES)
    }

    fn keys(&self) -> Vec<&str> {
        self.0.as_ref().keys().map(AsRef::as_ref).collect()
    }
}

impl Injector for Headers<&mut MetadataMap> {
    fn set(&mut self, key: &str, value: String) {
        if let (Ok(key), Ok(value)) = (key.parse::<AsciiMetadataKey>(), value.parse()) {
            self.0.insert(key, value);
        }
    }
}
