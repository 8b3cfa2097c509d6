//! Checks the nine guarantees of watches that etcd's robustness tests check.
//!
//! What a watch shows by itself is checked first. Its events are then compared with the model's during the replay, because
//! operations of unknown outcome may explain them. So events after the last revision in any reply are not compared.
//!
//! A watch with a wrong event is compared no further, so that one mistake is one finding. After a wrong progress
//! notification, the watch's events are still compared.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::ops::RangeInclusive;

use bytes::Bytes;
use consensusctl_kv::{Change, KeyRange, KeyValue, Op, Store};

use crate::classify::run::{ClassifiedHistory, Placement};
use crate::evidence::Footprint;
use crate::explain::{Explanation, Rule, key_value, keys, name, show};
use crate::history::{History, Notification, Operation, WatchRecord};

/// How many consecutive revisions share an entry of `Watches::by_block`.
const BLOCK_REVISIONS: i64 = 256;

/// The watches of a history.
pub(crate) struct Watches<'a> {
    /// The watches that are still compared with the model, by their position in the history.
    compared: BTreeMap<usize, Watched<'a>>,
    /// For each block of revisions, the positions of the watches that cover some of the block. A run of hours has tens of
    /// thousands of watches, of which each revision concerns only a few.
    by_block: BTreeMap<i64, Vec<usize>>,
    /// The compaction operations that were or may have been executed, keyed by their target revision.
    compactions: BTreeMap<i64, &'a Operation>,
    /// The violations of watch guarantees found so far. Only the first is kept for each rule.
    pub(crate) findings: Vec<Explanation>,
}

struct Watched<'a> {
    record: &'a WatchRecord,
    /// The revisions for which the watch must have been sent all its events.
    revisions: RangeInclusive<i64>,
    /// The last revision with an event. Later revisions are only claimed by progress notifications.
    last_event: i64,
    events: BTreeMap<i64, Vec<&'a Change>>,
}

/// How the events of a watch differ from the model's at one revision.
#[derive(Clone, Debug)]
pub(crate) struct Difference {
    /// The watch's position in the history.
    pub(crate) watch: usize,
    pub(crate) key: Bytes,
    /// Whether the watch is certainly wrong, because it contradicts the reply of the operation that made the change.
    ///
    /// If `false`, an operation with an unknown outcome might explain why the watch differs from the model.
    pub(crate) is_proven: bool,
    pub(crate) explanation: Explanation,
}

/// The revision that the model store has just created, for comparison with the events of watches.
struct Revision<'a> {
    number: i64,
    changes: Vec<Change>,
    writer: Option<&'a Operation>,
    /// The revision and the operation of the first compaction at or after this revision.
    ///
    /// Such a compaction discards the values that this revision overwrote.
    compaction: Option<(i64, &'a Operation)>,
}

impl<'a> Watches<'a> {
    /// Prepares the watches of a history for comparison with the model. Records a finding for watches whose responses
    /// contradict each other.
    pub(crate) fn new(history: &'a History, run: &ClassifiedHistory<'_>) -> Self {
        let seen = run.writers.keys().chain(run.readers.keys()).copied().max().unwrap_or(1);
        let possible = seen.saturating_add(run.at(Placement::MaybeWrite).count() as i64);
        let uncertain = history.operations.iter().filter(|it| it.outcome.is_uncertain());
        let compactions = uncertain
            .chain(history.operations.iter().filter(|it| it.response().is_some()))
            .filter_map(
                |it| if let Op::Compact(request) = &it.op { Some((request.revision, it)) } else { None },
            )
            .collect();
        let mut watches =
            Self { compared: BTreeMap::new(), by_block: BTreeMap::new(), compactions, findings: Vec::new() };
        for (index, record) in history.watches.iter().enumerate() {
            let mut broken = |rule, story: String, revision: Option<i64>| {
                let writer = revision.and_then(|revision| run.writers.get(&revision));
                watches.note(explain(record, rule, &story, writer.map(|&writer| run.operation(writer))));
            };
            if let Some(watched) = Watched::new(record, possible, &mut broken) {
                let first_block = watched.revisions.start() / BLOCK_REVISIONS;
                let last_block = watched.revisions.end().min(&seen) / BLOCK_REVISIONS;
                for block in first_block..=last_block {
                    watches.by_block.entry(block).or_default().push(index);
                }
                watches.compared.insert(index, watched);
            }
        }
        watches
    }

    /// Returns whether there are no watches whose events still need to be checked.
    pub(crate) fn is_empty(&self) -> bool {
        self.compared.is_empty()
    }

    /// Records a violation, unless a violation of the same rule has already been recorded.
    pub(crate) fn note(&mut self, explanation: Explanation) {
        if self.findings.iter().all(|known| known.rule != explanation.rule) {
            self.findings.push(explanation);
        }
    }

    /// Records a difference between a watch and the model as a violation, and stops checking that watch.
    ///
    /// Call this only if no other order of the operations could explain the difference.
    pub(crate) fn reject(&mut self, difference: Difference) {
        self.compared.remove(&difference.watch);
        self.note(difference.explanation);
    }

    /// Compares the changes in the latest revision of `model` with the events that each watch received for that
    /// revision. Returns the mismatches.
    ///
    /// `writer` is the operation that created the revision.
    pub(crate) fn differences(&self, model: &Store, writer: Option<&Operation>) -> Vec<Difference> {
        let number = model.revision();
        let nearby = self.by_block.get(&(number / BLOCK_REVISIONS)).into_iter().flatten();
        let compared = nearby.filter_map(|index| self.compared.get_key_value(index));
        let mut concerned = compared.filter(|(_, it)| it.revisions.contains(&number)).peekable();
        let Some(Ok(found)) = concerned.peek().map(|_| model.changes(&KeyRange::ALL, number, usize::MAX))
        else {
            return Vec::new();
        };
        let compaction = self.compactions.range(number..).next().map(|(at, compaction)| (*at, *compaction));
        let revision = Revision { number, changes: found.changes, writer, compaction };
        concerned.filter_map(|(&index, watch)| watch.difference(index, &revision)).collect()
    }
}

impl<'a> Watched<'a> {
    /// Collects the events of a recorded watch, and checks that its responses are consistent with each other. Returns
    /// `None` if the events cannot be compared with the reference model.
    ///
    /// `possible` is the highest revision that the recorded operations can have created. `broken` is called for each
    /// violation, with the rule, an explanation, and the revision of the offending event, if any.
    fn new(
        record: &'a WatchRecord,
        possible: i64,
        broken: &mut impl FnMut(Rule, String, Option<i64>),
    ) -> Option<Self> {
        let request = &record.request;
        let first = if request.start_revision > 0 {
            request.start_revision
        } else {
            record.created.saturating_add(1)
        };
        let mut progress = 0;
        let mut last_event = 0;
        let mut is_overtaken = false;
        let mut events = BTreeMap::<_, Vec<&Change>>::new();
        let mut seen = BTreeSet::new();
        for response in &record.responses {
            let changes = match response {
                Notification::Events(changes) => changes,
                Notification::Progress(revision) => {
                    let through = progress.max(last_event).max(first.saturating_sub(1));
                    if *revision < through {
                        let (rule, story) = early_progress(request.start_revision, *revision, through);
                        broken(rule, story, None);
                    }
                    progress = progress.max(*revision);
                    continue;
                }
            };
            let completed = last_event;
            for change in changes {
                let revision = change.revision();
                let rules = [
                    (Rule::WatchFilter, !request.selects(change)),
                    (Rule::WatchUnique, !seen.insert((revision, &change.kv.key, change.is_deletion))),
                    (Rule::WatchResumable, revision < first),
                    (Rule::WatchOrdered, revision < last_event),
                    (Rule::WatchAtomic, revision == completed),
                ];
                if let Some((rule, _)) = rules.into_iter().find(|(_, is_broken)| *is_broken) {
                    let after = last_event.max(first.saturating_sub(1));
                    let story = format!("after revision {after}, the watch was sent {}", describe(change));
                    broken(rule, story, Some(revision));
                    return None;
                }
                if revision <= progress && !std::mem::replace(&mut is_overtaken, true) {
                    broken(
                        Rule::WatchBookmarkable,
                        overtaken(progress, "was only then sent", change),
                        Some(revision),
                    );
                }
                last_event = revision;
                events.entry(revision).or_default().push(change);
            }
        }
        let claimed = record.created.max(progress).max(last_event);
        if claimed > possible {
            let story = format!(
                "a watch was told of revision {claimed}, but the store cannot have passed {possible}"
            );
            broken(Rule::UnexplainedRevision, story, None);
            return None;
        }
        let through = if is_overtaken { last_event } else { last_event.max(progress) };
        Some(Self { record, revisions: first..=through, last_event, events })
    }

    fn difference(&self, watch: usize, revision: &Revision<'_>) -> Option<Difference> {
        let request = &self.record.request;
        let place = |change: &Change| (change.kv.key.clone(), change.is_deletion);
        let mut sent: BTreeMap<_, _> =
            self.events.get(&revision.number).into_iter().flatten().map(|it| (place(it), *it)).collect();
        let wrong = |change: &Change, (rule, story): (Rule, String), is_proven| {
            let compaction = revision.compaction.filter(|(at, _)| *at == revision.number);
            let mut explanation = explain(self.record, rule, &story, revision.writer);
            if let Some((at, compaction)) = compaction {
                let _ =
                    write!(explanation.story, " The compaction on {} is at revision {at}.", name(compaction));
                explanation.involve(compaction);
            }
            Some(Difference { watch, key: change.kv.key.clone(), is_proven, explanation })
        };
        for change in revision.changes.iter().filter(|change| request.selects(change)) {
            let Some(found) = sent.remove(&place(change)) else {
                return wrong(change, self.missing(change, revision), revision.has_certain_keys());
            };
            let creates = |kv: &KeyValue| kv.create_revision == revision.number;
            let has_previous = request.prev_kv && (found.prev_kv.is_some() || revision.compaction.is_none());
            let rules = [
                (Rule::WatchIsCreate, creates(&found.kv) != creates(&change.kv)),
                (Rule::WatchReliable, found.kv != change.kv),
                (
                    Rule::WatchPrevKv,
                    found.prev_kv.as_ref() != change.prev_kv.as_ref().filter(|_| has_previous),
                ),
            ];
            if let Some((rule, _)) = rules.into_iter().find(|(_, is_broken)| *is_broken) {
                let story = format!("the watch was sent {}, instead of {}", in_full(found), in_full(change));
                return wrong(change, (rule, story), false);
            }
        }
        let (_, invented) = sent.pop_first()?;
        let story = format!("the watch was sent {}, which did not happen", describe(invented));
        wrong(invented, (Rule::WatchReliable, story), revision.has_certain_keys())
    }

    fn missing(&self, change: &Change, revision: &Revision<'_>) -> (Rule, String) {
        let number = revision.number;
        let missed = describe(change);
        if number > self.last_event {
            return (Rule::WatchBookmarkable, overtaken(*self.revisions.end(), "had not been sent", change));
        }
        let skipped = format!(
            "the watch began at revision {} and was sent events up to revision {}, but never {missed}",
            self.revisions.start(),
            self.last_event
        );
        if change.is_deletion && revision.compaction.is_some_and(|(at, _)| at == number) {
            let why = "a compaction must keep the events of its own revision, or clients never learn that the key is gone";
            return (Rule::WatchCompactedDeletion, format!("{skipped}; {why}"));
        }
        match self.events.range(..=number).next_back() {
            Some((before, _)) if *before == number => (
                Rule::WatchAtomic,
                format!("the watch was sent a part of revision {number}, without {missed}"),
            ),
            None if self.record.request.start_revision > 0 => (Rule::WatchResumable, skipped),
            _ => (Rule::WatchReliable, skipped),
        }
    }
}

impl Revision<'_> {
    /// Returns whether the history shows exactly which keys this revision changed.
    ///
    /// This requires a response to the operation that created the revision. That operation must also write only single
    /// keys, because the response to a range deletion gives only the number of keys.
    fn has_certain_keys(&self) -> bool {
        self.writer.is_some_and(|writer| {
            let writes = Footprint::of(&writer.op).writes;
            writer.response().is_some() && writes.iter().all(|(span, _)| span.single_key().is_some())
        })
    }
}

/// Returns the violated rule and an explanation for a progress notification that goes backward. Its revision,
/// `progress`, is below `through`, which the watch had already reached.
fn early_progress(start_revision: i64, progress: i64, through: i64) -> (Rule, String) {
    if start_revision > 0 && progress < start_revision - 1 {
        let story = format!(
            "the watch asked to start at revision {start_revision}, but was sent a progress notification for revision \
             {progress}; a client that resumes from there gets events from before its start"
        );
        return (Rule::WatchProgressBeforeStart, story);
    }
    let story = format!(
        "the watch had reached revision {through}, but was then sent a progress notification for revision {progress}; a \
         client that resumes from there goes back in time"
    );
    (Rule::WatchProgressOrdered, story)
}

fn overtaken(progress: i64, verb: &str, change: &Change) -> String {
    format!(
        "a progress notification told the watch that it had all events up to revision {progress}, but it {verb} {}; a \
         client that resumes from the notification loses that event",
        describe(change)
    )
}

fn describe(Change { is_deletion, kv, .. }: &Change) -> String {
    let kind = if *is_deletion { "deletion" } else { "put" };
    format!("the {kind} of {} at revision {}", show(&kv.key), kv.mod_revision)
}

fn in_full(change: &Change) -> String {
    let before = change.prev_kv.as_ref().map(|kv| format!(" in place of {}", key_value(kv)));
    let after = if change.is_deletion { describe(change) } else { key_value(&change.kv) };
    after + &before.unwrap_or_default()
}

/// What a watch has asked for, and at which node.
pub(crate) fn describe_watch(record: &WatchRecord) -> String {
    let WatchRecord { node, request, .. } = record;
    let node = node.map_or_default(|node| format!(" at node {node}"));
    let from = if request.start_revision > 0 {
        format!("revision {}", request.start_revision)
    } else {
        "now".to_owned()
    };
    format!("watch {} from {from}{node}", keys(&request.keys.key, &request.keys.range_end))
}

/// Builds the explanation for a watch that violated `rule`.
///
/// `story` describes the violation. `writer` is the operation that made the affected change, if known.
fn explain(record: &WatchRecord, rule: Rule, story: &str, writer: Option<&Operation>) -> Explanation {
    let line = record.line;
    let watch = format!("line {line}: {}", describe_watch(record));
    let mut explanation =
        Explanation { rule, story: format!("{story}."), lines: vec![line], operations: vec![watch] };
    if let Some(writer) = writer {
        let _ = write!(explanation.story, " The change was made by {}.", name(writer));
        explanation.involve(writer);
    }
    explanation
}
