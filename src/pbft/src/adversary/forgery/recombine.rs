//! A replica that recombines what others have signed.

use std::collections::VecDeque;

use bytes::Bytes;
use consensusctl_core::{Digest, NodeId, Outgoing};

use super::mutate::{Mutable as _, Mutation};
use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox, immediate};
use crate::message::{Message, Prepared, Signed, State, View, ViewChange};

/// The number of votes of other replicas that the adversary remembers.
const MAX_VOTES: usize = 128;
/// The maximum number of snapshot pieces that the adversary remembers.
const MAX_PIECES: usize = 16;
/// On average, the adversary sends one altered vote for this many incoming votes.
const ONE_IN: u64 = 4;

/// The domain separator passed to [`FaultyReplica::choose`] when deciding whether to send an altered vote.
const IS_SENT: u64 = 1;
const VOTE: u64 = 2;
const CHANGE: u64 = 3;
const RECEIVER: u64 = 4;
const VARIANT: u64 = 5;
const IS_MIXED: u64 = 6;

/// An attack that reuses other replicas' genuine signatures for statements that they never signed.
///
/// Besides sending all honest messages, the attacker forwards others' votes with a changed view, sequence number,
/// digest or voter. In its own VIEW-CHANGEs, it moves votes between certificates, and relabels certificates with a
/// later view. It also answers some requests for a snapshot piece with a piece of a different snapshot.
///
/// Because the signatures are genuine, a replica detects the attack only by checking exactly what was signed.
#[derive(Debug, Default)]
pub(crate) struct Recombine {
    /// PREPAREs, COMMITs and CHECKPOINTs of other replicas.
    votes: VecDeque<Message>,
    pieces: VecDeque<State>,
    /// The number of votes received.
    seen: u64,
}

impl AttackStrategy for Recombine {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        let Outgoing { to, message, after } = outgoing;
        let message = match message {
            Message::ViewChange(signed) if signed.body.replica == me.id() => {
                Message::ViewChange(recombined(me, signed.body))
            }
            Message::State(state) => Message::State(self.mixed(me, to, state)),
            message => message,
        };
        out.push(Outgoing { to, message, after });
    }

    fn observe(&mut self, me: &FaultyReplica, _: NodeId, message: &Message, out: &mut Outbox) {
        if !matches!(message, Message::Prepare(_) | Message::Commit(_) | Message::Checkpoint(_)) {
            return;
        }
        self.seen += 1;
        keep(&mut self.votes, message.clone(), MAX_VOTES);
        let about = |word| [word, self.seen];
        if me.choose(ONE_IN, &about(IS_SENT)) != 0 {
            return;
        }
        let chosen = me.choose(self.votes.len() as u64, &about(VOTE)) as usize;
        let peers: Vec<NodeId> = me.peers().collect();
        if peers.is_empty() {
            return;
        }
        let to = peers[me.choose(peers.len() as u64, &about(RECEIVER)) as usize];
        out.push(immediate(to, mutated(me, self.seen, &peers, self.votes[chosen].clone())));
    }
}

impl Recombine {
    /// Randomly falsifies `state`, a snapshot piece that is about to be sent to `to`.
    ///
    /// Half of the time, its data is replaced with that of the same-numbered piece of another checkpoint, if one is
    /// remembered. The original piece is remembered for later calls.
    fn mixed(&mut self, me: &FaultyReplica, to: NodeId, state: State) -> State {
        let is_other = |other: &&State| other.number == state.number && other.sequence != state.sequence;
        let other: Option<Bytes> = self.pieces.iter().find(is_other).and_then(|other| other.data.clone());
        keep(&mut self.pieces, state.clone(), MAX_PIECES);
        let is_mixed = me.choose(2, &[IS_MIXED, state.sequence.0, state.number.into(), to.0]) == 0;
        match other.filter(|_| is_mixed) {
            Some(data) => State { data: Some(data), ..state },
            None => state,
        }
    }
}

/// Falsifies the prepared certificates in a VIEW-CHANGE, and gives the resulting message a valid signature.
///
/// The falsification is deterministic, so all receivers get the same message, even when it is resent.
fn recombined(me: &FaultyReplica, mut body: ViewChange) -> Signed<ViewChange> {
    match me.choose(3, &[VARIANT, body.view.0]) {
        0 => swap_votes(&mut body.prepared),
        1 => swap_digests(&mut body.prepared),
        _ => {
            let latest = View(body.view.0.saturating_sub(1));
            body.prepared.iter_mut().for_each(|prepared| relabel(prepared, latest));
        }
    }
    me.sign(body)
}

/// Moves the votes of each certificate to the next one, unchanged.
fn swap_votes(certificates: &mut [Prepared]) {
    for at in 1..certificates.len() {
        let (left, right) = certificates.split_at_mut(at);
        std::mem::swap(&mut left[at - 1].prepares, &mut right[0].prepares);
    }
}

/// Gives each certificate the digest of the next certificate's batch.
fn swap_digests(certificates: &mut [Prepared]) {
    let digests: Vec<Digest> = certificates.iter().map(Prepared::digest).collect();
    let digests = digests.into_iter().cycle().skip(1);
    for (prepared, digest) in certificates.iter_mut().zip(digests) {
        prepared.pre_prepare.body.digest = digest;
        prepared.prepares.iter_mut().for_each(|prepare| prepare.body.digest = digest);
    }
}

/// Changes the view that a prepared certificate names. PREPAREs from the primary of `view` are not removed, although a
/// valid certificate has no PREPARE from the primary.
fn relabel(prepared: &mut Prepared, view: View) {
    prepared.pre_prepare.body.view = view;
    prepared.prepares.iter_mut().for_each(|prepare| prepare.body.view = view);
}

/// Changes one field of a vote. The signature stays the same.
fn mutated(me: &FaultyReplica, seen: u64, peers: &[NodeId], mut vote: Message) -> Message {
    let change = match me.choose(6, &[CHANGE, seen]) {
        0 => Mutation::View(1),
        1 => Mutation::View(-1),
        2 => Mutation::Sequence(1),
        3 => Mutation::Sequence(-1),
        4 => Mutation::Digest(me.other(Digest::default())),
        _ => Mutation::Signer(peers[seen as usize % peers.len()]),
    };
    match &mut vote {
        Message::Prepare(signed) => signed.body.change(change),
        Message::Commit(signed) => signed.body.change(change),
        Message::Checkpoint(signed) => signed.body.change(change),
        _ => {}
    }
    vote
}

fn keep<T>(kept: &mut VecDeque<T>, item: T, most: usize) {
    kept.push_back(item);
    if kept.len() > most {
        kept.pop_front();
    }
}
