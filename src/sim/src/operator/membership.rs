//! Membership changes as faults: which nodes count towards a quorum, and how many nodes may fail in the meantime.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consensusctl_core::simulation::{CheckResult, InvariantChecker as _, Rng, Simulated, Violation};
use consensusctl_core::text::joined;
use consensusctl_core::{
    Configuration, DataId, FaultModel, Index, MemberSpec, MembershipChange, NodeId, Scheme, SecretKey,
};
use consensusctl_engine::DesiredMembers;
use consensusctl_wal::FaultyDisk;

use super::requested_changes::MemberCommand;
use crate::invariants::quorums::max_faulty;
use crate::world::links::address_of;
use crate::world::node::{ClientRequest, KeyState, ReplyTo, SimNode, Storage};
use crate::world::{CLUSTER_ID, Workload, World};

/// The client id that forged membership changes try to add a key for. The forgeries are signed with a revoked operator
/// key, so this id must never appear in a committed configuration.
const THIEF: NodeId = NodeId(6666);

/// How long a leader may take to notice that a node has lost its disk, in microseconds.
///
/// During this time, the simulated operator counts the node as faulty when it chooses a membership change. Afterwards,
/// it is up to the leader to refuse a change that depends on the node.
const UNNOTICED_LOSS_US: u64 = 1_000_000;

/// The simulator's record of the cluster's membership and of requested changes to it.
#[derive(Debug)]
pub(crate) struct Members {
    /// The newest configuration that any node has committed.
    pub(crate) committed: Configuration,
    /// The most recently requested membership change: the index of the configuration that it starts from, and the
    /// desired voters.
    pub(super) requested: Option<(Index, BTreeSet<NodeId>)>,
    /// The nodes that have got a new key.
    pub(crate) rekeyed: BTreeSet<NodeId>,
}

impl Members {
    /// The members at the start of a run.
    pub(crate) fn new(bootstrap: impl IntoIterator<Item = NodeId>) -> Self {
        Self {
            committed: Configuration::without_addresses(bootstrap),
            requested: None,
            rekeyed: BTreeSet::new(),
        }
    }
}

impl<P: Simulated, W: Workload> World<P, W> {
    /// All sets of voters that may need to form a quorum: those of the committed configuration, and those that pending
    /// membership changes would lead to.
    fn groups(&self) -> Vec<BTreeSet<NodeId>> {
        let Members { committed, requested, .. } = &self.observed.members;
        let mut groups = committed.voters();
        // If the request has begun, the configuration is another one.
        groups.extend(
            requested.iter().filter(|(base, _)| *base == committed.index).map(|(_, voters)| voters.clone()),
        );
        groups.extend(self.operator.desired.as_ref().map(DesiredMembers::voters));
        groups
    }

    /// Records a configuration that a node has committed. Checks that it is not forged, and that it still lists all
    /// removed nodes as removed.
    pub(crate) fn note_configuration(&mut self, configuration: &Configuration) -> CheckResult {
        if configuration.keys.contains_key(&THIEF) {
            let detail = format!(
                "configuration {} was not signed with the operator's current key",
                configuration.index
            );
            return Err(Violation::new("only-the-operator-changes", detail));
        }
        let members = &mut self.observed.members;
        if configuration.index > members.committed.index {
            if let Some(id) = forgotten_id(&members.committed, configuration) {
                let detail =
                    format!("configuration {} has forgotten that node {id} was removed", configuration.index);
                return Err(Violation::new("ids-are-not-reused", detail));
            }
            members.committed = configuration.clone();
            self.note_keys(configuration);
            self.plan_recovery();
            if P::FAULT_MODEL == FaultModel::Byzantine {
                self.observed.accepted.clear();
                self.wake_operator();
            }
        }
        Ok(())
    }

    /// The honest nodes that are members: clients connect to these.
    pub(crate) fn endpoints(&self) -> Vec<usize> {
        let is_member = |n: &usize| self.observed.members.committed.get(self.nodes[*n].id).is_some();
        self.plan.endpoints.iter().copied().filter(is_member).collect()
    }

    /// How many more nodes may fail permanently before the protocol's fault tolerance is exceeded.
    ///
    /// A node that has lost its data counts as failed until it counts towards quorums again.
    pub(crate) fn spare(&self) -> usize {
        let fails = |id: &NodeId| {
            let n = id.position();
            self.nodes[n].is_faulty() || !self.is_trusted(*id) || self.is_behind(n)
        };
        let spare = |group: BTreeSet<NodeId>| {
            max_faulty(P::FAULT_MODEL, group.len())
                .saturating_sub(group.iter().filter(|id| fails(id)).count())
        };
        self.groups().into_iter().map(spare).min().unwrap_or(0)
    }

    /// Returns whether node `id` counts towards quorums. A node that is new or has lost its data does not count yet.
    fn is_trusted(&self, id: NodeId) -> bool {
        let n = id.position();
        if P::FAULT_MODEL == FaultModel::Byzantine {
            return self.nodes[n].key == KeyState::Valid && !self.is_behind(n);
        }
        self.observed
            .members
            .committed
            .get(id)
            .is_some_and(|member| member.data == Some(self.nodes[n].storage.data))
    }

    /// Whether one more node can lose its data without exceeding the protocol's fault tolerance.
    ///
    /// Under BFT, membership changes take effect at once, so all healthy voters must also have applied the latest
    /// change.
    pub(crate) fn may_lose_data(&self) -> bool {
        let voters = self.observed.members.committed.voters().swap_remove(0);
        let is_ready = |id: &NodeId| self.nodes[id.position()].is_faulty() || self.has_taken_over(*id);
        self.spare() > 0 && (P::FAULT_MODEL == FaultModel::Crash || voters.iter().all(is_ready))
    }

    /// Whether a node uses the latest committed configuration, and has applied the log up to that configuration's
    /// index.
    fn has_taken_over(&self, id: NodeId) -> bool {
        let index = self.observed.members.committed.index;
        let replica = self.nodes[id.position()].replica.as_ref();
        index == Index::ZERO
            || replica.is_some_and(|replica| {
                replica.sequencer.protocol().configuration().index == index
                    && replica.executor.state().applied >= index
            })
    }

    /// Whether node `n` has been given a new key, but has not yet applied the slot in which that key was accepted.
    ///
    /// Such a node still counts as failed when the simulator decides how many more failures the cluster can tolerate.
    fn is_behind(&self, n: usize) -> bool {
        let applied = self.nodes[n].replica.as_ref().map(|replica| replica.executor.state().applied);
        self.nodes[n].storage.key_accepted_at.is_some_and(|slot| applied.is_none_or(|applied| applied < slot))
    }

    /// Whether a node's disk was rolled back to an older copy, and its host has no rollback marker that would reveal
    /// this.
    pub(super) fn hides_a_loss(&self, n: usize) -> bool {
        let storage = &self.nodes[n].storage;
        storage.rolled_back.is_some() && storage.marker.is_none()
    }

    /// Whether `nodes` form a quorum, both now and after any pending membership change.
    pub(crate) fn will_suffice(&self, nodes: &[usize]) -> bool {
        self.are_quorum(nodes, &self.groups())
    }

    /// Whether these nodes are enough for the cluster to work now.
    pub(crate) fn suffice(&self, nodes: &[usize]) -> bool {
        let mut groups = self.observed.members.committed.voters();
        // The last group does not decide yet: its members may be unable to catch up, because the leader cannot reach
        // them.
        groups.pop();
        self.are_quorum(nodes, &groups)
    }

    /// Returns a violation if a membership change is unfinished although all desired voters are among `nodes`.
    ///
    /// Under BFT, `nodes` is ignored, and [`Self::unfinished_command`] decides.
    pub(crate) fn unfinished_change(&self, nodes: &[usize]) -> Option<Violation> {
        if P::FAULT_MODEL == FaultModel::Byzantine {
            return self.unfinished_command();
        }
        let groups = self.observed.members.committed.voters();
        let goal = groups.last()?;
        let can_end = goal.iter().all(|id| nodes.iter().any(|n| self.nodes[*n].id == *id));
        let has_ended = groups.iter().all(|group| group == goal);
        let detail = format!("the voters should be {}, but the change does not end", joined(goal));
        (can_end && !has_ended).then(|| Violation::new("membership-changes-end", detail))
    }

    fn are_quorum(&self, nodes: &[usize], groups: &[BTreeSet<NodeId>]) -> bool {
        let has = |id: &NodeId| nodes.iter().any(|n| self.nodes[*n].id == *id) && self.is_trusted(*id);
        groups.iter().all(|group| {
            group.iter().filter(|id| has(id)).count() + max_faulty(P::FAULT_MODEL, group.len()) >= group.len()
        })
    }

    /// Makes the operator request a random new set of voters. Returns `false` if it does not, for example because too
    /// many of the new voters are faulty.
    ///
    /// While the outcome of an earlier request is unknown, the same voters are requested again. Under BFT, the new
    /// `member` command may interrupt the previous one.
    pub(crate) fn request_members(&mut self, n: usize, rng: &mut Rng) -> CheckResult<bool> {
        let members = &self.observed.members;
        let is_signed = P::FAULT_MODEL == FaultModel::Byzantine;
        let base = members.committed.index;
        let is_busy = self.operator.ordered.is_some_and(|(last, _)| last == base)
            || self.nodes.iter().any(|node| node.is_dormant);
        if !P::RECONFIGURABLE || self.nodes[n].replica.is_none() || is_busy {
            return Ok(false);
        }
        let repeated = members.requested.as_ref().filter(|(before, _)| *before == base);
        let voters = repeated.map_or_else(|| self.draw_voters(rng), |(_, voters)| voters.clone());
        let has_just_lost =
            |node: &SimNode<P, W>| node.storage.lost_at.is_some_and(|at| self.now < at + UNNOTICED_LOSS_US);
        let nodes = voters.iter().map(|id| &self.nodes[id.position()]);
        let faulty = nodes.filter(|node| node.is_faulty() || has_just_lost(node)).count();
        if voters.len() < self.plan.participants.fewest_voters
            || faulty > max_faulty(P::FAULT_MODEL, voters.len())
        {
            return Ok(false);
        }
        self.begin_command(voters.iter().map(|id| (*id, true)).chain(self.draw_learners(&voters, rng)));
        if !is_signed {
            self.take_request_step(n, &self.observed.members.committed.clone())?;
        }
        Ok(true)
    }

    /// Makes the simulated operator start a membership change. `members` yields each desired member and whether it
    /// should vote.
    pub(crate) fn begin_command(&mut self, members: impl Iterator<Item = (NodeId, bool)>) {
        // Bootstrap members may get other stale addresses.
        let bootstrap = self.plan.participants.bootstrap();
        let rng = &mut self.operator.rng;
        let mut moved =
            |id| (bootstrap.contains(&id) && rng.chance(100)).then(|| format!("stale-{}", rng.any()));
        let members = members.map(|(id, votes)| (id, (moved(id), votes))).collect();
        let desired = DesiredMembers { members, ..DesiredMembers::default() };
        self.operator.request = Some(MemberCommand::new(&desired));
        self.operator.desired = Some(desired);
        self.wake_operator();
    }

    /// Returns the address that the simulated operator's configuration file lists for node `id`.
    ///
    /// Only nodes that joined after the bootstrap have their real address there. The initial members have an empty
    /// string, which stands for a stale address.
    pub(super) fn listed_address(&self, id: NodeId) -> String {
        let is_late = id.0 > self.plan.participants.bootstrap().len() as u64;
        if is_late { address_of(id) } else { String::new() }
    }

    /// Sends a membership change to a running node. First sends invalid variants of the change, which must be refused.
    pub(super) fn submit_change(&mut self, n: usize, mut change: MembershipChange) {
        let [current, void] = self.operator_keys();
        if let Some(former) = self.observed.members.committed.removed().first() {
            let mut reusing = change.clone();
            reusing.members.insert(
                *former,
                MemberSpec { key: self.key_of(*former), ..MemberSpec::new(String::new(), false) },
            );
            self.request_change(n, reusing, &current);
        }
        if P::FAULT_MODEL == FaultModel::Byzantine {
            let forged = MembershipChange { keys: [(THIEF, Some(void.public()))].into(), ..change.clone() };
            self.request_change(n, forged, &void);
            change.keys.insert(NodeId::OPERATOR, Some(void.public()));
        }
        self.request_change(n, change, &current);
    }

    /// The command that asks for these members, each with whether it votes.
    pub(crate) fn command_for_members(&self, members: &BTreeMap<NodeId, bool>) -> Bytes {
        let spec = |(id, votes): (&NodeId, &bool)| (*id, MemberSpec::new(address_of(*id), *votes));
        let change =
            MembershipChange::new(self.observed.members.committed.index, members.iter().map(spec).collect());
        let [key, _] = self.operator_keys();
        change.sign(CLUSTER_ID, &key).to_command()
    }

    fn request_change(&mut self, n: usize, change: MembershipChange, key: &SecretKey) {
        let command = change.sign(CLUSTER_ID, key).to_command();
        self.request(n, ReplyTo::Nobody, ClientRequest::Command(command));
    }

    /// Returns the simulated operator's current signing key, followed by one that is not valid.
    ///
    /// Under BFT, each membership change rotates the key, so the two swap places.
    fn operator_keys(&self) -> [SecretKey; 2] {
        let first = self.plan.keys[&NodeId::OPERATOR].secret().expect("the operator has a key").clone();
        let second = SecretKey::from_seed(Scheme::Tag, first.seed().map(|byte| !byte));
        let current = self.observed.members.committed.keys.get(&NodeId::OPERATOR);
        if current == Some(&Some(second.public())) { [second, first] } else { [first, second] }
    }

    /// Chooses a random set of voters for the next membership change.
    ///
    /// Half of the time, a single node is added to or removed from the current voters. Otherwise, the result is a
    /// random subset of all nodes. A node that was removed from the cluster is never chosen again.
    fn draw_voters(&self, rng: &mut Rng) -> BTreeSet<NodeId> {
        let all = self.plan.participants.nodes as u64;
        let mut voters: BTreeSet<NodeId> = self.observed.members.committed.voters().swap_remove(0);
        let is_free = |id: &NodeId| !self.observed.members.committed.removed().contains(id);
        if rng.chance(500) {
            let one = NodeId(rng.between(1, all));
            if !voters.remove(&one) && is_free(&one) {
                voters.insert(one);
            }
            return voters;
        }
        let odds = rng.between(300, 1000);
        NodeId::up_to(all).filter(|id| rng.chance(odds) && is_free(id)).collect()
    }

    /// Draws the learners from the nodes that neither vote now nor are among `voters`.
    fn draw_learners(&self, voters: &BTreeSet<NodeId>, rng: &mut Rng) -> Vec<(NodeId, bool)> {
        let committed = &self.observed.members.committed;
        let is_free = |id: &NodeId| {
            !voters.contains(id) && !committed.is_voter(*id) && !committed.removed().contains(id)
        };
        let free = self.plan.participants.members().into_iter().filter(is_free);
        free.filter(|_| rng.chance(500)).map(|id| (id, false)).collect()
    }

    /// Generates the id for a new data directory of node `n`, from the node's wall-clock time and its node id.
    pub(crate) fn new_data_id(&self, n: usize) -> DataId {
        DataId::new(self.wall_time(n).0, self.nodes[n].id.0 as u16)
    }

    /// Replaces a node's disk by an empty one. With `whole_host`, the node also loses its rollback marker, which
    /// records its durable position outside the disk.
    pub(crate) fn empty_disk(&mut self, n: usize, whole_host: bool) {
        // A clock that has stopped at its lowest value would repeat ids exactly.
        let data = self.new_data_id(n);
        let whole_host = whole_host && self.wall_time(n).0 > 0;
        let node = &mut self.nodes[n];
        node.disk = FaultyDisk::new();
        let stalled = node.storage.stalled;
        let mut marker = node.storage.marker;
        // Under BFT, the node gets a new key, for which nobody remembers anything.
        let forgotten = marker.take_if(|_| whole_host).filter(|_| P::FAULT_MODEL == FaultModel::Crash);
        node.storage =
            Storage { data, marker, forgotten, stalled, lost_at: Some(self.now), ..Storage::default() };
        let id = node.id;
        self.observed.invariants.emptied(id, data);
    }
}

/// Finds a removed node that the configuration `later` wrongly lists as a member, or fails to list as removed.
fn forgotten_id(before: &Configuration, later: &Configuration) -> Option<NodeId> {
    let left = before.ids().filter(|id| later.get(*id).is_none());
    let mut former = left.chain(before.removed().iter().copied());
    former.find(|id| later.get(*id).is_some() || !later.removed().contains(id))
}
