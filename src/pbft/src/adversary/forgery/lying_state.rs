//! A replica that sabotages state transfers.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use consensusctl_core::{NodeId, Outgoing, Time};

use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox, immediate};
use crate::message::{FetchState, Message, Sequence, State};

/// The tag passed to [`FaultyReplica::choose`] for the random decision whether to corrupt a piece of a state transfer.
const IS_CORRUPTED: u64 = 1;
const REGION: u64 = 2;
const BIT: u64 = 3;
const FAULT: u64 = 4;
const DELAY: u64 = 5;

/// The size of the header of a snapshot piece, in bytes. At least a quarter of the bit flips are aimed at the header.
const HEADER_BYTES: usize = 48;
/// The number of pieces that the attacker claims a state has, to make the state transfer practically endless.
const ENDLESS_PIECES: u32 = 1 << 20;
/// The size of a made-up piece, in bytes.
const MADE_UP_BYTES: usize = 1024;
/// The maximum number of pieces that are held back. Further ones are not sent at all.
const MAX_HELD: usize = 64;
/// The longest time for which this attack delays a snapshot piece, in multiples of the request timeout.
///
/// This is longer than any replica waits for a piece.
const MAX_LATE: u64 = 8;

/// The attack that sabotages state transfers, with one [`TransferFault`] for each checkpoint and receiver. It also
/// removes a request from each batch that another replica fetches.
#[derive(Debug, Default)]
pub(crate) struct LyingState {
    /// The pieces that are held back, with the time at which each is sent, in this order.
    held: VecDeque<(Time, Outgoing<Message>)>,
    /// The last piece that was sent, with its checkpoint and the true number of pieces.
    last: Option<(Sequence, u32, Bytes)>,
}

/// A way to sabotage a state transfer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TransferFault {
    /// One bit is flipped in half of the pieces, and sometimes in the manifest.
    Wrong,
    /// The attacker claims that the state has a huge number of pieces, and makes up their content.
    Endless,
    /// The attacker claims that the state has a huge number of pieces. It sends the true pieces, and then keeps
    /// repeating the last one.
    Padded,
    /// The adversary claims that it no longer has the state.
    Gone,
    /// Each piece is late.
    Late,
}

impl TransferFault {
    fn of(me: &FaultyReplica, sequence: u64, to: NodeId) -> Self {
        match me.choose(8, &[FAULT, sequence, to.0]) {
            0 => Self::Endless,
            1 => Self::Gone,
            2 => Self::Late,
            3 => Self::Padded,
            _ => Self::Wrong,
        }
    }
}

impl AttackStrategy for LyingState {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        let Outgoing { to, message, after } = outgoing;
        let message = match message {
            Message::State(state) => match TransferFault::of(me, state.sequence.0, to) {
                TransferFault::Wrong => Message::State(corrupted(me, state)),
                TransferFault::Gone => Message::State(State { data: None, ..state }),
                TransferFault::Endless => Message::State(State { pieces: ENDLESS_PIECES, ..state }),
                TransferFault::Padded => {
                    if let Some(data) = &state.data {
                        self.last = Some((state.sequence, state.pieces, data.clone()));
                    }
                    Message::State(State { pieces: ENDLESS_PIECES, ..state })
                }
                TransferFault::Late => {
                    return self.hold(me, Outgoing { to, message: Message::State(state), after });
                }
            },
            Message::Batch { sequence, mut batch } => {
                batch.0.pop();
                Message::Batch { sequence, batch }
            }
            message => message,
        };
        out.push(Outgoing { to, message, after });
    }

    /// Answers requests for nonexistent pieces of a state with bogus data. An honest replica ignores such requests.
    fn observe(&mut self, me: &FaultyReplica, from: NodeId, message: &Message, out: &mut Outbox) {
        let Message::FetchState(FetchState { sequence, number, .. }) = *message else { return };
        let beyond = |(at, pieces, _): &&(Sequence, u32, Bytes)| *at == sequence && number >= *pieces;
        let data = match TransferFault::of(me, sequence.0, from) {
            TransferFault::Endless if number > 0 => Bytes::from(vec![0; MADE_UP_BYTES]),
            TransferFault::Padded => match self.last.as_ref().filter(beyond) {
                Some((.., last)) => last.clone(),
                None => return,
            },
            _ => return,
        };
        let state = State { sequence, pieces: ENDLESS_PIECES, number, data: Some(data) };
        out.push(immediate(from, Message::State(state)));
    }

    fn deadline(&self) -> Option<Time> {
        self.held.front().map(|(until, _)| *until)
    }

    fn on_timeout(&mut self, me: &FaultyReplica, out: &mut Outbox) {
        while let Some((_, outgoing)) = self.held.pop_front_if(|(until, _)| *until <= me.now) {
            out.push(outgoing);
        }
    }
}

impl LyingState {
    fn hold(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>) {
        if self.held.len() < MAX_HELD {
            let late = 1 + me.choose(MAX_LATE, &[DELAY, outgoing.to.0, self.held.len() as u64]) as u32;
            let until = me.now + me.options.request_timer() * late;
            // Keep the order of the pieces that are held back already.
            let until = self.held.back().map_or(until, |(last, _)| until.max(*last));
            self.held.push_back((until, outgoing));
        }
    }
}

fn corrupted(me: &FaultyReplica, state: State) -> State {
    let about = |word| [word, state.sequence.0, state.number.into()];
    // A wrong manifest is always noticed, and then the others ask another replica.
    let corrupts = me.choose(if state.number == 0 { 8 } else { 2 }, &about(IS_CORRUPTED)) == 0;
    let Some(data) = state.data.as_ref().filter(|data| corrupts && !data.is_empty()) else { return state };
    let region = if me.choose(4, &about(REGION)) == 0 { data.len().min(HEADER_BYTES) } else { data.len() };
    let bit = me.choose(region as u64 * 8, &about(BIT)) as usize;
    let mut changed = BytesMut::from(data.as_ref());
    changed[bit / 8] ^= 1 << (bit % 8);
    State { data: Some(changed.freeze()), ..state }
}
