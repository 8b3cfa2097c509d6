//! [`measure()`], which runs a [`Load`] on a cluster.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use consensusctl_client::Error;
use consensusctl_cluster::wait_for_interrupt;
use consensusctl_kv::{Change, Op, PutRequest, RangeRequest};
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::caller::{BenchWatch, PREFIX, check_and_put, name_under, put_batch};
use crate::figures::LatencyRecorder;
use crate::kubernetes::{self, Objects};
use crate::recording::{PrefixWatch, RecordedLoad, Recording};
use crate::{
    BenchTarget, Caller, Figures, Footprint, Load, MIN_WATCHED_BYTES, Meter, Operation, SystemCalls, growth,
    meter,
};

/// How long a caller pauses after a failed call, so that refused calls do not become a load of their own.
const ERROR_PAUSE: Duration = Duration::from_millis(10);
/// The maximum time by which a measurement is extended if no call has completed during it.
///
/// The measurement is extended in steps of its original length until a call completes, so that a stall is reported as
/// low throughput.
const MAX_EXTENSION: Duration = Duration::from_secs(30);
/// How many callers write the keys before a read benchmark: enough for large batches, but too few to overload a node.
const FILL_CALLERS: usize = 64;
/// How many times a write is attempted while the keys are written before a measurement.
const FILL_ATTEMPTS: usize = 20;

/// What all callers of a load share.
pub(crate) struct LoadState {
    pub(crate) load: Load,
    begun: Instant,
    /// A counter that determines the next key.
    next: AtomicU64,
    /// Whether the measurement window is open.
    counting: AtomicBool,
    /// The latencies and errors of all callers. The recorder is shared, because a histogram for each of thousands of
    /// callers would take a gigabyte.
    tally: Mutex<LatencyRecorder>,
    /// Records how long each write takes to reach a watcher.
    arrivals: Mutex<LatencyRecorder>,
    lists: Mutex<LatencyRecorder>,
    objects: Objects,
    recording: Option<Arc<Recording>>,
}

impl LoadState {
    fn new(load: &Load, recording: Option<Arc<Recording>>) -> Self {
        Self {
            load: load.clone(),
            begun: Instant::now(),
            next: AtomicU64::new(0),
            counting: AtomicBool::new(false),
            tally: Mutex::new(LatencyRecorder::new()),
            arrivals: Mutex::new(LatencyRecorder::new()),
            lists: Mutex::new(LatencyRecorder::new()),
            objects: Objects::new(if load.operation == Operation::Kubernetes { load.keys } else { 0 }),
            recording,
        }
    }

    /// Generates the value for a benchmark write.
    ///
    /// If the benchmark has watchers or is being recorded, the value starts with the time elapsed since the benchmark
    /// began.
    fn value(&self) -> Bytes {
        let mut value = BytesMut::with_capacity(self.load.value_size);
        if self.load.watchers > 0 {
            value.put_u64_le(self.begun.elapsed().as_micros() as u64);
        } else if self.recording.is_some() {
            value.put(format!("{:.6}", self.begun.elapsed().as_secs_f64()).as_bytes());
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

    /// Sends the benchmark's request number `number`. Successive numbers cycle through the benchmark's keys.
    async fn call(&self, caller: &Caller, number: u64) -> Result<(), Error> {
        let load = &self.load;
        let value = self.value();
        if let (Caller::Library(client), 2..) = (caller, load.batch) {
            return put_batch(client, load, number, value).await;
        }
        let get = |key| Op::Range(RangeRequest { key: self.name(key), ..RangeRequest::default() });
        let op = match load.operation {
            Operation::Put | Operation::Growth => Op::Put(self.put(number, value)),
            Operation::Get => get(number),
            Operation::Mixed if number.is_multiple_of(2) => Op::Put(self.put(number / 2, value)),
            Operation::Mixed => get(number / 2),
            Operation::Txn => check_and_put(self.put(number, value)),
            Operation::Kubernetes => return self.objects.update(caller, number, value).await,
        };
        self.execute(caller, op).await
    }

    fn name(&self, number: u64) -> Bytes {
        name_under(self.recording.as_ref().map_or(PREFIX, |it| &it.prefix), number % self.load.keys)
    }

    fn put(&self, number: u64, value: Bytes) -> PutRequest {
        PutRequest { key: self.name(number), value, ..PutRequest::default() }
    }

    async fn execute(&self, caller: &Caller, op: Op) -> Result<(), Error> {
        match &self.recording {
            Some(recording) => recording.execute(caller, op, self.load.consistency()).await,
            None => caller.execute(op, self.load.consistency()).await.map(drop),
        }
    }

    /// Records the commands of a call if the measurement window is open.
    fn record(&self, took: Duration, answer: &Result<(), Error>) {
        for _ in 0..self.load.batch {
            match answer {
                Ok(()) if self.counting.load(Relaxed) => lock(&self.tally).record_latency(took),
                answer => self.record_error(answer.clone()),
            }
        }
    }

    /// Records the latency or the error of a call that listed keys. Latencies outside the measurement window are
    /// ignored.
    pub(crate) fn record_list(&self, took: Duration, answer: Result<(), Error>) {
        match answer {
            Ok(()) if self.counting.load(Relaxed) => lock(&self.lists).record_latency(took),
            answer => self.record_error(answer),
        }
    }

    /// Records the error of a failed call. Errors outside the measurement window count only for [`Operation::Growth`].
    pub(crate) fn record_error(&self, answer: Result<(), Error>) {
        if let Err(error) = answer
            && (self.counting.load(Relaxed) || self.load.operation == Operation::Growth)
        {
            lock(&self.tally).errors.record(&error);
        }
    }

    /// The number of the next call.
    fn number(&self) -> u64 {
        self.next.fetch_add(1, Relaxed)
    }

    /// How many calls have begun.
    pub(crate) fn calls(&self) -> u64 {
        self.next.load(Relaxed)
    }
}

/// Runs a load on a cluster. If `interrupted` turns true, it stops early and returns the figures so far.
///
/// # Errors
/// If no connection can be made, or if the keys to read cannot be written first. Failed calls are part of the figures.
pub fn measure<'a>(
    target: &'a BenchTarget,
    load: &'a Load,
    interrupted: watch::Receiver<bool>,
) -> BoxFuture<'a, Result<Figures, Error>> {
    run(target, load, None, interrupted)
}

/// [Measures](measure) a load under a fresh key prefix, and records a history of its calls.
///
/// Stops early if it is interrupted or the history is full. The load must consist of puts, reads or transactions,
/// without batches or watches.
///
/// # Errors
///
/// Fails if the measurement fails, or if the watch that collects the changes under the prefix fails.
pub fn record<'a>(
    target: &'a BenchTarget,
    load: &'a Load,
    mut interrupted: watch::Receiver<bool>,
) -> BoxFuture<'a, Result<(Figures, RecordedLoad), Error>> {
    Box::pin(async move {
        let recording = Arc::new(Recording::new(load));
        let watch = PrefixWatch::start(&target.connector, &recording.prefix).await?;
        let mut measuring = run(target, load, Some(Arc::clone(&recording)), recording.stop.subscribe());
        let figures = if let Some(figures) = unless(&mut interrupted, &mut measuring).await {
            figures?
        } else {
            recording.stop.send_replace(true);
            measuring.await?
        };
        Ok((figures, recording.finish(&watch.finish().await?)))
    })
}

fn run<'a>(
    target: &'a BenchTarget,
    load: &'a Load,
    recording: Option<Arc<Recording>>,
    mut interrupted: watch::Receiver<bool>,
) -> BoxFuture<'a, Result<Figures, Error>> {
    // An `async fn` would be compiled with the CLI, which is optimised for size.
    Box::pin(async move {
        let callers = target.connect(load).await?;
        let meter = Meter::new(&target.endpoints, target.connector.access())?;
        let shared = Arc::new(LoadState::new(load, recording));
        if load.operation.fills() {
            unless(&mut interrupted, fill(&callers, &shared)).await.transpose()?;
        }
        let filled = meter::usage(&target.processes).map(|usage| usage.resident);
        let background = start_background(&callers, &shared).await?;
        let is_growth = load.operation == Operation::Growth;
        let (over, is_over) = watch::channel(false);
        let mut calling = JoinSet::new();
        for (number, caller) in callers.iter().cycle().take(load.concurrency).enumerate() {
            let schedule = Schedule::of(number, load);
            calling.spawn(keep_calling(caller.clone(), Arc::clone(&shared), schedule, is_over.clone()));
        }
        drop(is_over);
        pause(load.warm_up_seconds, &mut interrupted).await;
        if is_growth {
            unless(&mut interrupted, growth::warm_up(&meter, &shared)).await;
        }
        let counter = if load.system_calls && !target.processes.is_empty() {
            SystemCalls::start(&target.processes).await.ok()
        } else {
            None
        };
        let before = (meter.read().await, meter::usage(&target.processes));
        let started = Instant::now();
        shared.counting.store(true, Relaxed);
        pause(load.seconds, &mut interrupted).await;
        if is_growth {
            unless(&mut interrupted, growth::next_snapshot(&meter, &shared)).await;
        }
        let limit = Instant::now() + MAX_EXTENSION;
        let is_empty = || lock(&shared.tally).is_empty();
        while is_empty() && Instant::now() < limit && !*interrupted.borrow() {
            pause(load.seconds, &mut interrupted).await;
        }
        let after = (meter.read().await, meter::usage(&target.processes));
        shared.counting.store(false, Relaxed);
        let took = started.elapsed();
        over.send_replace(true);
        let calls = match counter {
            Some(counter) => counter.finish().await.ok(),
            None => None,
        };
        calling.join_all().await;
        drop(background);
        let tally = lock(&shared.tally);
        let costs = meter::costs(&before.0, &after.0, tally.commands());
        let per_command = |total: f64| (tally.commands() > 0).then(|| total / tally.commands() as f64);
        let used = before.1.zip(after.1);
        let cpu = used.map(|(before, after)| after.processor.saturating_sub(before.processor));
        let cpu_us = cpu.and_then(|cpu| per_command(cpu.as_secs_f64() * 1e6));
        let system_calls = calls.and_then(|calls| per_command(calls as f64));
        let changes = (load.watchers > 0).then(|| lock(&shared.arrivals).arrivals(took));
        let lists = (load.operation == Operation::Kubernetes).then(|| lock(&shared.lists).arrivals(took));
        let footprint = used.filter(|_| is_growth).and_then(|(before, after)| {
            let per_byte = |bytes: f64| bytes / (target.endpoints.len() * load.value_size) as f64;
            Some(Footprint {
                disk: per_byte(per_command(after.written?.saturating_sub(before.written?) as f64)?),
                memory_filled: per_byte(filled? as f64 / load.keys as f64),
                memory_loaded: per_byte(after.resident as f64 / load.keys as f64),
            })
        });
        Ok(Figures { cpu_us, system_calls, changes, lists, footprint, ..tally.figures(took, costs) })
    })
}

fn lock(tally: &Mutex<LatencyRecorder>) -> MutexGuard<'_, LatencyRecorder> {
    tally.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Spawns the benchmark's background tasks, which watch, list and compact keys. Dropping the returned set stops them.
async fn start_background(callers: &[Caller], shared: &Arc<LoadState>) -> Result<JoinSet<()>, Error> {
    let mut background = JoinSet::new();
    let load = &shared.load;
    for (number, caller) in (0..).zip(callers.iter().cycle().take(load.watchers)) {
        let keys = if load.operation == Operation::Kubernetes {
            kubernetes::kind(number, load)
        } else {
            0..load.keys
        };
        background.spawn(keep_watching(caller.watch(keys).await?, Arc::clone(shared)));
    }
    let caller = callers[0].clone();
    let shared = Arc::clone(shared);
    background.spawn(async move {
        match shared.load.operation {
            Operation::Growth => growth::keep_compacting(&caller, &shared).await,
            Operation::Kubernetes => {
                tokio::join!(
                    kubernetes::keep_listing(&caller, &shared),
                    kubernetes::keep_compacting(&caller, &shared)
                );
            }
            Operation::Put | Operation::Get | Operation::Mixed | Operation::Txn => {}
        }
    });
    Ok(background)
}

/// Records the arrival of each change that `watcher` receives. If the watch fails, counts the error and returns.
async fn keep_watching(mut watcher: BenchWatch, shared: Arc<LoadState>) {
    loop {
        match watcher.next().await {
            Ok(changes) => shared.record_arrivals(&changes),
            Err(error) => return lock(&shared.tally).errors.record(&error),
        }
    }
}

/// Waits for `seconds`, or until the measurement is interrupted.
async fn pause(seconds: f64, interrupted: &mut watch::Receiver<bool>) {
    unless(interrupted, sleep(Duration::from_secs_f64(seconds))).await;
}

/// Does some work, unless the measurement is interrupted.
async fn unless<T>(interrupted: &mut watch::Receiver<bool>, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        done = work => Some(done),
        () = wait_for_interrupt(interrupted) => None,
    }
}

/// The timing of one caller's requests in a fixed-rate benchmark.
struct Schedule {
    next: Instant,
    interval: Duration,
}

impl Schedule {
    /// The schedule of one caller, if the load has a rate. The calls of all callers are spread evenly.
    fn of(caller: usize, load: &Load) -> Option<Self> {
        let rate = load.rate?;
        let next = Instant::now() + Duration::from_secs_f64(caller as f64 / rate);
        Some(Self { next, interval: Duration::from_secs_f64(load.concurrency as f64 / rate) })
    }

    /// Waits until the next call is due, and returns the instant from which to measure its latency.
    ///
    /// If the call is overdue, this is the time at which it was due. Otherwise it is the time of waking up, so that the
    /// timer's delay of up to a millisecond is not counted.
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
    let mut in_progress = None;
    let calling = async {
        loop {
            let started = match &mut schedule {
                Some(schedule) => schedule.wait().await,
                None => Instant::now(),
            };
            in_progress = Some(started);
            let answer = shared.call(&caller, shared.number()).await;
            in_progress = None;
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
    if let Some(started) = in_progress {
        lock(&shared.tally).record_abandoned(started.elapsed());
    }
}

/// Writes all keys once.
async fn fill(callers: &[Caller], shared: &Arc<LoadState>) -> Result<(), Error> {
    if shared.load.operation == Operation::Growth {
        shared.next.store(growth::existing_keys(&callers[0], shared.load.keys).await?, Relaxed);
    }
    let mut filling = JoinSet::new();
    for first in (0..callers.len()).cycle().take(FILL_CALLERS.min(shared.load.concurrency)) {
        let mut callers = callers.to_vec();
        callers.rotate_left(first);
        let shared = Arc::clone(shared);
        filling.spawn(async move {
            loop {
                let key = shared.next.fetch_add(1, Relaxed);
                if key >= shared.load.keys {
                    return Ok(());
                }
                fill_one(&mut callers, key, &shared).await?;
            }
        });
    }
    filling.join_all().await.into_iter().collect()
}

/// Writes a key through the first of `callers`, and retries if that fails. Writing the key twice does no harm.
///
/// A caller that fails moves to the end of `callers`, because its node may be down.
async fn fill_one(callers: &mut [Caller], number: u64, shared: &LoadState) -> Result<(), Error> {
    for _ in 1..FILL_ATTEMPTS {
        let Err(error) = write_key(&callers[0], number, shared).await else { return Ok(()) };
        shared.record_error(Err(error));
        callers.rotate_left(1);
        sleep(ERROR_PAUSE).await;
    }
    write_key(&callers[0], number, shared).await
}

/// Makes one attempt to write the key with the given number.
async fn write_key(caller: &Caller, number: u64, shared: &LoadState) -> Result<(), Error> {
    match shared.load.operation {
        Operation::Kubernetes => shared.call(caller, number).await,
        _ => shared.execute(caller, Op::Put(shared.put(number, shared.value()))).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_within_the_measurement_window_count() {
        let load = Load {
            operation: Operation::Put,
            api: crate::Api::Etcd,
            serializable: false,
            concurrency: 1,
            rate: None,
            connections: 1,
            seconds: 1.0,
            warm_up_seconds: 1.0,
            value_size: 1,
            keys: 1,
            watchers: 0,
            batch: 1,
            system_calls: false,
        };
        let state = LoadState::new(&load, None);
        let took = Duration::from_millis(1);
        for is_open in [false, true, false] {
            state.counting.store(is_open, Relaxed);
            state.record(took, &Ok(()));
        }
        let figures = lock(&state.tally).figures(Duration::from_secs(1), None);
        assert_eq!(figures.commands, 1);
    }
}
