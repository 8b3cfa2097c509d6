//! [`Wire`]: what a protocol implements so that its messages can be sent.

use bytes::{Buf, BufMut};

use crate::{DecodeError, Protocol};

/// The stream on which a message is sent. The number is a position in [`Wire::LANES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// The stream of this RPC that the sender opened.
    Request(usize),
    /// The stream of this RPC that the receiver opened.
    Response(usize),
}

impl Lane {
    /// The position in [`Wire::LANES`].
    pub const fn number(self) -> usize {
        match self {
            Self::Request(number) | Self::Response(number) => number,
        }
    }
}

/// A protocol whose messages can be sent over gRPC, as one service whose RPCs all stream in both directions.
pub trait Wire: Protocol<Message: Sync> {
    /// The service's full name in its proto file, as `package.Service`.
    const SERVICE: &'static str;
    /// The names of its RPCs.
    const LANES: &'static [&'static str];
    /// The positions in [`LANES`](Self::LANES) that clients may open; empty if clients do not take part in the
    /// protocol.
    const CLIENT_LANES: &'static [usize] = &[];

    /// The lane on which a message is sent.
    fn lane(message: &Self::Message) -> Lane;

    /// The incarnation of the client that makes this request, or to which this is a reply. It distinguishes the processes
    /// that share a key. `None` for all other messages.
    fn incarnation(_message: &Self::Message) -> Option<u64> {
        None
    }

    /// Encodes a message as the protobuf message of its lane.
    fn encode(message: Self::Message, buf: &mut impl BufMut);

    /// Decodes a message that arrived on `lane`. Arbitrary bytes give an error, never a panic.
    fn decode(lane: Lane, buf: impl Buf) -> Result<Self::Message, Malformed>;
}

/// Why bytes could not be decoded as a message.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Malformed {
    /// The bytes are not the lane's protobuf message.
    #[error("not a valid protobuf message for this RPC: {0}")]
    Protobuf(#[from] prost::DecodeError),
    /// A field in the canonical encoding is malformed.
    #[error("field {field}: {error}")]
    Field {
        /// The field.
        field: &'static str,
        /// What is wrong with it.
        error: DecodeError,
    },
    /// A required field is missing, or a field has an invalid value.
    #[error("field {field} {why}")]
    Value {
        /// The field.
        field: &'static str,
        /// What is wrong with it.
        why: &'static str,
    },
}
