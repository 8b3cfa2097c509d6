//! [`Live`]: the updates for one browser tab.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::response::sse;
use consensusctl_cluster::{AnyCluster, ClusterStatus, EventCollector, EventLimits, Result, Roster};
use serde_json::{Value, json};
use tokio::time::{Interval, MissedTickBehavior, interval};

use super::clusters::Clusters;
use super::sample::sample;

/// How often the web UI gets new events.
const INTERVAL: Duration = Duration::from_millis(200);

/// The web UI gets a status after this many intervals.
const STATUS_EVERY: u64 = 2;

/// How many events of a node the web UI gets at once: as many as a browser can draw.
const EVENTS: EventLimits = EventLimits { first: 1500, later: 100 };

/// If nodes had more events than that in this many intervals in a row, the web UI gets only a [`sample`]. Short bursts
/// stay as they are.
const BUSY_INTERVALS: u32 = 3;

/// The most events in one message. A browser needs several times the size of a message to read it.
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
    /// In how many intervals in a row events were left out.
    busy: u32,
}

struct Followed {
    cluster: AnyCluster,
    events: EventCollector,
    /// As of the last status.
    roster: Option<Roster>,
}

impl Followed {
    fn new(cluster: AnyCluster) -> Self {
        let events = EventCollector::new(cluster.access().clone());
        Self { cluster, events, roster: None }
    }

    async fn status(&mut self) -> Result<(Roster, ClusterStatus)> {
        let status = self.cluster.status(false).await?;
        Ok((self.roster.insert(self.cluster.roster().await?).clone(), status))
    }
}

impl Live {
    pub(super) fn new(all: Clusters, name: String) -> Self {
        let mut interval = interval(INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { all, name, cluster: None, interval, ticks: 0, busy: 0 }
    }

    /// Waits for the next interval, and returns what is new.
    pub(super) async fn next(&mut self) -> Vec<sse::Event> {
        self.interval.tick().await;
        let mut updates = Vec::new();
        if self.ticks.is_multiple_of(STATUS_EVERY) {
            updates.push(match self.status().await {
                Ok((info, status)) => {
                    let leads = self.cluster.as_ref().map(|cluster| cluster.events.clocks().leads());
                    let update = json!({"status": status, "info": info, "clock_leads_us": leads, "epochs": epochs(&status)});
                    message("status", &update)
                }
                Err(error) => {
                    self.cluster = None;
                    message("down", &json!({"error": error.message, "hint": error.hint}))
                }
            });
        }
        self.ticks += 1;
        if let Some(Followed { events, roster: Some(roster), .. }) = &mut self.cluster {
            let (events, skipped) = events.collect(roster, EVENTS).await;
            self.busy = if skipped > 0 { self.busy.saturating_add(1) } else { 0 };
            let shown = if self.busy < BUSY_INTERVALS { events.iter().collect() } else { sample(&events) };
            for part in shown.chunks(MESSAGE_EVENTS) {
                updates.push(message("events", &json!({"events": part, "incomplete": skipped > 0})));
            }
        }
        updates
    }

    async fn status(&mut self) -> Result<(Roster, ClusterStatus)> {
        match &mut self.cluster {
            Some(cluster) => cluster.status().await,
            none => none.insert(Followed::new(self.all.open(&self.name).await?)).status().await,
        }
    }
}

/// The epoch of each node that has answered, as its protocol writes it.
fn epochs(status: &ClusterStatus) -> BTreeMap<u64, String> {
    let show = status.entry().show_epoch;
    status.nodes.iter().filter_map(|node| Some((node.id, show(node.epoch()?)))).collect()
}
