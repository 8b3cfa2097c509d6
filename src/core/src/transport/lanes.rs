//! [`Wire`]: what a protocol implements so that its messages can be sent.

use bytes::{Buf, BufMut};

use super::Lane;
use crate::{Decode, DecodeError, Encode, FullProtocol};

/// A protocol whose messages can be sent over gRPC, as one service whose RPCs all stream in both directions.
///
/// [`CanonicalWire`] implements this trait for protocols that need no proto file of their own.
pub trait Wire: FullProtocol<Message: Sync> {
    /// The service's full name in its proto file, as `package.Service`. The package must begin with `consensusctl.`:
    /// that is how a node's port tells the calls of peers from those of clients.
    const SERVICE: &'static str;
    /// The names of the RPCs in the protocol's gRPC service, one for each lane (a separate stream of messages).
    const LANES: &'static [&'static str];
    /// The positions in [`LANES`](Self::LANES) that clients may open; empty if clients do not take part in the
    /// protocol.
    const CLIENT_LANES: &'static [usize] = &[];

    /// The lane on which a message is sent.
    fn lane(message: &Self::Message) -> Lane;

    /// Returns the client's incarnation number if the message is a client request or a reply to one, and `None`
    /// otherwise.
    ///
    /// The number distinguishes client processes that share a signing key.
    fn incarnation(_message: &Self::Message) -> Option<u64> {
        None
    }

    /// Writes `message` to `buf`, using the protobuf type of the lane (streaming RPC) that carries it.
    fn encode(message: Self::Message, buf: &mut impl BufMut);

    /// Decodes a message that arrived on `lane`. Arbitrary bytes give an error, never a panic.
    fn decode(lane: Lane, buf: impl Buf) -> Result<Self::Message, Malformed>;
}

/// A marker trait that gives a protocol a default implementation of [`Wire`].
///
/// Messages are sent in their canonical encoding. They all share one gRPC stream, so a large message delays those
/// behind it. Only replicas can exchange messages this way, not clients.
pub trait CanonicalWire: FullProtocol<Message: Encode + Decode + Sync> {}

impl<P: CanonicalWire> Wire for P {
    const SERVICE: &'static str = "consensusctl.peer.v1.PeerService";
    const LANES: &'static [&'static str] = &["Send"];

    fn lane(_message: &P::Message) -> Lane {
        Lane::Request(0)
    }

    fn encode(message: P::Message, buf: &mut impl BufMut) {
        buf.put_slice(&message.to_bytes());
    }

    fn decode(_lane: Lane, mut buf: impl Buf) -> Result<P::Message, Malformed> {
        let bytes = buf.copy_to_bytes(buf.remaining());
        P::Message::from_bytes(bytes).map_err(|error| Malformed::Field { field: "message", error })
    }
}

/// Why bytes could not be decoded as a message.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum Malformed {
    /// The bytes are not the lane's protobuf message.
    #[error("not a valid protobuf message for this RPC: {0}")]
    Protobuf(#[from] prost::DecodeError),
    /// A field in the canonical encoding is malformed.
    #[error("field {field}: {error}")]
    Field { field: &'static str, error: DecodeError },
    /// A required field is missing, or a field has an invalid value.
    #[error("field {field} {why}")]
    Value { field: &'static str, why: &'static str },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::SingleNode;

    #[test]
    fn the_canonical_wire_carries_exactly_one_message() {
        let mut buf = Vec::new();
        SingleNode::encode(7, &mut buf);
        assert_eq!(SingleNode::decode(SingleNode::lane(&7), &buf[..]), Ok(7));
        buf.push(0);
        assert!(SingleNode::decode(SingleNode::lane(&7), &buf[..]).is_err());
    }
}
