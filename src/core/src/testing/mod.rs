//! Minimal protocols for tests of the shared code. [`Toy`] sends nothing by itself and decides nothing.

#![expect(missing_docs, reason = "only for the tests of other crates")]

mod single_node;
mod wire;

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
pub use single_node::{NoOptions, SingleNode};

use crate::{
    Answers, Checked, Configuration, Decode, Encode, Input, InvalidOption, Message, NodeId, Outline, Output,
    Protocol, RecoverError, Recovered, Refused, Role, Setup, Status, Time,
};

/// The first 16 hexadecimal digits of the SHA-256 of the samples' encodings, for tests that pin a format. Also checks that
/// each encoding can be decoded.
pub fn encoding_digest<T: Encode + Decode>(samples: &[T]) -> String {
    let mut all = aws_lc_rs::digest::Context::new(&aws_lc_rs::digest::SHA256);
    for bytes in samples.iter().map(Encode::to_bytes) {
        assert_eq!(T::from_bytes(bytes.clone()).map(|decoded| decoded.to_bytes()), Ok(bytes.clone()));
        all.update(&bytes);
    }
    hex::encode(&all.finish().as_ref()[..8])
}

/// The members of a cluster that has none.
fn no_members() -> &'static Arc<Configuration> {
    static NOBODY: LazyLock<Arc<Configuration>> = LazyLock::new(Arc::default);
    &NOBODY
}

/// A protocol without state.
#[derive(Debug)]
pub struct Toy;

/// The messages between its replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ToyMessage {
    /// A request of the first lane.
    Ask { number: u64, payload: Bytes },
    /// Its response.
    Answer { number: u64 },
    /// A request of the second lane.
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
    const KINDS: &'static [&'static str] = &["Ask", "Answer", "Tell"];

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

/// The record type of a protocol that keeps no records.
#[derive(Clone, Debug, Encode, Decode)]
pub struct NoRecord;

impl Protocol for Toy {
    type Message = ToyMessage;
    type Record = NoRecord;
    type Options = ();
    type Checker = ();

    const NAME: &'static str = "toy";
    const EPOCH: &'static str = "epoch";
    const ANSWERS: Answers = Answers::ByNode;

    fn recover(_setup: Setup<Self>, _recovered: Recovered<NoRecord>) -> Result<Self, RecoverError> {
        Ok(Self)
    }

    fn check_options((): &Self::Options) -> Result<(), InvalidOption> {
        Ok(())
    }

    fn checker(&self) -> Self::Checker {}

    fn check((): &(), _from: NodeId, message: ToyMessage) -> Result<Checked<ToyMessage>, Refused> {
        if message.number() == FORBIDDEN {
            return Err(Refused { kind: message.kind(), why: "that number is forbidden" });
        }
        Ok(Checked::vouch(message))
    }

    fn handle(&mut self, _now: Time, _input: Input<ToyMessage>, _out: &mut Output<Self>) {}

    fn deadline(&self) -> Option<Time> {
        None
    }

    fn configuration(&self) -> &Arc<Configuration> {
        no_members()
    }

    fn status(&self) -> Status {
        Status {
            role: Role::Follower,
            epoch: 0,
            leader: None,
            last: 0,
            committed: 0,
            applied: 0,
            snapshot: 0,
            details: [].into(),
            peers: Vec::new(),
            why: Vec::new(),
            convicted: Vec::new(),
            suspicions: Vec::new(),
            needs_key: false,
            lost: None,
            receiving: None,
        }
    }
}
