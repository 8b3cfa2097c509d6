//! The operator's `member` commands under crash faults, with the steps of the real commands: see [`RequestedChange`].

use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_core::text::joined;
use consensusctl_core::{Configuration, Goal, MemberRole, MembershipChange, MembershipRequest, NodeId};
use consensusctl_engine::{DesiredMembers, RequestStep, RequestedChange};

use crate::world::links::address_of;
use crate::world::{Workload, World};

/// The maximum number of requests that a `member` command sends before it gives up.
const MAX_REQUESTS: u32 = 3;

#[derive(Debug)]
pub(super) struct MemberCommand {
    steps: RequestedChange,
    requests: u32,
    has_begun: bool,
}

impl MemberCommand {
    pub(super) fn new(desired: &DesiredMembers) -> Self {
        Self { steps: RequestedChange::new(desired.clone(), None), requests: 0, has_begun: false }
    }
}

impl<P: Simulated, W: Workload> World<P, W> {
    /// Lets the running `member` command poll a random node's configuration, and take its next step.
    ///
    /// Once the change has begun, the command is also shown outdated configurations of nodes that lag behind.
    pub(super) fn follow_request(&mut self) -> CheckResult {
        let n = *self.operator.rng.pick(&self.plan.endpoints);
        let has_begun = self.operator.request.as_ref().is_some_and(|command| command.has_begun);
        let now = self.nodes[n].replica.as_ref().map(|replica| replica.executor.configuration().clone());
        if let Some(now) = now.filter(|now| has_begun || now.index == self.observed.members.committed.index) {
            self.take_request_step(n, &now)?;
        }
        if self.operator.desired.is_some() {
            self.wake_operator();
        }
        Ok(())
    }

    /// Takes and checks the next step of the running `member` command, which sees the configuration `now` at node `n`.
    ///
    /// Replies to the command's requests are dropped, so the command has to learn the outcome by polling.
    pub(super) fn take_request_step(&mut self, n: usize, now: &Configuration) -> CheckResult {
        let (Some(desired), Some(command)) = (&self.operator.desired, &mut self.operator.request) else {
            return Ok(());
        };
        let step = command.steps.next_step(&now.into());
        let committed = &self.observed.members.committed;
        let is_right = match step {
            RequestStep::Done => is_complete(now, desired),
            RequestStep::Superseded => !is_goal(committed, desired),
            RequestStep::Request(_) | RequestStep::Wait => {
                now.index < committed.index || !is_complete(now, desired)
            }
        };
        if !is_right {
            let answer = match &step {
                RequestStep::Request(_) => "sends a request",
                RequestStep::Wait => "waits",
                RequestStep::Done => "reports success",
                RequestStep::Superseded => "reports that it was superseded",
            };
            let members = describe_members(desired);
            let detail =
                format!("a command for the members {members} {answer} at configuration {}", now.index);
            return Err(Violation::new("changes-are-as-requested", detail));
        }
        match step {
            RequestStep::Wait => command.has_begun = true,
            RequestStep::Request(mut request)
                if command.requests < MAX_REQUESTS && self.progress.calm.is_none() =>
            {
                command.requests += 1;
                for member in &mut request.set {
                    member.address.get_or_insert_with(|| address_of(member.id));
                }
                let change = checked_change(now, &request, desired)?;
                self.observed.members.requested = Some((now.index, desired.voters()));
                self.submit_change(n, change);
            }
            RequestStep::Request(_) | RequestStep::Done | RequestStep::Superseded => {
                self.operator.desired = None;
            }
        }
        Ok(())
    }
}

/// Whether the configuration `now` has the `desired` members, or is in the middle of changing to them.
fn is_goal(now: &Configuration, desired: &DesiredMembers) -> bool {
    let goal = |id: NodeId| desired.members.get(&id).map_or(Goal::Gone, |(_, votes)| goal_of(*votes));
    let is_there = |(id, (address, _)): (&NodeId, &(Option<String>, bool))| {
        now.get(*id).is_some_and(|member| address.iter().all(|address| *address == member.address))
    };
    now.members().all(|(id, member)| member.goal == goal(id)) && desired.members.iter().all(is_there)
}

fn is_complete(now: &Configuration, desired: &DesiredMembers) -> bool {
    let role = |id: NodeId| {
        desired
            .members
            .get(&id)
            .map(|(_, votes)| if *votes { MemberRole::Voter } else { MemberRole::Learner })
    };
    is_goal(now, desired)
        && !now.is_joint()
        && now.members().all(|(id, member)| Some(member.role()) == role(id))
}

/// Lists the desired members, as in `1, 2, 3 (learner)`.
fn describe_members(desired: &DesiredMembers) -> String {
    let roles = desired.roles().into_iter();
    joined(roles.map(|(id, votes)| if votes { id.to_string() } else { format!("{id} (learner)") }))
}

fn goal_of(votes: bool) -> Goal {
    if votes { Goal::Voter } else { Goal::Learner }
}

/// Converts `request`, which lists only differences from the configuration `now`, into a full membership change. Checks
/// that the change leads to exactly the `desired` members.
fn checked_change(
    now: &Configuration,
    request: &MembershipRequest,
    desired: &DesiredMembers,
) -> CheckResult<MembershipChange> {
    let at = |index| MembershipRequest { if_index: Some(index), ..request.clone() }.from(now);
    let is_right = |change: &MembershipChange| {
        let has_address = |(id, (moved, votes)): (&NodeId, &(Option<String>, bool))| {
            let kept = now.get(*id).filter(|it| it.goal == goal_of(*votes)).map(|it| &it.address);
            moved.as_ref().or(kept).is_none_or(|address| *address == change.members[id].address)
        };
        change.members.iter().map(|(id, spec)| (*id, spec.votes)).eq(desired.roles())
            && desired.members.iter().all(has_address)
    };
    at(now.index).ok().filter(|change| is_right(change) && at(now.index.next()).is_err()).ok_or_else(|| {
        let detail = format!(
            "the request to set [{}] and remove [{}] does not lead to the members {}, or ignores its index",
            joined(request.set.iter().map(|member| member.id)),
            joined(&request.remove),
            describe_members(desired)
        );
        Violation::new("changes-are-as-requested", detail)
    })
}
