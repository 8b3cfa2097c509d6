//! `sim --html`: draws a simulation as a diagram on an HTML page.

use std::collections::BTreeMap;
use std::path::Path;

use consensusctl_core::text::counted;
use consensusctl_lab::ui::picture::{Caption, Overview, PicturedFault, PicturedViolation, html};
use consensusctl_server::registry::Entry;
use consensusctl_sim::{FaultOrigin, InjectedFault, RunOptions, RunReport, Tracing};
use consensusctl_telemetry::Event;

use crate::shell::files;
use crate::{CliResult, Output};

/// How many events a picture shows: the last ones of the run.
const MAX_EVENTS: usize = 20_000;

/// The tracing mode for drawing a simulated run: only the last `MAX_EVENTS` events are kept.
pub(super) const TRACING: Tracing = Tracing::Last(MAX_EVENTS);

/// Writes an HTML page with a diagram of the simulation that the options reproduce.
pub(super) fn write(
    file: &Path,
    entry: &Entry,
    options: &RunOptions,
    report: &RunReport,
    out: &mut Output,
) -> CliResult {
    let protocol = entry.name;
    let mut notes = vec![report.participants.to_string()];
    if let Some(failure) = &report.failure {
        notes.insert(0, format!("{} violated: {}", failure.invariant, failure.detail));
        notes.extend(report.faults.iter().map(|fault| format!("fault {fault}")));
    }
    notes.push(options.command(protocol));
    if report.trace.len() >= MAX_EVENTS {
        notes.push(format!("These are the last {MAX_EVENTS} events of the run."));
    }
    let caption = Caption {
        title: format!("{protocol}, seed {}", report.seed),
        notes,
        overview: Some(overview(options, report)),
        violation: report.failure.as_ref().map(|failure| PicturedViolation {
            invariant: failure.invariant,
            at_us: failure.at,
            index: failure.index,
        }),
        scene: report.scene.clone(),
        evidence: report.evidence.clone(),
    };
    let events = last(report);
    files::write(file, &html(&caption, &events, entry.message_kinds))?;
    out.note(&format!(
        "wrote the last {} to {}",
        counted(events.len() as u64, "event", "events"),
        file.display()
    ));
    Ok(())
}

fn overview(options: &RunOptions, report: &RunReport) -> Overview {
    let verdict = match (&report.failure, &report.unknown) {
        (Some(failure), _) => format!("{} violated: {}", failure.invariant, failure.detail),
        (None, Some(why)) => format!("no verdict: {why}"),
        (None, None) => "passed: no invariant was violated".to_owned(),
    };
    let bar = |fault: &InjectedFault| PicturedFault {
        kind: fault.kind,
        text: fault.to_string(),
        from_us: fault.from,
        to_us: fault.until,
    };
    let (lasting, faults): (Vec<_>, Vec<_>) =
        report.faults.iter().partition(|fault| fault.origin == FaultOrigin::Lasting);
    Overview {
        verdict,
        length_us: report.stats.simulated_us,
        faults: options.link.is_none().then(|| faults.into_iter().map(bar).collect()),
        lasting: lasting.into_iter().map(bar).collect(),
    }
}

/// The last `MAX_EVENTS` events of a simulation. Each node's latest earlier role change is prepended, so that the
/// diagram starts with the right roles.
fn last(report: &RunReport) -> Vec<Event> {
    let RunReport { trace, earlier_roles, .. } = report;
    let (earlier, shown) = trace.split_at(trace.len().saturating_sub(MAX_EVENTS));
    let roles = earlier_roles
        .iter()
        .chain(earlier)
        .filter(|event| event.fact.changes_role())
        .map(|event| (&event.place, event));
    let roles: BTreeMap<_, _> = roles.collect();
    let begin = shown.first().map_or(0, |event| event.at_us);
    roles.into_values().map(|event| event.clone().moved_to(begin)).chain(shown.iter().cloned()).collect()
}
