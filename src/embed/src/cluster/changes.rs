//! The operator's changes to a running cluster.
//!
//! Each change is a loop: survey the nodes, and take the one step that their state calls for. So a call that was
//! interrupted or cancelled continues when it is repeated. The steps of a membership change are those of the command line,
//! [`RequestedChange`] on Raft and [`CurrentMembers`] on PBFT.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consensusctl_core::text::joined;
use consensusctl_core::{Configuration, FaultModel, MembershipChange, NodeId, PublicKey};
use consensusctl_engine::{
    ChangeStep, CurrentMembers, DesiredMembers, ListedNodes, RequestStep, RequestedChange,
};
use consensusctl_telemetry::ConfigurationReport;
use tokio::time::{Instant, sleep};

use super::survey::Survey;
use super::{Cluster, check_size};
use crate::connection::Connection;
use crate::error::Error;
use crate::files::{self, Checkpoint, Hex, Listed, Protocol};
use crate::replicated::Command;

/// The pause between two surveys.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What a change needs next.
enum Step {
    Done,
    /// Have this command executed.
    Execute(Command),
    /// Wait, for this reason.
    Wait(String),
}

/// The members that a call adds and removes.
struct Edit {
    add: BTreeSet<NodeId>,
    remove: BTreeSet<NodeId>,
}

impl Cluster {
    /// Adds the [invited](Self::invite) nodes `add`, and removes the members `remove`. To replace a member, do both in one
    /// call.
    ///
    /// The new nodes must be running. They vote only once they have caught up, so the cluster serves throughout. Returns
    /// when the change is complete. Removing a node that is only invited bars it for good. If that node was to replace a
    /// member, the member stays.
    ///
    /// On PBFT, the cluster must go on tolerating as many faults as when it was created, because its clients rely on that.
    pub async fn change_members(&mut self, add: &[u64], remove: &[u64]) -> Result<(), Error> {
        let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
        let edit = Edit { add: ids(add), remove: ids(remove) };
        if edit.remove.iter().any(|id| *id >= self.file.next_member) {
            self.refresh().await?;
        }
        self.check_edit(&edit)?;
        match self.description().protocol {
            Protocol::Raft => {
                self.pursue(|cluster, survey| cluster.next_requested_step(survey, &edit)).await?;
            }
            Protocol::Pbft => self.pursue(|cluster, survey| cluster.next_signed_step(survey, &edit)).await?,
        }
        self.file.invited.retain(|id| !edit.add.contains(id) && !edit.remove.contains(id));
        for id in &edit.remove {
            self.file.identity.cluster.members.remove(id);
            // The file exists only if the node has never started.
            let _ = std::fs::remove_file(self.invitation(id.0));
        }
        self.save()
    }

    /// Makes all members migrate to this `version` of the state machine. Does nothing if the cluster already runs that
    /// version, or a later one.
    ///
    /// First restart each node with a program that has the version. Until this call, any node can go back to the old
    /// program. Afterwards, a node with the old program stops.
    ///
    /// Every member must answer, and say that it has the version. Remove a member that does not.
    pub async fn upgrade(&mut self, version: u32) -> Result<(), Error> {
        self.pursue(|cluster, survey| cluster.next_upgrade_step(survey, version)).await
    }

    /// Tells the members of a PBFT cluster the key of a client.
    pub(super) async fn add_key(&mut self, id: NodeId, key: PublicKey) -> Result<(), Error> {
        let next_step = |cluster: &mut Self, survey: &Survey| {
            let now = match cluster.record_proven(survey)? {
                Ok(now) => now,
                Err(why) => return Ok(Step::Wait(why)),
            };
            let change = now.key_change((id, Some(key)), &cluster.listed()).map_err(unlisted)?;
            change.map_or(Ok(Step::Done), |change| cluster.sign(change))
        };
        self.pursue(next_step).await
    }

    /// Waits until a quorum has said who the members are, so that the operator's file knows all ids that are taken.
    pub(super) async fn refresh(&mut self) -> Result<(), Error> {
        let next_step = |cluster: &mut Self, survey: &Survey| {
            Ok(survey.members(&cluster.file.identity).map_or_else(Step::Wait, |_| Step::Done))
        };
        self.pursue(next_step).await
    }

    /// Adds the members and the ids of a configuration to the operator's file, which may be an older copy.
    fn learn(&mut self, now: &Configuration) -> Result<(), Error> {
        let file = &mut self.file;
        let before = (file.next_member, file.next_client, file.identity.cluster.members.len());
        for (id, member) in now.members() {
            let public_key = member.key.map(|key| Hex(key.to_bytes()));
            let listed = Listed { address: member.address.clone(), public_key };
            file.identity.cluster.members.entry(id).or_insert(listed);
        }
        file.next_member = file.next_member.max(now.next_id());
        let last_client = now.keys.range(NodeId::FIRST_CLIENT..).next_back();
        file.next_client = file.next_client.max(last_client.map_or(file.next_client, |(id, _)| id.next()));
        let is_same = before == (file.next_member, file.next_client, file.identity.cluster.members.len());
        if is_same { Ok(()) } else { self.save() }
    }

    /// Takes the steps that `next_step` chooses, until the change is done or the time is up.
    async fn pursue(
        &mut self,
        next_step: impl Fn(&mut Self, &Survey) -> Result<Step, Error>,
    ) -> Result<(), Error> {
        let began = Instant::now();
        let mut last_reason = String::new();
        loop {
            let survey = Survey::take(&self.file.identity).await?;
            if let Ok(now) = survey.members(&self.file.identity) {
                self.learn(&now)?;
            }
            let why = match next_step(self, &survey)? {
                Step::Done => return Ok(()),
                Step::Wait(why) => why,
                Step::Execute(command) => {
                    // A new connection, which trusts the checkpoint that this step may just have saved.
                    let outcome = Connection::open(&self.file.identity, None)?.execute(&command).await;
                    let unfinished = "the members have yet to carry out a step: a quorum of the new members must be running";
                    outcome.map_or_else(|error| error.to_string(), |_| unfinished.to_owned())
                }
            };
            if began.elapsed() >= self.timeout {
                return Err(Error::Incomplete(why));
            }
            if why != last_reason {
                tracing::info!("the change waits: {why}");
                last_reason = why;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn check_edit(&self, edit: &Edit) -> Result<(), Error> {
        let invalid = |why: String| Err(Error::Invalid(why));
        if let Some(id) = edit.add.intersection(&edit.remove).next() {
            return invalid(format!("node {id} cannot be both added and removed"));
        }
        if let Some(id) = edit.add.iter().find(|id| !self.description().members.contains_key(id)) {
            return invalid(format!("node {id} is not invited: get a new id from `Cluster::invite`"));
        }
        // A complete change may be repeated, but a mistyped replacement must not cost a member.
        let removes = edit.remove.iter().any(|id| self.description().members.contains_key(id));
        if removes && let Some(id) = edit.add.difference(&self.file.invited).next() {
            return invalid(format!(
                "node {id} is a member already, so it can replace no other: get a new id from `Cluster::invite`"
            ));
        }
        match edit.remove.iter().find(|id| !(NodeId(1)..self.file.next_member).contains(id)) {
            Some(id) => invalid(format!("there has never been a node {id}")),
            None => Ok(()),
        }
    }

    /// The members after the edit. Fails if they cannot form a cluster.
    fn desired(&self, now: &Configuration, edit: &Edit) -> Result<DesiredMembers, Error> {
        let listed = &self.description().members;
        let report = ConfigurationReport::from(now);
        let mut desired = DesiredMembers::from(&report);
        desired.members.retain(|id, _| !edit.remove.contains(id));
        for id in &edit.add {
            let address = now.get(*id).is_none().then(|| listed[id].address.clone());
            let votes = true;
            desired.members.insert(*id, (address, votes));
        }
        desired.keep_unreplaced(&report, &edit.remove);
        if let Some(id) = desired.reused_id(&report) {
            return Err(Error::Invalid(format!(
                "node {id} was removed: get a new id from `Cluster::invite`"
            )));
        }
        let mut addresses = BTreeSet::new();
        for id in desired.members.keys() {
            let address = &listed.get(id).ok_or_else(|| unlisted(*id))?.address;
            if !addresses.insert(address) {
                return Err(Error::Invalid(format!(
                    "two members would have the address {address}: remove one"
                )));
            }
        }
        let voters = desired.voters().len();
        check_size(self.description().protocol, voters)?;
        let promised = self.description().checkpoint.min_faults;
        if FaultModel::Byzantine.max_byzantine(voters) < promised {
            return Err(Error::Invalid(format!(
                "clients rely on f = {promised}, for which {voters} members are too few: add a member in the same call"
            )));
        }
        // Only former members are barred. To bar an invited node, add it as a learner at an unreachable address, and
        // then remove it.
        for id in edit.remove.iter().filter(|id| now.get(**id).is_none() && !now.removed().contains(id)) {
            desired.members.insert(*id, (Some(format!("node-{id}.invalid:1")), false));
        }
        Ok(desired)
    }

    fn next_requested_step(&mut self, survey: &Survey, edit: &Edit) -> Result<Step, Error> {
        let now = match survey.members(&self.file.identity) {
            Ok(now) => now,
            Err(why) => return Ok(Step::Wait(why)),
        };
        self.file.identity.cluster.checkpoint.index = now.index.0;
        let mut change = RequestedChange::new(self.desired(&now, edit)?, None);
        Ok(match change.next_step(&ConfigurationReport::from(&now)) {
            RequestStep::Request(request) => {
                let change = request.from(&now).map_err(|error| Error::Invalid(error.to_string()))?;
                Step::Execute(Command::Members(change))
            }
            RequestStep::Wait | RequestStep::Superseded => {
                let joining = now.ids().filter(|id| !now.is_voter(*id));
                Step::Wait(waiting_for(&joining.collect()))
            }
            RequestStep::Done => Step::Done,
        })
    }

    fn next_signed_step(&mut self, survey: &Survey, edit: &Edit) -> Result<Step, Error> {
        let now = match self.record_proven(survey)? {
            Ok(now) => now,
            Err(why) => return Ok(Step::Wait(why)),
        };
        let desired = self.desired(&now.configuration, edit)?;
        match now.next_step(&desired) {
            ChangeStep::Take(roles) => match lacking_for_quorum(&now, &roles) {
                Some(lacking) => Ok(Step::Wait(waiting_for(&lacking))),
                None => self.sign(now.change_to(&roles, &desired, &self.listed()).map_err(unlisted)?),
            },
            ChangeStep::CatchUp(lacking) => Ok(Step::Wait(waiting_for(&lacking))),
            // `Spread` matters only before `min_faults` is raised, which this library never does.
            ChangeStep::Spread(_) | ChangeStep::Done => Ok(Step::Done),
        }
    }

    fn next_upgrade_step(&self, survey: &Survey, version: u32) -> Result<Step, Error> {
        let members = match survey.members(&self.file.identity) {
            Ok(members) => members,
            Err(why) => return Ok(Step::Wait(why)),
        };
        let fault_model = match self.description().protocol {
            Protocol::Raft => FaultModel::Crash,
            Protocol::Pbft => FaultModel::Byzantine,
        };
        let voters: Vec<NodeId> = members.ids().filter(|id| members.is_voter(*id)).collect();
        let has_migrated =
            |id: &&NodeId| survey.description(**id).is_some_and(|node| node.active_version >= version);
        if voters.iter().filter(has_migrated).count() >= fault_model.quorum(voters.len()) {
            return Ok(Step::Done);
        }
        for id in members.ids() {
            let Some(node) = survey.description(id) else {
                return Ok(Step::Wait(format!("node {id} does not answer: start or remove it")));
            };
            if node.newest_version < version {
                return Err(Error::Invalid(format!(
                    "the program of node {id} has only version {} of the state machine: restart the node with a newer one",
                    node.newest_version
                )));
            }
        }
        Ok(Step::Execute(Command::Upgrade(version)))
    }

    /// Finds the members of a PBFT cluster, and saves them as the trusted checkpoint. The inner error is a reason to wait.
    fn record_proven(&mut self, survey: &Survey) -> Result<Result<CurrentMembers, String>, Error> {
        let now = survey.proven_members(&self.file.identity);
        let cluster = &mut self.file.identity.cluster;
        if let Some(newer) = now.as_ref().ok().and_then(|now| now.new_checkpoint(cluster.trusted())) {
            // The limit on f stays, so that every file can follow the cluster back to its first size.
            let newer = Checkpoint { min_faults: cluster.checkpoint.min_faults, ..newer.into() };
            if newer != cluster.checkpoint {
                cluster.checkpoint = newer;
                self.save()?;
            }
        }
        Ok(now)
    }

    /// Signs a change of a PBFT cluster.
    fn sign(&self, change: MembershipChange) -> Result<Step, Error> {
        let seed = self.file.identity.signing_key;
        let seed = seed.ok_or_else(|| Error::file(&self.dir, "the operator has no signing key"))?;
        Ok(Step::Execute(Command::Members(change.sign(self.description().id, &files::secret_key(seed)))))
    }

    fn listed(&self) -> ListedNodes {
        self.description()
            .members
            .iter()
            .map(|(id, node)| (*id, (node.address.clone(), node.key())))
            .collect()
    }
}

/// The voters among `roles` that are down or behind, if the others are no quorum. The cluster would stop with these voters.
fn lacking_for_quorum(now: &CurrentMembers, roles: &BTreeMap<NodeId, bool>) -> Option<BTreeSet<NodeId>> {
    let voters: Vec<NodeId> = roles.iter().filter(|(_, votes)| **votes).map(|(id, _)| *id).collect();
    let lacking: BTreeSet<NodeId> = voters.iter().copied().filter(|id| !now.is_caught_up(*id)).collect();
    (voters.len() - lacking.len() < FaultModel::Byzantine.quorum(voters.len())).then_some(lacking)
}

fn waiting_for(nodes: &BTreeSet<NodeId>) -> String {
    if nodes.is_empty() {
        return "the members have yet to complete it".to_owned();
    }
    format!("these nodes must be running and catch up, or else be removed: {}", joined(nodes))
}

fn unlisted(id: NodeId) -> Error {
    Error::Invalid(format!("the operator's directory does not list the member {id}"))
}
