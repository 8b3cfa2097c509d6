//! A replica that agrees with every other replica.

use std::collections::BTreeMap;

use consensusctl_core::{Digest, NodeId, Outgoing};

use super::attack::{AttackStrategy, FaultyReplica, Outbox, VoteFields, immediate};
use crate::message::{Message, Sequence, View};

/// The maximum number of slots and checkpoints for which the accomplice remembers other replicas' votes.
///
/// This exceeds the largest possible distance between the low and high water marks.
const MAX_SLOTS: usize = 2048;

/// The attack that agrees with everyone: each replica is sent votes for the digests that it has voted for itself.
///
/// On its own it does no harm, because it never contradicts the receiver. Together with an equivocating primary, it
/// gives both sides a quorum: four replicas do not tolerate two Byzantine replicas.
#[derive(Debug, Default)]
pub(super) struct Accomplice {
    /// By sequence number and view (`None` for checkpoints): the digest that each replica has voted for.
    votes: BTreeMap<(Sequence, Option<View>), BTreeMap<NodeId, Digest>>,
}

impl AttackStrategy for Accomplice {
    /// Rewrites this replica's outgoing vote to match the receiver's own vote.
    ///
    /// If the receiver's vote is not known yet, a PREPARE or COMMIT is withheld, unless this replica is the primary.
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        let Outgoing { to, message, after } = outgoing;
        // The primary need not wait, because all replicas have its proposal.
        let message = match VoteFields::of(&message).filter(|vote| vote.replica == me.id()) {
            Some(vote) => {
                match self.votes.get(&(vote.sequence, vote.view)).and_then(|votes| votes.get(&to)) {
                    Some(digest) => me.vote_for(&message, *digest),
                    None => vote.view.is_none_or(|view| me.is_primary(view)).then_some(message),
                }
            }
            None => Some(message),
        };
        out.extend(message.map(|message| Outgoing { to, message, after }));
    }

    fn observe(&mut self, me: &FaultyReplica, from: NodeId, message: &Message, out: &mut Outbox) {
        let configuration = match message {
            Message::Checkpoint(signed) => signed.body.configuration,
            _ => Digest::default(),
        };
        let (view, sequence, digest) = match message {
            Message::PrePrepare { pre_prepare, .. } => {
                let body = pre_prepare.body;
                (Some(body.view), body.sequence, body.digest)
            }
            message => match VoteFields::of(message) {
                Some(vote) => (vote.view, vote.sequence, vote.digest),
                None => return,
            },
        };
        let about = (sequence, view);
        if self.votes.entry(about).or_default().insert(from, digest) == Some(digest) {
            return;
        }
        while self.votes.len() > MAX_SLOTS {
            self.votes.pop_first();
        }
        // If the slot was dropped immediately, do not answer: two accomplices would answer each other forever.
        if !self.votes.contains_key(&about) {
            return;
        }
        let Some(view) = view else {
            out.push(immediate(from, me.checkpoint(sequence, digest, configuration)));
            return;
        };
        if !me.is_primary(view) {
            out.push(immediate(from, me.prepare((view, sequence), digest)));
        }
        out.push(immediate(from, me.commit((view, sequence), digest)));
    }
}
