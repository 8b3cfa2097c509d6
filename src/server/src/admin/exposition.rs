//! [`Metrics`]: the response to `/metrics`.
//!
//! It has the OpenMetrics format for those who ask for it, and otherwise Prometheus's own, older one. The two differ in the
//! names of counters in comments, and at the end.

use std::fmt::{Display, Write as _};
use std::fs;

use axum::http::HeaderMap;
use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use consensusctl_engine::telemetry::Histogram;
use procfs_core::FromRead;
use procfs_core::process::{Stat, Status};

/// Writes metrics. The response also has those of this process. Labels are not escaped, so they must not come from outside.
pub struct Metrics {
    is_open_metrics: bool,
    text: String,
}

impl Metrics {
    /// Begins the response to a request with these headers.
    pub fn for_request(headers: &HeaderMap) -> Self {
        let accept = headers.get(ACCEPT).and_then(|accept| accept.to_str().ok()).unwrap_or_default();
        Self { is_open_metrics: accept.contains("application/openmetrics-text"), text: String::new() }
    }

    // Writing to a string cannot fail, so the results are ignored.

    fn head(&mut self, name: &str, kind: &str, help: &str) {
        let name =
            if self.is_open_metrics && kind == "counter" { name.trim_end_matches("_total") } else { name };
        let _ = write!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    /// Adds a gauge.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, "gauge", help);
        let _ = writeln!(self.text, "{name} {value}");
    }

    /// The name must end with `_total`.
    pub(crate) fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.head(name, "counter", help);
        let _ = writeln!(self.text, "{name} {value}");
    }

    /// A gauge or counter with a value for each of a few labels.
    pub fn labelled(&mut self, (name, kind): (&str, &str), help: &str, label: &str, values: &[(&str, u64)]) {
        self.head(name, kind, help);
        for (of, value) in values {
            let _ = writeln!(self.text, "{name}{{{label}=\"{of}\"}} {value}");
        }
    }

    pub(crate) fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.head(name, "histogram", help);
        self.buckets(name, None, histogram);
    }

    /// A histogram for each of a few labels.
    pub(crate) fn histograms<'a>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        histograms: impl Iterator<Item = (impl Display, &'a Histogram)>,
    ) {
        self.head(name, "histogram", help);
        for (of, histogram) in histograms {
            self.buckets(name, Some(format!("{label}=\"{of}\"")), histogram);
        }
    }

    fn buckets(&mut self, name: &str, label: Option<String>, histogram: &Histogram) {
        let (first, only) =
            label.map(|label| (format!("{label},"), format!("{{{label}}}"))).unwrap_or_default();
        let (buckets, total, sum) = histogram.read();
        for (bound, count) in buckets {
            let _ = writeln!(self.text, "{name}_bucket{{{first}le=\"{bound:?}\"}} {count}");
        }
        let _ = writeln!(self.text, "{name}_bucket{{{first}le=\"+Inf\"}} {total}");
        let _ = writeln!(self.text, "{name}_sum{only} {sum}\n{name}_count{only} {total}");
    }

    /// The content type and the text.
    fn finish(self) -> (&'static str, String) {
        if self.is_open_metrics {
            ("application/openmetrics-text; version=1.0.0; charset=utf-8", self.text + "# EOF\n")
        } else {
            ("text/plain; version=0.0.4; charset=utf-8", self.text)
        }
    }
}

impl IntoResponse for Metrics {
    fn into_response(mut self) -> Response {
        add_process(&mut self);
        let (content_type, text) = self.finish();
        ([(CONTENT_TYPE, content_type)], text).into_response()
    }
}

/// What Prometheus's own libraries report about a process. Only on Linux.
fn add_process(metrics: &mut Metrics) {
    if let Ok(Stat { utime, stime, .. }) = Stat::from_file("/proc/self/stat") {
        // Linux reports times in hundredths of a second to programs, whatever it uses itself.
        metrics.counter("process_cpu_seconds_total", "Processor time.", (utime + stime) as f64 / 100.0);
    }
    if let Ok(Status { vmrss: Some(kib), .. }) = Status::from_file("/proc/self/status") {
        metrics.gauge("process_resident_memory_bytes", "Memory.", kib * 1024);
    }
    if let Ok(open) = fs::read_dir("/proc/self/fd") {
        metrics.gauge("process_open_fds", "Open file descriptors.", open.count());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_two_formats_differ_in_counters_and_at_the_end() {
        let written = |is_open_metrics| {
            let mut metrics = Metrics { is_open_metrics, text: String::new() };
            metrics.counter("a_total", "Help.", 1);
            metrics.labelled(("b", "gauge"), "Help.", "of", &[("x", 2)]);
            metrics.finish().1
        };
        let old = "# HELP a_total Help.\n# TYPE a_total counter\na_total 1\n# HELP b Help.\n# TYPE b gauge\nb{of=\"x\"} 2\n";
        assert_eq!(written(false), old);
        let new = old.replace("HELP a_total", "HELP a").replace("TYPE a_total", "TYPE a") + "# EOF\n";
        assert_eq!(written(true), new);
    }
}
