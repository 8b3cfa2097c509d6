//! [`StateMachine`]: what the user writes, and its versions with their types erased.
//!
//! The rest of the crate sees only [`AnyMachine`], so a node's code is compiled once, and not for each state machine.

use std::any::Any;
use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::encoding::{Checks, decode, decode_call, encode, encode_reply};

/// The size limit of an encoded command or query, in bytes.
pub const MAX_COMMAND_BYTES: usize = 1 << 20;

/// The size limit of an encoded reply, in bytes.
///
/// Once the commands of one batch have caused 32 MiB of replies, the limit for the batch's other replies is 16 KiB.
pub const MAX_REPLY_BYTES: usize = 1 << 20;

/// A deterministic state machine. [`Default`] is the state before the first command.
///
/// Every node applies the same commands in the same order, and must reach the same state with the same replies. So the
/// result of a command must not depend on a clock, on random numbers, or on the order in which a `HashMap` is iterated.
///
/// A node that restarts continues from the serialized state, so a field that serde skips must not affect any result.
/// Nodes check that the state reads back as it was written: when they start, and as the state changes.
///
/// Values are encoded as `MessagePack`, with the names of fields and variants. A command or a query may nest 32 levels
/// deep, and a state or a reply 256 levels. So the depth of the state must not grow with the number of commands.
pub trait StateMachine: Serialize + DeserializeOwned + Clone + Default + Send + Sync + 'static {
    /// The version of this state machine, counted from 1. A later version needs a [`migration`](Self::migration).
    ///
    /// Once a cluster has run a version, its types and its behaviour must never change: nodes execute old commands again
    /// when they restart or join.
    const VERSION: u32 = 1;

    /// A request that may change the state.
    type Command: Serialize + DeserializeOwned + Sync;
    /// A request that only reads.
    type Query: Serialize + DeserializeOwned + Sync;
    /// The result of a command or a query.
    type Reply: Serialize + DeserializeOwned;

    /// Applies a command. This method must not panic: every node would stop, and again after each restart.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;

    /// Answers a query from the current state. A panic fails only this call, with
    /// [`CallError::QueryPanicked`](crate::CallError::QueryPanicked), unless the program is built to abort on panics.
    fn query(&self, query: Self::Query) -> Self::Reply;

    /// How the previous version's state becomes a state of this version; `None` for version 1.
    ///
    /// A program with this version runs the previous version until [`Cluster::upgrade`](crate::Cluster::upgrade). In the
    /// meantime, calls and replies are converted by their names. A call that the previous version cannot decode
    /// completely fails with [`CallError::Unsupported`](crate::CallError::Unsupported), and a reply that the caller
    /// cannot decode completely with [`CallError::UnusableReply`](crate::CallError::UnusableReply).
    fn migration() -> Option<Migration<Self>> {
        None
    }
}

/// The step from the previous version of a state machine to the version `M`.
pub struct Migration<M> {
    earlier: fn() -> Result<Vec<Version>, String>,
    migrate: Migrate,
    target: PhantomData<fn() -> M>,
}

impl<M: StateMachine> Migration<M> {
    /// A migration by the function `migrate`, which must be deterministic, and must not panic. All nodes run it at the
    /// same slot.
    pub fn new<Previous: StateMachine>(migrate: fn(Previous) -> M) -> Self {
        const {
            assert!(
                Previous::VERSION + 1 == M::VERSION,
                "`VERSION` must be one above the previous version's"
            );
        };
        let migrate = move |previous: Box<dyn AnyMachine>| -> Box<dyn AnyMachine> {
            let previous: Box<dyn Any> = previous;
            Box::new(migrate(*previous.downcast().expect("versions are migrated in order")))
        };
        Self { earlier: versions_of::<Previous>, migrate: Box::new(migrate), target: PhantomData }
    }
}

impl<M> fmt::Debug for Migration<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Migration").finish_non_exhaustive()
    }
}

type Migrate = Box<dyn Fn(Box<dyn AnyMachine>) -> Box<dyn AnyMachine> + Send + Sync>;
type DecodeState = fn(&[u8]) -> Result<Box<dyn AnyMachine>, String>;

/// One version of a state machine.
pub(crate) struct Version {
    pub(crate) empty: fn() -> Box<dyn AnyMachine>,
    pub(crate) decode: DecodeState,
    /// Converts a state of the previous version; `None` for version 1.
    pub(crate) migrate: Option<Migrate>,
}

/// All versions up to `M`, beginning with version 1. Fails if a migration is missing, or an empty state does not read back.
pub(crate) fn versions_of<M: StateMachine>() -> Result<Vec<Version>, String> {
    let (mut versions, migrate) = match M::migration() {
        Some(Migration { earlier, migrate, .. }) => (earlier()?, Some(migrate)),
        None if M::VERSION == 1 => (Vec::new(), None),
        None => return Err(format!("version {} of the state machine has no `migration`", M::VERSION)),
    };
    if let Err(why) = M::default().encode_state() {
        return Err(format!("in version {} of the state machine, {why}", M::VERSION));
    }
    versions.push(Version {
        empty: || Box::new(M::default()),
        decode: |bytes| Ok(Box::new(decode::<M>(bytes)?)),
        migrate,
    });
    Ok(versions)
}

/// Why a state machine gives no encoded reply.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NoReply {
    /// The call cannot be decoded, so nothing was done.
    UnknownCall,
    /// The call was carried out, but its reply does not read back.
    UnencodableReply,
}

/// A [`StateMachine`] whose calls and replies are bytes.
pub(crate) trait AnyMachine: Any + Send + Sync {
    fn apply_encoded(&mut self, command: &[u8], checks: Checks) -> Result<Bytes, NoReply>;
    fn query_encoded(&self, query: &[u8], checks: Checks) -> Result<Bytes, NoReply>;
    /// Fails if the state does not read back, or if nodes could not compare it by its bytes.
    fn encode_state(&self) -> Result<Bytes, String>;
    fn duplicate(&self) -> Box<dyn AnyMachine>;
}

impl<M: StateMachine> AnyMachine for M {
    fn apply_encoded(&mut self, command: &[u8], checks: Checks) -> Result<Bytes, NoReply> {
        let reply = self.apply(decode_call(command, checks).map_err(|_| NoReply::UnknownCall)?);
        encode_reply(&reply, checks).map_err(|_| NoReply::UnencodableReply)
    }

    fn query_encoded(&self, query: &[u8], checks: Checks) -> Result<Bytes, NoReply> {
        let reply = self.query(decode_call(query, checks).map_err(|_| NoReply::UnknownCall)?);
        encode_reply(&reply, checks).map_err(|_| NoReply::UnencodableReply)
    }

    fn encode_state(&self) -> Result<Bytes, String> {
        match encode(self) {
            Ok(state) if state.is_canonical => Ok(state.bytes),
            Ok(_) => {
                let remedy = "use `BTreeMap` or `BTreeSet` for a hash collection that is not serialized as one, as with \
                              `#[serde(into)]`";
                Err(format!("equal states are serialized in different orders: {remedy}"))
            }
            Err(why) => Err(format!("the state does not read back as it was written: {why}")),
        }
    }

    fn duplicate(&self) -> Box<dyn AnyMachine> {
        Box::new(self.clone())
    }
}
