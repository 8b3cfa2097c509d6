//! Judges the result of `cluster recover`: its state, and its claim to be complete or incomplete.

use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_core::{FaultModel, Incomplete, Index, NodeId, RequestStatus};
use consensusctl_engine::{OpenError, Salvage, Survivor};

use crate::invariants::engine::EngineShadow;
use crate::invariants::quorums::is_quorum;
use crate::world::{Workload, World};

impl<P: Simulated, W: Workload> World<P, W> {
    /// The shadows of a node that is honest, and whose disk is as the node has left it.
    fn intact_shadow(&self, id: NodeId) -> Option<&EngineShadow> {
        let node = &self.nodes[id.position()];
        let storage = &node.storage;
        let is_replaced = !storage.initialised || storage.rolled_back.is_some() || storage.is_exposed;
        node.shadow.as_deref().filter(|_| !node.is_faulty() && !storage.rotten && !is_replaced)
    }

    /// Checks the state that was recovered from one node's data. Complete or not, the state must have every slot that
    /// an intact node has committed with durable records.
    pub(super) fn judge_candidate(
        &mut self,
        id: NodeId,
        candidate: Result<&Salvage<W::Machine>, OpenError>,
    ) -> CheckResult {
        let Some(shadow) = self.intact_shadow(id) else { return Ok(()) };
        let candidate =
            candidate.map_err(|error| loss(id, &format!("is intact, but is refused: {error}")))?;
        let committed = shadow.log.durably_committed().max(shadow.snapshots.newest().index);
        self.check_includes(candidate, committed)?;
        if candidate.state.applied == committed || self.ends_with_agreed_slot(candidate) {
            self.compare_with_reference(candidate)?;
        }
        Ok(())
    }

    /// Checks the state that the recovery has chosen.
    pub(super) fn judge_recovery(
        &mut self,
        best: &Salvage<W::Machine>,
        survivors: &[Survivor],
    ) -> CheckResult {
        self.check_claim(best, survivors)?;
        let is_complete = best.incomplete.is_none();
        if is_complete {
            self.check_includes(best, self.observed.agreement.last())?;
        }
        // A Byzantine replica's word is all there is if too few others have the same.
        let is_honest = !self.nodes[best.id.position()].byzantine;
        if is_complete || (is_honest && (best.last.1 <= best.committed || self.ends_with_agreed_slot(best))) {
            self.compare_with_reference(best)?;
            // The reference has no state before the first slot.
            if best.last.1 == Index::ZERO && self.empty_state().digest() != best.digest {
                return Err(loss(best.id, "has no slots, but does not lead to the empty state"));
            }
        }
        Ok(())
    }

    /// Whether the last recovered slot shows that all recovered slots are the agreed ones.
    ///
    /// Without liars, two logs that have a slot of the same epoch and index agree up to that slot.
    fn ends_with_agreed_slot(&self, recovered: &Salvage<W::Machine>) -> bool {
        let (epoch, last) = recovered.last;
        P::FAULT_MODEL == FaultModel::Crash && self.observed.agreement.epoch_at(last) == Some(epoch)
    }

    /// Checks the state, the members and the digest that were recovered from agreed slots.
    fn compare_with_reference(&mut self, recovered: &Salvage<W::Machine>) -> CheckResult {
        let (_, last) = recovered.last;
        self.check_state(recovered.id, &recovered.state, &recovered.configuration)?;
        if self.reference_state(last).is_some_and(|mut state| state.digest() != recovered.digest) {
            return Err(loss(recovered.id, "leads to a digest that the cluster did not have").at(last));
        }
        Ok(())
    }

    /// Checks that a recovered state has executed the commands of all slots up to `committed`.
    fn check_includes(&self, recovered: &Salvage<W::Machine>, committed: Index) -> CheckResult {
        let last = recovered.state.applied;
        if last < committed {
            return Err(loss(
                recovered.id,
                &format!("ends at index {last}, but must reach index {committed}"),
            )
            .at(last));
        }
        let slots = self.observed.agreement.order().iter().take(committed.0 as usize);
        // A configuration with a new key makes the table forget a client.
        let mut proposals =
            slots.skip(recovered.configuration.index.0 as usize).flat_map(|slot| &slot.proposals);
        match proposals.find(|it| recovered.state.clients.request_status(it.id) == RequestStatus::NotExecuted)
        {
            Some(missing) => Err(loss(recovered.id, &format!("lacks the command {}", missing.id))),
            None => Ok(()),
        }
    }

    /// Checks that a recovery calls itself complete only with a quorum of intact disks, and never misses such a quorum.
    fn check_claim(&self, best: &Salvage<W::Machine>, survivors: &[Survivor]) -> CheckResult {
        let members = &*best.configuration;
        let has_survived = |id: NodeId| survivors.iter().any(|survivor| survivor.id == id);
        let may_count = |id: NodeId| {
            let storage = &self.nodes[id.position()].storage;
            storage.rolled_back.is_none_or(|(_, last)| last >= storage.highest_lsn)
        };
        let must_count = |id: NodeId| {
            let storage = &self.nodes[id.position()].storage;
            let is_trusted = match P::FAULT_MODEL {
                FaultModel::Crash => members.get(id).is_some_and(|member| member.data == Some(storage.data)),
                // After a membership change, a recovery may also need a quorum of earlier members.
                FaultModel::Byzantine => members.index == Index::ZERO && storage.lost_at.is_none(),
            };
            is_trusted && self.intact_shadow(id).is_some()
        };
        let has_quorum = |counts: &dyn Fn(NodeId) -> bool| {
            is_quorum(members, P::FAULT_MODEL, |id| has_survived(id) && counts(id))
        };
        let claim = match best.incomplete {
            _ if best.origin.may_be_behind != best.incomplete.is_some() => {
                "gives a backup with the wrong warning"
            }
            _ if self.nodes[best.id.position()].byzantine => return Ok(()),
            None if !has_quorum(&may_count) => "is said to be complete without a quorum of intact disks",
            Some(Incomplete::NoQuorum(_)) if has_quorum(&must_count) => {
                "is said to lack a quorum, but has one"
            }
            Some(Incomplete::After(end)) if end != best.state.applied => "is said to end where it does not",
            _ => return Ok(()),
        };
        Err(Violation::new("recovery-tells-the-truth", format!("the data of node {} {claim}", best.id)))
    }
}

fn loss(node: NodeId, what: &str) -> Violation {
    Violation::new("recovery-loses-nothing", format!("the data of node {node} {what}"))
}
