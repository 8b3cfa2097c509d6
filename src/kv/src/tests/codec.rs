//! The encodings of commands and replies.

use bytes::Bytes;
use consensusctl_core::{
    Committed, Decode, Encode, Epoch, Index, MemberSpec, MembershipChange, NodeId, Proposal, RequestId,
    WallTime,
};
use proptest::prelude::*;

use super::{Store, apply_committed, generate, put};
use crate::*;

fn command() -> impl Strategy<Value = Command> {
    let tag = (any::<u64>(), any::<u64>()).prop_map(|(session, sequence)| SessionTag { session, sequence });
    (proptest::option::of(tag), generate::op()).prop_map(|(session, op)| Command { session, op })
}

proptest! {
    #[test]
    fn commands_survive_encoding_and_decoding(command in command()) {
        prop_assert_eq!(Command::from_bytes(command.to_bytes()), Ok(command));
    }

    #[test]
    fn replies_survive_encoding_and_decoding(ops in generate::ops(20)) {
        let mut store = Store::default();
        for op in &ops {
            let reply = store.execute(op);
            prop_assert_eq!(Reply::from_bytes(reply.to_bytes()), Ok(reply));
        }
    }

    #[test]
    fn damaged_commands_are_executed_or_refused_and_never_panic(
        command in command(),
        changes in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        cut in any::<prop::sample::Index>(),
    ) {
        let mut bytes = command.to_bytes().to_vec();
        for (at, byte) in changes {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        let cut = cut.index(bytes.len() + 1);
        for bytes in [bytes[..cut].to_vec(), bytes] {
            Reply::from_bytes(bytes.clone().into()).ok();
            if let Ok(command) = Command::from_bytes(bytes.clone().into()) {
                prop_assert_eq!(&command.to_bytes()[..], &bytes[..], "a command has only one encoding");
            }
            let mut store = Store::default();
            let replies = apply_committed(&mut store, &slot(bytes.into()));
            prop_assert_eq!(replies.len(), 1);
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..100)) {
        Reply::from_bytes(bytes.clone().into()).ok();
        prop_assert_eq!(apply_committed(&mut Store::default(), &slot(bytes.into())).len(), 1);
    }
}

#[test]
fn protocols_recognise_a_membership_change_and_nothing_else() {
    let members = [(NodeId(4), MemberSpec::new("localhost:4000".to_owned(), true))].into();
    let change = MembershipChange::new(Index(7), members);
    let command = |op| Command { session: None, op }.to_bytes();
    assert_eq!(
        MembershipChange::in_command(&Payload::MembershipChange(change.clone()).to_bytes()),
        Some(change)
    );
    assert_eq!(MembershipChange::in_command(&command(Op::Put(put("a", "1")))), None);
}

fn slot(command: Bytes) -> Committed {
    let id = RequestId { origin: NodeId(1), incarnation: 1, counter: 1 };
    let proposal = Proposal { id, time: WallTime::default(), command };
    Committed::new(consensusctl_core::Index(1), Epoch(1), vec![proposal])
}

fn nested(depth: usize) -> TxnRequest {
    let innermost = TxnRequest { success: vec![TxnOp::Put(put("k", "v"))], ..TxnRequest::default() };
    (1..depth)
        .fold(innermost, |inner, _| TxnRequest { success: vec![TxnOp::Txn(inner)], ..TxnRequest::default() })
}

#[test]
fn transactions_nest_only_up_to_the_limit() {
    let op = Op::Txn(nested(MAX_TXN_DEPTH));
    assert_eq!(Op::from_bytes(op.to_bytes()).as_ref(), Ok(&op));
    assert_eq!(validate(&op, &Limits { max_txn_ops: 1000 }), Ok(()));
    let reply = Store::default().execute(&op);
    assert_eq!(Reply::from_bytes(reply.to_bytes()), Ok(reply));

    let deeper = Op::Txn(nested(MAX_TXN_DEPTH + 1));
    Op::from_bytes(deeper.to_bytes()).unwrap_err();
    let around =
        |inner, _| TxnResponse { responses: vec![TxnOpResponse::Txn(inner)], ..TxnResponse::default() };
    TxnResponse::from_bytes((0..MAX_TXN_DEPTH).fold(TxnResponse::default(), around).to_bytes()).unwrap_err();
    assert_eq!(validate(&deeper, &Limits { max_txn_ops: 1000 }), Err(KvError::TooManyOps));
}
