//! Regular work: compacts the history, raises an alarm if the store is too large, and publishes the node's address.
//!
//! This is proposed like commands of clients, by the leader. Where nodes may lie, each of them does it.

use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

use super::config::StoreLimits;
use super::handle::Handle;
use super::reply::NodeError;
use crate::consensus::{Answers, NodeId};
use crate::engine::AutoCompaction;
use crate::kv::{
    Alarm, AlarmKind, AlarmOp, Author, Command, CompactionRequest, CompactionResponse, KvError, Op, Response,
};

/// How often to look whether there is something to do.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Does the regular work until the node has stopped.
pub(super) async fn run_upkeep(node: Handle, limits: StoreLimits, address: Option<String>) {
    let (auto_compaction, quota) = (AutoCompaction::new(limits.history), limits.quota);
    let mut unpublished = address.filter(|_| node.members_change());
    let mut upkeep = Upkeep { node, quota, auto_compaction };
    let mut interval = interval(CHECK_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        if let Some(address) = &unpublished
            && upkeep.node.publish_address(address).await
        {
            unpublished = None;
        }
        match upkeep.check().await {
            Err(NodeError::Stopped) => return,
            // The next check tries again.
            Err(NodeError::Rejected(why)) => {
                tracing::debug!(reason = ?why.reason, "cannot maintain the store");
            }
            Ok(()) => {}
        }
    }
}

struct Upkeep {
    node: Handle,
    quota: u64,
    auto_compaction: AutoCompaction,
}

/// What a check needs to know about the store. A copy of the store would keep old versions in memory.
struct Found {
    memory: u64,
    refusal: Option<KvError>,
    is_compacting: bool,
    /// The revision at which to compact now.
    due: Option<i64>,
}

impl Upkeep {
    async fn look(&mut self) -> Result<Found, NodeError> {
        let store = self.node.store().await?;
        Ok(Found {
            memory: store.memory(),
            refusal: store.refusal(),
            is_compacting: store.is_compacting(),
            due: self.auto_compaction.check(self.node.now(), store.revision(), store.compacted()),
        })
    }

    async fn check(&mut self) -> Result<(), NodeError> {
        let (found, status) = (self.look().await?, self.node.status(false).await?);
        let leads = status.replica.leader == Some(self.node.id().0);
        // A replica that lies might not do it.
        if !leads && self.node.answers() == Answers::ByNode {
            return Ok(());
        }
        let due = found.due.filter(|_| found.refusal != Some(KvError::Corrupt));
        if let Some(revision) = due {
            self.compact(Op::Compact(CompactionRequest { revision })).await?;
        }
        if due.is_some() || found.is_compacting {
            while self.compact(Op::ContinueCompaction).await? {}
            return Ok(()); // There may be space now.
        }
        if found.memory > self.quota && found.refusal.is_none() {
            tracing::warn!(quota = self.quota, "the store has reached its quota, so writes are refused");
            self.execute(Op::Alarm(AlarmOp::Raise(Alarm { kind: AlarmKind::NoSpace, member: NodeId::ZERO })))
                .await?;
        }
        Ok(())
    }

    /// Executes a step of a compaction. Returns whether there is more to do.
    async fn compact(&self, op: Op) -> Result<bool, NodeError> {
        let response = self.execute(op).await?;
        Ok(matches!(response, Some(Response::Compact(CompactionResponse { pending: true, .. }))))
    }

    /// Executes a command. Returns nothing if the store refuses it, for example because a client was faster.
    async fn execute(&self, op: Op) -> Result<Option<Response>, NodeError> {
        let op = Op::As(Author::Node, Box::new(op));
        Ok(self.node.execute(&Command { session: None, op }).await?.reply.ok())
    }
}
