//! [`EventCollector`]: what happens at all nodes of a cluster, on one time line.

use std::collections::BTreeMap;
use std::time::Duration;

use consensusctl_client::ControlClient;
use consensusctl_core::NodeId;
use consensusctl_telemetry::scene::NodeInspection;
use consensusctl_telemetry::{Clocks, Event, LifecycleFact, Place, Position, Recorded};
use tokio::task::JoinSet;

use crate::{Access, NodeInfo, NodeState, Roster};

/// How long a node may take to answer. A paused node must not delay the others.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(400);

/// Collects the events of a cluster's nodes, each event once.
#[derive(Debug)]
pub struct EventCollector {
    access: Access,
    /// The connection and read position for fetching each member's events.
    ///
    /// An entry is kept while its member is down, so that fetching resumes where it stopped.
    sources: BTreeMap<NodeId, EventSource>,
    clocks: Clocks,
    has_begun: bool,
}

#[derive(Debug)]
struct EventSource {
    address: String,
    client: ControlClient,
    position: Position,
    /// Whether the node has events from before the collector was created.
    has_older: bool,
    state: NodeState,
    /// The timestamp of the newest counter sample already collected from the node, in microseconds.
    sampled_us: u64,
}

/// Limits on the number of trace events that one request fetches from a node.
///
/// If there are more events, the oldest are skipped. The events of all nodes then start at about the same time, so that
/// most messages still have both their send and their receive event.
#[derive(Clone, Copy, Debug)]
pub struct EventLimits {
    /// The maximum number of events in the first fetch from a node, which includes events from before collection began.
    pub first: u32,
    /// The maximum number of events to fetch from a node in each request after the first.
    pub later: u32,
}

impl EventCollector {
    /// A collector that connects to nodes with `access`.
    pub fn new(access: Access) -> Self {
        Self { access, sources: BTreeMap::new(), clocks: Clocks::default(), has_begun: false }
    }

    /// What the events so far show about the clocks of the nodes.
    pub fn clocks(&self) -> &Clocks {
        &self.clocks
    }

    /// Fetches new events from all nodes that may be running. Returns the events in order, and the number of events
    /// that were skipped.
    pub async fn collect(&mut self, roster: &Roster, limits: EventLimits) -> (Vec<Event>, u64) {
        let mut all = self.follow(roster);
        let mut asked = JoinSet::new();
        for node in roster.nodes.iter().filter(|node| node.state.may_answer()) {
            let Some(source) = self.sources.get(&node.id) else { continue };
            let id = node.id;
            let client = source.client.clone();
            let position = source.position;
            let limit = if source.has_older { limits.first } else { limits.later };
            asked.spawn(async move { (id, client.events(id, position, limit).await) });
        }
        let mut told = Vec::new();
        let mut left_out = 0;
        while let Some(answer) = asked.join_next().await {
            // A node that does not answer is asked again the next time.
            let Ok((id, Ok(Recorded { events, next, skipped }))) = answer else { continue };
            if let Some(source) = self.sources.get_mut(&id) {
                left_out += if source.has_older { 0 } else { skipped };
                source.position = next;
                source.has_older = false;
            }
            told.extend(events);
        }
        self.clocks.align(&mut told);
        all.extend(told);
        all.sort_by_key(|event| event.at_us);
        (all, left_out)
    }

    /// Fetches each node's view of its log, and the measurements that it has sampled since the last call.
    ///
    /// Asks the same nodes as the last call of [`collect`](Self::collect). Nodes that do not answer are left out.
    pub async fn inspect(&mut self) -> BTreeMap<NodeId, NodeInspection> {
        let mut asked = JoinSet::new();
        for (id, source) in self.sources.iter().filter(|(_, source)| source.state.may_answer()) {
            let id = *id;
            let client = source.client.clone();
            let after_us = source.sampled_us;
            asked.spawn(async move { Some((id, client.inspect(after_us).await.ok()?)) });
        }
        let answers: BTreeMap<_, _> = asked.join_all().await.into_iter().flatten().collect();
        for (id, source) in &mut self.sources {
            let newest = answers.get(id).and_then(|answer| answer.samples.last());
            source.sampled_us = newest.map_or(source.sampled_us, |sample| sample.at_us);
        }
        answers
    }

    /// Updates the set of nodes from which events are collected to match `roster`.
    ///
    /// Returns an event for each node that has gone down, been paused or been resumed, because nodes cannot report
    /// these changes themselves.
    fn follow(&mut self, roster: &Roster) -> Vec<Event> {
        let mut changes = Vec::new();
        self.sources.retain(|id, source| {
            roster.nodes.iter().any(|node| node.id == *id && node.address == source.address)
        });
        for node in &roster.nodes {
            if let Some(source) = self.sources.get_mut(&node.id) {
                if source.state != node.state {
                    let before = std::mem::replace(&mut source.state, node.state);
                    changes.extend(change_of(before, node));
                }
            } else if let Ok(client) = self.access.control_client(&node.address) {
                let has_older =
                    !self.has_begun && (node.state.may_answer() || node.state == NodeState::Paused);
                let address = node.address.clone();
                let client = client.with_timeout(ANSWER_TIMEOUT);
                let state = node.state;
                let source = EventSource {
                    address,
                    client,
                    position: Position::default(),
                    has_older,
                    state,
                    sampled_us: 0,
                };
                self.sources.insert(node.id, source);
            }
        }
        self.has_begun = true;
        changes
    }
}

/// The event for a node whose state has changed from `before`, unless the node reports the change itself.
fn change_of(before: NodeState, node: &NodeInfo) -> Option<Event> {
    let fact = match node.state {
        NodeState::Running if before == NodeState::Paused => LifecycleFact::Resumed,
        NodeState::Running | NodeState::Unknown => return None,
        NodeState::Paused => LifecycleFact::Paused,
        NodeState::Stopped | NodeState::Failed => {
            LifecycleFact::Down { reason: node.why.as_deref().unwrap_or("it was stopped").to_owned() }
        }
    };
    Some(Event::new(node.since_us?, Place::Node(node.id), fact))
}
