//! [`UnsupervisedCluster`]: a cluster of which only the nodes can be asked.
//!
//! A supervisor knows its nodes and their faults. Without a supervisor, the nodes are the record: the configuration
//! file only says where to begin, each status follows the members that they report, and injected faults are read back
//! from them. So commands on different machines see the same cluster, and a fault ends when its node exits.
//!
//! Under BFT, members are followed only if f + 1 nodes report the same configuration. That proves nothing, because some
//! of these nodes may not vote. So following the members only adds nodes to ask, and hides former members that do not
//! answer. Membership changes rely on proofs, and certificates on a [majority](crate::follow_live_members). A status
//! shows a partition only if f + 1 nodes accept faults, and what one node reports of its faults is never applied to
//! another.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use consensusctl_core::{Attack, CommandOption, NodeId};
use consensusctl_telemetry::{ConfigurationReport, NodeStatus};
use futures_util::future::join_all;

use crate::config::ClusterConfig;
use crate::faults::delivery::hand_faults;
use crate::faults::links;
use crate::faults::plan::{FaultPlan, FaultPlanner, LinkForm, Recipients};
use crate::{
    Access, ClusterStatus, DiskFault, Error, ErrorKind, Fault, LinkFault, NodeInfo, ObservedNode, Partition,
    Result, Roster, StatusCollector, node_list,
};

/// The limit on rounds of member discovery while a status is collected. Each round queries the members that earlier
/// answers revealed.
const MAX_HOPS: usize = 4;

/// A cluster whose nodes were started without a supervisor, for example on several hosts.
#[derive(Clone, Debug)]
pub(super) struct UnsupervisedCluster {
    /// The nodes in the cluster's file, or those that were found through its endpoints.
    pub(super) listed: Roster,
    /// The cluster's configuration file, if the cluster was selected by a file.
    pub(super) file: Option<PathBuf>,
    /// The command-line options that select the cluster.
    pub(super) options: Vec<CommandOption>,
    pub(super) collector: StatusCollector,
    /// The newest members that the cluster's nodes have reported.
    members: ConfigurationReport,
    /// The members that did not answer at their listed address, and have another address.
    moved: BTreeSet<NodeId>,
    /// The former members that did not answer last time.
    gone: BTreeSet<NodeId>,
    partition: Partition,
    /// The injected faults that each node reported when it was last queried. Includes only nodes that answered and run
    /// in laboratory mode.
    faults: BTreeMap<NodeId, NodeFaults>,
    silent: BTreeSet<NodeId>,
}

#[derive(Clone, Debug, Default)]
struct NodeFaults {
    blocked: Vec<NodeId>,
    links: Vec<LinkFault>,
    disk: DiskFault,
    attack: Option<Attack>,
}

impl UnsupervisedCluster {
    pub(super) fn new(listed: Roster, access: Access, file: Option<PathBuf>) -> Self {
        Self {
            listed,
            file,
            options: Vec::default(),
            collector: StatusCollector::new(access),
            members: ConfigurationReport::default(),
            gone: BTreeSet::default(),
            moved: BTreeSet::new(),
            partition: Partition::default(),
            faults: BTreeMap::default(),
            silent: BTreeSet::default(),
        }
    }

    /// The cluster's id, from its configuration file or from the nodes at its endpoints.
    pub(super) fn id(&self) -> u64 {
        self.listed.cluster_id.unwrap_or_default()
    }

    /// The nodes whose faults are unknown, because they did not answer last time.
    pub(super) fn silent(&self) -> &BTreeSet<NodeId> {
        &self.silent
    }

    /// Returns the cluster's nodes, with their addresses and injected faults.
    ///
    /// This covers the current members, and the nodes in `listed` that may still join. An address in `listed` takes
    /// precedence over the address that the cluster reports, because the latter may be meant only for traffic between
    /// members.
    pub(super) fn roster(&self) -> Roster {
        let members = self.members.members.iter().map(|member| (member.id, &member.address));
        let listed = self
            .listed
            .nodes
            .iter()
            .filter(|node| !self.moved.contains(&node.id))
            .map(|node| (node.id, &node.address));
        let addresses: BTreeMap<NodeId, &String> =
            members.chain(listed).filter(|(id, _)| !self.gone.contains(id)).collect();
        let node = |(id, address): (NodeId, &String)| {
            let NodeFaults { disk, attack, .. } = self.faults.get(&id).cloned().unwrap_or_default();
            NodeInfo { id, address: address.clone(), disk, attack, ..NodeInfo::default() }
        };
        Roster {
            nodes: addresses.into_iter().map(node).collect(),
            partition: self.partition.clone(),
            links: self.faults.values().flat_map(|faults| faults.links.clone()).collect(),
            ..self.listed.clone()
        }
    }

    pub(super) async fn status(&mut self, with_digest: bool) -> ClusterStatus {
        self.gone.clear();
        self.moved.clear();
        let mut answers = BTreeMap::new();
        for _ in 0..MAX_HOPS {
            let mut new = self.roster();
            new.nodes.retain(|node| !answers.contains_key(&node.id));
            answers.extend(self.collector.ask_all(&new, with_digest).await);
            self.follow_members(&answers.values().flatten().collect::<Vec<_>>());
            for node in &new.nodes {
                let is_elsewhere =
                    self.members.get(node.id).is_some_and(|member| member.address != node.address);
                if is_elsewhere && answers.get(&node.id).is_some_and(std::result::Result::is_err) {
                    answers.remove(&node.id);
                    self.moved.insert(node.id);
                }
            }
        }
        self.gone = &self.members.removed - &answers.values().flatten().map(|report| report.id).collect();
        self.read_faults(&answers.values().flatten().collect::<Vec<_>>()).await;
        let mut roster = self.roster();
        if self.faults.len() <= self.adversaries() {
            roster.partition = Partition::default();
        }
        let mut status = self.collector.conclude(&roster, answers, with_digest).await;
        status.warnings.extend(self.outdated_file());
        status
    }

    /// Collects the cluster's status. Fails if no node answers.
    pub(super) async fn reach(&mut self) -> Result<ClusterStatus> {
        let status = self.status(false).await;
        if status.nodes.iter().any(|node| node.reachable) {
            return Ok(status);
        }
        Err(Error::unreachable(status.why.join("; ")))
    }

    fn adversaries(&self) -> usize {
        let nodes = self.listed.nodes.len().max(self.members.voters().count());
        crate::roster::entry_of(&self.listed.protocol).adversaries(nodes)
    }

    fn follow_members(&mut self, reports: &[&NodeStatus]) {
        let all = reports.iter().map(|report| &report.configuration).filter(|it| !it.members.is_empty());
        let vouched =
            all.clone().filter(|one| all.clone().filter(|it| it == one).count() > self.adversaries());
        let Some(newest) = vouched.max_by_key(|members| members.index) else { return };
        if newest.index >= self.members.index {
            self.members = newest.clone();
        }
    }

    async fn read_faults(&mut self, reports: &[&NodeStatus]) {
        let roster = self.roster();
        let ids = roster.ids();
        let mut asked = Vec::new();
        for node in &roster.nodes {
            if let Some(report) = reports.iter().find(|report| report.id == node.id && report.laboratory)
                && let Some(client) = self.collector.client(&node.address)
            {
                asked.push(async move { (*report, client.faults().await) });
            }
        }
        self.faults.clear();
        for (NodeStatus { id, blocked, attack, .. }, answer) in join_all(asked).await {
            let Ok((rules, disk)) = answer else { continue };
            let links = rules.into_iter().map(|rule| links::of_rule(*id, rule, &ids)).collect();
            let faults =
                NodeFaults { blocked: blocked.clone(), links, disk: disk.into(), attack: attack.clone() };
            self.faults.insert(*id, faults);
        }
        let known = reports.iter().filter(|it| !it.laboratory || self.faults.contains_key(&it.id));
        self.silent = &ids - &known.map(|report| report.id).collect();
        self.partition = Partition::of_blocked(&ids, |id, peer| {
            self.faults.get(&id).is_some_and(|faults| faults.blocked.contains(&peer))
        });
    }

    /// Returns a warning if the members in the configuration file differ from the cluster's actual members.
    fn outdated_file(&mut self) -> Option<String> {
        let file = self.file.as_ref().filter(|_| !self.differences().is_empty())?;
        // Nobody maintains the file of a node with etcd's flags.
        if crate::is_from_etcd_flags(file) {
            return None;
        }
        // Another command may have updated it.
        if let Ok(config) = ClusterConfig::load(file)
            && Some(config.cluster_id) == self.listed.cluster_id
        {
            self.listed = (&config).into();
        }
        let differences = self.differences();
        (!differences.is_empty())
            .then(|| format!("{} disagrees with the cluster: {}", file.display(), differences.join("; ")))
    }

    fn differences(&self) -> Vec<String> {
        let mut differences = Vec::new();
        for member in &self.members.members {
            let id = member.id;
            let address = &member.address;
            match self.listed.nodes.iter().find(|node| node.id == id) {
                None => differences.push(format!("it lacks node {id} at {address}")),
                Some(node) if node.address != *address && self.moved.contains(&id) => {
                    differences.push(format!("node {id} is at {address}"));
                }
                Some(_) => {}
            }
        }
        let removed = &self.listed.ids() & &self.members.removed;
        differences.extend(removed.iter().map(|id| format!("node {id} was removed")));
        differences
    }

    pub(super) async fn inject(&mut self, fault: Fault) -> Result<Roster> {
        let status = self.reach().await?;
        let is_partition = matches!(fault, Fault::Partition(_));
        let planner =
            FaultPlanner { entry: status.entry(), cluster_id: self.id(), link_form: LinkForm::PerRule };
        let FaultPlan { roster: wanted, recipients } = planner.plan(self.roster(), fault)?;
        let ids = match recipients {
            Recipients::Each(ids) => ids,
            Recipients::IfFaulty(ids) => ids.into_iter().filter(|id| self.faults.contains_key(id)).collect(),
            Recipients::AllRunning => {
                status.nodes.iter().filter(|node| node.reachable).map(|node| node.id).collect()
            }
        };
        // All or nothing, as far as that can be known in advance.
        let refusing = |node: &ObservedNode| node.report.as_ref().is_some_and(|report| !report.laboratory);
        let refusing: Vec<_> = ids.iter().filter(|id| status.node(**id).is_some_and(refusing)).collect();
        if !refusing.is_empty() {
            return Err(Error::failed(format!(
                "faults are not allowed on {}; nothing was changed",
                node_list(refusing)
            ))
            .hint("only nodes that were started with `node --laboratory` accept them"));
        }
        let silent: Vec<_> = ids.iter().filter(|id| !self.faults.contains_key(id)).collect();
        if !silent.is_empty() {
            return Err(Error::unreachable(format!(
                "no answer from {}; nothing was changed",
                node_list(silent)
            ))
            .hint("without a supervisor, only running nodes have faults"));
        }
        let mut handed = Vec::new();
        for node in wanted.nodes.iter().filter(|node| ids.contains(&node.id)) {
            handed.push(hand_faults(
                self.collector.access(),
                is_partition.then_some(&wanted.partition),
                &wanted.links,
                node,
            ));
        }
        let failed: Vec<String> =
            join_all(handed).await.into_iter().filter_map(Result::err).map(|it| it.message).collect();
        if failed.is_empty() {
            return Ok(wanted);
        }
        let kind = if failed.len() < ids.len() { ErrorKind::Partial } else { ErrorKind::Failed };
        Err(Error { kind, ..Error::failed(failed.join("; ")) })
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_protocols::pbft;
    use consensusctl_telemetry::MemberReport;

    use super::*;

    #[test]
    fn members_are_followed_forwards_and_only_if_an_honest_node_reports_them() {
        let listed = (&ClusterConfig::defaults(pbft())).into();
        let mut cluster = UnsupervisedCluster::new(listed, Access::default(), None);
        let report = |index, ids: [u64; 4], removed: &[u64]| {
            let members = ids.map(|id| MemberReport { id: NodeId(id), ..MemberReport::default() }).into();
            let removed = removed.iter().copied().map(NodeId).collect();
            let configuration =
                ConfigurationReport { index, members, removed, ..ConfigurationReport::default() };
            NodeStatus { configuration, ..NodeStatus::default() }
        };
        let old = report(0, [1, 2, 3, 4], &[]);
        let new = report(9, [1, 2, 3, 5], &[4]);
        let forged = report(7, [3, 6, 7, 8], &[1, 2]);
        let mut after = |reports: &[&NodeStatus]| {
            cluster.follow_members(reports);
            cluster.members.members.iter().map(|member| member.id.0).collect::<Vec<_>>()
        };
        assert_eq!(after(&[&old, &old, &forged, &new]), [1, 2, 3, 4]);
        assert_eq!(after(&[&old, &new, &forged, &new]), [1, 2, 3, 5]);
        assert_eq!(after(&[&old, &old]), [1, 2, 3, 5]);
    }
}
