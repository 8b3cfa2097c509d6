//! The operations of a violation as bars, in one lane for each client.
//!
//! Operations that take a millisecond may be a minute apart. So, as in Porcupine, calls and returns keep their order but not
//! their distances, and each bar is long enough for its label.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use consensusctl_kv::{Op, Response};

use super::{Clock, Kind, MAX_CONFLICTING, WIDTH, escape, shortened};
use crate::evidence::Footprint;
use crate::explain::{self, describe, show};
use crate::passes::register::{RegisterOp, compare_and_set};
use crate::passes::watches::describe_watch;
use crate::{CallOutcome, Explanation, History, Operation};

/// The left margin of a timeline, in pixels.
const LEFT: f64 = 110.0;
/// The right margin of a timeline, in pixels.
const RIGHT: f64 = 44.0;
/// The height of a client's lane, in pixels.
const LANE_HEIGHT: f64 = 64.0;
/// The least distance between two events, in pixels.
const MIN_EVENT_GAP: f64 = 16.0;
/// The width of a character, in pixels.
const CHARACTER_WIDTH: f64 = 7.3;
/// The longest line of a label, in characters.
const MAX_LABEL: usize = 32;
/// The maximum number of related operations that a timeline shows as context for a violation.
const MAX_CONTEXT: usize = 5;

pub(super) fn draw(out: &mut String, history: &History, finding: &Explanation, clock: Clock) {
    let find = |line: &usize| history.operations.iter().find(|operation| operation.line == *line);
    let mut shown: Vec<&Operation> = finding.lines.iter().take(MAX_CONFLICTING).filter_map(find).collect();
    let conflicting = shown.len();
    if conflicting == 0 {
        return;
    }
    let watch = history.watches.iter().position(|watch| Some(&watch.line) == finding.lines.first());
    if watch.is_none() {
        for other in context(history, &shown) {
            shown.push(other);
            if layout(&shown).1 > WIDTH - LEFT - RIGHT {
                shown.pop();
            }
        }
    }
    let (bars, length) = layout(&shown);
    let width = WIDTH.max(LEFT + length + RIGHT);
    let x = |position: f64| LEFT + position * ((width - LEFT - RIGHT) / length).min(2.0);
    let clients: BTreeSet<u64> = shown.iter().map(|operation| operation.client).collect();
    let top = |client: u64| LANE_HEIGHT * clients.range(..client).count() as f64;
    let bottom = LANE_HEIGHT * (clients.len() + usize::from(watch.is_some())) as f64;
    let _ = writeln!(
        out,
        "<figure><svg role='img' aria-label='Timeline' viewBox='0 0 {width:.0} {}'>",
        bottom + 40.0
    );
    for &client in &clients {
        lane(out, top(client), width, &format!("client {client}"));
    }
    let mut ticks = Vec::new();
    for (operation, &(from, until)) in shown.iter().zip(&bars).take(conflicting) {
        let returned = operation.completed.map(|completed| (until, completed));
        ticks.extend(returned.into_iter().chain([(from, operation.invoked)]).map(|(at, time)| (x(at), time)));
    }
    axis(out, ticks, bottom, clock);
    for (index, (operation, &(from, until))) in shown.iter().zip(&bars).enumerate() {
        let class = match index {
            0 if watch.is_none() => "culprit",
            _ if index < conflicting => "involved",
            _ => "context",
        };
        let from = x(from);
        let until = x(until);
        let y = top(operation.client);
        if Kind::of(&operation.outcome) == Kind::Unknown {
            let _ = writeln!(out, "<path class='tail' d='M{until:.1} {}H{width:.0}'/>", y + 39.0);
        }
        bar(out, class, (from, until, y), operation.line, &labels(operation), &describe(operation));
    }
    if let (Some(watch), Some(description)) =
        (watch.map(|index| &history.watches[index]), finding.operations.first())
    {
        lane(out, bottom - LANE_HEIGHT, width, "watch");
        let labels =
            [shortened(&describe_watch(watch), 100), "the history has no times for watches".to_owned()];
        bar(
            out,
            "culprit untimed",
            (LEFT - MIN_EVENT_GAP, width - MIN_EVENT_GAP, bottom - LANE_HEIGHT),
            watch.line,
            &labels,
            description,
        );
    }
    out.push_str("</svg></figure>\n<p class='note'>Each bar lasts from a call to its return; their order is exact, but not to scale.");
    if shown.len() > conflicting {
        out.push_str(" Grey bars are some of the other operations on these keys.");
    }
    if shown.iter().any(|operation| Kind::of(&operation.outcome) == Kind::Unknown) {
        out.push_str(" An operation with a dashed line may take effect at any later time.");
    }
    out.push_str("</p>\n");
}

fn lane(out: &mut String, top: f64, width: f64, name: &str) {
    let _ = writeln!(
        out,
        "<path class='grid' d='M0 {}H{width:.0}'/><text x='4' y='{}'>{name}</text>",
        top + LANE_HEIGHT,
        top + 43.0
    );
}

/// Draws the times of calls and returns, in two rows so that neighbours do not overlap.
fn axis(out: &mut String, mut ticks: Vec<(f64, u64)>, bottom: f64, clock: Clock) {
    ticks.sort_by(|a, b| a.0.total_cmp(&b.0));
    let mut last = [f64::MIN; 2];
    for (x, time) in ticks {
        let Some(row) = last.iter().position(|last| x - last > 84.0) else { continue };
        last[row] = x;
        let y = bottom + 5.0 + 15.0 * row as f64;
        let time = clock.exact(time);
        let _ = writeln!(
            out,
            "<path class='guide' d='M{x:.1} 20V{y}'/><text class='middle' x='{x:.1}' y='{}'>{time}</text>",
            y + 12.0
        );
    }
}

fn bar(
    out: &mut String,
    class: &str,
    place: (f64, f64, f64),
    line: usize,
    labels: &[String; 2],
    title: &str,
) {
    let (from, until, top) = place;
    let _ = write!(
        out,
        "<g class='bar {class}' transform='translate({from:.1} {top})'><title>{}</title>\
         <text x='4' y='16'>line {line}</text><rect y='20' width='{:.1}' height='38' rx='5'/>",
        escape(title),
        until - from
    );
    for (label, y) in labels.iter().zip([36, 51]) {
        let _ = write!(out, "<text class='code' x='8' y='{y}'>{}</text>", escape(label));
    }
    out.push_str("</g>\n");
}

fn end(operation: &Operation) -> u64 {
    operation.completed.unwrap_or(0).max(operation.invoked)
}

/// Selects up to `MAX_CONTEXT` operations to show in the timeline alongside the `conflicting` ones.
///
/// An operation qualifies if it shares a key with `conflicting[0]`, and either overlaps the conflict in time or is an
/// earlier write. Those invoked closest in time to `conflicting[0]` come first.
fn context<'a>(history: &'a History, conflicting: &[&Operation]) -> Vec<&'a Operation> {
    let from = conflicting.iter().map(|it| it.invoked).min().unwrap_or(0);
    let until = conflicting.iter().map(|it| end(it)).max().unwrap_or(0);
    let keys = Footprint::of(&conflicting[0].op);
    let may_write = |other: &Operation| match other.response() {
        Some(Response::Txn(reply)) if reply.revision == 0 => reply.succeeded,
        _ => !other.op.is_read_only(),
    };
    let is_related = |other: &&Operation| {
        (other.invoked <= until && (end(other) >= from || may_write(other)))
            && Kind::of(&other.outcome) != Kind::Error
            && conflicting.iter().all(|it| it.line != other.line)
            && Footprint::of(&other.op).spans().any(|span| keys.spans().any(|own| own.contains(&span.key)))
    };
    let mut related: Vec<&Operation> = history.operations.iter().filter(is_related).collect();
    related.sort_by_key(|other| other.invoked.abs_diff(conflicting[0].invoked));
    related.truncate(MAX_CONTEXT);
    related
}

/// Lays out the operations as bars. Returns each bar's left and right edge, and the total width, in pixels.
fn layout(operations: &[&Operation]) -> (Vec<(f64, f64)>, f64) {
    // At equal times, calls come first: such operations count as concurrent.
    let events = operations.iter().enumerate();
    let events: BTreeSet<_> =
        events.flat_map(|(index, it)| [(it.invoked, false, index), (end(it), true, index)]).collect();
    let mut bars = vec![(0.0, 0.0); operations.len()];
    let mut x = -MIN_EVENT_GAP;
    for (_, is_return, index) in events {
        x += MIN_EVENT_GAP;
        if is_return {
            let longest =
                labels(operations[index]).map(|label| label.chars().count()).into_iter().fold(8, usize::max);
            x = x.max(bars[index].0 + 16.0 + CHARACTER_WIDTH * longest as f64);
            bars[index].1 = x;
        } else {
            bars[index].0 = x;
        }
    }
    (bars, x)
}

/// Returns short labels for an operation's request and its outcome. Keys are shortened to their last `/`-separated
/// segment.
fn labels(operation: &Operation) -> [String; 2] {
    let text = |bytes: &[u8]| show(bytes).replace("\\\"", "'").replace('"', "");
    let key =
        |key: &[u8]| text(key.rsplit(|byte| *byte == b'/').find(|part| !part.is_empty()).unwrap_or(key));
    let keys = |first: &[u8], range_end: &[u8]| key(first) + if range_end.is_empty() { "" } else { "…" };
    let value =
        |value: Option<&[u8]>| value.map_or("nothing".to_owned(), |value| shortened(&text(value), 14));
    let request = match &operation.op {
        Op::Range(range) => format!("get {}", keys(&range.key, &range.range_end)),
        Op::Put(put) => format!("put {} = {}", key(&put.key), value(Some(&put.value))),
        Op::DeleteRange(delete) => format!("delete {}", keys(&delete.key, &delete.range_end)),
        op @ Op::Txn(txn) => {
            if let Some((name, RegisterOp::Swap { old, new })) = compare_and_set(txn) {
                format!("cas {} {} to {}", key(name), value(old.as_deref()), value(new.as_deref()))
            } else {
                let names: BTreeSet<_> =
                    Footprint::of(op).spans().map(|it| keys(&it.key, &it.range_end)).collect();
                format!("txn {}", Vec::from_iter(names).join(", "))
            }
        }
        op => explain::op(op),
    };
    let outcome = match &operation.outcome {
        CallOutcome::Ok(response) => {
            let result = match response {
                Response::Range(reply) if reply.count > 1 => format!("{} keys", reply.count),
                Response::Range(reply) => value(reply.kvs.first().map(|kv| &kv.value[..])),
                Response::Txn(reply) if !reply.succeeded => "condition not met".to_owned(),
                _ => "ok".to_owned(),
            };
            match response.revision() {
                0 => result,
                revision => format!("{result}, revision {revision}"),
            }
        }
        CallOutcome::Error(error) => error.to_string(),
        CallOutcome::Refused(_) => "refused".to_owned(),
        CallOutcome::Unknown(_) => "unknown".to_owned(),
    };
    [request, format!("→ {outcome}")].map(|label| shortened(&label, MAX_LABEL))
}
