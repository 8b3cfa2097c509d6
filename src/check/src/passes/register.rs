//! Checks histories without revisions, treating keys as plain registers: puts, deletions, reads and compare-and-sets of
//! single keys.
//!
//! Linearizability is local (Herlihy and Wing, 1990): such a history is linearizable if the history of each key is. For
//! each key, the checker searches for an order of its operations (Wing and Gong, 1993) and remembers the states that it
//! has already reached (Lowe, 2017).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use bytes::Bytes;
use consensusctl_kv::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, Op, PutRequest, RangeRequest, Response, TxnOp,
    TxnRequest,
};

use crate::explain::{Explanation, Rule, Verdict, name, show};
use crate::history::{CallOutcome, History, Operation};
use crate::{Limits, Summary};

/// The content of a register; `None` if the key does not exist.
type Value = Option<Bytes>;

/// What an operation does to a register.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RegisterOp {
    Write(Value),
    Read(Value),
    /// A compare-and-set that succeeded, or whose outcome is unknown. The search models the failure of an unknown
    /// compare-and-set by leaving it out of the order.
    Swap {
        old: Value,
        new: Value,
    },
    /// A compare-and-set that did not find this value.
    Mismatch(Value),
    /// A deletion whose reply says that the key existed.
    Remove,
}

impl RegisterOp {
    fn is_possible(&self, value: Option<&Bytes>) -> bool {
        match self {
            Self::Write(_) => true,
            Self::Read(found) | Self::Swap { old: found, .. } => found.as_ref() == value,
            Self::Mismatch(other) => other.as_ref() != value,
            Self::Remove => value.is_some(),
        }
    }

    fn written(&self) -> Option<&Value> {
        match self {
            Self::Write(new) | Self::Swap { new, .. } => Some(new),
            Self::Remove => Some(&None),
            Self::Read(_) | Self::Mismatch(_) => None,
        }
    }
}

/// An operation on one key.
struct RegisterAccess<'a> {
    operation: &'a Operation,
    action: RegisterOp,
    /// When the operation returned. `u64::MAX` if the time is unknown, in which case the operation may never have been
    /// executed.
    completed: u64,
}

/// Why the search of a key failed.
enum Stop {
    NoOrder(Explanation),
    OutOfBudget,
    OutOfMemory,
}

/// Checks a history without revisions.
pub(crate) fn check(history: &History, limits: &Limits<'_>) -> Verdict {
    let mut keys: BTreeMap<Bytes, Vec<RegisterAccess<'_>>> = BTreeMap::new();
    let mut unknown = 0;
    if let Some(watch) = history.watches.first() {
        return Verdict::Unknown(format!(
            "line {}: without revisions, watches cannot be checked",
            watch.line
        ));
    }
    let mut commands = BTreeSet::new();
    for operation in &history.operations {
        if operation.session.is_some_and(|tag| !commands.insert((tag.session, tag.sequence))) {
            return Verdict::Unknown(format!(
                "{}: without revisions, retries cannot be checked",
                name(operation)
            ));
        }
        match access(operation) {
            Ok(Some((key, access))) => {
                unknown += usize::from(access.completed == u64::MAX);
                keys.entry(key).or_default().push(access);
            }
            Ok(None) => {}
            Err(why) => return Verdict::Unknown(format!("{}: {why}", name(operation))),
        }
    }
    let mut steps = 0;
    for (key, accesses) in keys {
        match search(&key, accesses, limits, &mut steps) {
            Ok(()) => {}
            Err(Stop::NoOrder(explanation)) => return Verdict::Violated(explanation),
            Err(Stop::OutOfMemory) => {
                return Verdict::Unknown(format!(
                    "key {} has too many possible orders to remember",
                    show(&key)
                ));
            }
            Err(Stop::OutOfBudget) => {
                return Verdict::Unknown(format!(
                    "the budget ran out at key {}; allow more time",
                    show(&key)
                ));
            }
        }
    }
    Verdict::Passed(Summary { operations: history.operations.len(), unknown, ..Summary::default() })
}

/// Converts an operation on a single key into that key and the equivalent access to a register.
///
/// Returns `None` if the operation can be ignored, because it has neither changed nor observed the key. Fails if the
/// operation cannot be checked without revisions.
fn access(operation: &Operation) -> Result<Option<(Bytes, RegisterAccess<'_>)>, &'static str> {
    const UNSUPPORTED: &str = "without revisions, only puts, deletions, reads and compare-and-sets of single keys can be checked, and no options";
    let (key, write) = match &operation.op {
        Op::Put(request) if is_plain_put(request) => {
            (&request.key, Some(RegisterOp::Write(Some(request.value.clone()))))
        }
        Op::DeleteRange(request) if is_plain_delete(request) => (&request.key, Some(RegisterOp::Write(None))),
        Op::Range(request) if is_plain(request) => (&request.key, None),
        Op::Txn(request) => {
            compare_and_set(request).map(|(key, swap)| (key, Some(swap))).ok_or(UNSUPPORTED)?
        }
        Op::OpenSession => return Ok(None),
        _ => return Err(UNSUPPORTED),
    };
    if operation.consistency == crate::Consistency::Serializable {
        return Err("without revisions, serializable reads cannot be checked");
    }
    let returned = operation.completed.unwrap_or(u64::MAX);
    let (action, completed) = match (&operation.outcome, write) {
        (CallOutcome::Ok(Response::Txn(reply)), Some(RegisterOp::Swap { old, .. })) if !reply.succeeded => {
            (RegisterOp::Mismatch(old), returned)
        }
        (CallOutcome::Ok(Response::DeleteRange(reply)), _) if reply.deleted > 0 => {
            (RegisterOp::Remove, returned)
        }
        (CallOutcome::Ok(_), Some(write)) => (write, returned),
        (outcome, Some(write)) if outcome.is_uncertain() => (write, u64::MAX),
        (CallOutcome::Ok(Response::Range(reply)), None) => {
            let found = match &reply.kvs[..] {
                [] if reply.count == 0 => None,
                [kv] if kv.key == key => Some(kv.value.clone()),
                _ => return Err("the reply to a read of one key must have that key, or be empty"),
            };
            (RegisterOp::Read(found), returned)
        }
        _ => return Ok(None),
    };
    Ok(Some((key.clone(), RegisterAccess { operation, action, completed })))
}

/// Recognises a compare-and-set: a transaction that writes or deletes one key if the key has a certain value, or does
/// not exist.
pub(crate) fn compare_and_set(
    TxnRequest { compare, success, failure }: &TxnRequest,
) -> Option<(&Bytes, RegisterOp)> {
    let ([Compare { result: CompareResult::Equal, target, key, range_end }], [write], []) =
        (&compare[..], &success[..], &failure[..])
    else {
        return None;
    };
    let old = match target {
        CompareTarget::Value(value) => Some(value.clone()),
        CompareTarget::Version(0) => None,
        _ => return None,
    };
    let new = match write {
        TxnOp::Put(put) if put.key == key && is_plain_put(put) => Some(put.value.clone()),
        TxnOp::DeleteRange(delete) if delete.key == key && is_plain_delete(delete) => None,
        _ => return None,
    };
    range_end.is_empty().then_some((key, RegisterOp::Swap { old, new }))
}

fn is_plain(request: &RangeRequest) -> bool {
    let plain = RangeRequest { key: request.key.clone(), ..RangeRequest::default() };
    *request == plain
}

fn is_plain_put(request: &PutRequest) -> bool {
    let plain =
        PutRequest { key: request.key.clone(), value: request.value.clone(), ..PutRequest::default() };
    *request == plain
}

fn is_plain_delete(request: &DeleteRangeRequest) -> bool {
    *request == DeleteRangeRequest { key: request.key.clone(), ..DeleteRangeRequest::default() }
}

/// A set of operations, as a bitmap.
type Bits = Vec<u64>;

/// Searches for an order of one key's operations, depth first.
fn search(
    key: &Bytes,
    mut accesses: Vec<RegisterAccess<'_>>,
    limits: &Limits<'_>,
    steps: &mut u64,
) -> Result<(), Stop> {
    accesses.sort_by_key(|access| access.operation.invoked);
    let needed = accesses.iter().filter(|access| access.completed != u64::MAX).count();
    let mut done: Bits = vec![0; accesses.len().div_ceil(64)];
    let mut seen: BTreeSet<(usize, Bits, Value)> = BTreeSet::new();
    let mut seen_bytes = 0;
    let mut value = None::<Bytes>;
    let mut placed = 0;
    let mut trail: Vec<(usize, Option<Bytes>)> = Vec::new();
    let mut from = 0;
    let mut furthest = (0, None);
    while placed < needed {
        *steps += 1;
        if *steps > limits.steps || (steps.is_multiple_of(256) && (limits.expired)()) {
            return Err(Stop::OutOfBudget);
        }
        if seen_bytes > MAX_SEEN_BYTES {
            return Err(Stop::OutOfMemory);
        }
        if let Some((index, after)) = next(&accesses, &done, value.as_ref(), from) {
            done[index / 64] |= 1 << (index % 64);
            let (full, words) = trimmed(&done);
            if seen.insert((full, words.to_vec(), after.clone())) {
                seen_bytes += BYTES_PER_STATE + size_of_val(words);
                placed += usize::from(accesses[index].completed != u64::MAX);
                trail.push((index, std::mem::replace(&mut value, after)));
                from = 0;
            } else {
                done[index / 64] &= !(1 << (index % 64));
                from = index + 1;
            }
            continue;
        }
        if placed >= furthest.0 {
            let mut order = trail.iter().rev().map(|&(index, _)| index);
            let writer = order.find(|&index| accesses[index].action.written().is_some());
            furthest = (placed, Some((done.clone(), writer)));
        }
        let Some((index, before)) = trail.pop() else {
            return Err(Stop::NoOrder(no_order(key, &accesses, furthest.1)));
        };
        placed -= usize::from(accesses[index].completed != u64::MAX);
        done[index / 64] &= !(1 << (index % 64));
        value = before;
        from = index + 1;
    }
    Ok(())
}

/// The maximum memory for the states that the search remembers for one key, in bytes.
const MAX_SEEN_BYTES: usize = 1 << 30;
/// The approximate memory in bytes that each visited search state takes, excluding its bitmap of operations.
const BYTES_PER_STATE: usize = 200;

/// Compresses a bitmap.
///
/// Returns the number of leading all-ones words, and the remaining words without trailing zero words. Operations are
/// linearized nearly in order, so few words usually remain.
fn trimmed(bits: &[u64]) -> (usize, &[u64]) {
    let full = bits.iter().take_while(|&&word| word == u64::MAX).count();
    let end = bits.iter().rposition(|&word| word != 0).map_or(0, |last| last + 1);
    (full, &bits[full..end])
}

/// Finds the first operation from the index `from` on that can be linearized next. Returns its index and the register's
/// value after it.
///
/// An operation must wait for all operations that returned before it was called.
fn next(
    accesses: &[RegisterAccess<'_>],
    done: &Bits,
    value: Option<&Bytes>,
    from: usize,
) -> Option<(usize, Option<Bytes>)> {
    let open = |index: &usize| done[index / 64] >> (index % 64) & 1 == 0;
    let mut first_return = u64::MAX;
    for index in (0..accesses.len()).filter(open) {
        if accesses[index].operation.invoked > first_return {
            break;
        }
        first_return = first_return.min(accesses[index].completed);
    }
    (from..accesses.len())
        .filter(open)
        .take_while(|&index| accesses[index].operation.invoked <= first_return)
        .find(|&index| accesses[index].action.is_possible(value))
        .map(|index| (index, accesses[index].action.written().map_or(value, Option::as_ref).cloned()))
}

/// Explains why the operations on `key` cannot be linearized. Names the operation at which the longest valid order got
/// stuck, and the last write in that order.
fn no_order(
    key: &Bytes,
    accesses: &[RegisterAccess<'_>],
    furthest: Option<(Bits, Option<usize>)>,
) -> Explanation {
    let (done, writer) = furthest.unwrap_or_default();
    let writer = writer.map(|index| &accesses[index]);
    let value = writer.and_then(|writer| writer.action.written()?.clone());
    let is_done = |index: usize| done.get(index / 64).is_some_and(|bits| bits >> (index % 64) & 1 == 1);
    let stuck = (0..accesses.len())
        .filter(|&index| !is_done(index) && !accesses[index].action.is_possible(value.as_ref()))
        .min_by_key(|&index| accesses[index].completed);
    let mut involved: Vec<&Operation> = Vec::new();
    let shown = |value: &Value| value.as_ref().map_or_else(|| "nothing".to_owned(), |value| show(value));
    let mut story = format!("after the longest valid order, key {} holds {}", show(key), shown(&value));
    if let Some(writer) = writer {
        let verb = if value.is_some() { "written" } else { "deleted" };
        let _ = write!(story, ", {verb} by {}", name(writer.operation));
    }
    if let Some(stuck) = stuck.map(|index| &accesses[index]) {
        let did = match &stuck.action {
            RegisterOp::Swap { old, .. } => format!("found and replaced {}", shown(old)),
            RegisterOp::Mismatch(_) => "did not find that".to_owned(),
            RegisterOp::Remove => "found and deleted it".to_owned(),
            RegisterOp::Read(found) | RegisterOp::Write(found) => format!("read {}", shown(found)),
        };
        let _ = write!(story, ", but {} then {did}", name(stuck.operation));
        involved.push(stuck.operation);
    }
    involved.extend(writer.map(|writer| writer.operation));
    Explanation::new(Rule::NoOrder, story, &involved)
}
