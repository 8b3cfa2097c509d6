//! The requests of clients: everything that the store offers, on a few keys, so that clients interfere with each other.

use bytes::Bytes;
use consensusctl_check::Consistency;
use consensusctl_core::simulation::Rng;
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
    pub(crate) fn new(client: usize, rng: &mut Rng) -> Self {
        let (keys, padding) = (*rng.pick(&[3, 10, 10, 30]), *rng.pick(&[0, 20, 100, 400]));
        Self { client, keys, padding, written: 0, seen: None, revision: 1 }
    }

    /// The next request.
    pub(crate) fn next(&mut self, rng: &mut Rng) -> (Op, Consistency) {
        let linearizable = Consistency::Linearizable;
        match rng.weighted(&[30, 16, 10, 8, 6, 12, 8, 4, 3, 1]) {
            Some(0) => (Op::Put(self.put(rng)), linearizable),
            Some(1) => (Op::Range(self.get(rng)), linearizable),
            Some(2) => (Op::Range(self.get(rng)), Consistency::Serializable),
            Some(3) => (Op::Range(self.range(rng)), linearizable),
            Some(4) => (Op::DeleteRange(self.delete(rng)), linearizable),
            Some(5) => (Op::Txn(self.compare_and_swap(rng)), linearizable),
            Some(6) => (Op::Txn(self.transaction(rng)), linearizable),
            Some(7) => (Op::Txn(self.reading_transaction(rng)), linearizable),
            Some(8) => (Op::Range(self.old_range(rng)), linearizable),
            _ => {
                let revision = self.revision - rng.below(60) as i64;
                (Op::Compact(CompactionRequest { revision: revision.max(1) }), linearizable)
            }
        }
    }

    fn key(&self, rng: &mut Rng) -> Bytes {
        format!("k{:02}", rng.below(self.keys)).into()
    }

    /// A unique value.
    fn value(&mut self, rng: &mut Rng) -> Bytes {
        self.written += 1;
        let mut value = format!("{}-{}", self.client, self.written);
        if self.padding > 0 {
            let padding = rng.below(self.padding) as usize;
            value.push_str(&".".repeat(padding));
        }
        value.into()
    }

    fn put(&mut self, rng: &mut Rng) -> PutRequest {
        let (key, value) = (self.key(rng), self.value(rng));
        PutRequest { key, value, prev_kv: rng.chance(500), ..PutRequest::default() }
    }

    fn get(&self, rng: &mut Rng) -> RangeRequest {
        RangeRequest { key: self.key(rng), ..RangeRequest::default() }
    }

    fn range(&self, rng: &mut Rng) -> RangeRequest {
        let limit = if rng.chance(300) { rng.between(1, 5) as i64 } else { 0 };
        RangeRequest {
            key: self.key(rng),
            range_end: Bytes::from_static(b"z"),
            limit,
            ..RangeRequest::default()
        }
    }

    fn old_range(&self, rng: &mut Rng) -> RangeRequest {
        let revision = (self.revision - rng.below(20) as i64).max(1);
        RangeRequest { revision, ..self.range(rng) }
    }

    fn delete(&self, rng: &mut Rng) -> DeleteRangeRequest {
        let key = self.key(rng);
        let range_end = if rng.chance(150) { Bytes::from_static(b"k\xff") } else { Bytes::new() };
        DeleteRangeRequest { key, range_end, prev_kv: rng.chance(500) }
    }

    /// Writes a key if it has not changed since this client last saw it.
    fn compare_and_swap(&mut self, rng: &mut Rng) -> TxnRequest {
        let (key, revision, value) =
            self.seen.clone().unwrap_or_else(|| (Bytes::from_static(b"k00"), 0, Bytes::new()));
        let by_value = !value.is_empty() && rng.chance(300);
        let target = if by_value { CompareTarget::Value(value) } else { CompareTarget::Mod(revision) };
        let compare =
            Compare { result: CompareResult::Equal, target, key: key.clone(), range_end: Bytes::new() };
        let value = self.value(rng);
        let read = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        TxnRequest {
            compare: vec![compare],
            success: vec![TxnOp::Put(PutRequest { key, value, ..PutRequest::default() })],
            failure: vec![TxnOp::Range(read)],
        }
    }

    /// Several writes in one transaction, with a condition on a range.
    fn transaction(&mut self, rng: &mut Rng) -> TxnRequest {
        let compare = Compare {
            result: *rng.pick(&[CompareResult::Greater, CompareResult::Less, CompareResult::NotEqual]),
            target: CompareTarget::Version(rng.below(6) as i64),
            key: self.key(rng),
            range_end: if rng.chance(300) { Bytes::from_static(b"z") } else { Bytes::new() },
        };
        let (first, second) = (rng.below(self.keys), rng.below(self.keys));
        let mut success = vec![self.put_at(first, rng)];
        if first != second {
            success.push(self.put_at(second, rng));
        }
        success.push(TxnOp::Range(self.get(rng)));
        let failure =
            vec![TxnOp::DeleteRange(DeleteRangeRequest { key: self.key(rng), ..Default::default() })];
        TxnRequest { compare: vec![compare], success, failure }
    }

    fn put_at(&mut self, key: u64, rng: &mut Rng) -> TxnOp {
        let key = format!("k{key:02}").into();
        TxnOp::Put(PutRequest { key, value: self.value(rng), ..PutRequest::default() })
    }

    fn reading_transaction(&self, rng: &mut Rng) -> TxnRequest {
        let ops = vec![TxnOp::Range(self.get(rng)), TxnOp::Range(self.range(rng))];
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

    pub(crate) fn describe(op: &Op, tag: Option<SessionTag>) -> String {
        match tag {
            Some(tag) => format!("{op} (session {}, number {})", tag.session, tag.sequence),
            None => op.to_string(),
        }
    }
}
