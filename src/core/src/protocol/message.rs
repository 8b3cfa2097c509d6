//! Messages between replicas, as the shared code sees them.

use std::fmt::Debug;

use crate::types::Digest;

/// A protocol's message.
pub trait Message: Clone + Debug + Send + 'static {
    /// All names that [`kind`](Self::kind) can return.
    const KINDS: &'static [&'static str];

    /// The message's name in the paper, such as `AppendEntries`. Used for faults, traces and counters.
    fn kind(&self) -> &'static str;

    /// The approximate size of the message on the network, in bytes. Used to limit a link's queue. The default does not
    /// count what the message points to, so messages that carry commands or pieces of snapshots need their own.
    fn size(&self) -> usize {
        size_of::<Self>()
    }

    /// What the message says, in a few numbers. Traces show them, and the web UI follows a command by them.
    fn outline(&self) -> Outline {
        Outline::default()
    }
}

/// What a message says, in a few numbers: cheap enough to note down for every message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outline {
    /// The epoch that it belongs to, if any.
    pub epoch: Option<u64>,
    /// The positions in the order that it is about.
    pub scope: Scope,
    /// What it says apart from that, such as `granted`; with [`number`](Self::number), what that number means.
    pub what: &'static str,
    /// A number that follows `what`.
    pub number: Option<u64>,
    /// The first bytes of the digest of what it is about, where replicas may contradict themselves.
    pub digest: Option<[u8; 4]>,
}

/// The positions in the order that a message is about.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Scope {
    /// None.
    #[default]
    None,
    /// From the first to the last of these.
    Slots(u64, u64),
    /// Everything up to this one.
    UpTo(u64),
}

impl Outline {
    /// The outline of a message that says only `what`.
    pub const fn new(what: &'static str) -> Self {
        Self { epoch: None, scope: Scope::None, what, number: None, digest: None }
    }

    /// Adds the epoch.
    #[must_use]
    pub const fn of(self, epoch: u64) -> Self {
        Self { epoch: Some(epoch), ..self }
    }

    /// Adds the number that follows the words.
    #[must_use]
    pub const fn number(self, number: u64) -> Self {
        Self { number: Some(number), ..self }
    }

    /// Adds the positions.
    #[must_use]
    pub const fn about(self, scope: Scope) -> Self {
        Self { scope, ..self }
    }

    /// Adds a digest.
    #[must_use]
    pub const fn with(self, digest: &Digest) -> Self {
        let [a, b, c, d, ..] = digest.0;
        Self { digest: Some([a, b, c, d]), ..self }
    }

    /// The first and the last position that it is about.
    pub const fn slots(&self) -> Option<(u64, u64)> {
        match self.scope {
            Scope::None => None,
            Scope::Slots(first, last) => Some((first, last)),
            Scope::UpTo(last) => Some((0, last)),
        }
    }
}

/// Why a message from a peer was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{kind} refused: {why}")]
pub struct Refused {
    /// The message's kind.
    pub kind: &'static str,
    /// What is wrong with it.
    pub why: &'static str,
}
