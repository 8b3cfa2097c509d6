//! Each guarantee of watches is broken once.

use consensusctl_kv::{Change, DeleteRangeRequest, KeyRange, Op, PutRequest, Store, WatchRequest};

use crate::Notification::{Events, Progress};
use crate::{
    Call, CallOutcome, Consistency, History, Limits, Notification, Recorder, Rule, Verdict, WatchRecord,
    check,
};

fn put(key: &'static str, value: &'static str) -> Op {
    Op::Put(PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() })
}

/// Revision 2 writes `a`, 3 writes `b` with an unknown outcome, 4 writes `a`, and 5 deletes both. Another write of `b` is lost.
fn broken_rule(responses: impl FnOnce([Change; 5]) -> Vec<Notification>) -> Option<Rule> {
    let (recorder, mut store) = (Recorder::default(), Store::new());
    let keys = KeyRange { key: "a".into(), range_end: "c".into() };
    let delete =
        Op::DeleteRange(DeleteRangeRequest { key: "a".into(), range_end: "c".into(), prev_kv: false });
    for (now, op) in (0..).zip([put("b", "lost"), put("a", "1"), put("b", "1"), put("a", "2"), delete]) {
        let reply = (now > 0).then(|| store.execute(&op).unwrap()).filter(|_| now != 2);
        let ticket = recorder
            .invoke(now, Call { client: now, session: None, op, consistency: Consistency::Linearizable });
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
        ("p0", Some(Rule::WatchBookmarkable)),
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
