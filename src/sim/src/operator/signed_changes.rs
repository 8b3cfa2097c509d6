//! The operator's commands under BFT, with the steps of the real commands: see [`CurrentMembers`].

use std::collections::BTreeMap;

use std::collections::BTreeSet;
use std::sync::Arc;

use consensusctl_core::machine::Snapshot;
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_core::text::joined;
use consensusctl_core::{
    Configuration, FaultModel, Index, MembershipChange, NodeId, PublicKey, SecretKey, TrustedCheckpoint,
    TrustedCluster,
};
use consensusctl_engine::{ChangeStep, CurrentMembers, DesiredMembers, ListedNodes, MemberSearch, NodeClaim};

use super::requested_changes::MemberCommand;
use crate::world::event::SimEvent;
use crate::world::node::{KeyState, NodeCrash};
use crate::world::voting_clients::CLIENT;
use crate::world::{CLUSTER_ID, Workload, World};

/// The longest time, in microseconds, until a running operator command polls the cluster again.
const POLL_US: u64 = 400_000;

/// How long the simulated operator waits for a submitted configuration change to take effect before submitting it
/// again, in microseconds.
const EFFECT_US: u64 = 1_500_000;

/// The state of the simulated operator: the contents of its configuration file, and its running commands.
#[derive(Debug)]
pub(crate) struct Operator {
    /// The trusted checkpoint with which the simulated operator verifies the cluster's configurations.
    pub(crate) checkpoint: TrustedCheckpoint,
    /// How many times the trusted checkpoint in the simulated operator's configuration file has changed.
    pub(crate) version: u64,
    /// The target membership of the `member` command that the simulated operator is running, if any.
    pub(crate) desired: Option<DesiredMembers>,
    /// The progress of the `member` command that the simulated operator is running, if any. Used only with crash-fault
    /// protocols.
    pub(super) request: Option<MemberCommand>,
    /// The new signing key for the simulated clients, if the operator is replacing a stolen one.
    pub(crate) client_key: Option<SecretKey>,
    /// The index of the configuration on which the last submitted membership change was based, and the time of
    /// submission in microseconds.
    pub(crate) ordered: Option<(Index, u64)>,
    is_due: bool,
    pub(crate) rng: Rng,
    /// The state from which the cluster was restored, if it was.
    pub(super) restored: Option<Arc<dyn Snapshot>>,
    /// The pieces of the last backup.
    pub(super) last_backup: Vec<bytes::Bytes>,
    /// The number of backups and recoveries that the simulated operator has performed.
    pub(super) drills: u32,
}

impl Operator {
    /// The operator of a cluster that starts with `min_faults` as its f.
    pub(crate) fn new(min_faults: usize, rng: Rng) -> Self {
        let checkpoint = TrustedCheckpoint { min_faults, ..TrustedCheckpoint::default() };
        Self {
            checkpoint,
            version: 0,
            desired: None,
            request: None,
            client_key: None,
            ordered: None,
            is_due: false,
            rng,
            restored: None,
            last_backup: Vec::default(),
            drills: 0,
        }
    }
}

impl<P: Simulated, W: Workload> World<P, W> {
    /// Returns the nodes that the simulated operator's configuration file lists: current members and those about to
    /// join.
    pub(crate) fn listed(&self) -> Vec<NodeId> {
        let desired = self.operator.desired.iter().flat_map(|it| it.roles().into_keys());
        self.observed.members.committed.ids().chain(desired).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The cluster's id, members and keys as the operator trusts them. The operator verifies the nodes' proofs against
    /// these.
    pub(crate) fn trusted_cluster(&self) -> TrustedCluster {
        let keys = self.plan.keys[&NodeId::OPERATOR].trusting(self.operator.checkpoint);
        TrustedCluster { cluster_id: CLUSTER_ID, members: self.plan.participants.bootstrap(), keys }
    }

    /// Schedules the operator's next step after a random delay, unless one is scheduled already.
    pub(crate) fn wake_operator(&mut self) {
        if !std::mem::replace(&mut self.operator.is_due, true) {
            self.queue.at(self.now + self.operator.rng.between(1, POLL_US), SimEvent::Operator);
        }
    }

    /// The replacement keys, of nodes and of the clients, that a membership change has yet to install.
    fn new_keys(&self) -> Vec<(NodeId, Option<PublicKey>)> {
        let is_new = |id: &NodeId| self.nodes[id.position()].key == KeyState::New;
        let members = self.observed.members.committed.ids().filter(is_new).map(|id| (id, self.key_of(id)));
        members.chain(self.operator.client_key.as_ref().map(|key| (CLIENT, Some(key.public())))).collect()
    }

    /// Advances the simulated operator's membership commands by one step, based on the cluster's current members.
    pub(crate) fn on_operator(&mut self) -> CheckResult {
        self.operator.is_due = false;
        if P::FAULT_MODEL == FaultModel::Crash {
            return self.follow_request();
        }
        let now = self.search_members()?;
        let is_current =
            now.as_ref().is_some_and(|now| now.configuration.index == self.observed.members.committed.index);
        now.map_or(Ok(()), |now| self.take_step(&now))?;
        if !is_current || self.operator.desired.is_some() || !self.new_keys().is_empty() {
            self.wake_operator();
        }
        Ok(())
    }

    fn take_step(&mut self, now: &CurrentMembers) -> CheckResult {
        // A command that has sent a change waits for a later configuration before it writes the file again.
        let is_later = self.operator.ordered.is_none_or(|(base, _)| base < now.configuration.index);
        if let Some(checkpoint) = now.new_checkpoint(self.operator.checkpoint).filter(|_| is_later) {
            self.write_checkpoint(checkpoint)?;
        }
        let listed = |id| (id, (self.listed_address(id), self.key_of(id)));
        let file: ListedNodes = self.plan.participants.members().into_iter().map(listed).collect();
        let mut change = self.new_keys().into_iter().find_map(|key| now.key_change(key, &file).transpose());
        if let Some(desired) = self.operator.desired.clone() {
            let step = now.next_step(&desired);
            self.check_step(&now.configuration, &step)?;
            match step {
                ChangeStep::Take(members) => {
                    self.check_phase(&now.configuration, &members)?;
                    change = Some(now.change_to(&members, &desired, &file));
                }
                ChangeStep::Done => self.operator.desired = None,
                ChangeStep::CatchUp(_) | ChangeStep::Spread(_) => {}
            }
        }
        change.map_or(Ok(()), |change| self.order(change.expect("the file has all nodes")))
    }

    /// Determines the current members from the nodes' proofs, as the operator's commands do. Returns `None` if that
    /// fails. Checks that the configuration found was really committed.
    fn search_members(&mut self) -> CheckResult<Option<CurrentMembers>> {
        let listed = self.listed();
        let claims = listed.iter().filter_map(|id| Some((*id, self.claim_of(id.position())?))).collect();
        let bootstrap = Configuration::without_addresses(self.plan.participants.bootstrap());
        let mut search = MemberSearch::new(self.operator.checkpoint, bootstrap, listed.len(), claims);
        let mut provers = search.provers();
        let trusted = self.trusted_cluster();
        self.operator.rng.shuffle(&mut provers);
        while let Some(id) = provers.pop().filter(|_| !search.is_done()) {
            let proofs = self.replica(id.position()).sequencer.protocol().evidence();
            search.on_proof(P::proven_members(&trusted, &proofs.members));
        }
        let Ok(current) = search.finish() else { return Ok(None) };
        let found = &current.configuration;
        let slot = self.observed.agreement.order().get(found.index.prev().0 as usize);
        if found.index > Index::ZERO && slot.and_then(|slot| slot.configuration.as_deref()) != Some(found) {
            let detail = format!("the operator believes in a configuration {} that never was", found.index);
            return Err(Violation::new("proven-members-are-real", detail));
        }
        Ok(Some(current))
    }

    /// Checks the next step of a `member` command.
    ///
    /// The command must not wait for an honest node that has already caught up, whatever other nodes claim. It also
    /// must not promote an honest node to voter before that node has the configuration `now`.
    fn check_step(&mut self, now: &Configuration, step: &ChangeStep) -> CheckResult {
        let committed = self.observed.agreement.last();
        for n in self.plan.endpoints.clone() {
            let id = self.nodes[n].id;
            let claim = self.claim_of(n).filter(|it| it.configuration >= now.index);
            let (invariant, what) = match step {
                ChangeStep::CatchUp(lacking)
                    if lacking.contains(&id)
                        && claim.is_some_and(|it| it.can_vote && it.applied == committed) =>
                {
                    ("membership-changes-end", "waits for a node that has caught up")
                }
                ChangeStep::Take(next)
                    if next.get(&id) == Some(&true) && !now.is_voter(id) && claim.is_none() =>
                {
                    ("voters-have-caught-up", "promotes a node that lacks the configuration")
                }
                _ => continue,
            };
            return Err(Violation::new(invariant, format!("the operator {what}: {}", self.nodes[n].name())));
        }
        Ok(())
    }

    /// Checks that the change from `now` to the members `next` skips no phase. `next` says whether each member votes.
    fn check_phase(&mut self, now: &Configuration, next: &BTreeMap<NodeId, bool>) -> CheckResult {
        let voters: Vec<NodeId> = now.ids().filter(|id| now.is_voter(*id)).collect();
        let claims = voters.iter().filter_map(|id| self.claim_of(id.position()));
        let informed = claims.filter(|claim| claim.can_vote && claim.configuration >= now.index).count();
        let is_quorum = 2 * informed > voters.len() + voters.len().saturating_sub(1) / 3;
        let what = if next.iter().any(|(id, votes)| *votes && now.get(*id).is_none()) {
            "adds a voter that was no learner"
        } else if voters.iter().any(|id| !next.contains_key(id)) {
            "removes a member that still votes"
        } else if !is_quorum && now.ids().any(|id| !next.contains_key(&id)) {
            "removes a member before a quorum of the voters has caught up"
        } else {
            return Ok(());
        };
        Err(Violation::new("voters-have-caught-up", format!("the operator {what}")))
    }

    /// What a node says about itself, if it responds. A Byzantine node may claim to be far ahead, or to have nothing.
    fn claim_of(&mut self, n: usize) -> Option<NodeClaim> {
        let node = &self.nodes[n];
        let replica = node.replica.as_ref().filter(|_| node.pause.faults == 0)?;
        let configuration = replica.executor.configuration().index;
        let applied = replica.executor.state().applied;
        let status = replica.sequencer.status();
        let adopted = status.adopted.map_or(configuration, Index);
        let can_vote = !status.needs_key && !node.storage.full;
        let truth = NodeClaim { configuration, adopted, applied, can_vote };
        let far = Index(u64::MAX);
        let everywhere = |at| NodeClaim { configuration: at, adopted: at, applied: at, can_vote };
        Some(match self.plan.options.seed / 3 % 4 {
            _ if !node.is_lying() => truth,
            0 => truth,
            1 => NodeClaim { applied: far, ..truth },
            2 => everywhere(far),
            _ => everywhere(Index::ZERO),
        })
    }

    /// Writes a trusted checkpoint to the operator's configuration file, and checks that its index does not decrease.
    ///
    /// If the checkpoint raises f, the number of tolerated faults, all honest members must already have its
    /// configuration. Byzantine nodes that were waiting for the cluster to tolerate them then begin their attacks.
    fn write_checkpoint(&mut self, checkpoint: TrustedCheckpoint) -> CheckResult {
        let before = std::mem::replace(&mut self.operator.checkpoint, checkpoint);
        self.operator.version += 1;
        if checkpoint.index < before.index {
            let detail =
                format!("the operator's checkpoint goes back from {} to {}", before.index, checkpoint.index);
            return Err(Violation::new("proven-members-are-real", detail));
        }
        if checkpoint.min_faults <= before.min_faults {
            return Ok(());
        }
        let lags = |n: &usize| {
            let replica = self.nodes[*n].replica.as_ref();
            replica
                .is_none_or(|replica| replica.sequencer.protocol().configuration().index < checkpoint.index)
        };
        let is_latest = checkpoint.index == self.observed.members.committed.index;
        if let Some(n) = self.endpoints().into_iter().find(|n| is_latest && lags(n)) {
            let detail =
                format!("the operator raises f, although {} lacks the configuration", self.nodes[n].name());
            return Err(Violation::new("all-members-know-a-higher-f", detail));
        }
        for n in 0..self.nodes.len() {
            if std::mem::take(&mut self.nodes[n].is_dormant) && self.nodes[n].replica.is_some() {
                self.crash(n, &NodeCrash { disk: None, away: 1_000, why: "it is compromised" });
            }
        }
        Ok(())
    }

    /// Signs a membership change and submits it through a random running node.
    ///
    /// Does nothing if no node is running, or if a change based on the same configuration was submitted recently.
    fn order(&mut self, change: MembershipChange) -> CheckResult {
        let base = change.base;
        let mut running = self.endpoints();
        running.retain(|n| self.nodes[*n].replica.is_some());
        if running.is_empty()
            || self.operator.ordered.is_some_and(|(last, at)| last == base && self.now < at + EFFECT_US)
        {
            return Ok(());
        }
        self.operator.ordered = Some((base, self.now));
        if let Some(lower) = CurrentMembers::checkpoint_before(&change, self.operator.checkpoint) {
            self.write_checkpoint(lower)?;
        }
        let through = *self.operator.rng.pick(&running);
        self.submit_change(through, change);
        Ok(())
    }

    /// Returns a violation if an operator command is unfinished although all nodes that it needs are honest and
    /// connected.
    pub(super) fn unfinished_command(&self) -> Option<Violation> {
        let desired = self.operator.desired.as_ref()?.roles();
        let connected = self.connected_nodes();
        let is_able = |id: &NodeId| connected.contains(&id.position());
        let detail =
            format!("the members should be {}, but the command does not end", joined(desired.keys()));
        desired.keys().all(is_able).then(|| Violation::new("membership-changes-end", detail))
    }
}
