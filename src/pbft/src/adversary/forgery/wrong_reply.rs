//! A replica that gives clients wrong results.

use bytes::{Bytes, BytesMut};
use consensusctl_core::{Outcome, Outgoing};

use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox};
use crate::message::{Message, ReadReport, Reply, Sequence, Signed};

/// The tag passed to [`FaultyReplica::choose`] for the random choice of how to falsify a REPLY.
const VARIANT: u64 = 1;
const BIT: u64 = 2;

/// An attack that sends correctly signed REPLYs with false results.
///
/// The replica flips a bit, swaps two results, or omits all results but the first. It may also claim that a result was
/// forgotten, or that the client's incarnation has ended. Clients never accept these results, because they wait for f +
/// 1 equal replies.
///
/// The replica also lies to peers that serve reads, by reporting that no slot has prepared.
#[derive(Debug)]
pub(crate) struct WrongReply;

impl AttackStrategy for WrongReply {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        let Outgoing { to, message, after } = outgoing;
        let message = match message {
            Message::Reply(reply) if reply.body.replica == me.id() => Message::Reply(wrong(me, reply.body)),
            Message::ReadReport(report) => {
                Message::ReadReport(ReadReport { prepared: Sequence::ZERO, ..report })
            }
            message => message,
        };
        out.push(Outgoing { to, message, after });
    }
}

fn wrong(me: &FaultyReplica, mut body: Reply) -> Signed<Reply> {
    let first = body.results.first().map_or(0, |(counter, _)| *counter);
    let about = |word| [word, body.client.0, body.incarnation, first];
    let variant = me.choose(5, &about(VARIANT));
    let seed = me.choose(u64::MAX, &about(BIT));
    match (variant, body.results.as_mut_slice()) {
        (0, [(_, one), .., (_, other)]) => std::mem::swap(one, other),
        (1, [_, .., _]) => body.results.truncate(1),
        (2, results) => results.iter_mut().for_each(|(_, result)| *result = Outcome::Forgotten),
        (3, results) => {
            let newest = [body.incarnation.saturating_add(1), u64::MAX][seed as usize % 2];
            for (_, result) in results {
                *result = Outcome::IncarnationEnded { newest };
            }
        }
        (_, results) => {
            for (_, result) in results {
                *result = Outcome::Answered(changed(result.answer(), seed));
            }
        }
    }
    me.sign(body)
}

/// Returns a falsified copy of `result` with one bit flipped, or made-up bytes if `result` is missing or empty.
fn changed(result: Option<&Bytes>, seed: u64) -> Bytes {
    let mut bytes = BytesMut::from(result.map_or_default(AsRef::as_ref));
    if bytes.is_empty() {
        return Bytes::from_static(b"made up");
    }
    let bit = (seed % (bytes.len() as u64 * 8)) as usize;
    bytes[bit / 8] ^= 1 << (bit % 8);
    bytes.freeze()
}
