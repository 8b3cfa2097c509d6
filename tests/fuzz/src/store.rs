//! The store's commands. Under BFT, a faulty replica can have any bytes executed.

use bytes::Bytes;
use consensusctl_core::machine::{Restore as _, Snapshot};
use consensusctl_core::simulation::Rng;
use consensusctl_core::{
    Committed, Configuration, Decode as _, Encode as _, Epoch, FaultModel, NodeId, Proposal, RequestId,
    State, StateMachine as _, WallTime,
};
use consensusctl_engine::{ApplyResult, apply_slot};
use consensusctl_kv::{
    AuthOp, Command, Credential, Generator, KvError, Maintenance, Model, Op, Payload, ROOT, Reply, Response,
    SessionTag, Store,
};

use crate::{join, split};

fn members() -> Configuration {
    Configuration::without_addresses([NodeId(1)])
}

pub(crate) fn empty() -> State<Store> {
    State::new(Store::new(), &members(), FaultModel::Crash)
}

/// Fuzzes the store. Each part of the input is a command. The store answers as the model does, and its state survives a
/// snapshot.
pub(crate) fn commands(input: &[u8]) -> bool {
    let (mut state, replies) = execute(input);
    let snapshot = state.snapshot();
    let mut restore = Store::restore(empty(), snapshot.index(), snapshot.digest());
    (0..).zip(pieces(&*snapshot)).for_each(|(number, piece)| restore.add(number, piece).unwrap());
    assert_eq!(restore.finish().unwrap().digest(), snapshot.digest());
    !replies.contains(&Err(KvError::Malformed))
}

pub(crate) fn pieces(snapshot: &dyn Snapshot) -> impl Iterator<Item = Bytes> {
    (0..snapshot.pieces()).map(|number| snapshot.piece(number).unwrap())
}

/// Returns the state after these commands, and their replies.
pub(crate) fn execute(input: &[u8]) -> (State<Store>, Vec<Reply>) {
    let mut state = empty();
    let mut model = Model::default();
    let mut replies = Vec::new();
    model.reconfigure(&members(), FaultModel::Crash);
    for command in split(input).into_iter().map(Bytes::copy_from_slice) {
        let index = state.applied.next();
        let origin = NodeId(1);
        let id = RequestId { origin, incarnation: 1, counter: index.0 };
        let payload = Payload::from_bytes(command.clone());
        let slot = Committed::new(index, Epoch::ZERO, vec![Proposal { id, time: WallTime(0), command }]);
        let (_, result) = apply_slot(&mut state, &slot, FaultModel::Crash, &mut ()).remove(0);
        let ApplyResult::Now(reply) = result else { panic!("request {index} counts as a duplicate") };
        model.begin_slot(index);
        let expected = payload.as_ref().map_or(Err(KvError::Malformed), |it| model.apply(origin, it, &reply));
        assert_eq!(reply, expected, "{payload:?}");
        replies.push(reply);
    }
    (state, replies)
}

/// The seeds for fuzzing the store. Every second seed enables auth.
pub(crate) fn command_seeds() -> Vec<Vec<u8>> {
    let of = |user: &str, session, op| {
        Payload::Client(Credential::Certificate(user.to_owned()), Command { session, op })
    };
    let encode =
        |payloads: &[Payload]| join(&payloads.iter().map(|it| it.to_bytes().to_vec()).collect::<Vec<_>>());
    let seed = |number| {
        let generator = Generator::default();
        let mut rng = Rng::new(number, 0);
        let enable = [
            AuthOp::AddUser { name: ROOT.to_owned(), password: None },
            AuthOp::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() },
            AuthOp::Enable,
        ];
        let first = enable.into_iter().filter(|_| number % 2 == 1).map(Op::Auth).chain([Op::OpenSession]);
        let mut payloads: Vec<_> = first.map(|op| of(ROOT, None, op)).collect();
        let Some(Ok(Response::OpenSession(opened))) = execute(&encode(&payloads)).1.pop() else {
            panic!("no session")
        };
        for _ in 0..24 {
            let op =
                if rng.chance(250) { Op::Auth(generator.auth_op(&mut rng)) } else { generator.op(&mut rng) };
            if matches!(op, Op::Configure(it) if it.value.is_some_and(|value| !it.setting.range().contains(&value)))
            {
                continue;
            }
            let tag =
                rng.chance(200).then(|| SessionTag { session: opened.session, sequence: rng.between(1, 4) });
            payloads.push(of(if rng.chance(800) { ROOT } else { Generator::USERS[0] }, tag, op));
        }
        payloads.extend([Maintenance::Time(number), Maintenance::Compact(3)].map(Payload::Maintenance));
        encode(&payloads)
    };
    (0..16).map(seed).collect()
}
