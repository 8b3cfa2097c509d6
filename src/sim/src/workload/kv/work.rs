//! How many keys a request reads or writes, which decides how long it takes.

use bytes::Bytes;
use consensusctl_core::{Decode as _, Proposal};
use consensusctl_kv::{
    Op, Payload, RangeRequest, RangeResponse, Reply, Response, Store, TxnOp, TxnOpResponse, TxnRequest,
    TxnResponse,
};

pub(super) fn of_command(proposal: &Proposal, store: &Store) -> u64 {
    match Payload::from_bytes(proposal.command.clone()) {
        Ok(Payload::Client(_, command)) => keys(&command.op, store),
        Ok(Payload::Maintenance(_) | Payload::MembershipChange(_)) => 1,
        Err(_) => 0,
    }
}

pub(super) fn of_read(reply: &Reply) -> u64 {
    match reply {
        Ok(Response::Range(range)) => keys_scanned(range),
        Ok(Response::Txn(txn)) => keys_read(txn),
        _ => 0,
    }
}

/// How many keys an operation reads or writes, at most.
fn keys(op: &Op, store: &Store) -> u64 {
    match op {
        Op::Range(range) => keys_between(&range.key, &range.range_end, store),
        Op::DeleteRange(delete) => keys_between(&delete.key, &delete.range_end, store),
        Op::Txn(txn) => keys_of(txn, store),
        Op::Put(_)
        | Op::Compact(_)
        | Op::ContinueCompaction
        | Op::OpenSession
        | Op::Lease(_)
        | Op::Alarm(_)
        | Op::Auth(_)
        | Op::Configure(_)
        | Op::PinSnapshot => 1,
    }
}

fn keys_of(txn: &TxnRequest, store: &Store) -> u64 {
    let compared = txn.compare.iter().map(|compare| keys_between(&compare.key, &compare.range_end, store));
    let of_branch = |branch: &[TxnOp]| -> u64 {
        let of_each = branch.iter().map(|op| match op {
            TxnOp::Range(range) => keys_between(&range.key, &range.range_end, store),
            TxnOp::DeleteRange(delete) => keys_between(&delete.key, &delete.range_end, store),
            TxnOp::Put(_) => 1,
            TxnOp::Txn(nested) => keys_of(nested, store),
        });
        of_each.sum()
    };
    compared.sum::<u64>() + of_branch(&txn.success).max(of_branch(&txn.failure))
}

fn keys_between(key: &Bytes, range_end: &Bytes, store: &Store) -> u64 {
    if range_end.is_empty() {
        return 1;
    }
    let key = key.clone();
    let range_end = range_end.clone();
    let count = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
    store.range(&count).map_or(0, |range| range.count as u64)
}

fn keys_read(txn: &TxnResponse) -> u64 {
    let of_each = txn.responses.iter().map(|response| match response {
        TxnOpResponse::Range(range) => keys_scanned(range),
        TxnOpResponse::Txn(nested) => keys_read(nested),
        TxnOpResponse::Put(_) | TxnOpResponse::DeleteRange(_) => 1,
    });
    of_each.sum()
}

/// A response without keys is taken for a count, which the index answers without a scan.
const fn keys_scanned(range: &RangeResponse) -> u64 {
    if range.kvs.is_empty() { 1 } else { range.count as u64 }
}

#[cfg(test)]
mod tests {
    use consensusctl_kv::{KeyRange, PutRequest};

    use super::*;

    #[test]
    fn a_count_is_cheap_enough_for_the_apply_thread_but_a_listing_is_not() {
        let mut store = Store::default();
        for key in ["a", "b", "c"] {
            store.execute(&Op::Put(PutRequest { key: key.into(), ..PutRequest::default() })).unwrap();
        }
        let KeyRange { key, range_end } = KeyRange::ALL;
        let listing = RangeRequest { key, range_end, ..RangeRequest::default() };
        let count = RangeRequest { count_only: true, ..listing.clone() };
        assert_eq!(of_read(&store.peek(&Op::Range(listing))), 3);
        assert_eq!(of_read(&store.peek(&Op::Range(count))), 1);
    }
}
