//! A replica that votes for a digest that was not proposed, and sends all others the same vote.

use consensusctl_core::Outgoing;

use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox, VoteFields};
use crate::message::{Batch, Message};

/// An attack that puts wrong digests into the replica's PRE-PREPAREs, PREPAREs, COMMITs and CHECKPOINTs, and signs them
/// correctly.
///
/// Half of the PRE-PREPAREs include the original batch, which no longer matches the digest. The others omit the batch,
/// so that the backups try to fetch a batch that does not exist.
#[derive(Debug)]
pub(crate) struct WrongDigest;

impl AttackStrategy for WrongDigest {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        let Outgoing { to, message, after } = outgoing;
        let message = match message {
            Message::PrePrepare { pre_prepare, batch } if pre_prepare.body.replica == me.id() => {
                let slot = (pre_prepare.body.view, pre_prepare.body.sequence);
                let with_batch = me.choose(2, &[slot.0.0, slot.1.0]) == 0;
                Message::PrePrepare {
                    pre_prepare: me.pre_prepare(slot, me.other(pre_prepare.body.digest)),
                    batch: if with_batch { batch } else { Batch::default() },
                }
            }
            message => VoteFields::of(&message)
                .and_then(|vote| me.vote_for(&message, me.other(vote.digest)))
                .unwrap_or(message),
        };
        out.push(Outgoing { to, message, after });
    }
}
