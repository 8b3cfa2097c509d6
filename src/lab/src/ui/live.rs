//! [`Live`]: the updates for one browser tab.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::response::sse;
use consensusctl_cluster::{Cluster, ClusterStatus, EventCollector, EventLimits, Result, Roster};
use consensusctl_telemetry::scene::NodeInspection;
use serde_json::{Value, json};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval};

use super::clusters::Clusters;
use super::sample::{drop_incomplete, sample, split_off_heartbeats};
use super::scene::scene;

/// How often the web UI gets new events.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);

/// The number of polling intervals between two fetches of the cluster's status for the web UI.
///
/// The nodes' logs and timers are fetched in every interval.
const STATUS_EVERY: u64 = 2;

/// The maximum number of events to fetch from a node at once while the cluster is not busy.
///
/// This is as many as fit into a response, so that the burst of events from a view change is captured.
const ALL_EVENTS: u32 = 4096;

/// How many of a node's newest events are fetched at once while the cluster is busy.
const NEWEST_EVENTS: u32 = 300;

/// The maximum number of events in a burst that are all sent to the web UI.
///
/// Beyond this number, only a [`sample`] is sent, because the UI does not retain more events anyway.
const MAX_BURST: usize = 2000;

/// The number of events per second above which a polling interval counts as busy.
///
/// After several busy intervals in a row, the web UI gets only a [`sample`] of the events. Shorter bursts are shown in
/// full.
///
/// The rate includes events that a node has skipped. It excludes heartbeats and lost messages, because a partition
/// causes a constant stream of those.
const BUSY_RATE: f64 = 400.0;

/// The number of consecutive update intervals with an event rate above `BUSY_RATE` after which the web UI gets only a
/// sample of the events.
const BUSY_INTERVALS: u32 = 5;

/// The number of protocol messages in each sample that the web UI gets from a busy cluster.
///
/// The number is small because a browser's memory use grows with the rate of events.
const SAMPLE_MESSAGES: usize = 40;

/// How often the web UI gets a sample of a busy cluster's messages, in polling intervals.
const INTERVALS_PER_SAMPLE: u64 = 25;

/// The maximum number of events in one message to the browser.
///
/// Messages are kept small because reading one takes the browser several times its size in memory.
const MESSAGE_EVENTS: usize = 250;

/// A server-sent event with JSON data.
fn message(name: &str, data: &Value) -> sse::Event {
    sse::Event::default().event(name).data(data.to_string())
}

/// Follows a cluster for one browser tab.
pub(super) struct Live {
    all: Clusters,
    name: String,
    /// The cluster, if it is running.
    cluster: Option<Followed>,
    interval: Interval,
    ticks: u64,
    /// When events were last collected.
    collected: Instant,
    /// The number of consecutive update intervals, up to now, in which the cluster produced many events.
    busy: u32,
    /// The number of notable events in the current streak of busy update intervals (those with many events).
    burst: usize,
}

struct Followed {
    cluster: Cluster,
    events: EventCollector,
    /// The cluster's most recently fetched status and list of nodes, or `None` before the first fetch.
    known: Option<(ClusterStatus, Roster)>,
    /// Whether the cluster's past events have yet to be collected.
    is_new: bool,
}

impl Followed {
    fn new(cluster: Cluster) -> Self {
        let events = EventCollector::new(cluster.access().clone());
        Self { cluster, events, known: None, is_new: true }
    }

    async fn refresh(&mut self) -> Result<()> {
        let status = self.cluster.status(false).await?;
        self.known = Some((status, self.cluster.roster().await?));
        Ok(())
    }
}

impl Live {
    pub(super) fn new(all: Clusters, name: String) -> Self {
        let mut interval = interval(UPDATE_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { all, name, cluster: None, interval, ticks: 0, collected: Instant::now(), busy: 0, burst: 0 }
    }

    /// Waits for the next interval, and returns what is new.
    pub(super) async fn next(&mut self) -> Vec<sse::Event> {
        self.interval.tick().await;
        let is_due = self.ticks.is_multiple_of(STATUS_EVERY);
        self.ticks += 1;
        if is_due && let Err(error) = self.refresh().await {
            self.cluster = None;
            return vec![message("down", &json!({"error": error.message, "hint": error.hint}))];
        }
        let Some(Followed { cluster, events: collector, known: Some((status, roster)), is_new }) =
            &mut self.cluster
        else {
            return Vec::new();
        };
        let later = if self.busy < BUSY_INTERVALS { ALL_EVENTS } else { NEWEST_EVENTS };
        let (mut events, skipped) = collector.collect(roster, EventLimits { first: ALL_EVENTS, later }).await;
        if std::mem::take(is_new) {
            drop_incomplete(&mut events, ALL_EVENTS as usize);
        }
        let since_us = events.first().map(|event| event.at_us);
        let (notable, heartbeats) = split_off_heartbeats(events, status.entry().message_kinds);
        // An interval takes longer if a node does not answer.
        let took = std::mem::replace(&mut self.collected, Instant::now()).elapsed().max(UPDATE_INTERVAL);
        let load = notable.iter().filter(|event| !event.is_loss()).count() as u64 + skipped;
        let is_busy = load as f64 > BUSY_RATE * took.as_secs_f64();
        let mut updates = Vec::new();
        // The scene comes first, because it names the protocol of the events. Nobody can read the logs of a busy cluster
        // five times a second.
        if is_due || self.busy < BUSY_INTERVALS {
            let mut logs = BTreeMap::new();
            let mut samples = BTreeMap::new();
            for (id, NodeInspection { log, samples: new }) in collector.inspect().await {
                logs.insert(id, log);
                samples.extend((!new.is_empty()).then_some((id, new)));
            }
            let scene = scene(cluster, status, roster, logs, &collector.clocks().leads());
            updates.push(message("scene", &json!({"scene": scene, "samples": samples})));
        }
        (self.busy, self.burst) = if is_busy {
            (self.busy.saturating_add(1), self.burst.saturating_add(notable.len()))
        } else {
            (0, 0)
        };
        let is_sampled = self.busy >= BUSY_INTERVALS || self.burst.max(notable.len()) > MAX_BURST;
        let kept = if self.ticks.is_multiple_of(INTERVALS_PER_SAMPLE) || self.busy < BUSY_INTERVALS {
            SAMPLE_MESSAGES
        } else {
            0
        };
        let mut shown = if is_sampled {
            sample(&notable, status.entry().message_kinds, kept)
        } else {
            notable.iter().chain(&heartbeats).collect()
        };
        shown.sort_by_key(|event| event.at_us);
        let incomplete = is_sampled || skipped > 0;
        // Even without events, it learns that some are left out.
        for part in shown.chunks(MESSAGE_EVENTS).chain((shown.is_empty() && incomplete).then_some(&[][..])) {
            updates.push(message(
                "events",
                &json!({"events": part, "incomplete": incomplete, "since_us": since_us}),
            ));
        }
        updates
    }

    async fn refresh(&mut self) -> Result<()> {
        match &mut self.cluster {
            Some(cluster) => cluster.refresh().await,
            none => none.insert(Followed::new(self.all.open(&self.name).await?)).refresh().await,
        }
    }
}
