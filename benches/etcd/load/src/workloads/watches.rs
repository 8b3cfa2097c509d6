//! Opening, fanning out and resuming watches.

use std::cell::Cell;

use anyhow::{Context, Result, bail, ensure};
use etcd_client::WatchOptions;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;

use super::watcher::Watcher;
use super::writes::put_key;
use crate::keys::SCRATCH;
use crate::load::Load;
use crate::report::Report;
use crate::setup::{PUTS_PER_TXN, concurrently, put_all};

/// The number of streams over which the watches of single keys are spread.
const KEY_WATCH_STREAMS: usize = 100;

pub(crate) async fn open(load: &Load) -> Result<Report> {
    load.measure(async |call| {
        Watcher::open(call.client, SCRATCH.key(call.number), WatchOptions::new()).await?;
        Ok(())
    })
    .await
}

pub(crate) async fn puts_with_key_watches(load: &Load) -> Result<Report> {
    let keys = load.options.watches;
    let streams = keys.min(KEY_WATCH_STREAMS);
    let open_stream = async |stream| {
        let client = load.connections.get(stream);
        let mut watcher = Watcher::open(client, SCRATCH.key(stream), WatchOptions::new()).await?;
        for number in (stream + streams..keys).step_by(streams) {
            watcher.add(SCRATCH.key(number)).await?;
        }
        Ok(watcher)
    };
    let watchers = concurrently(streams, open_stream).await.context("cannot open the watches")?;
    measure_watched_puts(load, FanOut { watchers, keys, events_per_put: 1 }).await
}

pub(crate) async fn puts_with_prefix_watches(load: &Load) -> Result<Report> {
    let streams = load.options.watches;
    let open_stream = async |stream| {
        let client = load.connections.get(stream);
        Watcher::open(client, SCRATCH.prefix().into(), WatchOptions::new().with_prefix()).await
    };
    let watchers = concurrently(streams, open_stream).await.context("cannot open the watches")?;
    measure_watched_puts(load, FanOut { watchers, keys: load.options.keys, events_per_put: streams }).await
}

struct FanOut {
    watchers: Vec<Watcher>,
    /// The number of keys that the puts write in turn.
    keys: usize,
    events_per_put: usize,
}

/// The latency is that of the puts, but the measured time lasts until all their events have arrived.
async fn measure_watched_puts(load: &Load, fan_out: FanOut) -> Result<Report> {
    let FanOut { watchers, keys, events_per_put } = fan_out;
    let expected_events = || load.started_calls() * events_per_put;
    let received_events = Cell::new(0);
    let all_received = Notify::new();

    let receive_forever = async |mut watcher: Watcher| -> Result<()> {
        loop {
            let events = watcher.receive().await?;
            received_events.set(received_events.get() + events);
            ensure!(received_events.get() <= expected_events(), "got more events than the puts explain");
            if received_events.get() == expected_events() {
                all_received.notify_one();
            }
        }
    };
    let mut receivers: FuturesUnordered<_> = watchers.into_iter().map(receive_forever).collect();

    let puts = load.measure_until(
        async |call| {
            put_key(call.client, SCRATCH.key(call.number % keys), load.options.value_size).await?;
            Ok(())
        },
        async || {
            while received_events.get() < expected_events() {
                all_received.notified().await;
            }
        },
    );
    tokio::select! {
        report = puts => report,
        Some(Err(error)) = receivers.next() => bail!("a watch failed: {error:#}"),
    }
}

pub(crate) async fn resume_key(load: &Load) -> Result<Report> {
    let keys = load.options.keys;
    let changes = load.options.changes;
    ensure!(changes.is_multiple_of(keys), "--changes must be a multiple of --keys");
    // Transactions write a long history quickly, and each watch gets at most one event from each.
    let start_revision = write_history(load, PUTS_PER_TXN.min(keys)).await?;
    load.measure(async |call| {
        let options = WatchOptions::new().with_start_revision(start_revision);
        let watcher = Watcher::open(call.client, SCRATCH.key(call.number % keys), options).await?;
        receive_exactly(watcher, changes / keys).await
    })
    .await
}

pub(crate) async fn resume_prefix(load: &Load) -> Result<Report> {
    let start_revision = write_history(load, 1).await?;
    load.measure(async |call| {
        let options = WatchOptions::new().with_prefix().with_start_revision(start_revision);
        let watcher = Watcher::open(call.client, SCRATCH.prefix().into(), options).await?;
        receive_exactly(watcher, load.options.changes).await
    })
    .await
}

/// Makes `--changes` changes to `--keys` keys, and returns the revision of the first.
async fn write_history(load: &Load, changes_per_revision: usize) -> Result<i64> {
    let options = &load.options;
    let keys: Vec<_> = (0..options.changes).map(|number| SCRATCH.key(number % options.keys)).collect();
    put_all(load, &keys, changes_per_revision).await
}

async fn receive_exactly(mut watcher: Watcher, expected: usize) -> Result<()> {
    let mut events = 0;
    while events < expected {
        events += watcher.receive().await?;
    }
    ensure!(events == expected, "expected {expected} events, but got {events}");
    Ok(())
}
