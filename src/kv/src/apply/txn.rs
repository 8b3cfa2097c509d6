//! Transactions: all comparisons come first, then all checks, then the writes, so that a refused transaction changes
//! nothing.

use std::collections::BTreeMap;

use super::{delete_range, put, range};
use crate::budget::Budget;
use crate::mvcc::bucket::HashPrefix;
use crate::mvcc::effort::Effort;
use crate::mvcc::{Mvcc, Writer};
use crate::types::interval::Interval;
use crate::types::response::{KeyValue, Response, TxnOpResponse, TxnResponse};
use crate::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, KvError, PutRequest, RangeRequest, TxnOp,
    TxnRequest,
};

/// The branch that a transaction takes. The branch is selected before anything is written.
struct Branch<'a> {
    succeeded: bool,
    steps: Vec<BranchOp<'a>>,
}

/// An operation in the `success` or `failure` branch of a transaction.
enum BranchOp<'a> {
    Range(&'a RangeRequest),
    Put(&'a PutRequest),
    DeleteRange(&'a DeleteRangeRequest),
    Txn(Branch<'a>),
}

/// Executes a transaction that [`check`](crate::types::validate::check) accepted. If the transaction exceeds its
/// [`Budget`], the caller must undo its writes.
pub(crate) fn txn(mvcc: &mut Mvcc, request: &TxnRequest, budget: &mut Budget) -> Result<Response, KvError> {
    let branch = decide(mvcc, request, budget)?;
    branch.check_puts(mvcc)?;
    branch.check_ranges(mvcc)?;
    let effort = Effort::default();
    branch.count_writes(mvcc, &effort, &mut BTreeMap::new());
    budget.charge(effort.keys())?;
    let mut writer = mvcc.write();
    let responses = branch.run(&mut writer, budget);
    assert!(
        matches!(responses, Ok(_) | Err(KvError::ResultTooLarge | KvError::TooManyOps)),
        "invariant 4: no operation of a checked transaction fails, because no put follows a delete of its key"
    );
    let responses = responses?;
    let revision = writer.finish();
    Ok(Response::Txn(TxnResponse { revision, succeeded: branch.succeeded, responses }))
}

fn decide<'a>(mvcc: &Mvcc, request: &'a TxnRequest, budget: &mut Budget) -> Result<Branch<'a>, KvError> {
    let mut succeeded = true;
    for compare in &request.compare {
        succeeded = succeeded && compares(mvcc, compare, budget)?;
    }
    let ops = if succeeded { &request.success } else { &request.failure };
    let steps = ops.iter().map(|op| match op {
        TxnOp::Range(range) => Ok(BranchOp::Range(range)),
        TxnOp::Put(put) => Ok(BranchOp::Put(put)),
        TxnOp::DeleteRange(delete) => Ok(BranchOp::DeleteRange(delete)),
        TxnOp::Txn(nested) => decide(mvcc, nested, budget).map(BranchOp::Txn),
    });
    Ok(Branch { succeeded, steps: steps.collect::<Result<_, _>>()? })
}

fn compares(mvcc: &Mvcc, compare: &Compare, budget: &mut Budget) -> Result<bool, KvError> {
    let interval = Interval::new(&compare.key, &compare.range_end);
    let effort = Effort::default();
    let mut is_found = false;
    let found = mvcc.scan(interval, mvcc.revision, &effort).filter_map(|history| history.at(mvcc.revision));
    let count = |kv: &KeyValue| {
        is_found = true;
        if let CompareTarget::Value(value) = &compare.target {
            effort.pass_over(value.len().min(kv.value.len()));
        }
    };
    let holds = found.inspect(count).all(|kv| compares_key(compare, &kv));
    budget.examine(effort.keys())?;
    if is_found {
        return Ok(holds);
    }
    // A missing key has no value, which is different from an empty value.
    Ok(!matches!(compare.target, CompareTarget::Value(_)) && compares_key(compare, &KeyValue::default()))
}

fn compares_key(compare: &Compare, kv: &KeyValue) -> bool {
    let ordering = match &compare.target {
        CompareTarget::Version(version) => kv.version.cmp(version),
        CompareTarget::Create(revision) => kv.create_revision.cmp(revision),
        CompareTarget::Mod(revision) => kv.mod_revision.cmp(revision),
        CompareTarget::Value(value) => kv.value.cmp(value),
        CompareTarget::Lease(lease) => kv.lease.cmp(lease),
    };
    match compare.result {
        CompareResult::Equal => ordering.is_eq(),
        CompareResult::NotEqual => ordering.is_ne(),
        CompareResult::Greater => ordering.is_gt(),
        CompareResult::Less => ordering.is_lt(),
    }
}

impl Branch<'_> {
    /// Refuses a put that should keep the value or lease of a missing key, or that attaches a key to a missing lease.
    fn check_puts(&self, mvcc: &Mvcc) -> Result<(), KvError> {
        self.steps.iter().try_for_each(|step| match step {
            BranchOp::Put(put) => {
                if put.ignore_value || put.ignore_lease {
                    mvcc.get(&put.key, mvcc.revision).ok_or(KvError::KeyNotFound)?;
                }
                mvcc.check_lease(put.lease)
            }
            BranchOp::Txn(nested) => nested.check_puts(mvcc),
            _ => Ok(()),
        })
    }

    /// Refuses a read of a revision that was compacted, or that does not exist before the transaction.
    fn check_ranges(&self, mvcc: &Mvcc) -> Result<(), KvError> {
        self.steps.iter().try_for_each(|step| match step {
            BranchOp::Range(range) if range.revision == 0 => Ok(()),
            BranchOp::Range(range) if range.revision > mvcc.revision => Err(KvError::FutureRevision),
            BranchOp::Range(range) if range.revision < mvcc.compacted => Err(KvError::Compacted),
            BranchOp::Txn(nested) => nested.check_ranges(mvcc),
            _ => Ok(()),
        })
    }

    /// Counts the work of the writes that the size of the request does not limit.
    ///
    /// `bucket_sizes` bounds the size of each bucket, including this transaction's earlier puts.
    fn count_writes(&self, mvcc: &Mvcc, effort: &Effort, bucket_sizes: &mut BTreeMap<usize, usize>) {
        for step in &self.steps {
            let key = match step {
                BranchOp::Put(put) => &put.key,
                BranchOp::DeleteRange(delete) => &delete.key,
                BranchOp::Txn(nested) => {
                    nested.count_writes(mvcc, effort, bucket_sizes);
                    continue;
                }
                BranchOp::Range(_) => continue,
            };
            let bucket = HashPrefix::of(key).bucket();
            let size = bucket_sizes.entry(bucket).or_insert_with(|| mvcc.tree.bucket_size(bucket));
            effort.write_among(*size);
            if let BranchOp::Put(put) = step {
                *size += 1;
                let kept = put.ignore_value.then(|| mvcc.get(key, mvcc.revision)).flatten();
                effort.pass_over(kept.map_or(0, |kv| kv.value.len()));
            }
        }
    }

    fn run(&self, writer: &mut Writer<'_>, budget: &mut Budget) -> Result<Vec<TxnOpResponse>, KvError> {
        let run_step = |step: &BranchOp<'_>| {
            Ok(match step {
                BranchOp::Range(request) => {
                    let mut response = range(writer.mvcc(), request, writer.current(), budget)?;
                    budget.drop_if_withheld(&mut response.kvs);
                    TxnOpResponse::Range(response)
                }
                BranchOp::Put(request) => TxnOpResponse::Put(put(writer, request, budget)?),
                BranchOp::DeleteRange(request) => {
                    TxnOpResponse::DeleteRange(delete_range(writer, request, budget)?)
                }
                BranchOp::Txn(nested) => {
                    let succeeded = nested.succeeded;
                    let responses = nested.run(writer, budget)?;
                    // In etcd, only the outermost transaction has a revision.
                    TxnOpResponse::Txn(TxnResponse { revision: 0, succeeded, responses })
                }
            })
        };
        self.steps.iter().map(run_step).collect()
    }
}
