//! Checks the nine guarantees of watches that etcd's robustness tests check.
//!
//! What a watch shows by itself is checked first. Its events are then compared with the model's during the replay, because
//! operations of unknown outcome may explain them. So events after the last revision in any reply are not compared.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use consensusctl_kv::{Change, KeyRange, KeyValue, Op, Store};

use crate::explain::{Explanation, Rule, Verdict, key_value, keys, show};
use crate::history::{History, Notification, Operation, WatchRecord};
use crate::search::run::{Place, Run};

/// The watches of a history.
pub(crate) struct Watches<'a> {
    all: Vec<Watched<'a>>,
    /// The events of a compacted revision may lack their previous values.
    compactions: BTreeSet<i64>,
}

struct Watched<'a> {
    record: &'a WatchRecord,
    /// It must have been sent everything of these revisions.
    revisions: RangeInclusive<i64>,
    /// The last revision with an event. The later ones are only claimed by progress notifications.
    last_event: i64,
    events: BTreeMap<i64, Vec<&'a Change>>,
}

impl<'a> Watches<'a> {
    /// Returns a verdict if a watch contradicts itself.
    pub(crate) fn new(history: &'a History, run: &Run<'_>) -> Result<Self, Verdict> {
        let seen = run.writers.keys().chain(run.readers.keys()).copied().max().unwrap_or(1);
        let possible = seen.saturating_add(run.at(Place::MaybeWrite).count() as i64);
        let may_have_effect = |it: &&Operation| it.response().is_some() || it.outcome.is_uncertain();
        let compacted = |op: &Op| if let Op::Compact(request) = op { Some(request.revision) } else { None };
        Ok(Self {
            all: history
                .watches
                .iter()
                .map(|watch| Watched::new(watch, possible))
                .collect::<Result<_, _>>()
                .map_err(Verdict::Violated)?,
            compactions: history
                .operations
                .iter()
                .filter(may_have_effect)
                .filter_map(|it| compacted(&it.op))
                .collect(),
        })
    }

    /// Compares the changes of the model's last revision with those of the watches. Returns a key at which they differ.
    pub(crate) fn difference(&self, model: &Store) -> Option<(Bytes, Explanation)> {
        let revision = model.revision();
        let mut concerned = self.all.iter().filter(|watch| watch.revisions.contains(&revision)).peekable();
        concerned.peek()?;
        let changes = model.changes(&KeyRange::ALL, revision, usize::MAX).ok()?.changes;
        concerned.find_map(|watch| watch.difference(revision, &changes, self.compactions.contains(&revision)))
    }
}

impl<'a> Watched<'a> {
    /// The operations cannot have created a revision above `possible`.
    fn new(record: &'a WatchRecord, possible: i64) -> Result<Self, Explanation> {
        let request = &record.request;
        let first = if request.start_revision > 0 {
            request.start_revision
        } else {
            record.created.saturating_add(1)
        };
        let (mut through, mut last_event, mut events) =
            (first.saturating_sub(1), 0, BTreeMap::<_, Vec<&Change>>::new());
        let mut seen = BTreeSet::new();
        for response in &record.responses {
            let changes = match response {
                Notification::Progress(revision) if *revision < through => {
                    let story = format!(
                        "it expected revision {} next, but was told to resume after {revision}",
                        through.saturating_add(1)
                    );
                    return Err(explain(record, Rule::WatchBookmarkable, &story));
                }
                Notification::Progress(revision) => {
                    through = *revision;
                    continue;
                }
                Notification::Events(changes) => changes,
            };
            for change in changes {
                let revision = change.revision();
                let rules = [
                    (Rule::WatchFilter, !request.selects(change)),
                    (Rule::WatchUnique, !seen.insert((revision, &change.kv.key, change.is_deletion))),
                    (Rule::WatchResumable, revision < first),
                    (Rule::WatchOrdered, revision < last_event),
                    (Rule::WatchAtomic, revision <= through && revision == last_event),
                    (Rule::WatchBookmarkable, revision <= through),
                ];
                if let Some((rule, _)) = rules.into_iter().find(|(_, is_broken)| *is_broken) {
                    let story = format!(
                        "after revision {}, it was sent {}",
                        through.max(last_event),
                        describe(change)
                    );
                    return Err(explain(record, rule, &story));
                }
                last_event = revision;
                events.entry(revision).or_default().push(change);
            }
            through = through.max(last_event);
        }
        let claimed = record.created.max(if record.responses.is_empty() { 0 } else { through });
        if claimed > possible {
            let story = format!(
                "a watch was told of revision {claimed}, but the store cannot have passed {possible}"
            );
            return Err(explain(record, Rule::UnexplainedRevision, &story));
        }
        Ok(Self { record, revisions: first..=through, last_event, events })
    }

    fn difference(
        &self,
        revision: i64,
        changes: &[Change],
        is_compacted: bool,
    ) -> Option<(Bytes, Explanation)> {
        let request = &self.record.request;
        let place = |change: &Change| (change.kv.key.clone(), change.is_deletion);
        let mut sent: BTreeMap<_, _> =
            self.events.get(&revision).into_iter().flatten().map(|it| (place(it), *it)).collect();
        let wrong = |change: &Change, rule, story: String| {
            Some((change.kv.key.clone(), explain(self.record, rule, &story)))
        };
        for change in changes.iter().filter(|change| request.selects(change)) {
            let Some(found) = sent.remove(&place(change)) else {
                return wrong(
                    change,
                    self.rule_for_missing(revision),
                    format!("it was not sent {}", describe(change)),
                );
            };
            let creates = |kv: &KeyValue| kv.create_revision == revision;
            let previous = change
                .prev_kv
                .as_ref()
                .filter(|_| request.prev_kv && (found.prev_kv.is_some() || !is_compacted));
            let rules = [
                (Rule::WatchIsCreate, creates(&found.kv) != creates(&change.kv)),
                (Rule::WatchReliable, found.kv != change.kv),
                (Rule::WatchPrevKv, found.prev_kv.as_ref() != previous),
            ];
            if let Some((rule, _)) = rules.into_iter().find(|(_, is_broken)| *is_broken) {
                return wrong(
                    change,
                    rule,
                    format!("it was sent {}, instead of {}", describe(found), describe(change)),
                );
            }
        }
        let (_, invented) = sent.pop_first()?;
        wrong(
            invented,
            Rule::WatchReliable,
            format!("it was sent {}, which did not happen", describe(invented)),
        )
    }

    fn rule_for_missing(&self, revision: i64) -> Rule {
        match self.events.range(..=revision).next_back() {
            _ if revision > self.last_event => Rule::WatchBookmarkable,
            Some((before, _)) if *before == revision => Rule::WatchAtomic,
            None if self.record.request.start_revision > 0 => Rule::WatchResumable,
            _ => Rule::WatchReliable,
        }
    }
}

fn describe(Change { is_deletion, kv, prev_kv }: &Change) -> String {
    let before = prev_kv.as_ref().map(|kv| format!(" in place of {}", key_value(kv))).unwrap_or_default();
    if *is_deletion {
        format!("the deletion of {} at revision {}{before}", show(&kv.key), kv.mod_revision)
    } else {
        format!("{}{before}", key_value(kv))
    }
}

fn explain(WatchRecord { line, node, request, .. }: &WatchRecord, rule: Rule, story: &str) -> Explanation {
    let node = node.map(|node| format!(" at node {node}")).unwrap_or_default();
    let from = if request.start_revision > 0 {
        format!("revision {}", request.start_revision)
    } else {
        "now".to_owned()
    };
    let watch =
        format!("line {line}: watch {} from {from}{node}", keys(&request.keys.key, &request.keys.range_end));
    Explanation { rule, story: format!("{story}."), lines: vec![*line], operations: vec![watch] }
}
