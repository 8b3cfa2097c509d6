//! What alarms refuse. The [`Model`](crate::Model) is compared with the store elsewhere.

use consensusctl_core::NodeId;

use super::{Store, delete, get, put};
use crate::*;

fn alarm(store: &mut Store, op: impl Fn(Alarm) -> AlarmOp, kind: AlarmKind, member: u64) -> Vec<Alarm> {
    let reply = store.execute(&Op::Alarm(op(Alarm { kind, member: NodeId(member) })));
    let Ok(Response::Alarm(response)) = reply else { panic!("{reply:?}") };
    response.alarms
}

#[test]
fn a_full_store_accepts_only_what_adds_no_data() {
    let mut store = super::store_with(&[("a", "1"), ("b", "2")]);
    assert_eq!(alarm(&mut store, AlarmOp::Raise, AlarmKind::NoSpace, 0).len(), 1);
    let write = TxnRequest { failure: vec![TxnOp::Put(put("a", "2"))], ..TxnRequest::default() };
    let remove = TxnRequest { success: vec![TxnOp::DeleteRange(delete("a", ""))], ..TxnRequest::default() };
    for refused in [Op::Put(put("a", "2")), Op::Txn(write), Op::Lease(LeaseOp::Grant { id: 1, ttl: 9 })] {
        assert_eq!(store.execute(&refused), Err(KvError::NoSpace), "{refused:?}");
    }
    for accepted in [
        Op::Range(get("a")),
        Op::Txn(remove),
        Op::DeleteRange(delete("b", "")),
        Op::Compact(CompactionRequest { revision: 4 }),
    ] {
        assert!(store.execute(&accepted).is_ok(), "{accepted:?}");
    }
    assert_eq!(alarm(&mut store, AlarmOp::Disarm, AlarmKind::NoSpace, 0).len(), 1);
    assert_eq!(alarm(&mut store, AlarmOp::Disarm, AlarmKind::NoSpace, 0), []);
    assert!(store.execute(&Op::Put(put("a", "2"))).is_ok());
}

#[test]
fn an_alarm_of_one_node_refuses_nothing() {
    let mut store = Store::default();
    alarm(&mut store, AlarmOp::Raise, AlarmKind::NoSpace, 1);
    alarm(&mut store, AlarmOp::Raise, AlarmKind::Corrupt, 1);
    assert_eq!((store.refusal(), store.alarms().count()), (None, 2));
    assert!(store.execute(&Op::Put(put("a", "1"))).is_ok());
    let unknown = Alarm { kind: AlarmKind::NoSpace, member: NodeId(9) };
    assert_eq!(store.execute(&Op::Alarm(AlarmOp::Raise(unknown))), Err(KvError::MemberNotFound));
}

#[test]
fn no_write_takes_the_store_above_its_quota() {
    let put = |ignore_value: bool| {
        let value = vec![7; if ignore_value { 0 } else { 3000 }].into();
        PutRequest { key: "k".into(), value, ignore_value, ..PutRequest::default() }
    };
    let nested = TxnOp::Txn(TxnRequest { success: vec![TxnOp::Put(put(false))], ..TxnRequest::default() });
    let txn = TxnRequest { success: vec![nested], ..TxnRequest::default() };
    for op in [Op::Put(put(false)), Op::Put(put(true)), Op::Txn(txn)] {
        let mut store = Store::default();
        store.maintain(NodeId(1), &Maintenance::Quota(12_000)).unwrap();
        store.execute(&Op::Put(put(false))).unwrap();
        let replies = [(); 3].map(|()| store.execute(&op).map(drop));
        assert_eq!(replies, [Ok(()), Ok(()), Err(KvError::NoSpace)]);
        assert_eq!((store.memory(), store.refusal()), (1 + 3 * (3072 + 256), Some(KvError::NoSpace)));
    }
}
