//! `sim --exhaustive`: all runs of a few small cases.

use consensusctl_core::text::counted;
use consensusctl_sim::{Bounds, Explored, Simulator};
use serde::Serialize;

use crate::{CliError, CliResult, Exit, Output};

/// The maximum number of states in the search of one case. At this limit, the states take about two gigabytes.
const MOST_STATES: usize = 25_000_000;

/// What is printed with `--output json`.
#[derive(Serialize)]
struct Document<'a> {
    protocol: &'a str,
    cases: &'a [Explored],
}

/// Runs the exhaustive search on all test cases. Prints the number of states explored in each case, and the first
/// counterexample, if any.
pub(super) fn run(protocol: &str, simulator: Simulator, deviations: u8, out: &mut Output) -> CliResult {
    let with = |deviations: u8| counted(deviations.into(), "deviation", "deviations");
    let cases = simulator.explore(Bounds { deviations, states: MOST_STATES }, &mut |explored| {
        let states = counted(explored.states as u64, "state", "states");
        out.note(&format!("{}, {}: {states}", explored.case, with(explored.deviations)));
        true
    });
    if out.is_json() { out.document(&Document { protocol, cases: &cases }) } else { print(&cases, out) }?;
    if let Some((explored, found)) = cases.iter().find_map(|it| Some((it, it.counterexample.as_ref()?))) {
        let message = format!(
            "a run of {} with {} violated an invariant: {}",
            explored.case,
            with(explored.deviations),
            found.invariant
        );
        return Err(CliError::new(Exit::Violated, message));
    }
    if let Some(Explored { case, deviations, .. }) = cases.iter().find(|explored| !explored.is_complete) {
        let message = format!("{case} has more than {MOST_STATES} states with {}", with(*deviations));
        return Err(CliError::unknown(message).hint("all runs with fewer deviations have passed"));
    }
    if out.is_json() { Ok(()) } else { out.line("\npassed") }
}

fn print(cases: &[Explored], out: &mut Output) -> CliResult {
    let row = |explored: &Explored| {
        let sizes = [
            explored.deviations.into(),
            explored.states,
            explored.node_steps,
            explored.depth,
            explored.leaders,
            explored.slots as usize,
        ];
        let cells = [explored.case.to_owned()].into_iter().chain(sizes.map(|size| size.to_string()));
        cells.chain([explored.about.to_owned()]).collect()
    };
    out.table(
        &["case", "deviations", "states", "node steps", "depth", "leaders", "slots", "script"],
        cases.iter().map(row).collect(),
    )?;
    for found in cases.iter().filter_map(|explored| explored.counterexample.as_ref()) {
        out.line("\nthe run that fails; ✗ marks its deviations:")?;
        found.steps.iter().try_for_each(|step| out.line(step))?;
        out.line(&format!("\n{}: {}", found.invariant, found.detail))?;
    }
    Ok(())
}
