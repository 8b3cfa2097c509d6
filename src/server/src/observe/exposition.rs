//! [`Metrics`]: the response to `/metrics`.
//!
//! The response has the OpenMetrics format for callers that ask for it, and otherwise Prometheus's own, older one.
//!
//! Each scrape fills a new registry with the current values. The library's own histograms are not used for recording,
//! because they take a lock.

use std::{fmt, fs};

use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use consensusctl_telemetry::Histogram;
use procfs_core::FromRead;
use procfs_core::process::{Stat, Status};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet, prometheus_text, text};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

/// Collects the metrics for the response to one Prometheus scrape. Process metrics are added automatically.
///
/// The Prometheus client library appends a full stop to each help text, and `_total` to the name of each counter.
pub struct Metrics {
    is_open_metrics: bool,
    registry: Registry,
}

impl Metrics {
    /// Creates an empty set of metrics for an HTTP request. The output is in OpenMetrics format if the `Accept` header
    /// asks for it.
    pub fn for_request(headers: &HeaderMap) -> Self {
        let accept = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
        Self {
            is_open_metrics: accept.contains("application/openmetrics-text"),
            registry: Registry::default(),
        }
    }

    /// Adds a gauge.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Into<u64>) {
        self.registry.register(name, help, ConstGauge::<u64>::new(value.into()));
    }

    pub(crate) fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.registry.register(name, help, ConstCounter::new(value));
    }

    pub(crate) fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.registry.register(name, help, ConstHistogram::new(histogram));
    }

    /// Adds the histogram of how long the cluster took to answer requests.
    pub(crate) fn request_durations(&mut self, requests: &Histogram) {
        self.histogram("consensusctl_request_duration_seconds", "The latency of answered requests", requests);
    }

    /// Adds a gauge for each value of a label.
    pub fn gauges(&mut self, name: &str, help: &str, label: &'static str, values: &[(&str, u64)]) {
        let series = values
            .iter()
            .map(|(of, value)| (vec![(label, (*of).to_owned())], ConstGauge::new(*value)))
            .collect();
        self.registry.register(name, help, Family { kind: MetricType::Gauge, series });
    }

    pub(crate) fn counters(&mut self, name: &str, help: &str, label: &'static str, values: &[(&str, u64)]) {
        self.labelled_counters(
            name,
            help,
            values.iter().map(|(of, value)| (vec![(label, (*of).to_owned())], *value)),
        );
    }

    pub(crate) fn labelled_counters(
        &mut self,
        name: &str,
        help: &str,
        values: impl Iterator<Item = (Labels, u64)>,
    ) {
        let series = values.map(|(labels, value)| (labels, ConstCounter::new(value))).collect();
        self.registry.register(name, help, Family { kind: MetricType::Counter, series });
    }

    pub(crate) fn histograms<'a>(
        &mut self,
        name: &str,
        help: &str,
        histograms: impl Iterator<Item = (Labels, &'a Histogram)>,
    ) {
        let series = histograms.map(|(labels, histogram)| (labels, ConstHistogram::new(histogram))).collect();
        self.registry.register(name, help, Family { kind: MetricType::Histogram, series });
    }

    /// Returns the content type and the text of the response.
    fn encode(&self) -> Result<(&'static str, String), fmt::Error> {
        let mut body = String::new();
        if self.is_open_metrics {
            text::encode(&mut body, &self.registry)?;
            Ok(("application/openmetrics-text; version=1.0.0; charset=utf-8", body))
        } else {
            prometheus_text::encode(&mut body, &self.registry)?;
            Ok(("text/plain; version=0.0.4; charset=utf-8", body))
        }
    }
}

impl IntoResponse for Metrics {
    fn into_response(mut self) -> Response {
        add_process(&mut self);
        match self.encode() {
            Ok((content_type, body)) => ([(CONTENT_TYPE, content_type)], body).into_response(),
            Err(fmt::Error) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        }
    }
}

/// Adds the metrics that Prometheus's own libraries report about a process. Works only on Linux.
fn add_process(metrics: &mut Metrics) {
    if let Ok(Stat { utime, stime, .. }) = Stat::from_file("/proc/self/stat") {
        // Linux reports times in hundredths of a second to programs, whatever it uses itself.
        let seconds = ConstCounter::new((utime + stime) as f64 / 100.0);
        metrics.registry.register("process_cpu_seconds", "Processor time", seconds);
    }
    if let Ok(Status { vmrss: Some(kib), .. }) = Status::from_file("/proc/self/status") {
        metrics.gauge("process_resident_memory_bytes", "Resident memory", kib * 1024);
    }
    if let Ok(open) = fs::read_dir("/proc/self/fd") {
        metrics.gauge("process_open_fds", "Open file descriptors", open.count() as u64);
    }
}

/// The names and values of the labels of one series.
pub(crate) type Labels = Vec<(&'static str, String)>;

/// A metric family: one metric for each set of labels.
///
/// This replaces the metrics library's own `Family`, which cannot hold constant metrics and does not preserve their
/// order.
#[derive(Debug)]
struct Family<M> {
    kind: MetricType,
    series: Vec<(Labels, M)>,
}

impl<M: EncodeMetric> EncodeMetric for Family<M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        self.series.iter().try_for_each(|(labels, metric)| metric.encode(encoder.encode_family(labels)?))
    }

    fn metric_type(&self) -> MetricType {
        self.kind
    }
}

/// The state of a [`Histogram`] at the time of a scrape.
#[derive(Debug)]
struct ConstHistogram {
    buckets: Vec<(f64, u64)>,
    seconds: f64,
}

impl ConstHistogram {
    fn new(histogram: &Histogram) -> Self {
        Self { buckets: histogram.buckets(), seconds: histogram.total().1 as f64 / 1e6 }
    }
}

impl EncodeMetric for ConstHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let count = self.buckets.iter().map(|(_, count)| count).sum();
        encoder.encode_histogram::<NoLabelSet>(self.seconds, count, &self.buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn encoded(is_open_metrics: bool, add: impl Fn(&mut Metrics)) -> String {
        let mut metrics = Metrics { is_open_metrics, registry: Registry::default() };
        add(&mut metrics);
        metrics.encode().unwrap().1
    }

    #[test]
    fn the_two_formats_differ_in_counters_and_at_the_end() {
        let add = |metrics: &mut Metrics| {
            metrics.counter("a", "Help", 1);
            metrics.gauges("b", "Help", "of", &[("x", 2)]);
        };
        let old = "# HELP a_total Help.\n# TYPE a_total counter\na_total 1\n# HELP b Help.\n# TYPE b gauge\nb{of=\"x\"} 2\n";
        assert_eq!(encoded(false, add), old);
        let new = old.replace("HELP a_total", "HELP a").replace("TYPE a_total", "TYPE a") + "# EOF\n";
        assert_eq!(encoded(true, add), new);
    }

    #[test]
    fn the_buckets_of_a_histogram_are_cumulative_in_both_formats() {
        let histogram = Histogram::default();
        histogram.add(Duration::from_millis(500));
        histogram.add(Duration::from_secs(10));
        let buckets = [("0.000125", 0), ("0.512", 1), ("8.192", 1), ("+Inf", 2)];
        let buckets = buckets.map(|(bound, count)| format!("h_bucket{{le=\"{bound}\"}} {count}"));
        for is_open_metrics in [false, true] {
            let text = encoded(is_open_metrics, |metrics| metrics.histogram("h", "Help", &histogram));
            for line in buckets.iter().map(String::as_str).chain(["h_sum 10.5", "h_count 2"]) {
                assert!(text.lines().any(|found| found == line), "{line} is missing in {text}");
            }
        }
    }
}
