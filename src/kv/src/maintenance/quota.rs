//! [`Quota`]: how much memory the store may need. The quota is a part of the replicated state. Every write is checked
//! against the quota at execution, so no burst of writes can overshoot.

use std::collections::BTreeMap;

use consensusctl_core::{Decode, Encode, NodeId};

use crate::mvcc::Mvcc;
use crate::mvcc::history::Size;
use crate::{Op, PutRequest, TxnOp, TxnRequest};

/// The quota, and the members' votes on it. All sizes are in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Quota {
    /// The store's current quota in bytes, or `None` until enough members have voted for one.
    ///
    /// The quota stays in effect even if the members that voted for it leave the cluster.
    pub(crate) bytes: Option<u64>,
    /// The most recent quota, in bytes, that is known to lie within the range of the honest members' votes.
    ///
    /// This is known once enough members have voted for at most that size, and enough have voted for at least that
    /// size.
    pub(crate) agreed: Option<u64>,
    pub(crate) votes: BTreeMap<NodeId, u64>,
}

impl Quota {
    /// Recomputes the quota after the votes have changed. The quota becomes the `needed`-th lowest vote.
    ///
    /// So fewer than `needed` members can neither lower the quota, nor keep the other members from raising it.
    pub(crate) fn count(&mut self, needed: usize) {
        let mut votes: Vec<u64> = self.votes.values().copied().collect();
        votes.sort_unstable();
        self.bytes = votes.get(needed.saturating_sub(1)).copied().or(self.bytes);
        if votes.iter().filter(|vote| Some(**vote) >= self.bytes).count() >= needed {
            self.agreed = self.bytes;
        }
    }
}

/// Whether an operation has puts that could make the store larger than the quota.
pub(crate) fn exceeds(op: &Op, mvcc: &Mvcc, quota: u64) -> bool {
    let cost = match op {
        Op::Put(put) => cost_of_put(put, mvcc),
        Op::Txn(txn) => cost_of_txn(txn, mvcc),
        _ => 0,
    };
    cost > 0 && mvcc.tree.size().memory() + cost > quota
}

fn cost_of_put(put: &PutRequest, mvcc: &Mvcc) -> u64 {
    let kept = put.ignore_value.then(|| mvcc.get(&put.key, mvcc.revision)).flatten();
    put.key.len() as u64 + Size::of_value(kept.map_or(put.value.len(), |kv| kv.value.len())).memory()
}

/// The most memory that a transaction's puts can add to the store, whichever branch is taken, in bytes.
fn cost_of_txn(txn: &TxnRequest, mvcc: &Mvcc) -> u64 {
    let cost = |op: &TxnOp| match op {
        TxnOp::Put(put) => cost_of_put(put, mvcc),
        TxnOp::Txn(nested) => cost_of_txn(nested, mvcc),
        TxnOp::Range(_) | TxnOp::DeleteRange(_) => 0,
    };
    txn.success.iter().map(cost).sum::<u64>().max(txn.failure.iter().map(cost).sum())
}
