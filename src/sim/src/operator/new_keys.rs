//! The operator gives a new key to each node that has forgotten what it signed, and to the clients if theirs was stolen.

use bytes::Bytes;
use consensusctl_core::machine::MAX_INCARNATIONS;
use consensusctl_core::simulation::{Rng, Simulated};
use consensusctl_core::{Configuration, FaultModel, Keys, NodeId, PublicKey, SecretKey};

use crate::world::event::SimEvent;
use crate::world::node::{KeyState, NodeCrash, ReplyTo};
use crate::world::participants::secret;
use crate::world::voting_clients::{CLIENT, ProcessKind};
use crate::world::{RngStream, Workload, World};

/// The longest time between two steps of the operator, in microseconds.
const PAUSE_US: u64 = 1_500_000;

/// How many more commands a simulated attacker sends with a stolen client key after the operator has begun to replace
/// that key.
const LATE_COMMANDS: u64 = 25;

/// The timeout of each command that a simulated attacker sends with a stolen client key, in microseconds.
const THIEF_WAITS_US: u64 = 200_000;

impl<P: Simulated, W: Workload> World<P, W> {
    /// The public key of a node, if the protocol signs.
    pub(crate) fn key_of(&self, id: NodeId) -> Option<PublicKey> {
        self.plan.keys[&id]
            .secret()
            .map(SecretKey::public)
            .filter(|_| P::FAULT_MODEL == FaultModel::Byzantine)
    }

    /// Marks a node's key as unusable after a loss of data, because the node no longer knows what it has signed.
    /// Schedules the operator to replace the key. Has no effect except under BFT.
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
        let node = &self.nodes[n];
        let mut rng = self.operator_rng(n);
        match node.key {
            KeyState::Valid => return,
            KeyState::Spent if node.replica.is_some() && rng.chance(500) => {
                self.crash(n, &NodeCrash { disk: None, away: 1_000, why: "the operator gives it a new key" });
                self.replace_key(n);
            }
            KeyState::New => return self.wake_operator(),
            KeyState::Spent => {}
        }
        self.queue.at(self.now + rng.between(1, PAUSE_US), SimEvent::Recover(n));
    }

    /// Activates the newly issued client and node keys that appear in the committed `configuration`.
    pub(crate) fn note_keys(&mut self, configuration: &Configuration) {
        let accepted = configuration.keys.get(&CLIENT).copied().flatten();
        if let Some(key) = self.operator.client_key.take_if(|key| Some(key.public()) == accepted) {
            self.on_client_key(configuration.index, self.keys_with(CLIENT, key));
        }
        for (id, member) in configuration.members() {
            let is_accepted = member.key == self.key_of(id);
            let node = &mut self.nodes[id.position()];
            if node.key == KeyState::New && is_accepted {
                node.key = KeyState::Valid;
                node.storage.key_accepted_at = Some(configuration.index);
            }
        }
    }

    /// Lets an attacker steal the clients' key and send commands with it from node `n`. Returns `false` if the clients
    /// have no key, or if their current key is stolen already.
    pub(crate) fn steal_key(&mut self, n: usize, rng: &mut Rng) -> bool {
        let generation = self.clients.generation();
        if !W::HAS_VOTING_CLIENTS || self.clients.stolen.as_ref().is_some_and(|(_, last)| *last == generation)
        {
            return false;
        }
        self.clients.stolen = Some((self.plan.keys[&CLIENT].clone(), generation));
        self.on_thief(n, rng.between(LATE_COMMANDS, 2 * LATE_COMMANDS + MAX_INCARNATIONS as u64));
        true
    }

    /// Sends the next command of a simulated attacker who has stolen the clients' signing key.
    ///
    /// `left` is the number of commands that the attacker has yet to send. The operator begins to replace the key when
    /// [`LATE_COMMANDS`] are left, or earlier if fault injection ends.
    pub(crate) fn on_thief(&mut self, n: usize, left: u64) {
        let is_calm = self.progress.calm.is_some();
        if left == LATE_COMMANDS || (is_calm && left > LATE_COMMANDS) {
            let key = SecretKey::from_seed(self.plan.options.signatures, secret(&mut self.operator.rng));
            self.operator.client_key = Some(key);
            self.observed.members.rekeyed.insert(CLIENT);
            self.wake_operator();
        }
        if left > 0 && !is_calm {
            self.call_replicas(
                (ProcessKind::Thief, n),
                ReplyTo::Nobody,
                (Bytes::new(), true),
                self.now + THIEF_WAITS_US,
            );
            self.queue.at(self.now + self.operator.rng.between(10_000, 60_000), SimEvent::Thief(n, left - 1));
        }
    }

    /// Returns a copy of `id`'s key set in which the secret key is replaced by `new`.
    fn keys_with(&self, id: NodeId, new: SecretKey) -> Keys {
        let old = &self.plan.keys[&id];
        Keys::new(new, old.ids().filter_map(|id| Some((id, *old.public(id)?))).collect())
    }

    fn replace_key(&mut self, n: usize) {
        let id = self.nodes[n].id;
        let new = SecretKey::from_seed(self.plan.options.signatures, secret(&mut self.operator_rng(n)));
        self.plan.keys.insert(id, self.keys_with(id, new));
        self.nodes[n].key = KeyState::New;
        self.observed.members.rekeyed.insert(id);
    }

    fn operator_rng(&self, n: usize) -> Rng {
        Rng::new(self.plan.options.seed ^ self.now << 20, RngStream::Operator as u64 + n as u64)
    }
}
