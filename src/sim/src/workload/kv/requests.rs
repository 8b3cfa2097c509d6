//! The requests of clients: everything that the store offers, on a few keys, so that clients interfere with each other.

use bytes::Bytes;
use consensusctl_check::Consistency;
use consensusctl_core::simulation::Dice;
use consensusctl_kv::{
    CompactionRequest, Compare, CompareResult, CompareTarget, DeleteRangeRequest, Op, PutRequest,
    RangeRequest, Response, SessionTag, TxnOp, TxnOpResponse, TxnRequest,
};

/// Draws requests.
#[derive(Debug)]
pub(crate) struct Requests {
    client: usize,
    keys: u64,
    /// The maximum size of the padding of values, in bytes.
    padding: u64,
    written: u64,
    /// The last key that it read or wrote, with its revision and value.
    seen: Option<(Bytes, i64, Bytes)>,
    /// The highest revision in any answer so far.
    revision: i64,
}

impl Requests {
    pub(crate) fn new(client: usize, dice: &mut Dice) -> Self {
        let (keys, padding) = (*dice.pick(&[3, 10, 10, 30]), *dice.pick(&[0, 20, 100, 400]));
        Self { client, keys, padding, written: 0, seen: None, revision: 1 }
    }

    /// The next request.
    pub(crate) fn next(&mut self, dice: &mut Dice) -> (Op, Consistency) {
        let linearizable = Consistency::Linearizable;
        match dice.weighted(&[30, 16, 10, 8, 6, 12, 8, 4, 3, 1]) {
            Some(0) => (Op::Put(self.put(dice)), linearizable),
            Some(1) => (Op::Range(self.get(dice)), linearizable),
            Some(2) => (Op::Range(self.get(dice)), Consistency::Serializable),
            Some(3) => (Op::Range(self.range(dice)), linearizable),
            Some(4) => (Op::DeleteRange(self.delete(dice)), linearizable),
            Some(5) => (Op::Txn(self.compare_and_swap(dice)), linearizable),
            Some(6) => (Op::Txn(self.transaction(dice)), linearizable),
            Some(7) => (Op::Txn(self.reading_transaction(dice)), linearizable),
            Some(8) => (Op::Range(self.old_range(dice)), linearizable),
            _ => {
                let revision = self.revision - dice.below(60) as i64;
                (Op::Compact(CompactionRequest { revision: revision.max(1) }), linearizable)
            }
        }
    }

    fn key(&self, dice: &mut Dice) -> Bytes {
        format!("k{:02}", dice.below(self.keys)).into()
    }

    /// A unique value.
    fn value(&mut self, dice: &mut Dice) -> Bytes {
        self.written += 1;
        let mut value = format!("{}-{}", self.client, self.written);
        if self.padding > 0 {
            let padding = dice.below(self.padding) as usize;
            value.push_str(&".".repeat(padding));
        }
        value.into()
    }

    fn put(&mut self, dice: &mut Dice) -> PutRequest {
        let (key, value) = (self.key(dice), self.value(dice));
        PutRequest { key, value, prev_kv: dice.chance(500), ..PutRequest::default() }
    }

    fn get(&self, dice: &mut Dice) -> RangeRequest {
        RangeRequest { key: self.key(dice), ..RangeRequest::default() }
    }

    fn range(&self, dice: &mut Dice) -> RangeRequest {
        let limit = if dice.chance(300) { dice.between(1, 5) as i64 } else { 0 };
        RangeRequest {
            key: self.key(dice),
            range_end: Bytes::from_static(b"z"),
            limit,
            ..RangeRequest::default()
        }
    }

    fn old_range(&self, dice: &mut Dice) -> RangeRequest {
        let revision = (self.revision - dice.below(20) as i64).max(1);
        RangeRequest { revision, ..self.range(dice) }
    }

    fn delete(&self, dice: &mut Dice) -> DeleteRangeRequest {
        let key = self.key(dice);
        let range_end = if dice.chance(150) { Bytes::from_static(b"k\xff") } else { Bytes::new() };
        DeleteRangeRequest { key, range_end, prev_kv: dice.chance(500) }
    }

    /// Writes a key if it has not changed since this client last saw it.
    fn compare_and_swap(&mut self, dice: &mut Dice) -> TxnRequest {
        let (key, revision, value) =
            self.seen.clone().unwrap_or_else(|| (Bytes::from_static(b"k00"), 0, Bytes::new()));
        let by_value = !value.is_empty() && dice.chance(300);
        let target = if by_value { CompareTarget::Value(value) } else { CompareTarget::Mod(revision) };
        let compare =
            Compare { result: CompareResult::Equal, target, key: key.clone(), range_end: Bytes::new() };
        let value = self.value(dice);
        let read = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        TxnRequest {
            compare: vec![compare],
            success: vec![TxnOp::Put(PutRequest { key, value, ..PutRequest::default() })],
            failure: vec![TxnOp::Range(read)],
        }
    }

    /// Several writes in one transaction, with a condition on a range.
    fn transaction(&mut self, dice: &mut Dice) -> TxnRequest {
        let compare = Compare {
            result: *dice.pick(&[CompareResult::Greater, CompareResult::Less, CompareResult::NotEqual]),
            target: CompareTarget::Version(dice.below(6) as i64),
            key: self.key(dice),
            range_end: if dice.chance(300) { Bytes::from_static(b"z") } else { Bytes::new() },
        };
        let (first, second) = (dice.below(self.keys), dice.below(self.keys));
        let mut success = vec![self.put_at(first, dice)];
        if first != second {
            success.push(self.put_at(second, dice));
        }
        success.push(TxnOp::Range(self.get(dice)));
        let failure =
            vec![TxnOp::DeleteRange(DeleteRangeRequest { key: self.key(dice), ..Default::default() })];
        TxnRequest { compare: vec![compare], success, failure }
    }

    fn put_at(&mut self, key: u64, dice: &mut Dice) -> TxnOp {
        let key = format!("k{key:02}").into();
        TxnOp::Put(PutRequest { key, value: self.value(dice), ..PutRequest::default() })
    }

    fn reading_transaction(&self, dice: &mut Dice) -> TxnRequest {
        let ops = vec![TxnOp::Range(self.get(dice)), TxnOp::Range(self.range(dice))];
        TxnRequest { compare: Vec::new(), success: ops, failure: Vec::new() }
    }

    /// Remembers what an answer shows, for later requests.
    pub(crate) fn learn(&mut self, response: &Response) {
        self.revision = self.revision.max(response.revision());
        let kvs = match response {
            Response::Range(range) => &range.kvs,
            Response::Txn(txn) => match txn.responses.first() {
                Some(TxnOpResponse::Range(range)) => &range.kvs,
                _ => return,
            },
            _ => return,
        };
        if let Some(kv) = kvs.first() {
            self.seen = Some((kv.key.clone(), kv.mod_revision, kv.value.clone()));
        }
    }

    /// The known revision can no longer be read.
    pub(crate) fn forget_revision(&mut self) {
        self.revision = self.seen.as_ref().map_or(1, |(_, revision, _)| (*revision).max(1));
    }

    /// Describes an operation.
    pub(crate) fn describe(op: &Op, tag: Option<SessionTag>) -> String {
        match tag {
            Some(tag) => format!("{op} (session {}, number {})", tag.session, tag.sequence),
            None => op.to_string(),
        }
    }
}
