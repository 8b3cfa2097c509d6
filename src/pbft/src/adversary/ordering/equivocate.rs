//! A replica that sends contradictory messages to different replicas, each with a valid signature.

use std::collections::BTreeMap;

use consensusctl_core::{Digest, NodeId, Outgoing};

use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox, SlotId, VoteFields, immediate};
use crate::message::{Batch, Message, PrePrepare, Signed};

/// The number of slots for which the adversary remembers its two conflicting proposals. This exceeds the widest window.
const MAX_SLOTS: usize = 2048;

/// Domain separators for [`FaultyReplica::choose`].
const ORDER: u64 = 1;
const CUT: u64 = 2;
const KIND: u64 = 3;

/// As primary, the replica proposes two batches for one sequence number, each to some of the backups, and immediately
/// sends each side a matching COMMIT, so that a side with enough PREPAREs commits. As backup, it votes for the proposed
/// batch to some replicas, and for another digest to the others.
#[derive(Debug, Default)]
pub(crate) struct Equivocate {
    equivocations: BTreeMap<SlotId, Equivocation>,
    /// The last batch that was proposed, and its slot.
    last: Option<(SlotId, Batch)>,
    /// The batch that was proposed before the last batch. It is sometimes proposed again, because honest replicas must
    /// not execute it twice.
    earlier: Option<Batch>,
}

/// The two conflicting proposals that the primary makes for one slot.
#[derive(Debug)]
struct Equivocation {
    truth: Digest,
    lie: Digest,
    batch: Batch,
}

impl AttackStrategy for Equivocate {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        let Outgoing { to, message, after } = outgoing;
        let message = match message {
            Message::PrePrepare { pre_prepare, batch } if pre_prepare.body.replica == me.id() => {
                self.propose(me, to, pre_prepare, batch, out)
            }
            message => self.vote(me, to, &message).unwrap_or(message),
        };
        out.push(Outgoing { to, message, after });
    }
}

impl Equivocate {
    /// Returns the PRE-PREPARE to send to the backup `to`, for either the true or the conflicting batch. Adds a
    /// matching COMMIT to `out`.
    fn propose(
        &mut self,
        me: &FaultyReplica,
        to: NodeId,
        pre_prepare: Signed<PrePrepare>,
        batch: Batch,
        out: &mut Outbox,
    ) -> Message {
        let PrePrepare { view, sequence, digest, .. } = pre_prepare.body;
        let slot = (view, sequence);
        self.remember(me, slot, digest, &batch);
        let Some(Equivocation { truth, lie, batch: other }) = self.equivocations.get(&slot) else {
            return Message::PrePrepare { pre_prepare, batch };
        };
        let lies = is_lied_to(me, slot, to);
        out.push(immediate(to, me.commit(slot, if lies { *lie } else { *truth })));
        if !lies {
            return Message::PrePrepare { pre_prepare, batch };
        }
        Message::PrePrepare { pre_prepare: me.pre_prepare(slot, *lie), batch: other.clone() }
    }

    /// Creates the second batch of a slot, if this is the first message about the slot.
    fn remember(&mut self, me: &FaultyReplica, slot: SlotId, truth: Digest, batch: &Batch) {
        if self.equivocations.contains_key(&slot) || batch.digest() != truth {
            return;
        }
        if self.last.as_ref().is_none_or(|(last, _)| *last != slot) {
            let last = self.last.replace((slot, batch.clone()));
            self.earlier = last.map(|(_, batch)| batch).or(self.earlier.take());
        }
        let batch = self.other_batch(me, slot, batch);
        let lie = batch.digest();
        if lie != truth {
            self.equivocations.insert(slot, Equivocation { truth, lie, batch });
        }
        while self.equivocations.len() > MAX_SLOTS {
            self.equivocations.pop_first();
        }
    }

    /// A batch that an honest primary might have proposed instead: it contains only valid requests, or none.
    fn other_batch(&self, me: &FaultyReplica, slot: SlotId, batch: &Batch) -> Batch {
        let requests = &batch.0;
        match (me.choose(4, &[KIND, slot.0.0, slot.1.0]), &self.earlier) {
            (0, _) if requests.len() > 1 => Batch(requests.iter().rev().cloned().collect()),
            (1, _) if requests.len() > 1 => Batch(requests[..requests.len() / 2].to_vec()),
            (2, Some(earlier)) => earlier.clone(),
            _ => Batch::default(),
        }
    }

    /// The vote for `to`, if it differs from the true vote. For a slot that this replica proposed, the vote matches the
    /// PRE-PREPARE that `to` received.
    fn vote(&self, me: &FaultyReplica, to: NodeId, message: &Message) -> Option<Message> {
        let vote = VoteFields::of(message)?;
        let slot = (vote.view.unwrap_or_default(), vote.sequence);
        if !is_lied_to(me, slot, to) {
            return None;
        }
        let proposed = self.equivocations.get(&slot).filter(|_| vote.view.is_some());
        me.vote_for(message, proposed.map_or_else(|| me.other(vote.digest), |proposed| proposed.lie))
    }
}

/// Whether `to` receives the conflicting version of a slot instead of the true version. Each version goes to at least
/// one replica.
fn is_lied_to(me: &FaultyReplica, (view, sequence): SlotId, to: NodeId) -> bool {
    let rank = |id: NodeId| me.choose(u64::MAX, &[ORDER, view.0, sequence.0, id.0]);
    let before = me.peers().filter(|id| rank(*id) < rank(to)).count() as u64;
    let others = me.peers().count() as u64;
    others > 1 && before <= me.choose(others - 1, &[CUT, view.0, sequence.0])
}
