//! Metrics for Prometheus. Where etcd has the same metric, ours has etcd's name, so that etcd's dashboards and alerts
//! work.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse as _, Response};
use consensusctl_telemetry::{Limit, Usage};
use tonic::Code;

use crate::api::version::VERSION;
use crate::observe::activity::Activity;
use crate::observe::calls::MethodCounters;
use crate::observe::exposition::{Labels, Metrics};
use crate::service::SharedService;

/// The response to `/metrics`.
pub(super) async fn metrics_of(service: &SharedService, headers: &HeaderMap) -> Response {
    let mut metrics = Metrics::for_request(headers);
    add_port(&mut metrics, service.upstream.reports.has_leader().await, &service.activity);
    let of_store = service.upstream.replica.iter().flat_map(|replica| replica.store_usage());
    add_limits(&mut metrics, service.admission.usage().chain(of_store));
    match service.upstream.reports.add_metrics(&mut metrics).await {
        Ok(()) => metrics.into_response(),
        Err(error) => (StatusCode::SERVICE_UNAVAILABLE, error.to_string()).into_response(),
    }
}

/// Adds two gauges for each limit.
fn add_limits(metrics: &mut Metrics, limits: impl Iterator<Item = (Limit, Usage)>) {
    let (used, capacities): (Vec<_>, Vec<_>) = limits
        .map(|(limit, usage)| ((limit.row().name, usage.used), (limit.row().name, usage.capacity)))
        .unzip();
    metrics.gauges("consensusctl_limit_used", "How much of a limit is in use", "limit", &used);
    metrics.gauges(
        "consensusctl_limit_capacity",
        "The amount at which a limit is reached",
        "limit",
        &capacities,
    );
}

/// Adds the metrics that nodes and gateways have in common.
fn add_port(metrics: &mut Metrics, has_leader: bool, activity: &Activity) {
    metrics.gauge("etcd_server_has_leader", "Whether there is a leader", has_leader);
    metrics.gauges(
        "etcd_server_version",
        "The version of etcd whose API is served",
        "server_version",
        &[(VERSION, 1)],
    );
    metrics.gauge(
        "etcd_debugging_mvcc_watcher_total",
        "Open watches",
        Arc::strong_count(&activity.watches) as u64 - 1,
    );
    let methods = || activity.calls.0.values().map(|method| (labels_of(method), &**method));
    let is_used = |method: &MethodCounters| method.started.load(Relaxed) > 0;
    metrics.labelled_counters(
        "grpc_server_started",
        "Calls that have begun",
        methods().map(|(labels, it)| (labels, it.started.load(Relaxed))),
    );
    // A series must exist before its first increment, or `rate` misses that.
    let handled = methods().flat_map(|(labels, method)| {
        let codes = (0..).zip(&method.handled).take(if is_used(method) { usize::MAX } else { 1 });
        codes.map(move |(code, count)| {
            ([&labels[..], &[("grpc_code", name_of(code.into()))]].concat(), count.load(Relaxed))
        })
    });
    metrics.labelled_counters("grpc_server_handled", "Calls that have ended", handled);
    let durations = methods().filter(|(_, it)| is_used(it)).map(|(labels, it)| (labels, &it.durations));
    metrics.histograms("grpc_server_handling_seconds", "How long calls take", durations);
    let sum = |of: fn(&MethodCounters) -> &AtomicU64| methods().map(|(_, it)| of(it).load(Relaxed)).sum();
    metrics.counter(
        "etcd_network_client_grpc_received_bytes",
        "Bytes in requests",
        sum(|it| &it.received_bytes),
    );
    metrics.counter("etcd_network_client_grpc_sent_bytes", "Bytes in responses", sum(|it| &it.sent_bytes));
}

fn labels_of(MethodCounters { service, name, kind, .. }: &MethodCounters) -> Labels {
    vec![("grpc_method", name.clone()), ("grpc_service", service.clone()), ("grpc_type", (*kind).to_owned())]
}

/// The name of a gRPC status code, as Go spells it.
fn name_of(code: Code) -> String {
    match code {
        Code::Ok => "OK".to_owned(),
        Code::Cancelled => "Canceled".to_owned(),
        code => format!("{code:?}"),
    }
}
