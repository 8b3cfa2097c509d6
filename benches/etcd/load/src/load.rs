//! Runs the callers, and times their calls.
//!
//! A measurement starts with no call in progress, and ends once the last call has been answered. So every call that the
//! servers have worked on counts, even if its latency exceeds `--seconds`.

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use etcd_client::Client;
use futures_util::TryStreamExt;
use futures_util::stream::FuturesUnordered;

use crate::connections::Connections;
use crate::options::Options;
use crate::processor;
use crate::report::Report;

/// How many times longer the measurement is than the warm-up.
const MEASUREMENT_PER_WARM_UP: u8 = 5;

/// One call that a workload is asked to make.
pub(crate) struct Call<'a> {
    /// Counts the calls of all callers, from `--first` on.
    pub(crate) number: usize,
    /// The index of the caller, which has no other call in progress.
    pub(crate) caller: usize,
    /// Counts the calls of this caller. Callers start at different turns, so that they spread over the endpoints.
    pub(crate) turn: usize,
    pub(crate) client: &'a Client,
}

/// When the callers stop starting calls.
#[derive(Clone, Copy)]
struct Limit {
    duration: Duration,
    calls: usize,
}

pub(crate) struct Load {
    pub(crate) options: Options,
    pub(crate) connections: Connections,
    started_calls: Cell<usize>,
}

impl Load {
    pub(crate) async fn connect(options: Options) -> Result<Self> {
        let connections = Connections::open(&options).await?;
        Ok(Self { options, connections, started_calls: Cell::new(0) })
    }

    /// The number of calls so far, including those of the warm-up.
    pub(crate) fn started_calls(&self) -> usize {
        self.started_calls.get()
    }

    /// The highest number of calls that `--calls` allows, including those of the warm-up.
    pub(crate) fn max_calls(&self) -> Option<usize> {
        Some(self.options.calls? + self.warm_up_limit().calls)
    }

    /// Lets all callers repeat `make_call`.
    pub(crate) async fn measure(&self, make_call: impl AsyncFn(Call<'_>) -> Result<()>) -> Result<Report> {
        self.measure_until(make_call, async || ()).await
    }

    /// Lets all callers repeat `make_call`, and then awaits `finish` within the measured time.
    pub(crate) async fn measure_until(
        &self,
        make_call: impl AsyncFn(Call<'_>) -> Result<()>,
        finish: impl AsyncFn(),
    ) -> Result<Report> {
        let options = &self.options;
        ensure!(
            options.seconds.is_some() || options.calls.is_some(),
            "a workload needs --seconds or --calls"
        );
        self.connections.catch_up().await?;
        self.run_callers(self.warm_up_limit(), &make_call).await.context("a call of the warm-up failed")?;
        finish().await;

        let server_time_before = processor::time_of(&options.server_pids)?;
        let caller_time_before = processor::own_time()?;
        let started = Instant::now();
        let mut latencies = self.run_callers(self.limit(), &make_call).await.context("a call failed")?;
        finish().await;
        let elapsed = started.elapsed();
        let server_time = processor::time_of(&options.server_pids)?.saturating_sub(server_time_before);
        let caller_time = processor::own_time()?.saturating_sub(caller_time_before);

        ensure!(!latencies.is_empty(), "no call was made: raise --seconds");
        latencies.sort_unstable();
        Ok(Report { latencies, elapsed, server_time, caller_time })
    }

    fn limit(&self) -> Limit {
        Limit {
            duration: self.options.seconds.unwrap_or(Duration::MAX),
            calls: self.options.calls.unwrap_or(usize::MAX),
        }
    }

    fn warm_up_limit(&self) -> Limit {
        if !self.options.warm_up {
            return Limit { duration: Duration::ZERO, calls: 0 };
        }
        let limit = self.limit();
        Limit {
            duration: limit.duration / u32::from(MEASUREMENT_PER_WARM_UP),
            calls: limit.calls / usize::from(MEASUREMENT_PER_WARM_UP),
        }
    }

    /// Runs all callers up to the limit, and returns the latency of each call.
    async fn run_callers(
        &self,
        limit: Limit,
        make_call: &impl AsyncFn(Call<'_>) -> Result<()>,
    ) -> Result<Vec<Duration>> {
        let started = Instant::now();
        let earlier_calls = self.started_calls();
        let run_caller = async |caller| {
            let mut latencies = Vec::new();
            while started.elapsed() < limit.duration && self.started_calls() - earlier_calls < limit.calls {
                let call = self.next_call(caller, caller + latencies.len());
                let call_started = Instant::now();
                make_call(call).await?;
                latencies.push(call_started.elapsed());
            }
            Ok(latencies)
        };
        let callers: FuturesUnordered<_> = (0..self.options.callers).map(run_caller).collect();
        callers.try_concat().await
    }

    fn next_call(&self, caller: usize, turn: usize) -> Call<'_> {
        let earlier_calls = self.started_calls.replace(self.started_calls() + 1);
        let client = self.connections.get(turn);
        Call { number: self.options.first + earlier_calls, caller, turn, client }
    }
}
