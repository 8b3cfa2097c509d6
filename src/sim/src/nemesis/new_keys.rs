//! The operator gives a new key to each node that has forgotten what it signed.

use consensusctl_core::simulation::{Rng, Simulated};
use consensusctl_core::{Configuration, FaultModel, Keys, NodeId, PublicKey, SecretKey};

use crate::workload::Workload;
use crate::world::event::SimEvent;
use crate::world::node::{KeyState, NodeCrash};
use crate::world::participants::secret;
use crate::world::{RngStream, World};

/// The longest time between two steps of the operator, in microseconds.
const PAUSE_US: u64 = 1_500_000;

impl<P: Simulated, W: Workload> World<P, W> {
    /// The public key of a node, if the protocol signs.
    pub(crate) fn key_of(&self, id: NodeId) -> Option<PublicKey> {
        self.plan.keys[&id]
            .secret()
            .map(SecretKey::public)
            .filter(|_| P::FAULT_MODEL == FaultModel::Byzantine)
    }

    /// A node has lost some or all of its data. If it signs, it needs the operator.
    pub(crate) fn spend_key(&mut self, n: usize) {
        if P::FAULT_MODEL != FaultModel::Byzantine {
            return;
        }
        self.nodes[n].key = KeyState::Spent;
        // An empty disk cannot tell the node that its key is spent.
        if !self.nodes[n].storage.initialised {
            self.replace_key(n);
        }
        self.queue.at(self.now + PAUSE_US, SimEvent::Recover(n));
    }

    /// Takes the next step to bring a node back: restarts it with a new key, or asks the members to accept that key.
    pub(crate) fn recover_member(&mut self, n: usize) {
        let (node, mut rng) = (&self.nodes[n], self.operator_rng(n));
        match node.key {
            KeyState::Valid => return,
            KeyState::Spent if node.replica.is_some() && rng.chance(500) => {
                self.crash(n, &NodeCrash { disk: None, away: 1_000, why: "the operator gives it a new key" });
                self.replace_key(n);
            }
            KeyState::New if self.observed.members.committed.get(node.id).is_some() => {
                let through = *rng.pick(&self.endpoints());
                self.request_members(through, None);
            }
            KeyState::Spent | KeyState::New => {}
        }
        self.queue.at(self.now + rng.between(1, PAUSE_US), SimEvent::Recover(n));
    }

    /// Notes which new keys a committed configuration accepts.
    pub(crate) fn note_keys(&mut self, configuration: &Configuration) {
        for (id, member) in configuration.members() {
            let is_accepted = member.key == self.key_of(id);
            let node = &mut self.nodes[id.prev().0 as usize];
            if node.key == KeyState::New && is_accepted {
                (node.key, node.storage.had) = (KeyState::Valid, Some(configuration.index));
            }
        }
    }

    fn replace_key(&mut self, n: usize) {
        let id = self.nodes[n].id;
        let old = &self.plan.keys[&id];
        let public = old.ids().filter_map(|id| Some((id, *old.public(id)?))).collect();
        let new = SecretKey::from_seed(self.plan.options.signatures, secret(&mut self.operator_rng(n)));
        self.plan.keys.insert(id, Keys::new(new, public));
        self.nodes[n].key = KeyState::New;
        self.observed.members.rekeyed.insert(id);
    }

    fn operator_rng(&self, n: usize) -> Rng {
        Rng::new(self.plan.options.seed ^ self.now << 20, RngStream::Operator as u64 + n as u64)
    }
}
