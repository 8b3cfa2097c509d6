//! A replica whose signatures are invalid.

use consensusctl_core::{NodeId, Outgoing, Signature};

use crate::adversary::attack::{AttackStrategy, FaultyReplica, Outbox};
use crate::message::{Message, Signed, Statement};

/// The domain separator passed to [`FaultyReplica::choose`] when deciding whether to corrupt all message types in a
/// view.
const ALL: u64 = 1;
const KIND: u64 = 2;
const BIT: u64 = 3;

/// An attack that invalidates the replica's own signatures by flipping one bit.
///
/// In half of the views, it affects all message types. In the other views, it affects only half of the types. Messages
/// signed by other replicas are relayed unchanged.
#[derive(Debug)]
pub(crate) struct CorruptSignature;

impl AttackStrategy for CorruptSignature {
    fn tamper(&mut self, me: &FaultyReplica, outgoing: Outgoing<Message>, out: &mut Outbox) {
        let Outgoing { to, mut message, after } = outgoing;
        if let Some((kind, signature)) = own_signature(me.id(), &mut message) {
            let all = me.choose(2, &[ALL, me.view.0]) == 0;
            if all || me.choose(2, &[KIND, me.view.0, kind.into()]) == 0 {
                corrupt(me, signature);
            }
        }
        out.push(Outgoing { to, message, after });
    }
}

/// Flips one bit of a signature. For equal signatures, it is the same bit.
pub(crate) fn corrupt(me: &FaultyReplica, signature: &mut Signature) {
    let start = signature.0.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    let bit = me.choose(signature.0.len() as u64 * 8, &[BIT, start]) as usize;
    signature.0[bit / 8] ^= 1 << (bit % 8);
}

/// The kind and the signature of a message, if `of` signed it.
fn own_signature(of: NodeId, message: &mut Message) -> Option<(u8, &mut Signature)> {
    fn own<T: Statement>(of: NodeId, signed: &mut Signed<T>) -> Option<(u8, &mut Signature)> {
        (signed.body.signer() == of).then_some((T::KIND, &mut signed.signature))
    }
    match message {
        Message::Request(signed) => own(of, signed),
        Message::PrePrepare { pre_prepare, .. } => own(of, pre_prepare),
        Message::Prepare(signed) => own(of, signed),
        Message::Commit(signed) => own(of, signed),
        Message::Reply(signed) => own(of, signed),
        Message::Checkpoint(signed) => own(of, signed),
        Message::ViewChange(signed) => own(of, signed),
        Message::NewView(signed) => own(of, signed),
        Message::Status(signed) => own(of, signed),
        Message::Disputed(_)
        | Message::Stable(_)
        | Message::FetchBatch(_)
        | Message::Batch { .. }
        | Message::FetchState(_)
        | Message::State(_)
        | Message::Evidence(_)
        | Message::FetchMembers(_)
        | Message::Read(_)
        | Message::ReadReport(_)
        | Message::Members(_)
        | Message::Successors(_) => None,
    }
}
