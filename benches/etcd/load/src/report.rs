//! The result of a measurement.

use std::time::Duration;

pub(crate) struct Report {
    /// The latency of each call, in ascending order. There is at least one.
    pub(crate) latencies: Vec<Duration>,
    /// The time from the start of the first call to the end of the last.
    pub(crate) elapsed: Duration,
    /// The processor time of all servers during `elapsed`.
    pub(crate) server_time: Duration,
    /// The processor time of this program during `elapsed`.
    pub(crate) caller_time: Duration,
}

impl Report {
    pub(crate) fn to_json(&self) -> String {
        let calls = self.latencies.len() as f64;
        let seconds = self.elapsed.as_secs_f64();
        let figures = [
            ("calls", calls),
            ("seconds", seconds),
            ("calls_per_second", calls / seconds),
            ("p50_ms", self.percentile(50).as_secs_f64() * 1e3),
            ("p99_ms", self.percentile(99).as_secs_f64() * 1e3),
            ("server_us_per_call", self.server_time.as_secs_f64() * 1e6 / calls),
            ("caller_utilization", self.caller_time.as_secs_f64() / seconds),
        ];
        let fields = figures.map(|(name, figure)| format!("\"{name}\": {figure}"));
        format!("{{{}}}", fields.join(", "))
    }

    fn percentile(&self, percent: usize) -> Duration {
        let rank = (self.latencies.len() * percent).div_ceil(100);
        self.latencies[rank - 1]
    }
}
