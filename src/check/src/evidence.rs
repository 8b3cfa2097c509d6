//! What replies prove regardless of the order of unknown operations: which keys an operation concerns, whether it
//! wrote, and which states of keys it saw.

use bytes::Bytes;
use consensusctl_kv::{
    KeyRange, KeyValue, Op, RangeRequest, RangeResponse, Response, TxnOp, TxnOpResponse, TxnRequest,
    TxnResponse,
};

/// What a write does to its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WriteEffect {
    /// The write stores this value.
    Put(Bytes),
    /// The write keeps the current value.
    Keep,
    /// The write deletes the key.
    Delete,
}

/// The keys that an operation concerns.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Footprint {
    /// What the operation may write, in any branch.
    pub(crate) writes: Vec<(KeyRange, WriteEffect)>,
    /// The keys that decide whether the operation writes.
    pub(crate) compares: Vec<KeyRange>,
    /// The keys that the operation reads.
    pub(crate) reads: Vec<KeyRange>,
    /// The lowest revision that the operation asks for explicitly, if any.
    pub(crate) asks_for: Option<i64>,
}

impl Footprint {
    pub(crate) fn of(op: &Op) -> Self {
        let mut footprint = Self::default();
        match op {
            Op::Range(request) => footprint.range(request),
            Op::Put(request) => footprint.put(&request.key, &request.value, request.ignore_value),
            Op::DeleteRange(request) => footprint.delete(KeyRange::new(&request.key, &request.range_end)),
            Op::Txn(request) => footprint.txn(request),
            Op::Compact(_)
            | Op::ContinueCompaction
            | Op::OpenSession
            | Op::Lease(_)
            | Op::Alarm(_)
            | Op::Auth(_)
            | Op::Configure(_)
            | Op::PinSnapshot => {}
        }
        footprint
    }

    fn range(&mut self, request: &RangeRequest) {
        self.reads.push(KeyRange::new(&request.key, &request.range_end));
        if request.revision != 0 {
            self.asks_for =
                Some(self.asks_for.map_or(request.revision, |lowest| lowest.min(request.revision)));
        }
    }

    fn put(&mut self, key: &Bytes, value: &Bytes, ignore_value: bool) {
        let span = KeyRange::new(key, &Bytes::new());
        if ignore_value {
            // This writes the existing value, and fails if there is none.
            self.compares.push(span.clone());
            self.writes.push((span, WriteEffect::Keep));
        } else {
            self.writes.push((span, WriteEffect::Put(value.clone())));
        }
    }

    fn delete(&mut self, span: KeyRange) {
        // If nothing is deleted, this is not a write.
        self.compares.push(span.clone());
        self.writes.push((span, WriteEffect::Delete));
    }

    fn txn(&mut self, request: &TxnRequest) {
        self.compares
            .extend(request.compare.iter().map(|compare| KeyRange::new(&compare.key, &compare.range_end)));
        // Without comparisons, all writes are certain, so those of the other branch must not count.
        let failure = request.failure.iter().filter(|_| !request.compare.is_empty());
        for op in request.success.iter().chain(failure) {
            match op {
                TxnOp::Range(request) => self.range(request),
                TxnOp::Put(request) => self.put(&request.key, &request.value, request.ignore_value),
                TxnOp::DeleteRange(request) => self.delete(KeyRange::new(&request.key, &request.range_end)),
                TxnOp::Txn(nested) => self.txn(nested),
            }
        }
    }

    /// Whether the operation may write the key.
    pub(crate) fn may_write(&self, key: &[u8]) -> bool {
        self.writes.iter().any(|(span, _)| span.contains(key))
    }

    /// Whether the operation may put this value into the key, or any value if `None` is given.
    pub(crate) fn may_put(&self, key: &[u8], value: Option<&Bytes>) -> bool {
        self.writes.iter().any(|(span, effect)| {
            span.contains(key)
                && match (effect, value) {
                    (WriteEffect::Put(put), Some(value)) => put == value,
                    // A put that keeps the value can have left any value.
                    (WriteEffect::Put(_) | WriteEffect::Keep, _) => true,
                    (WriteEffect::Delete, _) => false,
                }
        })
    }

    /// All keys and ranges that the operation concerns.
    pub(crate) fn spans(&self) -> impl Iterator<Item = &KeyRange> {
        self.writes.iter().map(|(span, _)| span).chain(&self.compares).chain(&self.reads)
    }
}

/// Whether the operation with this reply created a revision.
pub(crate) fn wrote(response: &Response) -> bool {
    match response {
        Response::Put(_) => true,
        Response::DeleteRange(reply) => reply.deleted > 0,
        Response::Txn(reply) => txn_wrote(reply),
        Response::Range(_)
        | Response::Compact(_)
        | Response::OpenSession(_)
        | Response::Lease(_)
        | Response::Alarm(_)
        | Response::Auth(_)
        | Response::PinSnapshot(_)
        | Response::MembershipChange(_) => false,
    }
}

fn txn_wrote(reply: &TxnResponse) -> bool {
    reply.responses.iter().any(|part| match part {
        TxnOpResponse::Put(_) => true,
        TxnOpResponse::DeleteRange(reply) => reply.deleted > 0,
        TxnOpResponse::Txn(nested) => txn_wrote(nested),
        TxnOpResponse::Range(_) => false,
    })
}

/// The state of a key as shown by a reply. The state was valid from `kv.mod_revision` up to and including revision
/// `at`.
#[derive(Clone, Debug)]
pub(crate) struct Observation {
    pub(crate) kv: KeyValue,
    pub(crate) at: i64,
    /// Whether the observed reply includes the key's value.
    pub(crate) value: bool,
}

/// The keys that a reply proves to have been present or absent, each with the revision at which that was so.
#[derive(Debug, Default)]
pub(crate) struct Observations {
    pub(crate) present: Vec<Observation>,
    pub(crate) absent: Vec<(Bytes, i64)>,
}

impl Observations {
    /// Extracts what the `response` to `op` reveals about the state of keys.
    ///
    /// `wrote` is whether `op` itself created the revision in the response.
    pub(crate) fn of(op: &Op, response: &Response, wrote: bool) -> Self {
        let mut observations = Self::default();
        let revision = response.revision();
        let before = if wrote { revision - 1 } else { revision };
        match (op, response) {
            (Op::Range(request), Response::Range(reply)) => observations.range(request, reply, revision),
            (Op::Put(_), Response::Put(reply)) => observations.all(reply.prev_kv.iter(), before),
            (Op::DeleteRange(request), Response::DeleteRange(reply)) => {
                observations.all(reply.prev_kvs.iter(), before);
                if request.range_end.is_empty() {
                    observations.absent.push((request.key.clone(), revision));
                }
            }
            (Op::Txn(request), Response::Txn(reply)) => observations.txn(request, reply, revision, before),
            _ => {}
        }
        observations
    }

    fn all<'a>(&mut self, kvs: impl Iterator<Item = &'a KeyValue>, at: i64) {
        self.present.extend(kvs.map(|kv| Observation { kv: kv.clone(), at, value: true }));
    }

    fn range(&mut self, request: &RangeRequest, reply: &RangeResponse, at: i64) {
        let at = if request.revision > 0 { request.revision.min(at) } else { at };
        let observations =
            reply.kvs.iter().map(|kv| Observation { kv: kv.clone(), at, value: !request.keys_only });
        self.present.extend(observations);
        if request.range_end.is_empty() && reply.count == 0 {
            self.absent.push((request.key.clone(), at));
        }
    }

    /// Records what a transaction's reply reveals about the keys at revision `before`, just before the transaction ran.
    ///
    /// Key versions newer than `before` are ignored, because they are the transaction's own writes.
    fn txn(&mut self, request: &TxnRequest, reply: &TxnResponse, revision: i64, before: i64) {
        let branch = if reply.succeeded { &request.success } else { &request.failure };
        for (op, part) in branch.iter().zip(&reply.responses) {
            match (op, part) {
                (TxnOp::Range(request), TxnOpResponse::Range(reply)) => {
                    let mut inner = Self::default();
                    inner.range(request, reply, before);
                    self.present
                        .extend(inner.present.into_iter().filter(|seen| seen.kv.mod_revision <= before));
                    if before == revision {
                        self.absent.append(&mut inner.absent);
                    }
                }
                (TxnOp::Put(_), TxnOpResponse::Put(reply)) => {
                    self.all(reply.prev_kv.iter().filter(|kv| kv.mod_revision <= before), before);
                }
                (TxnOp::DeleteRange(_), TxnOpResponse::DeleteRange(reply)) => {
                    self.all(reply.prev_kvs.iter().filter(|kv| kv.mod_revision <= before), before);
                }
                (TxnOp::Txn(request), TxnOpResponse::Txn(reply)) => {
                    self.txn(request, reply, revision, before);
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_kv::PutRequest;

    use super::*;

    #[test]
    fn a_branch_that_cannot_be_taken_writes_nothing() {
        let put =
            |key: &'static str| vec![TxnOp::Put(PutRequest { key: key.into(), ..PutRequest::default() })];
        let txn = TxnRequest { compare: Vec::new(), success: put("a"), failure: put("b") };
        let footprint = Footprint::of(&Op::Txn(txn));
        assert!(footprint.may_write(b"a") && !footprint.may_write(b"b"));
    }
}
