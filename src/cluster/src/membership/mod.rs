//! Membership changes, from starting the new nodes to stopping the removed ones.
//!
//! The cluster completes a change by itself. The command that requested it only waits (but see `signed_change` for
//! BFT). So it does no harm if the program is interrupted, and the same change can be requested again.

mod catch_up;
pub(crate) mod desired;
pub(crate) mod edit;
mod key_change;
mod signed_change;

use std::collections::BTreeSet;
use std::time::Duration;

use catch_up::CatchUpEstimator;
use consensusctl_client::Error as ClientError;
use consensusctl_client::proto::Reason;
use consensusctl_core::{Index, MemberRole, MembershipRequest, NodeId};
use consensusctl_engine::{DesiredMembers, RequestStep, RequestedChange};
use consensusctl_telemetry::{ConfigurationReport, Standing};
use tokio::time::Instant;

use crate::etcd_flags::is_from_etcd_flags;
use crate::handle::Restart;
use crate::handle::hosts::{how_to_join, link_host_folders};
use crate::handle::progress::{ChangeProgress, OnProgress};
use crate::roster::entry_of;
use crate::{Cluster, ClusterStatus, Condition, Error, ObservedNode, Result};

/// How long to wait for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to try to begin a change.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(20);
/// How often the cluster is polled for the progress of a membership change.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Cluster {
    /// Waits a few seconds for a leader. Under BFT, replicas replace a leader only if it ignores a request, so this
    /// function sends a request.
    pub async fn await_leader(&mut self) -> Result<ClusterStatus> {
        let status = self.status(false).await?;
        if status.leader.is_some() {
            return Ok(status);
        }
        if status.entry().signs {
            // The result is ignored: the status below is more informative.
            let _ = tokio::time::timeout(LEADER_TIMEOUT, self.linearizable_read()).await;
        }
        self.wait(&[Condition::Leader], LEADER_TIMEOUT).await
    }

    /// The cluster's current members, as the leader reports them. Under BFT, the members are instead verified with the
    /// keys in the configuration file.
    pub async fn members(&mut self) -> Result<ConfigurationReport> {
        let entry = entry_of(&self.listed_nodes().await?.protocol);
        if !entry.reconfigurable {
            return Err(Error::usage(format!("the members of a {} cluster cannot be changed", entry.name)));
        }
        if entry.signs && self.file().is_some() {
            return Ok((&self.await_proven(Index::ZERO).await?.configuration).into());
        }
        let status = self.await_leader().await?;
        status.configuration.ok_or_else(|| Error::failed("the leader has not reported the members"))
    }

    /// Returns the nodes that the configuration file lists, but that are not members according to `now`.
    ///
    /// An interrupted membership change can leave such nodes behind, either before they have joined or after they have
    /// left.
    pub async fn leftovers(&self, now: &ConfigurationReport) -> Result<BTreeSet<NodeId>> {
        let nodes = self.listed_nodes().await?.nodes;
        Ok(nodes.iter().map(|node| node.id).filter(|id| now.get(*id).is_none()).collect())
    }

    /// Changes the cluster's members from `now` to `desired`, and waits for the change to complete.
    ///
    /// If the cluster runs on this machine, the added nodes are also started, and the removed ones stopped. If
    /// `if_index` is given, the change is refused unless the current configuration has that index.
    pub async fn change_members(
        &mut self,
        now: &ConfigurationReport,
        desired: &DesiredMembers,
        if_index: Option<Index>,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        if let Some(expected) = if_index.filter(|expected| expected.0 != now.index) {
            let found = now.index;
            return Err(Error::failed(format!(
                "the members were not changed: the configuration's index is {found}, not {expected}"
            )));
        }
        let entry = self.status(false).await?.entry();
        self.prepare_new_nodes(now, desired, progress).await?;
        if entry.signs {
            self.change_signed(desired, if_index, progress).await?;
        } else {
            let mut change = RequestedChange::new(desired.clone(), if_index);
            self.begin(&mut change, now.clone()).await?;
            self.await_members(&mut change, progress).await?;
        }
        self.remove_old_nodes(now, desired, progress).await
    }

    /// Asks the cluster to begin a membership change. `now` is the current configuration.
    ///
    /// If the outcome is unclear, for example because the leader has died, reads the configuration again and retries
    /// unless the change has begun.
    async fn begin(&mut self, change: &mut RequestedChange, mut now: ConfigurationReport) -> Result<()> {
        let limit = Instant::now() + BEGIN_TIMEOUT;
        while let RequestStep::Request(request) = change.next_step(&now) {
            let Err(refused) = self.request(request).await.map(|begun| change.on_begun(&begun)) else {
                break;
            };
            let is_final = matches!(&refused, ClientError::Refused { reason, .. } if !matches!(reason, Some(Reason::Rejected(_))));
            if is_final || Instant::now() >= limit {
                let why = match refused {
                    ClientError::Refused { message, .. } => message,
                    error => error.to_string(),
                };
                return Err(Error::failed(format!("the members were not changed: {why}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            now = self.members().await?;
        }
        Ok(())
    }

    /// Sends a membership change to the leader. Addresses that are missing from `change` are filled in from the
    /// cluster's list of nodes.
    async fn request(
        &mut self,
        mut change: MembershipRequest,
    ) -> std::result::Result<ConfigurationReport, ClientError> {
        let unreachable = |error: Error| ClientError::Unreachable { message: error.to_string() };
        let roster = self.listed_nodes().await.map_err(unreachable)?;
        for member in change.set.iter_mut().filter(|member| member.address.is_none()) {
            let node = roster.nodes.iter().find(|node| node.id == member.id);
            member.address = node.map(|node| node.address.clone());
        }
        let status = self.wait(&[Condition::Leader], LEADER_TIMEOUT).await.map_err(unreachable)?;
        let leader = status.leader.and_then(|id| status.node(id));
        let address = leader.map_or_default(|leader| leader.address.clone());
        self.access().control_client(&address)?.change_members(&change).await
    }

    /// Waits until a change that has begun is complete.
    async fn await_members(&mut self, change: &mut RequestedChange, progress: OnProgress<'_>) -> Result<()> {
        let mut catch_up = CatchUpEstimator::default();
        loop {
            let status = self.status(false).await?;
            match status.configuration.as_ref().map(|now| change.next_step(now)) {
                Some(RequestStep::Done) => return Ok(()),
                Some(RequestStep::Superseded) => {
                    return Err(Error::failed("another membership change has superseded this one")
                        .hint("see who the members are now with `member list`"));
                }
                Some(RequestStep::Request(_) | RequestStep::Wait) | None => {}
            }
            progress(ChangeProgress::Waits(waits_for(&status, &mut catch_up)));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Recovers a member whose data is lost or damaged.
    ///
    /// Returns once the node counts towards quorums again. For a node on another host, returns as soon as the operator
    /// can start it.
    pub async fn recover_member(&mut self, id: NodeId, progress: OnProgress<'_>) -> Result<()> {
        // Without a leader, the checks below explain why the node cannot be recovered.
        let _ = self.await_leader().await;
        match self.restart_empty(id, progress).await? {
            Restart::Done => self.await_recovered(id, progress).await,
            Restart::LeftToOperator => self.recover_host(id, progress).await,
        }
    }

    /// Waits until a node that was restarted without its data counts towards quorums again.
    async fn await_recovered(&mut self, id: NodeId, progress: OnProgress<'_>) -> Result<()> {
        if self.config()?.entry().signs {
            // The node has forgotten what it signed, so the supervisor has given it a new key.
            let key = self.config()?.member(id).and_then(|member| member.public_key);
            self.order_key(id, key).await?;
            return self.await_caught_up(id, progress).await;
        }
        let mut catch_up = CatchUpEstimator::default();
        loop {
            let status = self.status(false).await?;
            let counts =
                status.node(id).is_some_and(|node| node.reachable && node.votes() && status.is_ready(node));
            let is_settled = status.configuration.as_ref().is_some_and(ConfigurationReport::is_settled);
            if counts && is_settled {
                return Ok(());
            }
            progress(ChangeProgress::Waits(waits_for(&status, &mut catch_up)));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Prepares the recovery of a node on another host, and tells the operator what to do there.
    async fn recover_host(&mut self, id: NodeId, progress: OnProgress<'_>) -> Result<()> {
        DesiredMembers::from(&self.members().await?).remove(id)?;
        let status = self.status(false).await?;
        let file = self.required_file()?;
        if !status.has_quorum_without(id) {
            let why = format!("node {id} cannot be recovered: the remaining nodes cannot form a quorum");
            return Err(Error::failed(why).hint(status.how_to_do_without(id)));
        }
        if is_from_etcd_flags(&file) {
            progress(ChangeProgress::Instruction(format!(
                "stop node {id}; then start it with an empty --data-dir, --initial-cluster-state=existing, and the other \
                 members in --initial-cluster"
            )));
            return Ok(());
        }
        if status.entry().signs {
            self.issue_key(id).await?;
            progress(ChangeProgress::Done(format!("node {id} has a new key, and its old one is void")));
        }
        link_host_folders(&self.config()?, &file)?;
        let data = if status.node(id).is_some_and(ObservedNode::needs_key) {
            "which can keep its data"
        } else {
            "and move its data aside"
        };
        progress(ChangeProgress::Instruction(format!(
            "stop node {id}, {data}; then {}",
            how_to_join(&file, id)
        )));
        Ok(())
    }
}

/// Describes what a membership change is waiting for, such as a leader or a node that is catching up.
fn waits_for(status: &ClusterStatus, catch_up: &mut CatchUpEstimator) -> String {
    let is_fetching = |node: &ObservedNode| node.replica().is_some_and(|replica| replica.receiving.is_some());
    let waits = status.nodes.iter().filter(|node| {
        !node.votes() && node.standing != Some(Standing::Member(MemberRole::Learner)) || is_fetching(node)
    });
    let each = |node: &ObservedNode| {
        let what = match node.why.first() {
            Some(why) => format!("node {} {why}", node.id),
            None => format!("node {} is {}", node.id, node.standing.map_or("", Standing::name)),
        };
        catch_up.of(node).map_or(what.clone(), |lag| format!("{what}: {lag}"))
    };
    let waits: Vec<String> = waits.map(each).collect();
    if status.leader.is_none() {
        return format!("no leader: {}", status.why.join("; "));
    }
    if waits.is_empty() { "changing the members".to_owned() } else { waits.join("; ") }
}
