//! [`measure()`], which runs a [`Load`] on a cluster.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use consensusctl_client::Error;
use consensusctl_cluster::wait_for_interrupt;
use consensusctl_kv::Change;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::caller::BenchWatch;
use crate::figures::LatencyRecorder;
use crate::meter::{self, processor_time};
use crate::{BenchTarget, Caller, Figures, Load, MIN_WATCHED_BYTES, Meter, SystemCalls};

/// How long a caller pauses after a failed call, so that refused calls do not become a load of their own.
const ERROR_PAUSE: Duration = Duration::from_millis(10);
/// For how long the measurement window is extended by its length while no call has ended in it. A stall then counts as low
/// throughput.
const MAX_EXTENSION: Duration = Duration::from_secs(30);
/// How many callers write the keys before a read benchmark: enough for large batches, but too few to overload a node.
const FILLERS: usize = 64;
/// How many times writing such a key is attempted.
const FILL_ATTEMPTS: usize = 20;

/// What all callers of a load share.
struct LoadState {
    load: Load,
    begun: Instant,
    /// A counter that determines the next key.
    next: AtomicU64,
    /// Whether the measurement window is open.
    counting: AtomicBool,
    /// Shared, because a histogram for each of thousands of callers would take a gigabyte.
    tally: Mutex<LatencyRecorder>,
    /// The changes that have arrived at watches.
    arrivals: Mutex<LatencyRecorder>,
}

impl LoadState {
    fn new(load: &Load) -> Self {
        Self {
            load: load.clone(),
            begun: Instant::now(),
            next: AtomicU64::new(0),
            counting: AtomicBool::new(false),
            tally: Mutex::new(LatencyRecorder::new()),
            arrivals: Mutex::new(LatencyRecorder::new()),
        }
    }

    /// A value to write now. It begins with the current time if it is watched.
    fn value(&self) -> Bytes {
        let mut value = BytesMut::with_capacity(self.load.value_size);
        if self.load.watchers > 0 {
            value.put_u64_le(self.begun.elapsed().as_micros() as u64);
        }
        value.resize(self.load.value_size, b'v');
        value.freeze()
    }

    /// Records changes that have just arrived if the measurement window is open.
    fn record_arrivals(&self, changes: &[Change]) {
        if !self.counting.load(Relaxed) || changes.is_empty() {
            return;
        }
        let now = self.begun.elapsed();
        let mut arrivals = lock(&self.arrivals);
        for change in changes {
            if let Some(sent) = change.kv.value.first_chunk::<MIN_WATCHED_BYTES>() {
                let sent = Duration::from_micros(u64::from_le_bytes(*sent));
                arrivals.record_latency(now.saturating_sub(sent));
            }
        }
    }

    /// Records the commands of a call if the measurement window is open.
    fn record(&self, took: Duration, answer: &Result<(), Error>) {
        if !self.counting.load(Relaxed) {
            return;
        }
        let mut tally = lock(&self.tally);
        for _ in 0..self.load.batch {
            match answer {
                Ok(()) => tally.record_latency(took),
                Err(error) => tally.errors.record(error),
            }
        }
    }

    /// The number of the next call.
    fn number(&self) -> u64 {
        self.next.fetch_add(1, Relaxed)
    }
}

/// Runs a load on a cluster. If `interrupted` turns true, it stops early and returns the figures so far.
///
/// # Errors
/// If no connection can be made, or if the keys to read cannot be written first. Failed calls are part of the figures.
pub fn measure<'a>(
    target: &'a BenchTarget,
    load: &'a Load,
    mut interrupted: watch::Receiver<bool>,
) -> BoxFuture<'a, Result<Figures, Error>> {
    // An `async fn` would be compiled with the CLI, which is not optimised.
    Box::pin(async move {
        let callers = target.connect(load).await?;
        let meter = Meter::new(&target.endpoints, target.connector.access())?;
        let shared = Arc::new(LoadState::new(load));
        if load.operation.reads() {
            fill(&callers, &shared).await?;
        }
        let watching = start_watching(&callers, &shared).await?;
        let (over, is_over) = watch::channel(false);
        let mut calling = JoinSet::new();
        for (number, caller) in callers.iter().cycle().take(load.concurrency).enumerate() {
            let schedule = Schedule::of(number, load);
            calling.spawn(keep_calling(caller.clone(), Arc::clone(&shared), schedule, is_over.clone()));
        }
        drop(is_over);
        pause(load.warm_up_seconds, &mut interrupted).await;
        let counter = if load.system_calls && !target.processes.is_empty() {
            SystemCalls::start(&target.processes).await.ok()
        } else {
            None
        };
        let before = (meter.read().await, processor_time(&target.processes));
        let started = Instant::now();
        shared.counting.store(true, Relaxed);
        pause(load.seconds, &mut interrupted).await;
        let (limit, is_empty) = (Instant::now() + MAX_EXTENSION, || lock(&shared.tally).is_empty());
        while is_empty() && Instant::now() < limit && !*interrupted.borrow() {
            pause(load.seconds, &mut interrupted).await;
        }
        let after = (meter.read().await, processor_time(&target.processes));
        shared.counting.store(false, Relaxed);
        let took = started.elapsed();
        over.send_replace(true);
        let calls = match counter {
            Some(counter) => counter.finish().await.ok(),
            None => None,
        };
        calling.join_all().await;
        drop(watching);
        let tally = lock(&shared.tally);
        let costs = meter::costs(&before.0, &after.0, tally.commands());
        let per_command = |total: f64| (tally.commands() > 0).then(|| total / tally.commands() as f64);
        let cpu = before.1.zip(after.1).map(|(before, after)| after.saturating_sub(before));
        let cpu_us = cpu.and_then(|cpu| per_command(cpu.as_secs_f64() * 1e6));
        let system_calls = calls.and_then(|calls| per_command(calls as f64));
        let changes = (load.watchers > 0).then(|| lock(&shared.arrivals).arrivals(took));
        Ok(Figures { cpu_us, system_calls, changes, ..tally.figures(took, costs) })
    })
}

fn lock(tally: &Mutex<LatencyRecorder>) -> MutexGuard<'_, LatencyRecorder> {
    tally.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts the load's watches. They end when the result is dropped.
async fn start_watching(callers: &[Caller], shared: &Arc<LoadState>) -> Result<JoinSet<()>, Error> {
    let mut watching = JoinSet::new();
    for caller in callers.iter().cycle().take(shared.load.watchers) {
        watching.spawn(keep_watching(caller.watch().await?, Arc::clone(shared)));
    }
    Ok(watching)
}

/// Records changes until the watch ends, which counts as an error.
async fn keep_watching(mut watcher: BenchWatch, shared: Arc<LoadState>) {
    loop {
        match watcher.next().await {
            Ok(changes) => shared.record_arrivals(&changes),
            Err(error) => return lock(&shared.tally).errors.record(&error),
        }
    }
}

/// Waits for this time, or until the measurement is interrupted.
async fn pause(seconds: f64, interrupted: &mut watch::Receiver<bool>) {
    tokio::select! {
        () = sleep(Duration::from_secs_f64(seconds)) => {}
        () = wait_for_interrupt(interrupted) => {}
    }
}

/// When a caller makes its calls if the load has a rate.
struct Schedule {
    next: Instant,
    interval: Duration,
}

impl Schedule {
    /// The calls of all callers are spread evenly.
    fn of(caller: usize, load: &Load) -> Option<Self> {
        let rate = load.rate?;
        let next = Instant::now() + Duration::from_secs_f64(caller as f64 / rate);
        Some(Self { next, interval: Duration::from_secs_f64(load.concurrency as f64 / rate) })
    }

    /// Waits until the next call is due. Returns the time from which its latency counts: when it was due, or later if
    /// the caller was ready then, because the system wakes it up to a millisecond late.
    async fn wait(&mut self) -> Instant {
        let due = self.next;
        self.next += self.interval;
        if due <= Instant::now() {
            return due;
        }
        sleep_until(due).await;
        Instant::now()
    }
}

/// Makes calls until the measurement is over. The call in progress is then abandoned.
async fn keep_calling(
    caller: Caller,
    shared: Arc<LoadState>,
    mut schedule: Option<Schedule>,
    mut is_over: watch::Receiver<bool>,
) {
    let calling = async {
        loop {
            let started = match &mut schedule {
                Some(schedule) => schedule.wait().await,
                None => Instant::now(),
            };
            let answer = caller.call(&shared.load, shared.number(), shared.value()).await;
            shared.record(started.elapsed(), &answer);
            if answer.is_err() {
                sleep(ERROR_PAUSE).await;
            }
        }
    };
    tokio::select! {
        () = calling => {}
        _ = is_over.wait_for(|over| *over) => {}
    }
}

/// Writes all keys once, so that they can be read.
async fn fill(callers: &[Caller], shared: &Arc<LoadState>) -> Result<(), Error> {
    let mut filling = JoinSet::new();
    for caller in callers.iter().cycle().take(FILLERS.min(shared.load.concurrency)) {
        let (caller, shared) = (caller.clone(), Arc::clone(shared));
        filling.spawn(async move {
            loop {
                let key = shared.next.fetch_add(1, Relaxed);
                if key >= shared.load.keys {
                    return Ok(());
                }
                fill_one(&caller, key, shared.value()).await?;
            }
        });
    }
    filling.join_all().await.into_iter().collect()
}

/// Writes a key, and retries if that fails. Writing the same value twice does no harm.
async fn fill_one(caller: &Caller, key: u64, value: Bytes) -> Result<(), Error> {
    for _ in 1..FILL_ATTEMPTS {
        if caller.put(key, value.clone()).await.is_ok() {
            return Ok(());
        }
        sleep(ERROR_PAUSE).await;
    }
    caller.put(key, value).await
}
