//! [`PbftInvariants`]: passes each event to the checks.

use std::collections::BTreeSet;

use consensusctl_core::simulation::{CheckResult, InvariantChecker, Violation};
use consensusctl_core::{
    Committed, DataId, Input, Lsn, NodeId, Outcome, Proposal, RequestId, SnapshotMeta, Time, VecMap,
};

use super::accusations::Accusations;
use super::certificates::Certificates;
use super::defences::Defences;
use super::departures::Departures;
use super::execution::Execution;
use super::promises::{Promise, Promises};
use super::resends::Resends;
use super::shadow::Shadow;
use super::voter_sets::Thresholds;
use crate::Pbft;
use crate::message::{Message, Prepared, Sequence, View};
use crate::options::Options;
use crate::replica::Replica;
use crate::state::context::Out;
use crate::state::record::Record;

/// Checks PBFT's invariants over all honest replicas.
#[derive(Debug)]
pub struct PbftInvariants {
    adversaries: BTreeSet<NodeId>,
    /// The number of adversaries that are tolerated.
    f: usize,
    /// Whether there are more Byzantine replicas than are tolerated. Then most invariants are not checked.
    beyond_fault_model: bool,
    /// Whether injected faults may last indefinitely. If so, the number of retransmissions has no bound either.
    faults_may_last: bool,
    promises: Promises,
    certificates: Certificates,
    execution: Execution,
    accusations: Accusations,
    defences: Defences,
    departures: Departures,
    resends: Resends,
    /// The voters with which the cluster began.
    bootstrap: Vec<NodeId>,
    shadows: VecMap<NodeId, Shadow>,
    /// The view of each replica after its last step.
    views: VecMap<NodeId, View>,
    /// All views that any honest replica has entered.
    entered: BTreeSet<View>,
    /// The index of the newest configuration.
    config_index: Sequence,
}

impl PbftInvariants {
    /// The shadow of `node`; `None` if the steps of `node` are not judged.
    fn shadow(&mut self, node: NodeId) -> Option<&mut Shadow> {
        self.shadows.get_mut(&node)
    }

    fn check_record(&mut self, node: NodeId, record: &Record) -> CheckResult {
        match record {
            Record::Prepared(prepared) => self.certificates.certificate(node, prepared, &self.promises),
            Record::Committed { sequence, digest, .. } => {
                self.certificates.committed(node, *sequence, *digest)
            }
            Record::Stable(stable) => self.certificates.stable(node, stable, &self.promises),
            Record::ViewChange(signed) => {
                Certificates::complete_view_change(node, &signed.body, &self.promises)
            }
            Record::NewView(signed) => {
                self.entered.insert(signed.body.view);
                self.certificates.new_view(node, &signed.body, &self.promises)
            }
            Record::Members(next) => {
                self.entered.insert(View::first_after(next.stable.sequence()));
                self.certificates.adopted(next);
                Ok(())
            }
            Record::Decision { commits, .. } => self.certificates.decision(node, commits),
            Record::PrePrepare { .. }
            | Record::Checkpoint(_)
            | Record::Evidence { .. }
            | Record::MembersCopy(_) => Ok(()),
        }
    }
}

impl InvariantChecker<Pbft> for PbftInvariants {
    fn new(nodes: &[NodeId], bootstrap: usize, adversaries: &[NodeId]) -> Self {
        let members = &nodes[..bootstrap];
        let f = Thresholds::of(nodes.len()).f;
        let judged = nodes.iter().filter(|id| adversaries.len() <= f && !adversaries.contains(id));
        Self {
            f,
            beyond_fault_model: adversaries.len() > f,
            faults_may_last: false,
            adversaries: adversaries.iter().copied().collect(),
            promises: Promises::default(),
            certificates: Certificates::new(members, adversaries),
            execution: Execution::default(),
            accusations: Accusations::new(adversaries),
            defences: Defences::default(),
            departures: Departures::new(members, adversaries),
            resends: Resends::new(members),
            bootstrap: members.to_vec(),
            shadows: judged.map(|id| (*id, Shadow::new(*id, members))).collect(),
            views: VecMap::new(),
            entered: BTreeSet::new(),
            config_index: Sequence::ZERO,
        }
    }

    fn handling(&mut self, node: NodeId, now: Time, options: &Options, input: &Input<Message>) {
        if let Input::TransferLeadership(successor) = input {
            self.departures.dismissed(node, *successor);
        }
        if let Some(shadow) = self.shadows.get_mut(&node) {
            shadow.before(now, options, input);
        }
        self.defences.handling(input);
    }

    fn handled(&mut self, node: NodeId, replica: &Pbft, out: &Out) -> CheckResult {
        let Some(shadow) = self.shadows.get_mut(&node) else { return Ok(()) };
        shadow.after(replica, out)
    }

    fn wrote(&mut self, node: NodeId, lsn: Lsn, record: Record) -> CheckResult {
        if self.beyond_fault_model {
            return Ok(());
        }
        if let Some(shadow) = self.shadow(node) {
            shadow.wrote(lsn, &record);
        }
        self.departures.wrote(node, &record);
        let Some(promise) = Promise::of(&record) else {
            self.accusations.wrote(node, lsn, &record);
            return self.check_record(node, &record);
        };
        let is_new = self.promises.wrote(node, lsn, promise)?;
        if let Record::NewView(signed) = &record
            && signed.body.replica == node
        {
            // With its NEW-VIEW, the primary also accepts the PRE-PREPAREs in it.
            for pre_prepare in &signed.body.pre_prepares {
                self.promises.wrote(node, lsn, Promise::accepted(&pre_prepare.body))?;
            }
        }
        if is_new { self.check_record(node, &record) } else { Ok(()) }
    }

    fn durable(&mut self, node: NodeId, up_to: Lsn) -> CheckResult {
        self.accusations.durable(node, up_to);
        for promise in self.promises.durable(node, up_to) {
            if let Promise::Prepared(view, sequence, digest) = promise {
                self.certificates.durable(node, view, sequence, digest)?;
            }
        }
        Ok(())
    }

    fn emptied(&mut self, node: NodeId, _data: DataId) {
        self.promises.lost(node, self.config_index);
        self.accusations.lost(node);
        self.departures.lost(node);
        self.defences.restarted(node);
        self.resends.restarted(node);
        self.views.remove(&node);
        if let Some(shadow) = self.shadows.get_mut(&node) {
            *shadow = Shadow::emptied(node, &self.bootstrap);
        }
    }

    fn replaced(&mut self, node: NodeId, data: DataId, replica: &Pbft, snapshot: Option<&SnapshotMeta>) {
        self.emptied(node, data);
        if let Some(shadow) = self.shadow(node) {
            shadow.replaced(replica.replica(), snapshot);
        }
        self.departures.restarted(node, replica.replica());
    }

    fn snapshot(&mut self, node: NodeId, meta: &SnapshotMeta) {
        self.promises.snapshot(node, meta.index.into());
    }

    fn sent(&mut self, node: NodeId, to: NodeId, message: &Message) -> CheckResult {
        if !self.faults_may_last {
            self.resends.sent(node, to, message)?;
        }
        if self.beyond_fault_model { Ok(()) } else { self.promises.sent(node, message) }
    }

    fn committed(&mut self, node: NodeId, slot: &Committed) -> CheckResult {
        if let Some(configuration) = &slot.configuration {
            self.config_index = self.config_index.max(configuration.index.into());
            self.certificates.reconfigure(configuration);
            self.departures.reconfigure(configuration);
            self.resends.reconfigure(configuration);
        }
        self.departures.committed(slot);
        self.execution.agreement(node, slot)?;
        if !self.beyond_fault_model {
            self.promises.executes(node, slot.index)?;
        }
        self.execution.validity(node, slot, |origin| !self.adversaries.contains(&origin))
    }

    fn arrived(&mut self, node: NodeId, from: NodeId, message: &Message) {
        self.accusations.arrived(node, from, message);
        self.departures.arrived(node, from, message);
        self.resends.arrived(node, from, message);
    }

    fn proposed(&mut self, node: NodeId, proposals: &[Proposal]) {
        self.execution.sent(proposals);
        self.departures.requested(node, proposals.iter().map(|proposal| proposal.id));
    }

    fn executed(&mut self, node: NodeId, outcomes: &[(RequestId, Outcome)]) -> CheckResult {
        if self.beyond_fault_model { Ok(()) } else { self.execution.answered(node, outcomes) }
    }

    fn corrupted(&mut self, node: NodeId) {
        self.adversaries.insert(node);
        self.beyond_fault_model = self.adversaries.len() > self.f;
        self.shadows.retain(|id, _| *id != node && !self.beyond_fault_model);
        self.certificates.corrupted(node);
        self.accusations.corrupted(node);
        self.departures.corrupted(node);
    }

    fn allow_lasting_faults(&mut self) {
        self.faults_may_last = true;
    }

    fn memory_error(&mut self, node: NodeId) {
        self.promises.memory_error(node);
    }

    fn stepped(&mut self, node: NodeId, replica: &Pbft) -> CheckResult {
        if !self.beyond_fault_model {
            self.accusations.stepped(node, replica.replica())?;
            self.departures.stepped(node, replica.replica())?;
        }
        self.defences.stepped(node, replica.replica())?;
        let view = replica.view();
        let before = self.views.insert(node, view).unwrap_or_default();
        if view >= before {
            return Ok(());
        }
        Err(Violation::new("views-monotonic", format!("node {node} goes from view {before} back to {view}")))
    }

    fn found(&mut self, node: NodeId, up_to: Lsn) -> CheckResult {
        if let Some(shadow) = self.shadow(node) {
            shadow.found(up_to);
        }
        self.durable(node, up_to)
    }

    /// After a restart, a replica must be in a view that is at least as high as those on its disk.
    fn restarted(&mut self, node: NodeId, replica: &Pbft, snapshot: Option<&SnapshotMeta>) -> CheckResult {
        if let Some(meta) = snapshot {
            self.snapshot(node, meta);
        }
        self.promises.restarted(node);
        self.defences.restarted(node);
        self.resends.restarted(node);
        self.departures.restarted(node, replica.replica());
        let durable = self.promises.view(node);
        let view = replica.view();
        self.views.insert(node, view);
        if self.beyond_fault_model {
            return Ok(());
        }
        let chain = replica.replica().context().configurations.later_than(Sequence::ZERO);
        self.certificates.restarted(node, &chain)?;
        void_votes_are_forgotten(node, replica.replica())?;
        let first = view.config_index();
        let stable = replica.replica().low_water_mark();
        if stable < first {
            let detail = format!(
                "node {node} restarts with the members since {first}, but with the checkpoint {stable}"
            );
            return Err(Violation::new("generations-survive", detail));
        }
        self.accusations.restarted(node, replica.replica())?;
        if view >= durable {
            return self.shadow(node).map_or(Ok(()), |shadow| shadow.restarted(replica.replica(), snapshot));
        }
        let detail = format!("node {node} restarts in view {view}, but view {durable} is on its disk");
        Err(Violation::new("views-monotonic", detail))
    }

    fn elections(&self) -> u64 {
        self.entered.len() as u64
    }
}

/// Checks that a restarted replica has dropped its votes for slots that a membership change invalidated, although the
/// votes are still in its log.
///
/// Such votes very rarely cause a wrong decision, so the check looks for the votes themselves.
fn void_votes_are_forgotten(node: NodeId, replica: &Replica) -> CheckResult {
    let changes = replica.membership_changes();
    for (sequence, slot) in replica.slots() {
        let accepted = slot.accepted.map(|accepted| accepted.pre_prepare.body.view);
        let mut views = accepted.into_iter().chain(slot.prepared.as_ref().map(Prepared::view));
        let is_void = |view: &View| changes.iter().any(|last| view.config_index() < *last && last < sequence);
        if let Some(view) = views.find(is_void) {
            let detail = format!(
                "node {node} restarts with a vote for {sequence} in view {view}, whose members had ended before"
            );
            return Err(Violation::new("former-orders-are-void", detail));
        }
    }
    Ok(())
}
