//! Fault injection through a [`Handle`].

use consensusctl_core::{Attack, NodeId, StateMachine};
use consensusctl_net::transport::Rule;
use consensusctl_telemetry::{Fact, FaultFact, HealFact};
use consensusctl_wal::DiskFault;

use super::{Handle, Parts};
use crate::config::NodeConfig;
use crate::messages::ControlRequest;
use crate::reply::NodeError;

impl<M: StateMachine> Handle<M> {
    /// Whether faults may be injected.
    pub fn laboratory(&self) -> bool {
        self.shared.config.laboratory
    }

    /// Replaces the replica's attack; `None` makes the replica honest again. Returns once the change is in effect. If
    /// the protocol refuses the attack, nothing changes, and the inner error says why. The caller must check that the
    /// node runs in laboratory mode.
    pub async fn set_attack(&self, attack: Option<Attack>) -> Result<Result<(), String>, NodeError> {
        self.ask(|reply| ControlRequest::SetAttack(attack, reply)).await
    }

    /// Cuts the node off from exactly these peers, in both directions.
    pub fn set_blocked(&self, peers: &[NodeId]) {
        if self.blocked() != peers {
            self.note_fault(match peers {
                [] => HealFact::Reconnected.into(),
                _ => FaultFact::CutOff { peers: peers.to_vec() }.into(),
            });
        }
        self.shared.parts.links.set_blocked(peers.iter().copied());
    }

    /// Replaces the faults on the node's links. The caller must check that the node runs in laboratory mode.
    pub fn set_link_rules(&self, rules: Vec<Rule>) {
        if self.shared.parts.links.rules() != rules {
            let fact =
                if rules.is_empty() { HealFact::LinksWork.into() } else { FaultFact::LinksFaulty.into() };
            self.note_fault(fact);
        }
        self.shared.parts.links.set_rules(rules);
    }

    /// Replaces the disk fault.
    pub fn set_disk_fault(&self, fault: DiskFault) {
        if self.shared.parts.disk.get() != fault {
            self.note_fault(match fault {
                DiskFault::Ok => HealFact::DiskWorks.into(),
                _ => FaultFact::DiskFaulty { fault: format!("{fault:?}") }.into(),
            });
        }
        self.shared.parts.disk.set(fault);
    }

    /// The peers that the node is cut off from.
    pub fn blocked(&self) -> Vec<NodeId> {
        self.shared.parts.links.blocked()
    }

    /// The faults on the node's links and disk.
    pub fn faults(&self) -> (Vec<Rule>, DiskFault) {
        (self.shared.parts.links.rules(), self.shared.parts.disk.get())
    }

    /// Returns `config` with the link and disk faults that are currently injected, so that the faults survive a restart
    /// of the node.
    pub fn with_current_faults(&self, config: NodeConfig) -> NodeConfig {
        let Parts { links, disk, .. } = &self.shared.parts;
        NodeConfig { blocked: links.blocked(), link_rules: links.rules(), disk_fault: disk.get(), ..config }
    }

    /// Logs and records that an injected fault begins or ends.
    fn note_fault(&self, fact: Fact) {
        tracing::info!("fault injection: {fact}");
        self.shared.parts.recorder.note(fact);
    }
}
