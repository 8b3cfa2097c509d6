//! Applies [the rule for resending](consensusctl_core::transport::ResendTimer) to proofs, queries and answers.
//!
//! Batches, pieces of states and the votes of slots come in series, so each of them has a window of its own.

use std::collections::VecDeque;

use consensusctl_core::transport::{Lane, ResendRule, ResendTimer};
use consensusctl_core::{Backoff, Message as _, NodeId, Time, VecMap};

use super::context::{Handled, Out, ReplicaContext};
use crate::message::{Message, Sequence, lanes};

/// The longest pause between two copies, in status intervals, unless the machines are slower. Several copies must fit
/// into one view change.
const LONGEST_PAUSE: u32 = 4;
/// How many answers to each peer are remembered. An honest peer has fewer unanswered requests.
const REMEMBERED_ANSWERS: usize = 128;

/// What this replica has recently sent to each peer.
#[derive(Debug, Default)]
pub(crate) struct Repeats {
    /// The last copy, by receiver and kind of message.
    copies: VecMap<(NodeId, &'static str), LastCopy>,
    /// The latest requests that each peer was granted, the oldest first.
    answers: VecMap<NodeId, VecDeque<Answer>>,
}

#[derive(Debug)]
struct LastCopy {
    subject: u64,
    rule: ResendRule,
    /// Whether the pauses follow the measured step. The pauses of a READ do not, because its timeout does not.
    follows_step: bool,
    timer: ResendTimer,
}

impl LastCopy {
    fn deadline(&self, to: NodeId, ctx: &ReplicaContext) -> Time {
        let mut rule = self.rule;
        if self.follows_step {
            rule.timeout = ctx.patience.stretch(rule.timeout);
        }
        self.timer.deadline(&rule, ctx.paths.to(to))
    }
}

/// Identifies a large answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    Batch(Sequence),
    Piece(Sequence, u32),
    MembersAfter(Sequence),
}

impl Answer {
    fn lane(self) -> Lane {
        Lane::Response(match self {
            Self::Batch(_) => lanes::FETCH_BATCH,
            Self::Piece(..) => lanes::FETCH_STATE,
            Self::MembersAfter(_) => lanes::MEMBERS,
        })
    }
}

/// The number that tells a new message from a copy of an earlier message of the same kind.
fn subject(message: &Message) -> u64 {
    match message {
        Message::NewView(signed) => signed.body.view.0,
        Message::ViewChange(signed) => signed.body.view.0,
        Message::Checkpoint(signed) => signed.body.sequence.0,
        Message::Stable(stable) => stable.sequence().0,
        Message::Read(round) => round.number,
        // Evidence is broadcast when it is new, and a new configuration resets all timers.
        _ => 0,
    }
}

impl Repeats {
    /// Whether `message` is new to `to`, or its last copy counts as lost. If so, the message is recorded as sent.
    pub(crate) fn admits(&mut self, to: NodeId, message: &Message, ctx: &ReplicaContext) -> bool {
        let key = (to, message.kind());
        let subject = subject(message);
        if let Some(last) = self.copies.get_mut(&key).filter(|last| last.subject == subject) {
            let is_lost = last.deadline(to, ctx) <= ctx.now && !ctx.is_queued(to, last.rule.request);
            if is_lost {
                last.timer.back_off(ctx.now);
            }
            return is_lost;
        }
        let is_fetch = matches!(message, Message::FetchMembers(_));
        let interval = ctx.options.status_interval();
        let rule = ResendRule {
            request: lanes::of(message),
            answer: if is_fetch { Lane::Response(lanes::MEMBERS) } else { lanes::NO_ANSWER },
            // The occasions for a copy are about an interval apart, and jitter must not skip the first occasion.
            timeout: Backoff { first: interval / 2, limit: interval * LONGEST_PAUSE },
        };
        let follows_step = !matches!(message, Message::Read(_));
        self.copies.insert(key, LastCopy { subject, rule, follows_step, timer: ResendTimer::start(ctx.now) });
        true
    }

    /// Removes the proofs that may still be under way from `out.messages[first..]`.
    ///
    /// The proofs of one kind for one peer are sent together or not at all, and the last of them is their subject.
    pub(crate) fn withhold_copies(&mut self, first: usize, ctx: &ReplicaContext, out: &mut Out) {
        let proofs = out.messages.split_off(first);
        let mut verdicts = VecMap::new();
        for proof in proofs.iter().rev() {
            // The queue may hold the original, which was broadcast without a timer.
            let is_queued = ctx.is_queued(proof.to, lanes::of(&proof.message));
            let verdict = verdicts.entry((proof.to, proof.message.kind()));
            verdict.or_insert_with(|| !is_queued && self.admits(proof.to, &proof.message, ctx));
        }
        let due =
            proofs.into_iter().filter(|proof| verdicts.get(&(proof.to, proof.message.kind())) == Some(&true));
        out.messages.extend(due);
    }

    /// Records that `to` gets an answer. Fails if a copy of that answer may still be queued.
    pub(crate) fn begin_answer(&mut self, to: NodeId, answer: Answer, ctx: &ReplicaContext) -> Handled {
        if !ctx.is_peer(to) {
            return Ok(());
        }
        let answers = self.answers.entry(to).or_default();
        if ctx.is_queued(to, answer.lane()) && answers.contains(&answer) {
            return Err("the answer is still queued");
        }
        if answers.len() == REMEMBERED_ANSWERS {
            answers.pop_front();
        }
        answers.push_back(answer);
        Ok(())
    }

    /// Forgets the backoff of the messages that have needed no copy for a while.
    pub(crate) fn forget_old(&mut self, ctx: &ReplicaContext) {
        self.copies.retain(|(to, _), last| ctx.now < last.deadline(*to, ctx) + last.rule.timeout.limit);
    }
}
