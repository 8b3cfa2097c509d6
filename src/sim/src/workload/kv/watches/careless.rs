//! [`CarelessClient`]: sends any requests on a stream of watches, and expects exactly one right answer to each.

use std::collections::BTreeSet;

use consensusctl_core::simulation::{CheckResult, Rng, Violation};
use consensusctl_kv::{
    EventBuffer, KeyRange, WatchError, WatchLimits, WatchRequest, WatchResponseKind, Watches,
};

/// A client that sends arbitrary create and cancel requests on a watch stream, and checks the responses. It is never
/// sent any changes.
#[derive(Debug)]
pub(super) struct CarelessClient {
    watches: Watches,
    max_watches: usize,
    ids: BTreeSet<i64>,
    /// The watch id that the node last assigned automatically.
    chosen: i64,
}

impl CarelessClient {
    pub(super) fn new(limits: WatchLimits) -> Self {
        Self {
            watches: Watches::new(limits),
            max_watches: limits.max_watches,
            ids: BTreeSet::new(),
            chosen: -1,
        }
    }

    /// Makes a random, possibly invalid request to create or cancel a watch, and checks the response.
    pub(super) fn request(&mut self, events: &EventBuffer, rng: &mut Rng) -> CheckResult {
        let id = if rng.chance(300) { 0 } else { self.chosen + rng.below(8) as i64 - 3 };
        let expected = if rng.chance(400) {
            let id = self.ids.first().copied().filter(|_| rng.chance(800)).unwrap_or(id);
            self.watches.cancel(id);
            self.ids.take(&id).map(|id| (id, WatchResponseKind::Cancelled))
        } else {
            let is_empty = rng.chance(100);
            let keys = KeyRange { key: "b".into(), range_end: if is_empty { "a" } else { "c" }.into() };
            self.watches.create(WatchRequest { id, keys, ..WatchRequest::default() }, events);
            let answer = self.create(id, is_empty);
            Some(answer.map_or_else(
                |why| (-1, WatchResponseKind::Refused(why)),
                |id| (id, WatchResponseKind::Created),
            ))
        };
        self.watches.notify_progress();
        let found: Vec<_> =
            std::iter::from_fn(|| self.watches.next_response()).map(|it| (it.id, it.what)).collect();
        if found == expected.as_slice() {
            return Ok(());
        }
        Err(Violation::new(
            "answers-are-right",
            format!("a stream of watches sends {found:?}, not {expected:?}"),
        ))
    }

    fn create(&mut self, mut id: i64, is_empty: bool) -> Result<i64, WatchError> {
        if is_empty {
            return Err(WatchError::EmptyRange);
        }
        if self.ids.len() >= self.max_watches {
            return Err(WatchError::TooMany);
        }
        if id == 0 {
            id = (self.chosen + 1..i64::MAX).find(|id| !self.ids.contains(id)).unwrap_or_default();
            self.chosen = id;
        }
        if self.ids.insert(id) { Ok(id) } else { Err(WatchError::DuplicateId) }
    }
}
