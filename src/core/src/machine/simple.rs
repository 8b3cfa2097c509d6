//! [`SimpleStateMachine`]: a state machine whose snapshots are its encoding.
//!
//! ```text
//! command    u8 0 | the command
//! reply      u8 1 | the reply, or u8 0 for an unknown command
//! piece 0    u64 index | list of the digests of all other pieces; its hash is the digest of the state
//! piece n    the next bytes of: client table | state machine
//! ```

use std::fmt::Debug;
use std::iter;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::hasher::Domain;
use super::summary::OperationSummary;
use super::{
    Context, Hasher, PIECE_BYTES, Restore, RestoreError, Snapshot, State, StateMachine, UnknownCommand,
};
use crate::{Decode, DecodeError, Digest, Encode, Index, MembershipChange, Proposal, Reader};

const COMMAND_TAG: u8 = 0;

/// A deterministic state machine that is small enough to be encoded for every snapshot and every checkpoint. Each
/// simple state machine is also a [`StateMachine`]. [`Default`] is the state before the first command. A snapshot
/// cannot be restored if the state breaks the limits of [`Decode`], for example as a long linked list.
///
/// Callers get a `Result`. Under BFT, its error answers an [`UnknownCommand`]. Under crash faults, such a command
/// [stops the node](StateMachine::check_command).
///
/// ```
/// use consensusctl_core::{Decode, Encode, SimpleStateMachine};
///
/// #[derive(Clone, Debug, Default, Encode, Decode)]
/// struct Counter(u64);
///
/// impl SimpleStateMachine for Counter {
///     type Command = u64;
///     type Query = ();
///     type Reply = u64;
///
///     fn apply(&mut self, amount: u64) -> u64 {
///         self.0 = self.0.saturating_add(amount);
///         self.0
///     }
///
///     fn query(&self, (): &()) -> u64 {
///         self.0
///     }
/// }
/// ```
pub trait SimpleStateMachine: Encode + Decode + Clone + Debug + Default + Send + Sync + 'static {
    /// A request that may change the state.
    type Command: Encode + Decode + Debug + Sync;
    /// A request that only reads.
    type Query: Debug + Send + 'static;
    /// The result of a command or a query. The default value is the reply to a membership change, and to a barrier (an
    /// empty command that is proposed for the sake of reads).
    type Reply: Encode + Decode + Clone + Debug + Default + Send + 'static;

    /// Applies a command. This method must not panic: every replica would panic, and again after each restart.
    fn apply(&mut self, command: Self::Command) -> Self::Reply;

    /// Answers a query from the current state.
    fn query(&self, query: &Self::Query) -> Self::Reply;
}

/// Decodes a command of the state machine `S`.
///
/// Returns `None` for the commands that `S` does not execute: empty commands (barriers) and membership changes.
fn decode_command<S: SimpleStateMachine>(bytes: &Bytes) -> Result<Option<S::Command>, UnknownCommand> {
    match bytes.first().copied() {
        None | Some(MembershipChange::COMMAND) => Ok(None),
        Some(COMMAND_TAG) => S::Command::from_bytes(bytes.slice(1..)).map(Some).map_err(|_| UnknownCommand),
        Some(_) => Err(UnknownCommand),
    }
}

impl<R: Encode> Encode for Result<R, UnknownCommand> {
    fn encode(&self, buf: &mut BytesMut) {
        self.is_ok().encode(buf);
        if let Ok(reply) = self {
            reply.encode(buf);
        }
    }
}

impl<R: Decode> Decode for Result<R, UnknownCommand> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Option::decode(reader)?.ok_or(UnknownCommand))
    }
}

impl<S: SimpleStateMachine> StateMachine for S {
    type Command = S::Command;
    type Query = S::Query;
    type Reply = Result<S::Reply, UnknownCommand>;
    type Restore = SimpleRestore<S>;

    const SNAPSHOT_FORMAT: u32 = 2;

    fn encode_command(command: &S::Command) -> Bytes {
        [&[COMMAND_TAG], &command.to_bytes()[..]].concat().into()
    }

    fn check_command(bytes: &Bytes) -> Result<(), UnknownCommand> {
        decode_command::<S>(bytes).map(drop)
    }

    fn apply(&mut self, proposal: &Proposal, _: &mut Context<'_>) -> Self::Reply {
        let command = decode_command::<S>(&proposal.command)?;
        Ok(command.map_or_default(|command| SimpleStateMachine::apply(self, command)))
    }

    fn query(&self, query: &S::Query) -> Self::Reply {
        Ok(SimpleStateMachine::query(self, query))
    }

    fn digest(state: &mut State<Self>) -> Digest {
        state.snapshot().digest()
    }

    /// Ignores the requested size of pieces. Their size is fixed, because the digest covers the division into pieces.
    fn snapshot(state: &mut State<Self>, _piece_bytes: usize) -> Arc<dyn Snapshot> {
        let mut buf = BytesMut::new();
        state.clients.encode(&mut buf);
        state.machine.encode(&mut buf);
        let all = buf.freeze();
        let content = all.chunks(PIECE_BYTES).map(|piece| all.slice_ref(piece));
        let digests: Vec<_> = content.clone().map(|piece| hash(Domain::Piece, &piece)).collect();
        let pieces = iter::once((state.applied, digests).to_bytes()).chain(content).collect();
        Arc::new(SimpleSnapshot { index: state.applied, pieces })
    }

    fn restore(empty: State<Self>, index: Index, digest: Digest) -> SimpleRestore<S> {
        SimpleRestore { empty, index, digest, missing: None, content: BytesMut::new() }
    }

    fn describe_command(bytes: Bytes) -> Option<OperationSummary> {
        decode_command::<S>(&bytes).ok()?.map(|command| OperationSummary::new(format!("{command:?}")))
    }
}

fn hash(domain: Domain, piece: &[u8]) -> Digest {
    Hasher::new(domain).bytes(piece).finish()
}

#[derive(Debug)]
struct SimpleSnapshot {
    index: Index,
    pieces: Vec<Bytes>,
}

impl Snapshot for SimpleSnapshot {
    fn index(&self) -> Index {
        self.index
    }

    fn digest(&self) -> Digest {
        hash(Domain::Manifest, &self.pieces[0])
    }

    fn pieces(&self) -> u32 {
        self.pieces.len() as u32
    }

    fn piece(&self, number: u32) -> Option<Bytes> {
        self.pieces.get(number as usize).cloned()
    }
}

/// Restores a [`SimpleStateMachine`].
#[derive(Debug)]
pub struct SimpleRestore<S> {
    empty: State<S>,
    index: Index,
    digest: Digest,
    /// The digests of the snapshot pieces that have yet to arrive, in reverse order.
    ///
    /// `None` until the manifest, which lists the digests, has arrived.
    missing: Option<Vec<Digest>>,
    content: BytesMut,
}

impl<S: SimpleStateMachine> Restore<S> for SimpleRestore<S> {
    type Piece = (u32, Bytes);

    fn decode(_: &State<S>, number: u32, piece: Bytes) -> Self::Piece {
        (number, piece)
    }

    fn add_decoded(&mut self, (piece, bytes): Self::Piece) -> Result<(), RestoreError> {
        if piece == 0 {
            let found = hash(Domain::Manifest, &bytes);
            let (found_index, mut digests) = <(Index, Vec<Digest>)>::from_bytes(bytes)
                .map_err(|error| RestoreError::Malformed { piece, error })?;
            let expected = self.digest;
            let expected_index = self.index;
            if (found, found_index) != (expected, expected_index) {
                return Err(RestoreError::WrongManifest { found, found_index, expected, expected_index });
            }
            digests.reverse();
            self.missing.get_or_insert(digests);
            return Ok(());
        }
        let missing = self.missing.as_mut().ok_or(RestoreError::NoManifest { piece })?;
        if missing.is_empty() {
            return Err(RestoreError::AlreadyComplete { piece });
        }
        missing
            .pop_if(|next| *next == hash(Domain::Piece, &bytes))
            .ok_or(RestoreError::WrongPiece { piece })?;
        self.content.extend_from_slice(&bytes);
        Ok(())
    }

    fn finish(self) -> Result<State<S>, RestoreError> {
        let parts = self.missing.ok_or(RestoreError::NoManifest { piece: 1 })?.len();
        if parts > 0 {
            return Err(RestoreError::Incomplete { parts });
        }
        let mut reader = Reader::new(self.content.freeze());
        let mut clients = self.empty.clients;
        let machine = clients.decode_from(&mut reader).and_then(|()| S::decode(&mut reader));
        let machine = machine.and_then(|machine| reader.finish().map(|()| machine));
        let machine = machine.map_err(|error| RestoreError::Malformed { piece: 1, error })?;
        Ok(State { applied: self.index, clients, machine })
    }

    fn empty(&self) -> &State<S> {
        &self.empty
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Configuration, FaultModel, NodeId, RequestId};

    #[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
    struct Register(Bytes);

    impl SimpleStateMachine for Register {
        type Command = Bytes;
        type Query = ();
        type Reply = Bytes;

        fn apply(&mut self, value: Bytes) -> Bytes {
            std::mem::replace(&mut self.0, value)
        }

        fn query(&self, (): &()) -> Bytes {
            self.0.clone()
        }
    }

    fn empty(fault_model: FaultModel) -> State<Register> {
        State::new(Register::default(), &Configuration::default(), fault_model)
    }

    #[test]
    fn a_state_is_restored_with_its_client_table_and_only_from_its_own_pieces() {
        for fault_model in [FaultModel::Crash, FaultModel::Byzantine] {
            let mut state = State { applied: Index(7), ..empty(fault_model) };
            state.machine = Register((0..2 * PIECE_BYTES).map(|at| (at % 251) as u8).collect());
            let ids = [(1, 1), (1, 2), (2, 5)].map(|(origin, incarnation)| RequestId {
                origin: NodeId(origin),
                incarnation,
                counter: 3,
            });
            for id in ids {
                state.clients.record(id, || Some(Bytes::from_static(b"reply")));
            }
            let snapshot = state.snapshot();
            assert_eq!(snapshot.pieces(), 4);
            let mut restore = Register::restore(empty(fault_model), Index(7), snapshot.digest());
            for number in 0..4 {
                let piece = snapshot.piece(number).unwrap();
                let mut damaged = piece.to_vec();
                *damaged.last_mut().unwrap() ^= 1;
                restore.add(number, damaged.into()).unwrap_err();
                restore.add(number, piece).unwrap();
            }
            assert!(restore.add(4, snapshot.piece(3).unwrap()).is_err(), "no peer can send pieces forever");
            let mut restored = restore.finish().unwrap();
            assert_eq!((restored.digest(), &restored.machine), (snapshot.digest(), &state.machine));
            assert_eq!(
                ids.map(|id| restored.clients.request_status(id)),
                ids.map(|id| state.clients.request_status(id))
            );
        }
    }

    #[test]
    fn no_command_is_taken_for_a_membership_change_and_other_bytes_change_nothing() {
        let value = Bytes::from(vec![0; MembershipChange::COMMAND.into()]);
        assert_eq!(value.to_bytes()[0], MembershipChange::COMMAND);
        assert_ne!(Register::encode_command(&value)[0], MembershipChange::COMMAND);
        let mut state = empty(FaultModel::Crash);
        for (bytes, is_known) in
            [(&b""[..], true), (b"\0", false), (b"\x0b\x01\0\0\0x", true), (b"\x01x", false)]
        {
            let id = RequestId { origin: NodeId(1), incarnation: 1, counter: 1 };
            let proposal = Proposal { id, time: crate::WallTime(0), command: bytes.into() };
            let mut context = Context::new(&mut state.clients);
            let reply = StateMachine::apply(&mut state.machine, &proposal, &mut context);
            assert_eq!(reply, is_known.then(Bytes::new).ok_or(UnknownCommand));
            assert_eq!(state.machine, Register::default());
        }
    }
}
