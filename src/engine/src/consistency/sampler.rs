//! [`Sampler`]: the executor's part of the consistency check.

use std::sync::Arc;

use bytes::BytesMut;
use consensusctl_core::simulation::Fingerprint;
use consensusctl_core::{Committed, Configuration, Decode, Encode, Index, RequestId, State, StateMachine};

use crate::dedup::ApplyResult;

/// The size in bytes above which only the size of a reply is hashed. Encoding such a reply would double its memory.
const MAX_HASHED_REPLY_BYTES: usize = 1 << 20;

/// How many hashes wait for the next round. Only a driver that begins no rounds reaches this limit.
const MAX_WAITING_SLOTS: usize = 1 << 20;

/// The hashes of what went into a slot's execution, and of what came out. They are stored, so they must never change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SlotHash {
    pub(super) commands: u32,
    pub(super) replies: u32,
}

/// Which states the executor should sample.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SampleRequest {
    /// Sample the next state whose index is a multiple of this number.
    pub(super) stride: Option<u64>,
    /// When to sample the current state.
    pub(super) current: SampleCurrent,
}

impl SampleRequest {
    /// The request of the last round, before the node stops.
    pub const LAST: Self = Self { stride: None, current: SampleCurrent::IfNew };
}

/// The condition under which the executor samples its current state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum SampleCurrent {
    #[default]
    Never,
    /// The state has not been sampled, and no slot was executed since the last round.
    IfNewAndIdle,
    /// The state has not been sampled.
    IfNew,
    Always,
}

/// What the executor has computed since the last round.
#[derive(Debug)]
pub struct Results<M> {
    /// The index before the first of the `slots`.
    pub(super) after: Index,
    pub(super) slots: Vec<SlotHash>,
    /// Whether a wrong state was replaced, so that all earlier results are void.
    pub(super) was_repaired: bool,
    /// The current state, if the request has asked for it.
    pub(super) sample: Option<State<M>>,
    /// The members as of the last slot executed.
    pub(super) configuration: Arc<Configuration>,
}

/// Hashes each slot that the executor applies, and chooses the states that are hashed as a whole.
#[derive(Debug, Default)]
pub(crate) struct Sampler {
    /// The hashes of the slots up to the last one applied.
    slots: Vec<SlotHash>,
    was_repaired: bool,
    /// `None` from a sample to the next round, so that samples cannot pile up.
    stride: Option<u64>,
    /// The index of the last sample.
    sampled: Index,
    /// The buffer in which replies are encoded.
    scratch: BytesMut,
}

impl Sampler {
    /// Hashes a slot that has just been applied. It is not inlined, so that a profile shows what the check costs.
    #[inline(never)]
    pub(crate) fn add_slot<M: StateMachine>(
        &mut self,
        slot: &Committed,
        results: &[(RequestId, ApplyResult<M::Reply>)],
    ) -> SlotHash {
        let mut commands = Fingerprint::of(&slot.proposals);
        commands.mix(slot.configuration.is_some().into());
        let mut replies = Fingerprint::default();
        for (proposal, (_, result)) in slot.proposals.iter().zip(results) {
            match result {
                _ if M::only_reads(&proposal.command) => {}
                ApplyResult::Encoded(encoded) => replies.bytes(encoded),
                ApplyResult::Now(reply) => match M::reply_size_hint(reply) {
                    size if size > MAX_HASHED_REPLY_BYTES => replies.mix(size as u64),
                    _ => {
                        self.scratch.clear();
                        reply.encode(&mut self.scratch);
                        replies.bytes(&self.scratch);
                    }
                },
                ApplyResult::Before(_) => replies.mix(0),
            }
        }
        let hash = SlotHash { commands: commands.value() as u32, replies: replies.value() as u32 };
        self.slots.push(hash);
        hash
    }

    /// Samples the state after a slot, if the last request has asked for that slot.
    pub(crate) fn after_slot<M: StateMachine>(&mut self, state: &mut State<M>) -> Option<State<M>> {
        if self.slots.len() > MAX_WAITING_SLOTS {
            self.slots.clear();
        }
        self.stride.take_if(|stride| state.applied.0.is_multiple_of(*stride))?;
        Some(self.sample(state))
    }

    /// Notes that a snapshot has replaced the state.
    pub(crate) fn on_replaced(&mut self, is_repair: bool) {
        self.slots.clear();
        self.was_repaired |= is_repair;
    }

    /// Ends a round.
    pub(crate) fn take<M: StateMachine>(
        &mut self,
        request: SampleRequest,
        state: &mut State<M>,
        configuration: Arc<Configuration>,
    ) -> Results<M> {
        let was_repaired = std::mem::take(&mut self.was_repaired);
        if was_repaired {
            self.sampled = Index::ZERO;
        }
        let is_new = state.applied != self.sampled;
        let is_wanted = match request.current {
            SampleCurrent::Never => false,
            SampleCurrent::IfNewAndIdle => is_new && self.slots.is_empty(),
            SampleCurrent::IfNew => is_new,
            SampleCurrent::Always => true,
        };
        self.stride = request.stride;
        Results {
            after: Index(state.applied.0 - self.slots.len() as u64),
            slots: std::mem::take(&mut self.slots),
            was_repaired,
            sample: is_wanted.then(|| self.sample(state)),
            configuration,
        }
    }

    fn sample<M: StateMachine>(&mut self, state: &mut State<M>) -> State<M> {
        self.sampled = state.applied;
        state.copy_for_digest()
    }
}
