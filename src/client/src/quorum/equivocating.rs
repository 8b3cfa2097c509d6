//! [`EquivocatingClient`]: a Byzantine client that sends different requests with the same id to different replicas.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::{
    Checked, ClientOutput, ClientSetup, Configuration, MessageOf, NodeId, Proposal, Protocol, Time,
    VotingClient,
};

/// The marker text that [`EquivocatingClient`] looks for in commands.
///
/// Half of the replicas receive the marker unchanged. The other half receive `VARIANT_B` in its place.
pub const VARIANT_A: &str = "variant-a";
/// The text that an equivocating client substitutes for `VARIANT_A` in the commands that it sends to half of the
/// replicas.
///
/// Both texts have the same length, so that the encoded command remains valid.
pub const VARIANT_B: &str = "variant-b";

/// A Byzantine test client that sends two different, validly signed requests with the same id.
///
/// Half of the replicas receive the original command. The other half receive it with [`VARIANT_A`] replaced by
/// [`VARIANT_B`]. The caller gets whichever answer enough replicas agree on.
///
/// It is built from two ordinary clients with the same key, incarnation and request counters.
#[derive(Debug)]
pub struct EquivocatingClient<C> {
    client_a: C,
    client_b: C,
    /// Redirects `client_a`'s messages to its half of the replicas: maps the intended receiver to the actual receiver.
    targets_a: BTreeMap<NodeId, NodeId>,
    /// Redirects `client_b`'s messages to its half of the replicas: maps the intended receiver to the actual receiver.
    targets_b: BTreeMap<NodeId, NodeId>,
}

impl<C: VotingClient> VotingClient for EquivocatingClient<C> {
    type Protocol = C::Protocol;

    fn new(setup: ClientSetup) -> Self {
        let members: Vec<NodeId> = setup.bootstrap.ids().collect();
        let pairs: Vec<(NodeId, NodeId)> =
            members.chunks(2).filter_map(|pair| Some((*pair.first()?, *pair.last()?))).collect();
        let both = |(first, second): &(NodeId, NodeId)| [*first, *second];
        let targets_a = pairs.iter().flat_map(|pair| both(pair).map(|id| (id, pair.0))).collect();
        let targets_b = pairs.iter().flat_map(|pair| both(pair).map(|id| (id, pair.1))).collect();
        Self { client_a: C::new(setup.clone()), client_b: C::new(setup), targets_a, targets_b }
    }

    fn start_incarnation(&mut self, incarnation: u64) {
        self.client_a.start_incarnation(incarnation);
        self.client_b.start_incarnation(incarnation);
    }

    fn checker(&self) -> <C::Protocol as Protocol>::Checker {
        self.client_a.checker()
    }

    fn configuration(&self) -> &Arc<Configuration> {
        self.client_a.configuration()
    }

    fn propose(&mut self, now: Time, proposals: Vec<Proposal>, out: &mut ClientOutput<MessageOf<C>>) {
        let replaced =
            |proposal: &Proposal| Proposal { command: variant_b(&proposal.command), ..proposal.clone() };
        let others = proposals.iter().map(replaced).collect();
        self.run_both(
            out,
            |client, out| client.propose(now, proposals, out),
            |client, out| client.propose(now, others, out),
        );
    }

    fn on_message(
        &mut self,
        now: Time,
        from: NodeId,
        message: Checked<MessageOf<C>>,
        out: &mut ClientOutput<MessageOf<C>>,
    ) {
        let copy = message.clone();
        self.run_both(
            out,
            |client, out| client.on_message(now, from, message, out),
            |client, out| client.on_message(now, from, copy, out),
        );
    }

    fn on_timeout(&mut self, now: Time, out: &mut ClientOutput<MessageOf<C>>) {
        self.run_both(
            out,
            |client, out| client.on_timeout(now, out),
            |client, out| client.on_timeout(now, out),
        );
    }

    fn deadline(&self) -> Option<Time> {
        [self.client_a.deadline(), self.client_b.deadline()].into_iter().flatten().min()
    }
}

impl<C: VotingClient> EquivocatingClient<C> {
    /// Runs both inner clients, and merges their output. Each client's messages are redirected so that they reach only
    /// its own half of the replicas.
    fn run_both(
        &mut self,
        out: &mut ClientOutput<MessageOf<C>>,
        run_a: impl FnOnce(&mut C, &mut ClientOutput<MessageOf<C>>),
        run_b: impl FnOnce(&mut C, &mut ClientOutput<MessageOf<C>>),
    ) {
        let mut output_a = ClientOutput::default();
        let mut output_b = ClientOutput::default();
        run_a(&mut self.client_a, &mut output_a);
        run_b(&mut self.client_b, &mut output_b);
        out.answers.extend(output_a.answers);
        out.rejected.extend(output_a.rejected);
        out.ended = out.ended.max(output_a.ended);
        let sent = [(output_a.messages, &self.targets_a), (output_b.messages, &self.targets_b)];
        for (messages, targets) in sent {
            let redirected =
                messages.into_iter().map(|(id, message)| (targets.get(&id).copied().unwrap_or(id), message));
            out.messages.extend(redirected);
        }
    }
}

/// The command with [`VARIANT_B`] in place of [`VARIANT_A`].
fn variant_b(command: &Bytes) -> Bytes {
    let mut bytes = command.to_vec();
    let from = VARIANT_A.as_bytes();
    let to = VARIANT_B.as_bytes();
    for at in 0..bytes.len().saturating_sub(from.len() - 1) {
        if bytes[at..].starts_with(from) {
            bytes[at..at + to.len()].copy_from_slice(to);
        }
    }
    bytes.into()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use consensusctl_core::testing::ToyMessage;
    use consensusctl_core::{Keys, RequestId, WallTime};

    use super::*;
    use crate::quorum::scripted::{ScriptedClient, checked};

    #[test]
    fn each_half_gets_a_different_request_with_the_same_id_and_the_caller_gets_one_answer() {
        let id = RequestId { origin: NodeId(9), incarnation: 5, counter: 1 };
        let mut client = EquivocatingClient::<ScriptedClient>::new(ClientSetup {
            max_command_bytes: 1 << 20,
            work_of: |_| 0,
            id: id.origin,
            incarnation: id.incarnation,
            cluster_id: 7,
            bootstrap: Configuration::without_addresses((1..=4).map(NodeId)),
            contacts: Vec::new(),
            keys: Keys::public_only(BTreeMap::new()),
            retry: Duration::from_millis(100),
            request_timeout: Duration::from_secs(1),
        });
        let mut out = ClientOutput::default();
        let command = Bytes::from_static(b"put variant-a, variant-a");
        client.propose(Time::ZERO, vec![Proposal { id, time: WallTime(0), command }], &mut out);
        let mut received: BTreeMap<NodeId, Vec<Bytes>> = BTreeMap::new();
        for (to, message) in std::mem::take(&mut out.messages) {
            let ToyMessage::Ask { number: 1, payload } = message else { panic!("{message:?}") };
            received.entry(to).or_default().push(payload);
        }
        for (replica, commands) in &received {
            let expected =
                if replica.0 % 2 == 1 { "put variant-a, variant-a" } else { "put variant-b, variant-b" };
            assert!(commands.iter().all(|command| *command == expected), "{replica}: {commands:?}");
        }
        assert_eq!(received.len(), 4);
        for from in [1, 2] {
            client.on_message(Time::ZERO, NodeId(from), checked(ToyMessage::Answer { number: 3 }), &mut out);
        }
        assert_eq!(out.answers.iter().map(|(answered, _)| *answered).collect::<Vec<_>>(), [id]);
    }
}
