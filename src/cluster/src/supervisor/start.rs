//! Starting nodes in parallel.
//!
//! A node that cannot start does not keep the others down. A cluster that has served before comes up if a quorum
//! starts, and the caller learns which nodes are missing, and why. A new cluster comes up only with all of its nodes,
//! because it has no data yet, and the cause is most likely a mistake in its options.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::{Consistency, Options};
use consensusctl_core::NodeId;
use consensusctl_core::text::counted;
use consensusctl_kv::RangeRequest;

use super::node_handle::{self, RunState};
use super::operations::POLL_INTERVAL;
use crate::{ClusterStatus, Connector, Error, ErrorKind, NodeState, Result, Supervisor};

/// How long nodes may take to start, as they may have to read a long log.
const START_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a cluster may take to start serving.
const SERVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait until all honest nodes follow the leader. After that, it is enough if the cluster answers a read.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the read that tests whether a cluster serves may take.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The nodes that could not be started, with the reasons.
pub(crate) type StartFailures = BTreeMap<NodeId, String>;

impl Supervisor {
    /// Starts as many nodes as possible, and waits until the cluster serves.
    pub(crate) async fn bring_up(self: &Arc<Self>) -> Result<ClusterStatus> {
        let _one_at_a_time = self.changing.lock().await;
        let ids = self.ids();
        let failed = self.start(&ids).await;
        if !self.suffices(ids.len() - failed.len()) {
            self.all_started(&failed, failed.len())?;
        }
        self.await_leader(&ids, SERVE_TIMEOUT).await
    }

    /// Whether `running` nodes are enough to start the cluster. A new cluster needs all of its nodes, and an existing
    /// one needs a quorum. See the [module](self) documentation.
    fn suffices(&self, running: usize) -> bool {
        let all = self.ids().len() as u64;
        let is_new = !self.setup.dir.served().exists();
        running as u64 >= if is_new { all } else { self.setup.config.entry().quorum(all) }
    }

    /// Starts nodes in parallel, unless they are already running, and waits until they serve. Returns the nodes that
    /// failed.
    pub(crate) async fn start(self: &Arc<Self>, ids: &BTreeSet<NodeId>) -> StartFailures {
        let mut failed = StartFailures::new();
        for id in ids {
            if let Err(error) = self.spawn_node(*id) {
                failed.insert(*id, error.message);
            }
        }
        let limit = tokio::time::Instant::now() + START_TIMEOUT;
        for id in ids.iter().filter(|id| !failed.contains_key(id)).copied().collect::<Vec<_>>() {
            if let Err(why) = self.await_start(id, limit).await {
                failed.insert(id, why);
            }
        }
        failed
    }

    async fn await_start(&self, id: NodeId, limit: tokio::time::Instant) -> std::result::Result<(), String> {
        let Some(watch) = self.watch(id) else {
            let node = self.info().nodes.into_iter().find(|node| node.id == id);
            return Err(node.and_then(|node| node.why).unwrap_or_default());
        };
        let serving = node_handle::wait(watch, |state| *state != RunState::Starting);
        match tokio::time::timeout_at(limit, serving).await {
            Ok(RunState::Ended(reason)) => Err(reason.text),
            Ok(_) => Ok(()),
            Err(_) => Err(format!("it did not start within {START_TIMEOUT:?}")),
        }
    }

    /// Returns an error if any node failed. `wanted` is the number of nodes that should have started.
    pub(crate) fn all_started(&self, failed: &StartFailures, wanted: usize) -> Result<()> {
        let name = &self.setup.config.name;
        let mut reasons = failed.iter();
        let (message, hint) = match (reasons.next(), reasons.len()) {
            (None, _) => return Ok(()),
            (Some((id, why)), 0) => {
                let node = self.info().nodes.into_iter().find(|node| node.id == *id);
                let log = node.and_then(|node| node.log).unwrap_or_else(|| self.setup.dir.supervisor_log());
                let message = format!("node {id} of the cluster {name} failed to start: {why}");
                (message, format!("its log is {}", log.display()))
            }
            _ => {
                let nodes = counted(failed.len() as u64, "node", "nodes");
                let reasons: Vec<String> =
                    failed.iter().map(|(id, why)| format!("node {id}: {why}")).collect();
                let message =
                    format!("{nodes} of the cluster {name} failed to start: {}", reasons.join("; "));
                (message, format!("their logs are in {}", self.setup.dir.path().display()))
            }
        };
        let kind = if failed.len() < wanted { ErrorKind::Partial } else { ErrorKind::Failed };
        Err(Error { kind, message, hint: Some(hint) })
    }

    /// Waits until the cluster can serve writes and linearizable reads.
    ///
    /// Normally, this waits for two conditions. The leader must have committed all entries that it had when it was
    /// first seen leading, including its no-op. All running, honest nodes in `ids` must follow it.
    ///
    /// After `SETTLE_TIMEOUT`, a successful test read is accepted instead, because a quorum can serve even while one
    /// node lags. The read also makes PBFT replace a silent primary, which happens only when a request is waiting.
    pub(crate) async fn await_leader(
        &self,
        ids: &BTreeSet<NodeId>,
        limit: Duration,
    ) -> Result<ClusterStatus> {
        let mut collector = self.collector();
        let mut seen: Option<(NodeId, Option<u64>, Option<u64>)> = None;
        let mut last = None;
        let settles = tokio::time::Instant::now() + SETTLE_TIMEOUT;
        let served = async {
            loop {
                let status = collector.collect(&self.info().into(), false).await;
                let failed: StartFailures = status
                    .nodes
                    .iter()
                    .filter(|node| ids.contains(&node.id) && node.state == NodeState::Failed)
                    .map(|node| (node.id, node.why.join(", ")))
                    .collect();
                if !self.suffices(status.nodes.len() - failed.len()) {
                    self.all_started(&failed, failed.len())?;
                }
                if let Some(leader) = status.leader.and_then(|id| status.node(id)) {
                    let id = leader.id;
                    let epoch = leader.epoch();
                    let held = seen
                        .filter(|seen| (seen.0, seen.1) == (id, epoch))
                        .map_or(leader.last(), |seen| seen.2);
                    seen = Some((id, epoch, held));
                    // Entries that a Byzantine leader claims to hold may never be committed.
                    let committed = !leader.is_honest() || leader.committed() >= held;
                    let mut honest = status.nodes.iter().filter(|node| {
                        ids.contains(&node.id) && !failed.contains_key(&node.id) && node.is_honest()
                    });
                    if committed && honest.all(|node| node.leader() == Some(id)) {
                        return Ok(status);
                    }
                }
                if tokio::time::Instant::now() >= settles && self.answers().await {
                    return Ok(collector.collect(&self.info().into(), false).await);
                }
                last = Some(status);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if let Ok(served) = tokio::time::timeout(limit, served).await {
            return served;
        }
        let why = last.map_or_default(|status| status.why.join("; "));
        let name = &self.setup.config.name;
        Err(Error::failed(format!("the cluster {name} is not available after {limit:?}: {why}"))
            .hint(format!("its logs are in {}", self.setup.dir.path().display())))
    }

    /// Whether the cluster answers a linearizable read.
    async fn answers(&self) -> bool {
        let options = Options { timeout: ANSWER_TIMEOUT, ..Options::default() };
        let Ok(connector) = Connector::to_local(&self.setup.dir) else { return false };
        let Ok(client) = connector.connect(options).await else { return false };
        let anything = RangeRequest { key: Bytes::from_static(b"\0"), ..RangeRequest::default() };
        client.get(anything, Consistency::Linearizable).await.is_ok()
    }
}
