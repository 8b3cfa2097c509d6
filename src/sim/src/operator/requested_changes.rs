//! The operator's `member` commands under crash faults, with the steps of the real ones: see
//! [`RequestedChange`](consensusctl_coordination::RequestedChange).

use std::collections::BTreeMap;

use consensusctl_coordination::RequestStep;
use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_core::{Configuration, Goal, MemberRole, MembershipChange, MembershipRequest, NodeId};

use crate::workload::Workload;
use crate::world::World;
use crate::world::links::address_of;

impl<P: Simulated, W: Workload> World<P, W> {
    /// The running command looks at a node that has the newest members, if it finds one.
    pub(super) fn follow_request(&mut self) -> CheckResult {
        let (n, now) =
            (*self.operator.rng.pick(&self.plan.endpoints), self.observed.members.committed.clone());
        if self.nodes[n].replica.as_ref().is_some_and(|it| it.executor.configuration().index == now.index) {
            self.take_request_step(n, &now)?;
        }
        if self.operator.desired.is_some() {
            self.wake_operator();
        }
        Ok(())
    }

    /// Takes the next step through a running node. The answer to a request never arrives.
    pub(super) fn take_request_step(&mut self, n: usize, now: &Configuration) -> CheckResult {
        let (Some(desired), Some((command, requests))) = (&self.operator.desired, &mut self.operator.request)
        else {
            return Ok(());
        };
        let (step, desired) = (command.next_step(&now.into()), desired.roles());
        let role = |votes: &bool| if *votes { MemberRole::Voter } else { MemberRole::Learner };
        let is_complete = !now.is_joint()
            && now
                .members()
                .map(|(id, it)| (id, it.role()))
                .eq(desired.iter().map(|(id, it)| (*id, role(it))));
        if is_complete != (step == RequestStep::Done) {
            let detail = format!("a command for {desired:?} answers {step:?} to configuration {}", now.index);
            return Err(Violation::new("changes-are-as-requested", detail));
        }
        match step {
            RequestStep::Wait => {}
            RequestStep::Request(mut request) if *requests > 0 && self.progress.calm.is_none() => {
                *requests -= 1;
                request.set.iter_mut().for_each(|member| member.address = Some(address_of(member.id)));
                let change = checked_change(now, &request, &desired)?;
                let voters = desired.keys().copied().filter(|id| desired[id]).collect();
                self.observed.members.requested = Some((now.index, voters));
                self.submit_change(n, change);
            }
            RequestStep::Request(_) | RequestStep::Done | RequestStep::Superseded => {
                self.operator.desired = None;
            }
        }
        Ok(())
    }
}

/// A request names only what should change. That must lead to exactly the desired members.
fn checked_change(
    now: &Configuration,
    request: &MembershipRequest,
    desired: &BTreeMap<NodeId, bool>,
) -> CheckResult<MembershipChange> {
    let at = |index| MembershipRequest { if_index: Some(index), ..request.clone() }.from(now);
    let is_right = |change: &MembershipChange| {
        let keeps_address = |id: &NodeId| {
            let goal = if desired[id] { Goal::Voter } else { Goal::Learner };
            now.get(*id).is_none_or(|it| it.goal != goal || it.address == change.members[id].address)
        };
        change.members.iter().map(|(id, spec)| (id, &spec.votes)).eq(desired)
            && desired.keys().all(keeps_address)
    };
    at(now.index).ok().filter(|change| is_right(change) && at(now.index.next()).is_err()).ok_or_else(|| {
        let detail =
            format!("{request:?} does not lead to {desired:?}, changes an address, or ignores its index");
        Violation::new("changes-are-as-requested", detail)
    })
}
