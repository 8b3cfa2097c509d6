//! Exhaustive checking: all runs of a small cluster that deviate at most k times from the plain schedule.
//!
//! A sweep samples long runs. This search enumerates short ones, on the same engine and protocols. Even three nodes have
//! far too many schedules to finish an election in each, so it is bounded by *deviations* (delay-bounded scheduling:
//! Emmi, Qadeer and Rakamarić, POPL'11). Most known bugs of consensus protocols need very few of them.
//!
//! | module | contents |
//! |---|---|
//! | `cases` | the scripts: what clients, timers and crashes do, and which choices they leave open |
//! | `cluster` | real nodes that take one step at a time, and their invariants |
//! | `schedule` | the plain schedule, and the deviations from it |
//! | `search` | the enumeration |
//!
//! # What is checked
//!
//! In every state: nodes execute the same slots, an epoch has one leader, and reads are fresh. The protocol's own
//! invariants and assertions see each step that a node can take, but only in the first run that reaches it.
//!
//! # Limits
//!
//! - Progress is not checked, and no case is long enough for a snapshot.
//! - Two states of a node count as equal if their records and the hashes of their `Debug` texts are. State that `Debug`
//!   omits, such as the position of a random generator, can make the search skip runs.

mod cases;
pub(crate) mod cluster;
mod schedule;
mod search;
#[cfg(test)]
mod tests;

use consensusctl_core::simulation::Simulated;
use serde::Serialize;

use self::search::Search;

/// The limits of an exhaustive search.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// How many times a run may deviate from the default schedule, for example by delaying or duplicating a message.
    pub deviations: u8,
    /// The maximum number of states to explore for each test case. Each state takes about 70 bytes of memory.
    pub states: usize,
}

/// The result of exhaustively searching one test case, with a given limit on deviations from the default schedule.
#[derive(Clone, Debug, Serialize)]
pub struct Explored {
    /// The name of the test case that the exhaustive search explored.
    pub case: &'static str,
    /// What happens in the case.
    pub about: &'static str,
    /// How many times a run was allowed to deviate from the default schedule, for example by delaying a message.
    pub deviations: u8,
    /// The number of distinct states of the cluster.
    pub states: usize,
    /// The number of distinct single-node transitions that the search executed on the real protocol code.
    pub node_steps: usize,
    /// The search depth: the largest number of steps that a run took before it ended or reached a known state.
    pub depth: usize,
    /// The largest number of epochs with an honest leader in any one run.
    pub leaders: usize,
    /// The most slots that a run has committed.
    pub slots: u64,
    /// Whether all runs were checked. Otherwise, there is a counterexample, or there are too many states.
    pub is_complete: bool,
    /// A run that violates an invariant, if the search found one. It deviates from the default schedule as few times as
    /// possible.
    pub counterexample: Option<Counterexample>,
}

/// A run that violates an invariant.
#[derive(Clone, Debug, Serialize)]
pub struct Counterexample {
    /// The invariant's name.
    pub invariant: &'static str,
    /// What was observed.
    pub detail: String,
    /// All steps of the run, as text. Deviations begin with `✗`.
    pub steps: Vec<String>,
}

/// Searches all test cases in rounds, until a run violates an invariant. Returns the last result of each case.
///
/// The first round follows only the default schedule, and each later round allows one more deviation from it.
/// `progress` is called with every result, and stops the search by returning `false`.
pub(crate) fn explore<P: Simulated>(
    bounds: Bounds,
    progress: &mut dyn FnMut(&Explored) -> bool,
) -> Vec<Explored> {
    let cases = cases::of::<P>();
    let mut searches: Vec<_> = cases.iter().map(|case| Search::<P>::new(case, bounds.states)).collect();
    let mut results: Vec<Option<Explored>> = vec![None; cases.len()];
    'all: for deviations in 0..=bounds.deviations {
        for (search, result) in searches.iter_mut().zip(&mut results) {
            if result.as_ref().is_none_or(|explored| explored.is_complete) {
                let explored = result.insert(search.run(deviations));
                if !progress(explored) || explored.counterexample.is_some() {
                    break 'all;
                }
            }
        }
    }
    results.into_iter().flatten().collect()
}
