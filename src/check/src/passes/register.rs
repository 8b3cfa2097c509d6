//! Checks histories without revisions, treating keys as plain registers: puts, deletions and reads of single keys.
//!
//! Linearizability is local (Herlihy and Wing, 1990): such a history is linearizable if the history of each key is. For
//! each key, the checker searches for an order of its operations (Wing and Gong, 1993) and remembers the states that it
//! has already reached (Lowe, 2017).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use bytes::Bytes;
use consensusctl_kv::{Op, RangeRequest, Response};

use crate::explain::{Explanation, Rule, Verdict, name, show};
use crate::history::{CallOutcome, History, Operation};
use crate::{Limits, Summary};

/// What an operation does to a register.
#[derive(Clone, Debug, PartialEq, Eq)]
enum RegisterOp {
    Write(Option<Bytes>),
    Read(Option<Bytes>),
}

/// An operation on one key.
struct RegisterAccess<'a> {
    operation: &'a Operation,
    action: RegisterOp,
    /// When it returned; `u64::MAX` if that is unknown, in which case it may never have been executed.
    completed: u64,
}

/// Why the search of a key failed.
enum Stop {
    NoOrder(Explanation),
    OutOfBudget,
}

/// Checks a history without revisions.
pub(crate) fn check(history: &History, limits: &Limits<'_>) -> Verdict {
    let mut keys: BTreeMap<Bytes, Vec<RegisterAccess<'_>>> = BTreeMap::new();
    let mut unknown = 0;
    for operation in &history.operations {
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

/// The access that an operation makes to its key; `None` if it cannot have had or shown any effect.
fn access(operation: &Operation) -> Result<Option<(Bytes, RegisterAccess<'_>)>, &'static str> {
    let (key, write) = match &operation.op {
        Op::Put(request) if !request.ignore_value => (&request.key, Some(Some(request.value.clone()))),
        Op::DeleteRange(request) if request.range_end.is_empty() => (&request.key, Some(None)),
        Op::Range(request) if is_plain(request) => (&request.key, None),
        Op::OpenSession => return Ok(None),
        _ => return Err("without revisions, only puts, deletions and reads of single keys can be checked"),
    };
    if operation.consistency == crate::Consistency::Serializable {
        return Err("without revisions, serializable reads cannot be checked");
    }
    let (action, completed) = match (&operation.outcome, write) {
        (CallOutcome::Ok(_), Some(value)) => {
            (RegisterOp::Write(value), operation.completed.unwrap_or(u64::MAX))
        }
        (outcome, Some(value)) if outcome.is_uncertain() => (RegisterOp::Write(value), u64::MAX),
        (CallOutcome::Ok(Response::Range(reply)), None) => {
            let value = reply.kvs.first().map(|kv| kv.value.clone());
            (RegisterOp::Read(value), operation.completed.unwrap_or(u64::MAX))
        }
        _ => return Ok(None),
    };
    Ok(Some((key.clone(), RegisterAccess { operation, action, completed })))
}

fn is_plain(request: &RangeRequest) -> bool {
    let plain = RangeRequest { key: request.key.clone(), ..RangeRequest::default() };
    *request == plain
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
    let mut seen: BTreeSet<(Bits, Option<Bytes>)> = BTreeSet::new();
    let (mut value, mut placed) = (None::<Bytes>, 0);
    let mut trail: Vec<(usize, Option<Bytes>)> = Vec::new();
    let (mut from, mut furthest) = (0, (0, None));
    while placed < needed {
        *steps += 1;
        if *steps > limits.steps
            || (steps.is_multiple_of(256) && (limits.expired)())
            || seen.len() > MAX_STATES
        {
            return Err(Stop::OutOfBudget);
        }
        if let Some((index, after)) = next(&accesses, &done, value.as_ref(), from) {
            done[index / 64] |= 1 << (index % 64);
            if seen.insert((done.clone(), after.clone())) {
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
            furthest = (placed, Some((done.clone(), value.clone())));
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

/// How many states of one key are remembered: some hundred bytes each, a gigabyte at most.
const MAX_STATES: usize = 4_000_000;

/// The next operation that can come now, and the value after it. An operation cannot come now if one that is not placed
/// yet returned before it was called.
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
        .find_map(|index| match &accesses[index].action {
            RegisterOp::Write(after) => Some((index, after.clone())),
            RegisterOp::Read(read) if read.as_ref() == value => Some((index, read.clone())),
            RegisterOp::Read(_) => None,
        })
}

/// Names the operation that could not be placed when most others were, and the one that wrote the value before it.
fn no_order(
    key: &Bytes,
    accesses: &[RegisterAccess<'_>],
    furthest: Option<(Bits, Option<Bytes>)>,
) -> Explanation {
    let (done, value) = furthest.unwrap_or_default();
    let is_done = |index: usize| done.get(index / 64).is_some_and(|bits| bits >> (index % 64) & 1 == 1);
    let stuck = (0..accesses.len())
        .filter(|&index| !is_done(index) && matches!(accesses[index].action, RegisterOp::Read(_)))
        .min_by_key(|&index| accesses[index].completed);
    let writer = accesses
        .iter()
        .enumerate()
        .rev()
        .find(|(index, access)| is_done(*index) && access.action == RegisterOp::Write(value.clone()));
    let mut involved: Vec<&Operation> = Vec::new();
    let held = value.as_ref().map_or_else(|| "nothing".to_owned(), |value| show(value));
    let mut story = format!("key {} held {held}", show(key));
    if let Some(stuck) = stuck {
        let _ = write!(story, " when {} read something else", name(accesses[stuck].operation));
        involved.push(accesses[stuck].operation);
    }
    if let Some((_, writer)) = writer {
        let verb = if value.is_some() { "written" } else { "deleted" };
        let _ = write!(story, "; {} had {verb} it", name(writer.operation));
        involved.push(writer.operation);
    }
    Explanation::new(Rule::NoOrder, story, &involved)
}
