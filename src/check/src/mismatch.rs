//! Explains how a reply differs from the model's, and which keys are the cause.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use bytes::Bytes;
use consensusctl_kv::{KeyValue, Op, RangeRequest, RangeResponse, Reply, Response, Store};

use crate::classify::knowledge::Knowledge;
use crate::classify::run::{ClassifiedHistory, PlacedOp, Placement};
use crate::evidence::{Footprint, Observations, WriteEffect};
use crate::explain::{Explanation, Rule, key_value, name, response, show};
use crate::passes::watches::Difference;

/// Why replaying a history on the model store has failed for the order that was tried.
#[derive(Clone, Debug)]
pub(crate) enum Mismatch {
    /// A reply differs from the model's.
    Reply {
        index: usize,
        /// The model's reply.
        expected: Reply,
        /// The keys that may have caused the mismatch, each paired with its state in the model store before the
        /// operation.
        keys: Vec<(Bytes, Option<KeyValue>)>,
    },
    /// No remaining operation can have created this revision.
    Gap(i64),
    /// The operation with this index returned an error that the model gives at no revision between its call and its
    /// return.
    Error(usize),
    /// The events that some watches received differ from those of the model store.
    ///
    /// `first` is the first difference, and `watches` is the number of affected watches.
    Watch { first: Difference, watches: usize },
}

/// Returns the keys that may explain why the `actual` reply differs from the model's `expected` reply.
///
/// At least one of these keys must be in a different state. `None` if the keys cannot be narrowed down.
pub(crate) fn concerned(op: &Op, expected: &Reply, actual: &Response, model: &Store) -> Option<Vec<Bytes>> {
    if let (Op::Range(request), Response::Range(actual)) = (op, actual)
        && let Some(key) = differing(request, expected, actual, model)
    {
        return Some(vec![key]);
    }
    let footprint = Footprint::of(op);
    let mut keys: Vec<Bytes> =
        footprint.spans().map(|span| span.single_key().cloned()).collect::<Option<_>>()?;
    keys.sort_unstable();
    keys.dedup();
    Some(keys)
}

/// Finds a key that the read response `actual` wrongly omits, or shows in a different state than `model` has.
fn differing(
    request: &RangeRequest,
    expected: &Reply,
    actual: &RangeResponse,
    model: &Store,
) -> Option<Bytes> {
    let at = if request.revision > 0 { request.revision } else { 0 };
    let state = |kv: &KeyValue| (kv.create_revision, kv.mod_revision, kv.version);
    let wrong = actual.kvs.iter().find(|seen| {
        let known = get(model, &seen.key, at);
        known.as_ref().map(state) != Some(state(seen))
            || (!request.keys_only && known.is_some_and(|known| known.value != seen.value))
    });
    let whole = request.limit <= 0 && !request.count_only && actual.kvs.len() as i64 == actual.count;
    let missing = match expected {
        Ok(Response::Range(expected)) if whole => {
            let shown: BTreeSet<&Bytes> = actual.kvs.iter().map(|kv| &kv.key).collect();
            expected.kvs.iter().find(|kv| !shown.contains(&kv.key))
        }
        _ => None,
    };
    wrong.or(missing).map(|kv| kv.key.clone())
}

/// A key's state in the model, at a revision or, if that is zero, now.
pub(crate) fn get(model: &Store, key: &Bytes, revision: i64) -> Option<KeyValue> {
    let request = RangeRequest { key: key.clone(), revision, ..RangeRequest::default() };
    model.range(&request).ok().and_then(|mut reply| reply.kvs.pop())
}

impl Mismatch {
    /// Ranks mismatches at the same revision, to report the order that came closest to succeeding; higher is closer.
    ///
    /// A mismatch of watches ranks above the other kinds, and ranks higher the fewer watches differ.
    pub(crate) fn depth(&self) -> usize {
        if let Self::Watch { watches, .. } = self { usize::MAX - watches } else { 0 }
    }

    /// Builds a readable explanation of this mismatch.
    ///
    /// `placed` maps a revision to the index of the operation that is assumed to have written it.
    pub(crate) fn explain(
        &self,
        run: &ClassifiedHistory<'_>,
        knowledge: &Knowledge,
        placed: impl Fn(i64) -> Option<usize>,
    ) -> Explanation {
        match self {
            Self::Reply { index, expected, keys } => wrong_reply(run, *index, expected, keys, placed),
            Self::Watch { first, .. } => first.explanation.clone(),
            Self::Gap(gap) => unexplained(run, knowledge, *gap),
            Self::Error(index) => {
                let operation = run.operation(*index);
                let story = format!(
                    "the store cannot have returned this error at any time during {}",
                    name(operation)
                );
                Explanation::new(Rule::WrongReply, story, &[operation])
            }
        }
    }
}

fn wrong_reply(
    run: &ClassifiedHistory<'_>,
    index: usize,
    expected: &Reply,
    keys: &[(Bytes, Option<KeyValue>)],
    placed: impl Fn(i64) -> Option<usize>,
) -> Explanation {
    let operation = run.operation(index);
    let mut involved = vec![operation];
    let mut story = format!(
        "{} should have returned \"{}\"",
        name(operation),
        expected.as_ref().map_or_else(ToString::to_string, response)
    );
    for (key, known) in keys {
        if let Some(known) = known {
            let _ = write!(story, "; the store held {}", key_value(known));
            if let Some(writer) = placed(known.mod_revision) {
                let _ = write!(story, ", written by {}", name(run.operation(writer)));
                involved.push(run.operation(writer));
            }
        } else {
            let _ = write!(story, "; the store did not hold {}", show(key));
            if let Some(remover) = remover(run, key, index) {
                let _ = write!(story, ", which {} had deleted", name(run.operation(remover)));
                involved.push(run.operation(remover));
            }
        }
        if let Some(claimed) = claimed(run, index, key)
            && let Some(writer) = placed(claimed.mod_revision)
            && Some(claimed.mod_revision) != known.as_ref().map(|known| known.mod_revision)
        {
            let _ = write!(story, "; the reply shows what {} wrote", name(run.operation(writer)));
            involved.push(run.operation(writer));
        }
    }
    let rule = if shows_the_future(run, index) { Rule::FromTheFuture } else { Rule::WrongReply };
    Explanation::new(rule, story, &involved)
}

/// The state of `key` according to the reply of the operation `index`; `None` if the reply does not show the key.
fn claimed(run: &ClassifiedHistory<'_>, index: usize, key: &Bytes) -> Option<KeyValue> {
    let operation = run.operation(index);
    let wrote = matches!(run.ops[index].place, Placement::Write(_));
    let observations = Observations::of(&operation.op, operation.response()?, wrote);
    observations.present.into_iter().map(|seen| seen.kv).find(|kv| kv.key == key)
}

/// Whether operation `index` is a read that returned a key whose `mod_revision` is greater than the revision of the
/// reply.
fn shows_the_future(run: &ClassifiedHistory<'_>, index: usize) -> bool {
    match run.operation(index).response() {
        Some(Response::Range(reply)) => reply.kvs.iter().any(|kv| kv.mod_revision > reply.revision),
        _ => false,
    }
}

/// Returns the index of the last operation before operation `index` that may have deleted `key`, if one is known.
fn remover(run: &ClassifiedHistory<'_>, key: &Bytes, index: usize) -> Option<usize> {
    let before = run.ops[index].place.revision()?;
    let mut earlier =
        run.writers.range(..=before).rev().map(|(_, &writer)| writer).filter(|&writer| writer != index);
    earlier.find(|&writer| {
        matches!(run.operation(writer).op, Op::DeleteRange(_) | Op::Txn(_))
            && Footprint::of(&run.operation(writer).op).may_write(key)
    })
}

/// Builds the explanation for a revision, `gap`, that no recorded operation can have created.
///
/// Where possible, it names an operation that observed a value written at `gap`, and an operation that tried to write
/// that value.
fn unexplained(run: &ClassifiedHistory<'_>, knowledge: &Knowledge, gap: i64) -> Explanation {
    let proofs = knowledge.proofs.get(&gap).map_or(&[][..], Vec::as_slice);
    let Some(proof) = proofs.first() else { return unseen(run, knowledge, gap) };
    let witness = run.operation(proof.witness);
    let kv = &proof.observation.kv;
    let mut story = format!(
        "{} shows {}, but no operation with an unknown outcome can have created revision {gap}",
        name(witness),
        key_value(kv)
    );
    let mut involved = vec![witness];
    let value = (proof.observation.value && !proof.creation).then_some(&kv.value);
    let wrote_the_same = |op: &&PlacedOp<'_>| {
        let writes = Footprint::of(&op.operation.op).writes;
        writes.iter().any(|(span, effect)| {
            span.single_key() == Some(&kv.key)
                && matches!(effect, WriteEffect::Put(put) if Some(put) == value)
        })
    };
    // An operation that is known to have been executed, or not to have been, says more than one that may have been.
    let same = run.ops.iter().filter(wrote_the_same).min_by_key(|op| op.place == Placement::MaybeWrite);
    let mut rule = Rule::UnexplainedRevision;
    if let Some(same) = same {
        let line = name(same.operation);
        match same.place {
            Placement::Write(revision) => {
                rule = Rule::ExactlyOnce;
                let _ = write!(
                    story,
                    "; {line} wrote that value but is known to have created revision {revision}: it was executed twice"
                );
            }
            Placement::MaybeWrite => {
                let _ = write!(
                    story,
                    "; {line} may have, but it was called too late or created another revision"
                );
            }
            _ => {
                let _ = write!(story, "; {line} would have, but it was not executed");
            }
        }
        involved.push(same.operation);
    }
    Explanation::new(rule, story, &involved)
}

/// Builds the explanation for a violation in which no operation can have created revision `gap`, although later
/// revisions were seen.
fn unseen(run: &ClassifiedHistory<'_>, knowledge: &Knowledge, gap: i64) -> Explanation {
    let before = run.writers.range(..gap).next_back().map(|(_, &writer)| run.operation(writer));
    let after = run.writers.range(gap..).next().map(|(_, &writer)| run.operation(writer));
    let reader = run.readers.range(gap..).next().and_then(|(_, readers)| readers.first());
    let after = after.or(reader.map(|&reader| run.operation(reader)));
    let involved: Vec<_> = after.into_iter().chain(before).collect();
    let why = if knowledge.maybe_writes.is_empty() {
        "no write has an unknown outcome"
    } else {
        "no write with an unknown outcome fits"
    };
    let story = format!("later revisions were seen, but no operation can have created revision {gap}: {why}");
    Explanation::new(Rule::UnexplainedRevision, story, &involved)
}
