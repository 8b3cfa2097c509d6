//! Minimal protocols for tests of the shared code. [`Toy`] sends nothing by itself and decides nothing.

#![expect(missing_docs, reason = "only for the tests of other crates")]

mod single_node;
mod wire;

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use sha2::{Digest as _, Sha256};
pub use single_node::SingleNode;

use crate::{
    Configuration, Decode, Encode, Input, Message, MessageKind, MessagePhase, MinimalProtocol, NodeId,
    Outline, Output, Protocol, RecoverError, Recovered, Refused, Setup, Status, Time,
};

/// The first 16 hexadecimal digits of the SHA-256 of the samples' encodings, for tests that pin a format. Also checks
/// that each encoding can be decoded.
pub fn encoding_digest<T: Encode + Decode>(samples: &[T]) -> String {
    let mut all = Sha256::new();
    for bytes in samples.iter().map(Encode::to_bytes) {
        assert_eq!(T::from_bytes(bytes.clone()).map(|decoded| decoded.to_bytes()), Ok(bytes.clone()));
        all.update(&bytes);
    }
    hex::encode(&all.finalize()[..8])
}

/// Returns a shared configuration that has no members.
fn no_members() -> &'static Arc<Configuration> {
    static NOBODY: LazyLock<Arc<Configuration>> = LazyLock::new(Arc::default);
    &NOBODY
}

/// A protocol without state.
#[derive(Debug)]
pub struct Toy;

/// The messages between replicas of the toy protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToyMessage {
    /// A request that is sent on the toy protocol's first lane (streaming RPC). Its response is `Answer`.
    Ask { number: u64, payload: Bytes },
    /// The response to the `Ask` with this number.
    Answer { number: u64 },
    /// A test message that is sent on the toy protocol's second request stream (lane).
    Tell { number: u64 },
}

/// A number that [`Toy::check`] refuses.
pub const FORBIDDEN: u64 = u64::MAX;

impl ToyMessage {
    pub fn ask(number: u64) -> Self {
        Self::Ask { number, payload: Bytes::from_static(b"?") }
    }

    pub fn number(&self) -> u64 {
        match *self {
            Self::Ask { number, .. } | Self::Answer { number } | Self::Tell { number } => number,
        }
    }
}

impl Message for ToyMessage {
    const KINDS: &'static [MessageKind] = &[
        MessageKind::new("Ask", MessagePhase::State),
        MessageKind::new("Answer", MessagePhase::State),
        MessageKind::new("Tell", MessagePhase::State),
    ];

    fn kind(&self) -> &'static str {
        match self {
            Self::Ask { .. } => "Ask",
            Self::Answer { .. } => "Answer",
            Self::Tell { .. } => "Tell",
        }
    }

    fn size(&self) -> usize {
        match self {
            Self::Ask { payload, .. } => payload.len() + 8,
            _ => 8,
        }
    }

    fn outline(&self) -> Outline {
        Outline::new("number").number(self.number())
    }
}

impl MinimalProtocol for Toy {}

impl Protocol for Toy {
    type Message = ToyMessage;
    type Record = u64;
    type Options = ();
    type Checker = ();

    const NAME: &'static str = "toy";

    fn recover(_setup: Setup<()>, _recovered: Recovered<'_, u64>) -> Result<Self, RecoverError> {
        Ok(Self)
    }

    fn checker(&self) -> Self::Checker {}

    fn check((): &(), _from: NodeId, message: ToyMessage) -> Result<ToyMessage, Refused> {
        if message.number() == FORBIDDEN {
            return Err(Refused { kind: message.kind(), why: "that number is forbidden" });
        }
        Ok(message)
    }

    fn handle(&mut self, _now: Time, _input: Input<ToyMessage>, _out: &mut Output<ToyMessage, u64>) {}

    fn deadline(&self) -> Option<Time> {
        None
    }

    fn configuration(&self) -> &Arc<Configuration> {
        no_members()
    }

    fn status(&self) -> Status {
        Status::default()
    }
}
