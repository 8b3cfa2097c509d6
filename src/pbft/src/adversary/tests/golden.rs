//! What each attack does to the same traffic.
//!
//! A cluster also survives an attack that has lost its effect, so no run of a cluster notices such a loss. And a seed
//! reproduces a failure only while the attack makes the same choices.

use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::text::joined;
use consensusctl_core::{AttackKind, Encode as _, Message as _, Sha256};

use super::*;
use crate::message::FetchState;
use crate::testing::assert_golden;

/// Enough rounds for the rarer variants of each attack. Each round has its own view and slot.
const ROUNDS: u32 = 64;
const ROUND_LENGTH: Duration = Duration::from_millis(300);

/// The deviations of an adversary from the protocol.
struct Deviations {
    /// The number of deviations, by verb and by kind of message.
    counts: BTreeMap<&'static str, BTreeMap<&'static str, usize>>,
    fingerprint: Sha256,
}

impl Deviations {
    fn note(&mut self, verb: &'static str, messages: &[Outgoing<Message>]) {
        for Outgoing { to, message, .. } in messages {
            *self.counts.entry(verb).or_default().entry(message.kind()).or_default() += 1;
            self.fingerprint.update(&to.to_bytes());
            self.fingerprint.update(&message.to_bytes());
        }
    }

    fn send(&mut self, byzantine: &mut Adversary, honest: &Outgoing<Message>) {
        let mut sent = tampered(byzantine, vec![honest.clone()]);
        match sent.pop() {
            None => self.note("withholds", std::slice::from_ref(honest)),
            Some(last) if last != *honest => self.note("changes", &[last]),
            Some(_) => {}
        }
        self.note("adds", &sent);
    }

    fn receive(&mut self, byzantine: &mut Adversary, from: u64, message: &Message) {
        self.note("responds with", &observed(byzantine, from, message));
        if !byzantine.strategy.delivers(&byzantine.me, NodeId(from), message) {
            self.note("ignores", &[to(1, message.clone())]);
        }
    }
}

/// The messages of replica `id` in one round: one of each kind, and the first and last steps of a state transfer.
fn traffic(signers: &Signers, id: u64, round: u32) -> Vec<Message> {
    let sequence = Sequence(u64::from(round) + 8);
    let mut messages = signers.one_of_each(id, View(round.into()), sequence);
    let manifest = State { sequence, pieces: 3, number: 0, data: Some(format!("manifest {round}").into()) };
    messages.push(Message::State(manifest));
    messages.extend(
        [0, 3].map(|number| Message::FetchState(FetchState { sequence, number, shared: Bytes::new() })),
    );
    messages
}

#[test]
fn each_attack_deviates_as_recorded_for_its_seed() {
    let signers = Signers::new(4);
    let rounds: Vec<_> =
        (1..=ROUNDS).map(|round| (round, traffic(&signers, 2, round), traffic(&signers, 3, round))).collect();
    let mut lines = Vec::new();
    for label in ATTACKS.iter().flat_map(AttackKind::variants) {
        let attack = Attack::from_label(&label, 7);
        let byzantine =
            Adversary::new(&attack, signers.signer(2), signers.quorum.clone(), Options::default());
        let mut byzantine = byzantine.unwrap().knowing(signers.configurations());
        let mut deviations = Deviations { counts: BTreeMap::new(), fingerprint: Sha256::new() };
        for (round, own, foreign) in &rounds {
            byzantine.update(Time::from_origin(ROUND_LENGTH * *round), View((*round).into()));
            for (own, foreign) in own.iter().zip(foreign) {
                deviations.receive(&mut byzantine, 3, foreign);
                for (receiver, message) in [(3, own), (4, own), (1, foreign)] {
                    deviations.send(&mut byzantine, &to(receiver, message.clone()));
                }
            }
            deviations.note("sends on a timer", &due(&mut byzantine));
            if let Some(deadline) = byzantine.deadline() {
                deviations.fingerprint.update(&deadline.since_origin().as_micros().to_le_bytes());
            }
        }
        lines.push(format!("{label} ({})", deviations.fingerprint.finalize().short()));
        for (verb, counts) in deviations.counts {
            let counts: Vec<_> = counts.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
            lines.extend(counts.chunks(6).map(|counts| format!("  {verb} {}", joined(counts.iter()))));
        }
    }
    assert_golden("attacks", &lines);
}
