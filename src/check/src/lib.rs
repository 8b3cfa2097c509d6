//! Checks what the clients of a cluster saw: could it have come from a single store that executed each operation once,
//! in an order that agrees with all replies and with real time?
//!
//! That is linearizability (Herlihy and Wing, 1990) of the whole store, with its revisions, transactions and sessions.
//! Deciding it is hard in general. Here it is mostly easy, because replies reveal their place in the order: the store
//! numbers its changes, and every reply carries the revision at which it was given.
//!
//! ```
//! use consensusctl_check::{CallOutcome, Consistency, Invocation, Limits, Recorder, Rule, Verdict, check};
//! use consensusctl_kv::{Op, PutRequest, RangeRequest, Store};
//!
//! let put = Op::Put(PutRequest { key: "k".into(), value: "v".into(), ..Default::default() });
//! let get = Op::Range(RangeRequest { key: "k".into(), ..Default::default() });
//! let recorder = Recorder::default();
//! for (now, op) in [(0, put), (10, get)] {
//!     let outcome = CallOutcome::Ok(Store::new().execute(&op)?); // Each call meets an empty store.
//!     let call = Invocation { client: 1, session: None, op, consistency: Consistency::Linearizable };
//!     let ticket = recorder.invoke(now, call);
//!     recorder.complete(now + 5, ticket, None, outcome);
//! }
//! let verdict = check(&recorder.finish(), &Limits::steps(1000));
//! assert!(matches!(verdict, Verdict::Violated(stale_read) if stale_read.rule == Rule::RealTime));
//! # Ok::<(), consensusctl_kv::KvError>(())
//! ```
//!
//! # How it is decided
//!
//! 1. Calls of the same command of a session are merged into one operation; their replies must be equal (`run`).
//!    Operations that end leases are added (`leases`).
//! 2. No two writes may claim the same revision, and there must be enough writes for the revisions seen (`run`,
//!    `order`).
//! 3. The order of revisions must agree with real time: an operation that returned before another was called precedes
//!    it (`order`).
//! 4. Compactions must have been enforced (`compaction`).
//! 5. All writes are replayed in the order of their revisions, and every reply must equal the model's, byte for byte.
//!    The only thing to search for is which operations created the revisions that no reply claims (`search`). What
//!    replies prove about them comes first (`knowledge`), then the hints of a witness (`witness`).
//!
//! Histories without revisions are checked key by key, as registers (`register`). [`History::read`] turns Jepsen's
//! histories into such histories.
//!
//! # Invariants
//!
//! 1. *Sound*: a history that a correct store can produce is never reported as a violation. In unclear cases (equal
//!    times, a compaction with an unknown outcome), the store gets the benefit of the doubt.
//! 2. *Honest*: a history that could not be decided is [`Verdict::Unknown`], never passed.
//! 3. *Deterministic*: equal histories and step limits give equal verdicts. The caller supplies the clock, as a budget.
//!
//! # What each operation must satisfy
//!
//! | operation | requirement |
//! |---|---|
//! | answered write | is at its revision, above everything that returned before its call |
//! | linearizable read | equals the model at its revision, which is not below anything that returned before its call |
//! | serializable read | equals the model at its revision, whose writes were all called before the read returned |
//! | error | is the model's answer at some revision during the call |
//! | refused | has no effect |
//! | unknown | has its effect once, at any time after its call, or never |
//! | watch | is sent exactly the model's changes of its keys, up to its last event or progress notification (`watches`) |
//!
//! # What is left out
//!
//! - Reads within transactions that ask for a revision are not checked against earlier compactions.
//! - The possible position of an error is limited by operations with revisions, not by other errors.
//! - Errors because of alarms, permissions, missing leases or the other results of a slot are accepted at any time. So is
//!   `Compacted` for a transaction that asks for a revision below -1 in any branch.
//! - How long a lease lasts is not checked: it may end at any time after a key was attached to it, but only once.
//! - Histories must begin with an empty store, or be [renumbered](History::rebase) as if they did.

mod classify;
mod evidence;
mod explain;
mod history;
mod limits;
mod mismatch;
mod passes;
pub mod report;
mod search;
#[cfg(test)]
mod tests;

use classify::leases::LeaseEnds;
use classify::run::ClassifiedHistory;
use consensusctl_kv::Response;
pub use explain::{Explanation, Rule, Summary, Verdict};
pub use history::calls::Calls;
pub use history::format::FormatError;
pub use history::record::{Invocation, Recorder, Ticket};
pub use history::{CallOutcome, Consistency, Fact, Header, History, Notification, Operation, WatchRecord};
pub use limits::Limits;
use passes::watches::Watches;
use passes::{compaction, order, register};
pub use search::witness::Witness;

/// Decides whether a history is linearizable, within the limits.
pub fn check(history: &History, limits: &Limits<'_>) -> Verdict {
    check_with(history, &Witness::of_watches(history), limits)
}

/// Like [`check`], but with hints about which operation created each revision. The search tries the hints in `witness`
/// first, and does not trust them.
pub fn check_with(history: &History, witness: &Witness, limits: &Limits<'_>) -> Verdict {
    judge(history, witness, limits).0
}

/// Like [`check`], but also returns the violations by watches that the verdict does not report.
///
/// The list has one example for each broken rule. If both operations and watches violate a guarantee, the verdict
/// reports the operations.
pub fn check_all(history: &History, limits: &Limits<'_>) -> (Verdict, Vec<Explanation>) {
    judge(history, &Witness::of_watches(history), limits)
}

fn judge(history: &History, witness: &Witness, limits: &Limits<'_>) -> (Verdict, Vec<Explanation>) {
    let mut revisions =
        history.operations.iter().filter_map(Operation::response).map(Response::revision).peekable();
    if revisions.peek().is_some() && revisions.all(|revision| revision == 0) {
        return (register::check(history, limits), Vec::new());
    }
    let ends = LeaseEnds::of(history);
    let run = match ClassifiedHistory::new(history, &ends) {
        Ok(run) => run,
        Err(verdict) => return (verdict, Vec::new()),
    };
    let mut watches = Watches::new(history, &run);
    let early = order::check(&run).and_then(|()| compaction::check(&run)).err();
    let mut verdict = early.unwrap_or_else(|| search::judge(&run, &mut watches, witness, limits));
    let mut further = watches.findings;
    if let Verdict::Violated(first) = &verdict {
        further.retain(|other| other.rule != first.rule);
    } else if !further.is_empty() {
        verdict = Verdict::Violated(further.remove(0));
    }
    (verdict, further)
}
