//! Decides, without I/O, how a fault changes the injected faults of a cluster, and which nodes must learn of the change.
//!
//! A supervisor records the plan, and sends the faults to the recipients that run. The other recipients get their
//! faults when they start. Without a supervisor, a command sends the faults, and nothing records the plan but the nodes.

use std::collections::BTreeSet;

use consensusctl_core::NodeId;
use consensusctl_server::registry::Entry;

use super::attack::{attack_for, only_crashes};
use super::links;
use crate::{AttackSpec, DiskFault, Fault, LinkFault, Result, Roster, needs_supervisor};

/// Plans the faults that nodes apply themselves: partitions, link faults, disk faults and attacks.
pub(crate) struct FaultPlanner<'a> {
    /// The cluster's protocol, which determines the valid attacks and types of messages.
    pub(crate) entry: &'a Entry,
    /// The cluster's id, from which attacks get their default seeds.
    pub(crate) cluster_id: u64,
    /// How the cluster lists its current link faults: as the user injected them, or as the nodes report them.
    pub(crate) link_form: LinkForm,
}

/// How link faults are listed in a roster, the description of a cluster's nodes and faults.
///
/// A new fault can replace a listed fault only if both are in the same form.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LinkForm {
    /// One entry for each fault that a user has injected.
    AsInjected,
    /// One entry for each sender, receiver and type of message, which is how nodes report their faults.
    PerRule,
}

/// The effect of one fault on a cluster.
#[derive(Debug)]
pub(crate) struct FaultPlan {
    /// The cluster's nodes and their injected faults, as they will be once this plan is applied.
    pub(crate) roster: Roster,
    /// The nodes that must be sent their faults.
    pub(crate) recipients: Recipients,
}

/// The nodes that must be sent their faults for a [`FaultPlan`] to take effect.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Recipients {
    /// A fault begins on each of these nodes.
    Each(BTreeSet<NodeId>),
    /// The nodes on which a fault is to be cleared.
    ///
    /// Nodes that are down or do not allow fault injection may be skipped, because they have no fault to clear.
    IfFaulty(BTreeSet<NodeId>),
    /// All running nodes, which is the choice when a partition begins.
    ///
    /// Nodes that are down can be skipped, because blocking a link at one end is enough.
    AllRunning,
}

impl FaultPlanner<'_> {
    /// Plans `fault` for a cluster that has the nodes and faults in `roster`.
    ///
    /// # Errors
    /// If the fault is invalid for the cluster, or if the fault acts on processes, which only a supervisor can do.
    pub(crate) fn plan(&self, mut roster: Roster, fault: Fault) -> Result<FaultPlan> {
        let recipients = match fault {
            Fault::Partition(partition) => {
                roster.partition = partition;
                if roster.partition.is_healed() {
                    Recipients::IfFaulty(roster.ids())
                } else {
                    Recipients::AllRunning
                }
            }
            Fault::Link(fault) => {
                self.add_link_fault(&mut roster, &fault)?;
                Recipients::Each(fault.from)
            }
            Fault::HealLinks => {
                roster.links.clear();
                Recipients::IfFaulty(roster.ids())
            }
            Fault::Disk { ids, fault } => {
                for node in roster.nodes.iter_mut().filter(|node| ids.contains(&node.id)) {
                    node.disk = fault;
                }
                if fault == DiskFault::Ok { Recipients::IfFaulty(ids) } else { Recipients::Each(ids) }
            }
            Fault::SetAttack { ids, attack } => {
                self.set_attack(&mut roster, &ids, attack.as_ref())?;
                if attack.is_none() { Recipients::IfFaulty(ids) } else { Recipients::Each(ids) }
            }
            Fault::Kill { .. } | Fault::Pause { .. } | Fault::Resume { .. } | Fault::Restart { .. } => {
                return Err(needs_supervisor());
            }
        };
        Ok(FaultPlan { roster, recipients })
    }

    fn add_link_fault(&self, roster: &mut Roster, fault: &LinkFault) -> Result<()> {
        let members = roster.ids();
        links::check(fault, self.entry, &members)?;
        match self.link_form {
            LinkForm::AsInjected => fault.clone().add_to(&mut roster.links),
            LinkForm::PerRule => {
                for &sender in &fault.from {
                    for rule in links::rules_of(std::slice::from_ref(fault), sender) {
                        links::of_rule(sender, rule, &members).add_to(&mut roster.links);
                    }
                }
            }
        }
        Ok(())
    }

    fn set_attack(
        &self,
        roster: &mut Roster,
        ids: &BTreeSet<NodeId>,
        spec: Option<&AttackSpec>,
    ) -> Result<()> {
        if self.entry.attacks.is_empty() {
            return Err(only_crashes(self.entry));
        }
        for node in roster.nodes.iter_mut().filter(|node| ids.contains(&node.id)) {
            node.attack =
                spec.map(|spec| attack_for(spec, self.entry, self.cluster_id, node.id)).transpose()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_protocols::{pbft, raft};

    use super::*;
    use crate::config::ClusterConfig;
    use crate::{LinkEffect, Partition};

    fn planner() -> FaultPlanner<'static> {
        FaultPlanner { entry: pbft(), cluster_id: 7, link_form: LinkForm::AsInjected }
    }

    fn four_nodes() -> Roster {
        Roster::from(&ClusterConfig::defaults(pbft()))
    }

    fn ids(numbers: &[u64]) -> BTreeSet<NodeId> {
        numbers.iter().copied().map(NodeId).collect()
    }

    fn loss(to: &[u64], per_mille: u16) -> Fault {
        let effect = LinkEffect::Lose(per_mille);
        Fault::Link(LinkFault { from: ids(&[1]), to: ids(to), kinds: BTreeSet::new(), effect })
    }

    fn attack() -> Fault {
        Fault::SetAttack { ids: ids(&[4]), attack: Some(AttackSpec::always(None)) }
    }

    #[test]
    fn a_fault_goes_to_the_nodes_that_apply_it_and_healing_undoes_it() {
        let healthy = four_nodes();
        let partition = Partition::isolate(&healthy.ids(), &ids(&[1])).unwrap();
        let cases = [
            (Fault::Partition(partition), Recipients::AllRunning, healthy.ids()),
            (loss(&[2], 100), Recipients::Each(ids(&[1])), healthy.ids()),
            (Fault::Disk { ids: ids(&[3]), fault: DiskFault::Full }, Recipients::Each(ids(&[3])), ids(&[3])),
            (attack(), Recipients::Each(ids(&[4])), ids(&[4])),
        ];
        for (fault, recipients, healed_nodes) in cases {
            let broken = planner().plan(healthy.clone(), fault).unwrap();
            assert_eq!(broken.recipients, recipients);
            let healing = broken.roster.healing().remove(0);
            let healed = planner().plan(broken.roster, healing).unwrap();
            assert_eq!(healed.recipients, Recipients::IfFaulty(healed_nodes));
            assert_eq!(healed.roster, healthy);
        }
    }

    #[test]
    fn a_link_fault_replaces_an_earlier_fault_in_either_form() {
        let links = |link_form| -> Vec<String> {
            let planner = FaultPlanner { link_form, ..planner() };
            let first = planner.plan(four_nodes(), loss(&[2, 3], 100)).unwrap();
            let second = planner.plan(first.roster, loss(&[2, 3], 1000)).unwrap();
            second.roster.links.iter().map(ToString::to_string).collect()
        };
        assert_eq!(links(LinkForm::AsInjected), ["from 1 to 2, 3: cut"]);
        assert_eq!(links(LinkForm::PerRule), ["from 1 to 2: cut", "from 1 to 3: cut"]);
    }

    #[test]
    fn faults_that_the_nodes_cannot_apply_are_refused() {
        let planner = FaultPlanner { entry: raft(), ..planner() };
        let refusal = |fault| planner.plan(four_nodes(), fault).unwrap_err();
        assert_eq!(refusal(loss(&[9], 100)).message, "there is no node 9");
        assert_eq!(refusal(attack()), only_crashes(raft()));
        assert_eq!(refusal(Fault::Pause { ids: ids(&[1]) }), needs_supervisor());
    }
}
