//! What is known about revisions without a known writer before the search tries anything.
//!
//! Every reply that shows a key proves which revision last wrote it, that no later revision wrote it up to the reply's
//! own, and that the key did not exist before the revision that created it. For most revisions without a known writer,
//! this leaves only one or a few operations with unknown outcomes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consensusctl_kv::KeyRange;

use super::run::{ClassifiedHistory, Placement};
use crate::evidence::{Footprint, Observation, Observations};

/// Evidence of what a gap wrote: a reply shows a key that was created or modified at that revision.
///
/// A gap is a revision whose writing operation is not known.
#[derive(Clone, Debug)]
pub(crate) struct KeyProof {
    /// The state of the key according to the reply of the operation `witness`.
    pub(crate) observation: Observation,
    /// The index of the operation in whose reply this state of the key was observed.
    pub(crate) witness: usize,
    /// Whether this proof is about the revision that created the key, rather than the later revision that wrote the
    /// observed value.
    pub(crate) creation: bool,
}

/// What the replies in a history prove about its gaps, whatever the order of the operations.
///
/// A gap is a revision whose writing operation is not known.
#[derive(Debug, Default)]
pub(crate) struct Knowledge {
    /// The revisions without a known writer, called gaps.
    pub(crate) gaps: BTreeSet<i64>,
    /// The operations that may have created the gaps, in the order of their calls, with the keys that they may write.
    ///
    /// A gap is a revision whose writing operation is not known.
    pub(crate) maybe_writes: BTreeMap<usize, Footprint>,
    /// For each gap (a revision without a known writer), the keys that show what the revision wrote.
    pub(crate) proofs: BTreeMap<i64, Vec<KeyProof>>,
    /// For each gap (a revision without a known writer), the keys that must not have existed after the revision.
    pub(crate) absent: BTreeMap<i64, BTreeSet<Bytes>>,
    /// For each gap (a revision without a known writer), the operations that may have created the revision, the latest
    /// call first.
    candidates: BTreeMap<i64, Vec<usize>>,
    /// For each key, the spans of revisions in which it did not change. An entry `(written, until)` means that the key
    /// was written at `written`, and not again up to and including `until`.
    unchanged: BTreeMap<Bytes, BTreeMap<i64, i64>>,
    /// For each key, the revision up to which recorded replies confirm the key's state in the model.
    ///
    /// This depends on how far the model has replayed the history. An inner entry `(replayed, until)` means that the
    /// replies up to revision `replayed` confirm the state up to revision `until`.
    certain: BTreeMap<Bytes, BTreeMap<i64, i64>>,
    /// The observed versions of each key. Maps `(create revision, key)` to a map from version number to the revision
    /// that wrote the version.
    lifetimes: BTreeMap<(i64, Bytes), BTreeMap<i64, i64>>,
}

impl Knowledge {
    pub(crate) fn new(run: &ClassifiedHistory<'_>) -> Self {
        let last = run.writers.keys().chain(run.readers.keys()).copied().max().unwrap_or(1);
        let mut knowledge = Self {
            gaps: (2..=last).filter(|revision| !run.writers.contains_key(revision)).collect(),
            maybe_writes: run
                .at(Placement::MaybeWrite)
                .map(|index| (index, run.ends.footprint(&run.operation(index).op)))
                .collect(),
            ..Self::default()
        };
        if knowledge.gaps.is_empty() {
            return knowledge;
        }
        for (index, op) in run.ops.iter().enumerate() {
            if let (Some(revision), Some(response)) = (op.place.revision(), op.operation.response()) {
                let wrote = matches!(op.place, Placement::Write(_));
                knowledge.learn(index, revision, Observations::of(&op.operation.op, response, wrote));
            }
        }
        knowledge.settle();
        knowledge.find_candidates(run);
        knowledge.find_absent();
        knowledge
    }

    fn learn(&mut self, witness: usize, revision: i64, observations: Observations) {
        for (key, at) in observations.absent {
            self.mark_certain(key, revision, at);
        }
        for observation in observations.present {
            let key = observation.kv.key.clone();
            let kv = &observation.kv;
            self.mark_certain(key.clone(), revision, observation.at);
            let written = kv.mod_revision;
            let created = kv.create_revision;
            self.mark_unchanged(&key, written, observation.at);
            let versions =
                self.lifetimes.entry((created, key)).or_insert_with(|| BTreeMap::from([(1, created)]));
            versions.insert(kv.version, written);
            if created != written && self.gaps.contains(&created) {
                let proof = KeyProof { observation: observation.clone(), witness, creation: true };
                self.proofs.entry(created).or_default().push(proof);
            }
            if self.gaps.contains(&written) {
                self.proofs.entry(written).or_default().push(KeyProof {
                    observation,
                    witness,
                    creation: false,
                });
            }
        }
    }

    /// Notes that the key was written at revision `written`, and not again up to and including `until`.
    fn mark_unchanged(&mut self, key: &Bytes, written: i64, until: i64) {
        let known = self.unchanged.entry(key.clone()).or_default().entry(written).or_insert(until);
        *known = (*known).max(until);
    }

    fn mark_certain(&mut self, key: Bytes, revision: i64, at: i64) {
        let certain = self.certain.entry(key).or_default().entry(revision).or_insert(at);
        *certain = (*certain).max(at);
    }

    /// Finalizes the facts that were collected from the history.
    ///
    /// If two consecutive versions of a key were observed, marks the key as unchanged between them. Then replaces each
    /// key's values in `certain` with their running maximum, and removes duplicates from `proofs`.
    fn settle(&mut self) {
        let lifetimes = std::mem::take(&mut self.lifetimes);
        for ((_, key), versions) in &lifetimes {
            for ((version, written), (next, until)) in versions.iter().zip(versions.iter().skip(1)) {
                if version + 1 == *next {
                    self.mark_unchanged(key, *written, until - 1);
                }
            }
        }
        self.lifetimes = lifetimes;
        for revisions in self.certain.values_mut() {
            let mut highest = 0;
            for at in revisions.values_mut() {
                highest = highest.max(*at);
                *at = highest;
            }
        }
        for proofs in self.proofs.values_mut() {
            proofs.sort_by(|a, b| {
                (a.creation, &a.observation.kv.key).cmp(&(b.creation, &b.observation.kv.key))
            });
            proofs.dedup_by(|a, b| {
                (a.creation, &a.observation.kv, a.observation.value)
                    == (b.creation, &b.observation.kv, b.observation.value)
            });
        }
    }

    /// Returns the highest revision up to which the state of `key` is confirmed by replies from before `revision`.
    /// Returns 1 if there are no such replies.
    pub(crate) fn certain_until(&self, key: &[u8], revision: i64) -> i64 {
        let until = self.certain.get(key).and_then(|revisions| revisions.range(..revision).next_back());
        until.map_or(1, |(_, at)| *at)
    }

    /// Whether some reply in the history proves that `key` was not written at `revision`.
    fn is_unchanged(&self, key: &[u8], revision: i64) -> bool {
        let last = self.unchanged.get(key).and_then(|revisions| revisions.range(..revision).next_back());
        last.is_some_and(|(_, until)| revision <= *until)
    }

    /// The operations that may have created a gap, the latest call first.
    ///
    /// A gap is a revision whose writing operation is not known.
    pub(crate) fn candidates(&self, gap: i64) -> &[usize] {
        self.candidates.get(&gap).map_or(&[], Vec::as_slice)
    }

    fn find_candidates(&mut self, run: &ClassifiedHistory<'_>) {
        let returned = returned(run, &self.gaps);
        let mut all = BTreeMap::new();
        for (&gap, &returned) in &returned {
            let proofs = self.proofs.get(&gap).map_or(&[][..], Vec::as_slice);
            let fits = |(&index, footprint): (&usize, &Footprint)| {
                let in_time = run.ops[index].invoked <= returned;
                let allowed = in_time && run.ends.allow(&run.operation(index).op, gap);
                (allowed && self.can_make(gap, footprint, proofs)).then_some(index)
            };
            all.insert(gap, self.maybe_writes.iter().rev().filter_map(fits).collect::<Vec<_>>());
        }
        reserve(&mut all);
        self.candidates = all;
    }

    fn can_make(&self, gap: i64, footprint: &Footprint, proofs: &[KeyProof]) -> bool {
        let proven = proofs.iter().all(|proof| {
            let value = (proof.observation.value && !proof.creation).then_some(&proof.observation.kv.value);
            footprint.may_put(&proof.observation.kv.key, value)
        });
        let mut spans = footprint.writes.iter().map(|(span, _)| span);
        // If a range contains an unchanged key, it was not deleted: the key existed, and would have been deleted too.
        let unchanged = |span: &KeyRange| match span.single_key() {
            Some(key) => self.is_unchanged(key, gap),
            None => self.unchanged.keys().any(|key| span.contains(key) && self.is_unchanged(key, gap)),
        };
        proven && if footprint.compares.is_empty() { !spans.any(unchanged) } else { !spans.all(unchanged) }
    }

    /// Finds the keys that must not exist after each gap (a revision without a known writer).
    ///
    /// A key cannot exist just before the revision that creates it. If gaps directly precede that revision, the key
    /// must be absent after the last of them that may write it. Checking this at that gap lets the search fail early.
    fn find_absent(&mut self) {
        for (created, key) in self.lifetimes.keys() {
            let gaps = (2..*created).rev().take_while(|revision| self.gaps.contains(revision));
            let writes = |index: &usize| self.maybe_writes[index].may_write(key);
            let mut concerned = gaps.filter(|gap| self.candidates(*gap).iter().any(writes));
            if let Some(gap) = concerned.next() {
                self.absent.entry(gap).or_default().insert(key.clone());
            }
        }
    }
}

/// Narrows down which operations may have created each gap (a revision without a known writer). If a gap has only one
/// candidate, removes that candidate from all other gaps, and repeats.
fn reserve(candidates: &mut BTreeMap<i64, Vec<usize>>) {
    let mut owners: BTreeMap<usize, i64> = BTreeMap::new();
    loop {
        let mut found = false;
        for (&gap, list) in candidates.iter() {
            if let [only] = list[..] {
                found |= owners.insert(only, gap).is_none();
            }
        }
        if !found {
            return;
        }
        for (gap, list) in candidates.iter_mut() {
            list.retain(|index| owners.get(index).is_none_or(|owner| owner == gap));
        }
    }
}

/// For each gap (a revision without a known writer), the earliest time at which a reply showed that revision or a later
/// one. The gap's writer must have been called by then.
fn returned(run: &ClassifiedHistory<'_>, gaps: &BTreeSet<i64>) -> BTreeMap<i64, u64> {
    let mut seen: Vec<(i64, u64)> =
        run.ops.iter().filter_map(|op| Some((op.place.revision()?, op.completed))).collect();
    seen.sort_unstable();
    let mut first = u64::MAX;
    let mut returned = BTreeMap::new();
    for &gap in gaps.iter().rev() {
        while let Some((_, completed)) = seen.pop_if(|(revision, _)| *revision >= gap) {
            first = first.min(completed);
        }
        returned.insert(gap, first);
    }
    returned
}
