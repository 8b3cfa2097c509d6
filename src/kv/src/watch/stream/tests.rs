//! Watches of a real store, with clients of all speeds.

use proptest::prelude::*;

use super::*;
use crate::{
    CompactionRequest, DeleteRangeRequest, KeyValue, Op, PutRequest, Store, TxnOp, TxnRequest, Update,
};

const ALL: usize = usize::MAX;

/// A store with the changes that it has reported.
#[derive(Default)]
struct Node {
    store: Store,
    buffer: EventBuffer,
}

impl Node {
    fn execute(&mut self, op: &Op) {
        let after = self.store.revision();
        let _ = self.store.execute(op);
        let changes = self.store.changes(&KeyRange::ALL, after + 1, ALL).unwrap();
        self.buffer.push(Update::Changes(changes));
    }

    fn put(&mut self, key: &'static str, value: &str) {
        let value = Bytes::copy_from_slice(value.as_bytes());
        self.execute(&Op::Put(PutRequest { key: key.into(), value, ..PutRequest::default() }));
    }

    /// Writes all these keys in one revision.
    fn put_together(&mut self, keys: &[&'static str]) {
        let put = |key: &&'static str| TxnOp::Put(PutRequest { key: (*key).into(), ..PutRequest::default() });
        self.execute(&Op::Txn(TxnRequest {
            success: keys.iter().map(put).collect(),
            ..TxnRequest::default()
        }));
    }

    fn delete(&mut self, key: &'static str) {
        self.execute(&Op::DeleteRange(DeleteRangeRequest {
            key: key.into(),
            ..DeleteRangeRequest::default()
        }));
    }

    fn compact(&mut self, revision: i64) {
        self.execute(&Op::Compact(CompactionRequest { revision }));
    }

    /// Advances the event buffer to the store's revision without reporting the skipped changes, as installing a
    /// snapshot does.
    fn jump(&mut self) {
        self.buffer.push(Update::Jump(self.store.revision()));
    }

    /// Runs a stream until it has nothing left to do, and returns its responses.
    fn serve(&self, watches: &mut Watches) -> Vec<WatchResponse> {
        let mut responses = Vec::new();
        loop {
            let more = watches.advance(&self.buffer);
            let read = watches.next_read();
            if let Some(CatchUpRead { keys, from, .. }) = &read {
                watches
                    .on_read(self.store.changes(keys, *from, 500).map(MissedChanges::Changes), &self.buffer);
            }
            responses.extend(std::iter::from_fn(|| watches.next_response()));
            if !more && read.is_none() {
                return responses;
            }
        }
    }
}

fn keys(key: &'static str, range_end: &'static str) -> KeyRange {
    KeyRange { key: key.into(), range_end: range_end.into() }
}

fn watch(keys: KeyRange, start_revision: i64) -> WatchRequest {
    WatchRequest { keys, start_revision, ..WatchRequest::default() }
}

/// The changes in responses as text, such as `5 a=1` for a write and `6 a` for a deletion.
fn changes(responses: &[WatchResponse]) -> Vec<String> {
    let texts = |response: &WatchResponse| match &response.what {
        WatchResponseKind::Changes { changes, .. } => {
            assert!(changes.iter().all(|change| change.revision() <= response.revision), "{response:?}");
            changes.iter().map(|change| text(change)).collect()
        }
        _ => Vec::new(),
    };
    responses.iter().flat_map(texts).collect()
}

fn text(change: &Change) -> String {
    let KeyValue { mod_revision, key, value, .. } = &change.kv;
    let value = if change.is_deletion { String::new() } else { format!("={}", value.escape_ascii()) };
    format!("{mod_revision} {}{value}", key.escape_ascii())
}

#[test]
fn a_new_watch_is_sent_what_happens_after_it_was_created() {
    let mut node = Node::default();
    let mut watches = Watches::default();
    node.put("a", "1");
    watches.create(watch(keys("a", ""), 0), &node.buffer);
    watches.create(watch(keys("a", "c"), 0), &node.buffer);
    node.put("a", "2");
    node.put("b", "3");
    node.delete("a");
    let responses = node.serve(&mut watches);
    let of =
        |id| changes(&responses.iter().filter(|response| response.id == id).cloned().collect::<Vec<_>>());
    assert_eq!(of(0), ["3 a=2", "5 a"]);
    assert_eq!(of(1), ["3 a=2", "4 b=3", "5 a"]);
    assert!(
        responses
            .iter()
            .all(|response| response.what != WatchResponseKind::Created || response.revision == 2)
    );
}

#[test]
fn a_watch_from_an_earlier_revision_reads_what_it_lacks_and_then_continues_with_the_others() {
    let mut node = Node::default();
    let mut watches = Watches::default();
    (0..100).for_each(|number| node.put("a", &number.to_string()));
    node.jump();
    watches.create(watch(KeyRange::ALL, 2), &node.buffer);
    let responses = node.serve(&mut watches);
    assert_eq!(changes(&responses).len(), 100);
    node.put("b", "new");
    assert_eq!(changes(&node.serve(&mut watches)), ["102 b=new"]);
}

#[test]
fn a_watch_whose_start_was_compacted_ends_with_the_oldest_revision() {
    let mut node = Node::default();
    let mut watches = Watches::default();
    node.put("a", "1");
    node.put("a", "2");
    node.delete("a");
    node.compact(4);
    for start_revision in [3, 4] {
        watches.create(watch(keys("a", ""), start_revision), &node.buffer);
    }
    let responses = node.serve(&mut watches);
    let compacted = WatchResponseKind::Compacted(Compacted { revision: 4 });
    assert!(responses.contains(&WatchResponse { id: 0, revision: 4, what: compacted }));
    assert_eq!(changes(&responses), ["4 a"], "the changes of the compacted revision itself are kept");
}

#[test]
fn ids_are_assigned_unless_the_client_chooses_them() {
    let node = Node::default();
    let mut watches = Watches::default();
    for id in [0, 2, 0, 0, 2] {
        watches.create(WatchRequest { id, ..watch(keys("a", ""), 0) }, &node.buffer);
    }
    watches.create(watch(keys("b", "a"), 0), &node.buffer);
    let responses = node.serve(&mut watches);
    assert_eq!(responses.iter().map(|response| response.id).collect::<Vec<_>>(), [0, 2, 1, 3, -1, -1]);
    assert_eq!(responses[4].what, WatchResponseKind::Refused(WatchError::DuplicateId));
    assert_eq!(responses[5].what, WatchResponseKind::Refused(WatchError::EmptyRange));
}

#[test]
fn a_new_watch_does_not_get_what_was_read_for_a_cancelled_one_with_the_same_id() {
    let mut node = Node::default();
    let mut watches = Watches::default();
    node.put("a", "1");
    node.put("b", "2");
    watches.create(WatchRequest { id: 7, ..watch(keys("a", ""), 1) }, &node.buffer);
    let read = watches.next_read().unwrap();
    watches.cancel(7);
    watches.create(WatchRequest { id: 7, ..watch(keys("b", ""), 1) }, &node.buffer);
    watches.on_read(node.store.missed_changes(&read, ALL), &node.buffer);
    assert_eq!(changes(&node.serve(&mut watches)), ["3 b=2"]);
}

#[test]
fn progress_is_reported_only_when_everything_was_sent() {
    let mut node = Node::default();
    let mut watches = Watches::default();
    node.put("a", "1");
    watches.create(WatchRequest { progress_notify: true, ..watch(KeyRange::ALL, 1) }, &node.buffer);
    watches.request_progress();
    watches.notify_progress();
    assert!(!watches.advance(&node.buffer));
    let kinds = |responses: &[WatchResponse]| {
        responses.iter().map(|response| (response.id, response.revision)).collect::<Vec<_>>()
    };
    let before: Vec<_> = std::iter::from_fn(|| watches.next_response()).collect();
    assert_eq!(before.len(), 1, "it was only created: {before:?}");
    let responses = node.serve(&mut watches);
    assert_eq!(kinds(&responses), [(0, 2), (-1, 2)], "first the change, then the progress");
    watches.notify_progress();
    watches.notify_progress();
    let responses = node.serve(&mut watches);
    assert_eq!(kinds(&responses), [(0, 2)], "not after the interval with the change, but after the next one");
}

#[test]
fn a_large_revision_is_split_only_if_the_client_accepts_fragments() {
    use crate::{TxnOp, TxnRequest};
    let mut node = Node::default();
    let mut watches = Watches::default();
    for fragment in [true, false] {
        watches.create(WatchRequest { fragment, ..watch(KeyRange::ALL, 0) }, &node.buffer);
    }
    let put = |number: u8| {
        let key = Bytes::from(vec![number]);
        let value = Bytes::from(vec![0; 1 << 20]);
        TxnOp::Put(PutRequest { key, value, ..PutRequest::default() })
    };
    node.execute(&Op::Txn(TxnRequest { success: (0..3).map(put).collect(), ..TxnRequest::default() }));
    let responses = node.serve(&mut watches);
    let parts = responses.iter().filter_map(|response| match &response.what {
        WatchResponseKind::Changes { changes, more, .. } => Some((response.id, changes.len(), *more)),
        _ => None,
    });
    assert_eq!(parts.collect::<Vec<_>>(), [(0, 1, true), (0, 1, true), (0, 1, false), (1, 3, false)]);
}

#[test]
fn a_huge_revision_for_many_watches_is_queued_for_only_some_of_them_at_a_time() {
    use crate::{TxnOp, TxnRequest};
    let mut node = Node::default();
    let mut watches = Watches::default();
    let ids: Vec<i64> =
        (0..500).filter_map(|_| watches.create(watch(KeyRange::ALL, 0), &node.buffer)).collect();
    std::iter::from_fn(|| watches.next_response()).for_each(drop);
    let put =
        |number: u32| TxnOp::Put(PutRequest { key: number.to_string().into(), ..PutRequest::default() });
    node.execute(&Op::Txn(TxnRequest { success: (0..1000).map(put).collect(), ..TxnRequest::default() }));
    watches.advance(&node.buffer);
    let mut sent = BTreeMap::new();
    let mut count = |responses: &[WatchResponse]| {
        for response in responses {
            *sent.entry(response.id).or_default() += changes(std::slice::from_ref(response)).len();
        }
        responses.len()
    };
    let at_once: Vec<WatchResponse> = std::iter::from_fn(|| watches.next_response()).collect();
    assert!(count(&at_once) < 200, "{}", at_once.len());
    count(&node.serve(&mut watches));
    assert_eq!(sent, ids.into_iter().map(|id| (id, 1000)).collect());
}

#[test]
fn a_watch_that_joins_the_others_gets_no_response_above_the_usual_size() {
    let mut node = Node::default();
    let mut watches = Watches::new(WatchLimits { response_bytes: 1000, ..WatchLimits::default() });
    (0..50).for_each(|number| node.put("a", &number.to_string()));
    watches.create(watch(KeyRange::ALL, 2), &node.buffer);
    let responses = node.serve(&mut watches);
    assert_eq!(changes(&responses).len(), 50);
    assert!(
        responses.iter().all(|response| changes(std::slice::from_ref(response)).len() < 12),
        "{responses:?}"
    );
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Put(usize),
    Delete(usize),
    Compact(u8),
    Jump,
    Serve,
    Watch { keys: usize, back: i64 },
}

const KEYS: [&str; 3] = ["a", "b", "c"];
const RANGES: [(&str, &str); 4] = [("a", ""), ("c", ""), ("a", "c"), ("a", "\0")];

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..3_usize).prop_map(Step::Put),
        2 => (0..3_usize).prop_map(Step::Delete),
        1 => any::<u8>().prop_map(Step::Compact),
        1 => Just(Step::Jump),
        3 => Just(Step::Serve),
        2 => (0..4_usize, 0..20_i64).prop_map(|(keys, back)| Step::Watch { keys, back }),
    ]
}

proptest! {
    #[test]
    fn each_watch_is_sent_each_change_of_its_keys_once_and_in_order(steps in prop::collection::vec(step(), 1..120)) {
        let (mut node, mut watches) = (Node::default(), Watches::default());
        let (mut all, mut wanted, mut sent) = (Vec::new(), BTreeMap::new(), BTreeMap::new());
        let mut collect = |responses: Vec<WatchResponse>| {
            for response in responses {
                let sent: &mut Vec<WatchResponse> = sent.entry(response.id).or_default();
                sent.push(response);
            }
        };
        for (number, step) in steps.into_iter().enumerate() {
            let before = node.store.revision();
            match step {
                Step::Put(key) => node.put(KEYS[key], &number.to_string()),
                Step::Delete(key) => node.delete(KEYS[key]),
                Step::Compact(part) => node.compact(before * i64::from(part) / 255),
                Step::Jump => node.jump(),
                Step::Serve => collect(node.serve(&mut watches)),
                Step::Watch { keys: range, back } => {
                    let (start, keys) = ((before + 1 - back).max(1), keys(RANGES[range].0, RANGES[range].1));
                    wanted.insert(wanted.len() as i64, (start, keys.clone()));
                    watches.create(watch(keys, start), &node.buffer);
                }
            }
            all.extend(node.store.changes(&KeyRange::ALL, before + 1, ALL).unwrap().changes);
        }
        collect(node.serve(&mut watches));
        for (id, (start, keys)) in wanted {
            let responses = &sent[&id];
            let expected = all.iter().filter(|change| change.revision() >= start && keys.contains(&change.kv.key));
            let expected: Vec<String> = expected.map(text).collect();
            let changes = changes(responses);
            if matches!(responses.last().unwrap().what, WatchResponseKind::Compacted(_)) {
                prop_assert!(expected.starts_with(&changes), "{changes:?} of {expected:?}");
            } else {
                prop_assert_eq!(changes, expected);
            }
        }
    }
}

#[test]
fn a_watch_of_a_future_revision_is_told_of_no_earlier_progress() {
    let mut node = Node::default();
    let mut watches = Watches::default();
    node.put("a", "1");
    let ids = [0, 4, -1].map(|from| watches.create(watch(KeyRange::ALL, from), &node.buffer));
    assert_eq!(ids, [Some(0), Some(1), None]);
    for (id, revision) in [(0, 2), (ALL_WATCHES, 3)] {
        node.serve(&mut watches);
        watches.request_progress();
        assert_eq!(
            node.serve(&mut watches),
            [WatchResponse { id, revision, what: WatchResponseKind::Progress }]
        );
        node.put("a", "2");
    }
}

/// A node at revision 1, and a stream with these watches whose creation has been confirmed.
fn watching(limits: WatchLimits, requests: &[WatchRequest]) -> (Node, Watches) {
    let mut node = Node::default();
    let mut watches = Watches::new(limits);
    node.jump();
    for request in requests {
        watches.create(request.clone(), &node.buffer);
    }
    node.serve(&mut watches);
    (node, watches)
}

#[test]
fn each_limit_divides_the_changes_into_responses() {
    let usual = WatchLimits::default();
    // A change takes 201 bytes.
    for (limits, expected) in [
        (usual, &[5][..]),
        (WatchLimits { response_bytes: 402, ..usual }, &[3, 2]),
        (WatchLimits { max_compared: 2, ..usual }, &[3, 2]),
        (WatchLimits { max_queued: 2, ..usual }, &[3, 2]),
        (WatchLimits { fragment_bytes: 402, ..usual }, &[2, 2, 1]),
        (WatchLimits { fragment_bytes: 1, ..usual }, &[1; 5]),
    ] {
        let request = WatchRequest { fragment: true, ..watch(KeyRange::ALL, 0) };
        let (mut node, mut watches) = watching(limits, &[request]);
        for key in ["a", "b", "c", "d", "e"] {
            node.put(key, "");
        }
        let sizes: Vec<_> = node.serve(&mut watches).chunks(1).map(|one| changes(one).len()).collect();
        assert_eq!(sizes, expected, "{limits:?}");
    }
}

#[test]
fn watches_beyond_twice_the_limit_of_the_queue_read_the_revision_later() {
    let limits = WatchLimits { max_queued: 3, ..WatchLimits::default() };
    let (mut node, mut watches) = watching(limits, &vec![watch(KeyRange::ALL, 0); 9]);
    for _ in 0..2 {
        node.put("a", "");
        watches.advance(&node.buffer);
        assert_eq!(watches.responses.len(), 7);
        assert_eq!(changes(&node.serve(&mut watches)).len(), 9);
    }
}

#[test]
fn watches_that_skip_a_revision_count_towards_a_step_but_do_not_fall_behind() {
    let limits = WatchLimits { max_queued: 1, max_compared: 5, ..WatchLimits::default() };
    let mut requests = vec![WatchRequest { no_put: true, ..watch(KeyRange::ALL, 0) }; 4];
    requests.push(watch(KeyRange::ALL, 100));
    let (mut node, mut watches) = watching(limits, &requests);
    node.put_together(&["a", "b", "c", "d"]);
    node.put("e", "");
    assert!(watches.advance(&node.buffer), "the second revision is left for the next step");
    assert!(watches.behind.is_empty());
    assert_eq!(node.serve(&mut watches), []);
}

#[test]
fn only_the_changes_that_a_watch_wants_count_towards_the_queue() {
    let ranges = [keys("a", "z"), keys("a", "e"), keys("e", "z"), keys("a", ""), keys("e", "")];
    let filters = [(false, false), (false, true), (true, false), (true, true)];
    for (range, (no_put, no_delete)) in ranges.iter().flat_map(|range| filters.map(|filter| (range, filter)))
    {
        let request = WatchRequest { no_put, no_delete, ..watch(range.clone(), 0) };
        let (_, mut watches) = watching(WatchLimits::default(), &[request]);
        let revision = ["f", "b", "e", "a"].map(|key| {
            let kv = KeyValue { key: key.into(), mod_revision: 2, ..KeyValue::default() };
            Arc::new(Change { is_deletion: key < "e", kv, prev_kv: None })
        });
        let mut batch = Batch::default();
        watches.select(&revision.iter().enumerate().collect::<Vec<_>>(), &mut batch);
        let mut expected = revision.to_vec();
        expected.retain(|change| range.contains(&change.kv.key));
        expected.retain(|change| if change.is_deletion { !no_delete } else { !no_put });
        assert_eq!(batch.queued, expected.len());
        assert_eq!(batch.selected.into_values().next().unwrap_or_default(), expected);
    }
}

#[test]
fn each_range_gets_its_part_of_a_revision_in_the_order_of_the_writes() {
    let written = ["d", "b", "f", "c"];
    let bounds = ["", "\0", "a", "b", "c", "d", "e", "f", "g"];
    let ranges = bounds.iter().flat_map(|key| bounds.map(|end| keys(key, end)));
    for range in ranges.filter(|range| !range.is_empty()) {
        let (mut node, mut watches) = watching(WatchLimits::default(), &[watch(range.clone(), 0)]);
        node.put_together(&written);
        let in_range = written.iter().filter(|key| range.contains(key.as_bytes()));
        let expected: Vec<_> = in_range.map(|key| format!("2 {key}=")).collect();
        assert_eq!(changes(&node.serve(&mut watches)), expected, "{range:?}");
    }
}

#[test]
fn a_revision_that_is_too_large_to_hold_is_only_named_between_its_neighbours() {
    let limits = WatchLimits { response_bytes: 500, max_revision_bytes: 500, ..WatchLimits::default() };
    let request = watch(KeyRange::ALL, 0);
    let (mut node, mut watches) = watching(limits, std::slice::from_ref(&request));
    node.put("a", "");
    node.put_together(&["b", "c", "d"]);
    node.put("e", "");
    watches.advance(&node.buffer);
    assert_eq!(watches.queued_bytes(), 0);
    while let Some(read) = watches.next_read() {
        watches.on_read(node.store.missed_changes(&read, 500), &node.buffer);
    }
    let responses = node.serve(&mut watches);
    let large = WatchResponse { id: 0, revision: 3, what: WatchResponseKind::LargeRevision(request) };
    assert_eq!((changes(&responses[..1]), &responses[1]), (vec!["2 a=".to_owned()], &large));
    assert_eq!(changes(&responses[2..]), ["4 e="]);

    let part = node.store.revision_part(&keys("c", "z"), 3, 0, 1).unwrap();
    assert_eq!((part.changes.len(), part.changes[0].0, part.next), (1, 1, Some(2)));
    assert_eq!(node.store.revision_part(&keys("c", "z"), 3, 2, 1).unwrap().next, None);
}

#[test]
fn a_stream_follows_revisions_without_changes_and_notices_when_the_store_goes_back() {
    let (mut node, mut watches) = watching(WatchLimits::default(), &[watch(KeyRange::ALL, 0)]);
    node.put("a", "1");
    node.buffer.push(Update::Changes(Changes { through: 5, changes: Vec::new() }));
    assert!(!watches.advance(&node.buffer));
    assert_eq!(watches.next_response().unwrap().revision, 5);
    for revision in [6, 5, 4] {
        node.buffer.push(Update::Jump(revision));
        assert_eq!(watches.are_ahead_of(&node.buffer), revision == 4);
    }
}

#[test]
fn a_failed_read_or_a_cancellation_ends_only_its_own_watch() {
    let (mut node, mut watches) = watching(WatchLimits::default(), &KEYS.map(|key| watch(keys(key, ""), 0)));
    node.put("c", "1");
    node.jump();
    watches.advance(&node.buffer);
    watches.next_read().unwrap();
    watches.cancel(1);
    watches.on_failed_read("broken".to_owned());
    let responses = node.serve(&mut watches);
    assert_eq!((responses[0].id, &responses[0].what), (1, &WatchResponseKind::Cancelled));
    assert_eq!((responses[1].id, &responses[1].what), (0, &WatchResponseKind::Failed("broken".to_owned())));
    assert_eq!(changes(&responses), ["2 c=1"]);
    assert!(watches.keys().eq([&keys("c", "")]));
}

#[test]
fn a_watch_that_is_behind_reports_progress_on_request_and_takes_the_rest_from_the_buffer() {
    let mut node = Node::default();
    let mut watches = Watches::default();
    (0..3).for_each(|_| node.put("other", ""));
    node.jump();
    node.put("a", "1");
    watches.create(watch(keys("a", ""), 2), &node.buffer);
    watches.next_response().unwrap();
    for (through, reported) in [(2, None), (3, Some(3)), (4, Some(5))] {
        assert_eq!(watches.next_read().unwrap().from, through);
        watches.on_read(Ok(MissedChanges::Changes(Changes { through, changes: Vec::new() })), &node.buffer);
        assert_eq!(watches.next_response().map(|response| response.revision), reported);
        watches.request_progress();
    }
    assert_eq!(watches.next_read(), None);
}

#[test]
fn a_filter_leaves_out_puts_or_deletions() {
    for (no_put, expected) in [(false, ["2 a=1"]), (true, ["4 a"])] {
        let request = WatchRequest { no_put, no_delete: !no_put, ..watch(keys("a", ""), 0) };
        let (mut node, mut watches) = watching(WatchLimits::default(), std::slice::from_ref(&request));
        node.put("a", "1");
        node.put("b", "2");
        node.delete("a");
        assert_eq!(changes(&node.serve(&mut watches)), expected);
        let selected = node.buffer.from(0).filter(|change| request.selects(change));
        assert!(selected.map(|change| text(change)).eq(expected));
    }
}
