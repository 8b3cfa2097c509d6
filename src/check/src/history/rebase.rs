//! Renumbers the revisions of a history that was recorded in a part of a store.

use std::collections::BTreeSet;

use consensusctl_kv::{
    CompareResult, CompareTarget, DeleteRangeResponse, KeyValue, KvError, Op, PutResponse, RangeRequest,
    RangeResponse, Response, TxnOp, TxnOpResponse, TxnRequest, TxnResponse,
};

use super::{CallOutcome, History, Notification};
use crate::evidence::wrote;

/// How a request or reply uses a revision number. This decides how the revision is renumbered.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RevisionUse {
    /// The revision changed one of the history's keys.
    Change,
    /// The revision is an inclusive upper bound, such as the revision of a read.
    Through,
    /// The revision is an inclusive lower bound, such as the start of a watch.
    From,
    /// The revision is compared for equality, so renumbering must not round it to a nearby revision.
    Exactly,
}

/// A function that is called with each revision of a history.
struct Visitor<'a>(&'a mut dyn FnMut(&mut i64, RevisionUse));

impl History {
    /// Renumbers the revisions as if the history had been recorded in an empty store.
    ///
    /// The history must have been recorded under a fresh key prefix, in a store that may have other keys and clients.
    /// The revisions that changed keys under the prefix become 2, 3, and so on.
    ///
    /// `revisions` are the revisions that changed such keys, according to a watch of the prefix. The revisions that
    /// replies and events show are added. If a write of unknown outcome or the end of a lease is missing from both,
    /// although the history has a later revision, a correct history may become a violation.
    ///
    /// Whether a revision is compacted, or does not exist yet, depends on the other clients. So such errors become refusals,
    /// and the outcome of a compaction becomes unknown.
    pub fn rebase(&mut self, revisions: &BTreeSet<i64>) {
        let mut changes = revisions.clone();
        Visitor(&mut |revision, role| changes.extend((role == RevisionUse::Change).then_some(*revision)))
            .history(self);
        let changes = Vec::from_iter(changes);
        Visitor(&mut |revision, role| *revision = renumbered(*revision, role, &changes)).history(self);
        for operation in &mut self.operations {
            match (&operation.op, &operation.outcome) {
                (_, CallOutcome::Error(error @ (KvError::Compacted | KvError::FutureRevision))) => {
                    operation.outcome = CallOutcome::Refused(error.to_string());
                }
                (Op::Compact(_), CallOutcome::Ok(_)) => {
                    operation.outcome = CallOutcome::Unknown("the revisions are renumbered".to_owned());
                }
                _ => {}
            }
        }
        let about = &mut self.header.about;
        about.push_str(if about.is_empty() { "" } else { "; " });
        about.push_str("revisions are renumbered, as if the store had no other keys");
    }
}

/// The new number of `revision`, if the ascending revisions `changes` become 2, 3, and so on.
fn renumbered(revision: i64, role: RevisionUse, changes: &[i64]) -> i64 {
    match (changes.binary_search(&revision), role) {
        (Ok(earlier), _) | (Err(earlier), RevisionUse::From) => 2 + earlier as i64,
        (Err(earlier), RevisionUse::Change | RevisionUse::Through) => 1 + earlier as i64,
        // No key has this revision either.
        (Err(_), RevisionUse::Exactly) => 1,
    }
}

/// Renumbers a write and the revision that the write has `created`, as [`History::rebase`] does with these `changes`.
pub(crate) fn rebase_write(created: i64, mut op: Op, changes: &[i64]) -> (i64, Op) {
    Visitor(&mut |revision, role| *revision = renumbered(*revision, role, changes)).op(&mut op);
    (renumbered(created, RevisionUse::Change, changes), op)
}

impl Visitor<'_> {
    /// Calls the function with a revision. Skips zero and negative numbers, which stand for no revision or for the
    /// current revision.
    fn visit(&mut self, revision: &mut i64, role: RevisionUse) {
        if *revision > 0 {
            self.0(revision, role);
        }
    }

    fn history(&mut self, history: &mut History) {
        for operation in &mut history.operations {
            self.op(&mut operation.op);
            if let CallOutcome::Ok(response) = &mut operation.outcome {
                self.response(response);
            }
        }
        for watch in &mut history.watches {
            self.visit(&mut watch.request.start_revision, RevisionUse::From);
            self.visit(&mut watch.created, RevisionUse::Through);
            for response in &mut watch.responses {
                match response {
                    Notification::Progress(revision) => self.visit(revision, RevisionUse::Through),
                    Notification::Events(changes) => {
                        self.kvs(changes.iter_mut().flat_map(|it| it.prev_kv.iter_mut().chain([&mut it.kv])));
                    }
                }
            }
        }
    }

    fn op(&mut self, op: &mut Op) {
        match op {
            Op::Range(range) => self.range(range),
            Op::Txn(txn) => self.txn(txn),
            Op::Compact(compaction) => self.visit(&mut compaction.revision, RevisionUse::Through),
            _ => {}
        }
    }

    fn range(&mut self, range: &mut RangeRequest) {
        self.visit(&mut range.revision, RevisionUse::Through);
        self.visit(&mut range.min_mod_revision, RevisionUse::From);
        self.visit(&mut range.max_mod_revision, RevisionUse::Through);
        self.visit(&mut range.min_create_revision, RevisionUse::From);
        self.visit(&mut range.max_create_revision, RevisionUse::Through);
    }

    fn txn(&mut self, txn: &mut TxnRequest) {
        for compare in &mut txn.compare {
            if let CompareTarget::Create(revision) | CompareTarget::Mod(revision) = &mut compare.target {
                let role = match compare.result {
                    CompareResult::Equal | CompareResult::NotEqual => RevisionUse::Exactly,
                    CompareResult::Greater => RevisionUse::Through,
                    CompareResult::Less => RevisionUse::From,
                };
                self.visit(revision, role);
            }
        }
        for op in txn.success.iter_mut().chain(&mut txn.failure) {
            match op {
                TxnOp::Range(range) => self.range(range),
                TxnOp::Txn(nested) => self.txn(nested),
                TxnOp::Put(_) | TxnOp::DeleteRange(_) => {}
            }
        }
    }

    fn response(&mut self, response: &mut Response) {
        let role = if wrote(response) { RevisionUse::Change } else { RevisionUse::Through };
        match response {
            Response::Range(RangeResponse { revision, kvs, .. })
            | Response::DeleteRange(DeleteRangeResponse { revision, prev_kvs: kvs, .. }) => {
                self.reply(revision, role, kvs);
            }
            Response::Put(PutResponse { revision, prev_kv }) => {
                self.reply(revision, role, prev_kv.as_mut_slice());
            }
            Response::Txn(txn) => self.txn_reply(txn, role),
            Response::OpenSession(reply) => self.visit(&mut reply.revision, role),
            // A compaction loses its reply, and a history has no other operations.
            _ => {}
        }
    }

    fn txn_reply(&mut self, txn: &mut TxnResponse, role: RevisionUse) {
        self.visit(&mut txn.revision, role);
        for part in &mut txn.responses {
            match part {
                TxnOpResponse::Range(RangeResponse { revision, kvs, .. })
                | TxnOpResponse::DeleteRange(DeleteRangeResponse { revision, prev_kvs: kvs, .. }) => {
                    self.reply(revision, RevisionUse::Through, kvs);
                }
                TxnOpResponse::Put(PutResponse { revision, prev_kv }) => {
                    self.reply(revision, RevisionUse::Through, prev_kv.as_mut_slice());
                }
                TxnOpResponse::Txn(nested) => self.txn_reply(nested, RevisionUse::Through),
            }
        }
    }

    fn reply(&mut self, revision: &mut i64, role: RevisionUse, kvs: &mut [KeyValue]) {
        self.visit(revision, role);
        self.kvs(kvs.iter_mut());
    }

    fn kvs<'k>(&mut self, kvs: impl Iterator<Item = &'k mut KeyValue>) {
        for kv in kvs {
            self.visit(&mut kv.create_revision, RevisionUse::Change);
            self.visit(&mut kv.mod_revision, RevisionUse::Change);
        }
    }
}
