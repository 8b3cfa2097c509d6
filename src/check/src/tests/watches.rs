//! Each guarantee of watches is broken once.

use consensusctl_kv::{
    Change, CompactionRequest, DeleteRangeRequest, KeyRange, Op, PutRequest, RangeRequest, RangeResponse,
    Response, Store, WatchRequest,
};

use super::generate::{Generated, Plan, generate};
use crate::Notification::{Events, Progress};
use crate::{
    CallOutcome, Consistency, History, Invocation, Limits, Notification, Operation, Recorder, Rule, Verdict,
    WatchRecord, check, check_all,
};

fn put(key: &'static str, value: &'static str) -> Op {
    Op::Put(PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() })
}

/// Checks a fixed history with one watch, and returns the violated rule, if any. `responses` builds the watch's
/// responses from the history's changes.
///
/// Revision 2 writes `a`, 3 writes `b` with an unknown outcome, 4 writes `a`, and 5 deletes both. Another write of `b`
/// is lost.
fn broken_rule(responses: impl FnOnce([Change; 5]) -> Vec<Notification>) -> Option<Rule> {
    let recorder = Recorder::default();
    let mut store = Store::new();
    let keys = KeyRange { key: "a".into(), range_end: "c".into() };
    let delete =
        Op::DeleteRange(DeleteRangeRequest { key: "a".into(), range_end: "c".into(), prev_kv: false });
    for (now, op) in (0..).zip([put("b", "lost"), put("a", "1"), put("b", "1"), put("a", "2"), delete]) {
        let reply = (now > 0).then(|| store.execute(&op).unwrap()).filter(|_| now != 2);
        let ticket = recorder.invoke(
            now,
            Invocation { client: now, session: None, op, consistency: Consistency::Linearizable },
        );
        recorder.complete(
            now,
            ticket,
            None,
            reply.map_or(CallOutcome::Unknown("lost".into()), CallOutcome::Ok),
        );
    }
    let responses = responses(store.changes(&keys, 2, usize::MAX).unwrap().changes.try_into().unwrap());
    let request = WatchRequest { keys, start_revision: 2, prev_kv: true, ..WatchRequest::default() };
    recorder.watch(WatchRecord { request, responses, ..WatchRecord::default() });
    let history = recorder.finish();
    assert_eq!(History::read(&history.write(Vec::new()).unwrap()[..]).unwrap(), history);
    match check(&history, &Limits::steps(1000)) {
        Verdict::Passed(_) => None,
        Verdict::Violated(explanation) => Some(explanation.rule),
        Verdict::Unknown(why) => panic!("{why}"),
    }
}

#[test]
fn events_that_are_missing_or_out_of_place_break_their_guarantee() {
    // Responses are separated by spaces. Digits are changes, and `p` is progress up to a revision.
    for (sent, rule) in [
        ("p1 0 12 p4 34 p5", None),
        ("02 1", Some(Rule::WatchOrdered)),
        ("01 1", Some(Rule::WatchUnique)),
        ("0123 4", Some(Rule::WatchAtomic)),
        ("0123", Some(Rule::WatchAtomic)),
        ("01 34", Some(Rule::WatchReliable)),
        ("12", Some(Rule::WatchResumable)),
        ("01 p4", Some(Rule::WatchBookmarkable)),
        ("0 p3 1", Some(Rule::WatchBookmarkable)),
        ("01234 p8", Some(Rule::UnexplainedRevision)),
        ("p0", Some(Rule::WatchProgressBeforeStart)),
        ("012 p3", Some(Rule::WatchProgressOrdered)),
    ] {
        let found = broken_rule(|changes| {
            let response = |word: &str| match word.strip_prefix('p') {
                Some(revision) => Progress(revision.parse().unwrap()),
                None => {
                    Events(word.bytes().map(|digit| changes[usize::from(digit - b'0')].clone()).collect())
                }
            };
            sent.split(' ').map(response).collect()
        });
        assert_eq!(found, rule, "{sent}");
    }
}

#[test]
fn wrong_events_break_their_guarantee() {
    let with = |forge: fn(&mut Change)| {
        broken_rule(|mut changes| {
            forge(&mut changes[2]);
            vec![Events(changes.into())]
        })
    };
    assert_eq!(with(|it| it.prev_kv = None), Some(Rule::WatchPrevKv));
    assert_eq!(with(|it| it.kv.create_revision = 4), Some(Rule::WatchIsCreate));
    assert_eq!(with(|it| it.kv.key = "z".into()), Some(Rule::WatchFilter));
    assert_eq!(with(|it| it.kv.value = "9".into()), Some(Rule::WatchReliable));
}

fn watch(line: usize, start_revision: i64, responses: Vec<Notification>) -> WatchRecord {
    let request =
        WatchRequest { keys: KeyRange::ALL, start_revision, prev_kv: true, ..WatchRequest::default() };
    WatchRecord { line, request, responses, ..WatchRecord::default() }
}

/// Checks `history`, and returns the broken rule and the line numbers of each violation. The violation that decides the
/// verdict comes first.
fn findings(history: &History) -> Vec<(Rule, Vec<usize>)> {
    let limits = Limits::steps(100_000);
    let (verdict, further) = check_all(history, &limits);
    assert_eq!(verdict, check(history, &limits));
    let first = if let Verdict::Violated(first) = verdict { Some(first) } else { None };
    first.into_iter().chain(further).map(|finding| (finding.rule, finding.lines)).collect()
}

/// Builds a history with three writes and a compaction, and returns it with the changes that the writes made.
///
/// Revision 2 puts `a`, revision 3 deletes `a`, and revision 4 puts `b`. Each write's line number in the history equals
/// its revision. Line 5 compacts at revision 3.
fn compacted() -> (History, [Change; 3]) {
    let recorder = Recorder::default();
    let mut store = Store::new();
    let mut changes = Vec::new();
    let delete = Op::DeleteRange(DeleteRangeRequest { key: "a".into(), ..DeleteRangeRequest::default() });
    let compact = Op::Compact(CompactionRequest { revision: 3 });
    for (now, op) in (0..).zip([put("a", "1"), delete, put("b", "1"), compact]) {
        changes = store.changes(&KeyRange::ALL, 2, usize::MAX).unwrap().changes;
        let outcome = CallOutcome::Ok(store.execute(&op).unwrap());
        let call = Invocation { client: 1, session: None, op, consistency: Consistency::Linearizable };
        recorder.complete(now, recorder.invoke(now, call), None, outcome);
    }
    (recorder.finish(), changes.try_into().unwrap())
}

#[test]
fn each_kind_of_violation_is_one_finding_and_those_of_operations_come_first() {
    let (mut history, [_, _, last]) = compacted();
    history.watches = vec![
        watch(6, 9, vec![Progress(4)]),
        watch(7, 3, vec![Progress(4), Events(vec![last.clone()])]),
        watch(8, 3, vec![Events(vec![last])]),
    ];
    let expected = [
        (Rule::WatchProgressBeforeStart, vec![6]),
        (Rule::WatchBookmarkable, vec![7, 4]),
        (Rule::WatchCompactedDeletion, vec![7, 3, 5]),
    ];
    assert_eq!(findings(&history), expected);

    let op = Op::Range(RangeRequest { key: "b".into(), ..RangeRequest::default() });
    let outcome = CallOutcome::Ok(Response::Range(RangeResponse { revision: 4, ..RangeResponse::default() }));
    history.operations.push(Operation { line: 9, op, outcome, ..history.operations[3].clone() });
    let found = findings(&history);
    assert_eq!((&found[0], &found[1..]), (&(Rule::WrongReply, vec![9, 4]), &expected[..]));
}

#[test]
fn a_later_compaction_may_take_the_previous_value_of_an_event() {
    let (mut history, [_, deletion, _]) = compacted();
    history.watches = vec![watch(6, 3, vec![Events(vec![Change { prev_kv: None, ..deletion }])])];
    for (revision, is_allowed) in [(2, false), (3, true), (4, true)] {
        history.operations[3].op = Op::Compact(CompactionRequest { revision });
        assert_eq!(findings(&history).is_empty(), is_allowed, "{revision}");
    }
}

#[test]
fn with_unknown_outcomes_all_broken_watches_are_found_and_no_others() {
    for seed in 0..60 {
        let plan = Plan { seed, operations: 200, unknown_percent: 15, ..Plan::default() };
        let Generated { mut history, changes, .. } = generate(&plan);
        history.watches = vec![watch(1001, 2, vec![Events(changes.clone())])];
        assert_eq!(findings(&history), [], "{plan:?}");

        let mut missing = changes.clone();
        let mut forged = changes;
        missing.remove(5 + seed as usize % 20);
        let put = forged.iter_mut().skip(15).find(|change| !change.is_deletion).unwrap();
        put.prev_kv = Some(put.kv.clone());
        history.watches.extend([watch(1002, 2, vec![Events(missing)]), watch(1003, 2, vec![Events(forged)])]);
        let mut accused: Vec<usize> = findings(&history).into_iter().map(|(_, lines)| lines[0]).collect();
        accused.sort_unstable();
        assert_eq!(accused, [1002, 1003], "{plan:?}");
    }
}
