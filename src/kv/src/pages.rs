//! [`Pages`]: answers a read whose result is too large for one reply, with several reads at one revision.

use bytes::Bytes;

use crate::apply::{is_filtered, passes, sort};
use crate::{KeyValue, RangeRequest, RangeResponse, SortOrder, SortTarget};

/// The size that a page should have, in bytes.
const PAGE_BYTES: usize = 2 << 20;

/// The number of keys to read in the first page of a range.
///
/// The number is small because the sizes of the values are not known yet.
const FIRST_PAGE_KEYS: usize = 16;
/// The maximum number of keys in a page.
const MAX_PAGE_KEYS: usize = 10_000;

/// The largest factor by which the number of keys grows from one page to the next. A page that is too large shrinks by
/// this factor.
const RESIZE_FACTOR: usize = 8;

/// A range read that is split into several smaller reads (pages).
///
/// The caller executes each [`request`](Self::request) and passes the response to `add`. The combined result is what a
/// single read would have returned at the time of the first page.
#[derive(Clone, Debug)]
pub struct Pages {
    whole: RangeRequest,
    /// The request for the next page, without filters or sorting; `None` once the last page has arrived.
    next: Option<RangeRequest>,
    /// How many more keys to read. Starts at one above the request's limit, to find out whether the limit cuts off any
    /// keys.
    wanted: usize,
    /// How many keys [`take`](Self::take) has returned so far.
    taken: usize,
    /// The size of all pages so far, in bytes.
    scanned: usize,
    /// The response so far. Its revision is zero before the first page.
    response: RangeResponse,
}

impl Pages {
    /// Prepares to execute the range request `whole` as a series of smaller reads (pages).
    pub fn new(whole: RangeRequest) -> Self {
        let next = RangeRequest {
            key: whole.key.clone(),
            range_end: whole.range_end.clone(),
            revision: whole.revision,
            count_only: whole.count_only,
            keys_only: whole.keys_only && whole.sort_target != SortTarget::Value,
            ..RangeRequest::default()
        };
        let mut pages = Self {
            whole,
            next: Some(next),
            wanted: usize::MAX,
            taken: 0,
            scanned: 0,
            response: RangeResponse::default(),
        };
        // As in etcd, a sort target without an order sorts only the first keys.
        if pages.is_in_order() || (pages.whole.sort_order == SortOrder::None && !is_filtered(&pages.whole)) {
            pages.wanted = pages.limit().saturating_add(1);
        }
        pages.resize(FIRST_PAGE_KEYS);
        pages
    }

    /// Whether the request asks for keys in ascending order.
    ///
    /// Pages are read in that order, so the keys can then be [taken](Self::take) as they arrive.
    pub fn is_in_order(&self) -> bool {
        self.whole.sort_target == SortTarget::Key && self.whole.sort_order != SortOrder::Descend
    }

    /// What to read next; `None` after the last page.
    pub fn request(&self) -> Option<&RangeRequest> {
        self.next.as_ref()
    }

    /// Shrinks the request after a page was too large. Returns whether there is a smaller page to try.
    pub fn shrink(&mut self) -> bool {
        let keys = self.next.as_ref().map_or(0, |next| next.limit as usize);
        self.resize(keys / RESIZE_FACTOR);
        keys > 1
    }

    /// Adds a page: the response to the current request.
    pub fn add(&mut self, page: RangeResponse) {
        let Some(mut next) = self.next.take() else { return };
        if self.response.revision == 0 {
            self.response.revision = page.revision;
            self.response.count = page.count;
            next.revision = if next.revision > 0 { next.revision } else { page.revision };
        }
        let keys = page.kvs.len();
        let bytes = page.kvs.iter().map(KeyValue::bytes).sum::<usize>();
        self.scanned += bytes;
        let after =
            page.kvs.last().filter(|_| page.more).map(|last| Bytes::from([&last.key[..], &[0]].concat()));
        let limit = self.limit();
        let kvs = &mut self.response.kvs;
        let before = kvs.len();
        kvs.extend(page.kvs.into_iter().filter(|kv| passes(&self.whole, kv)).take(self.wanted));
        self.wanted -= kvs.len() - before;
        if kvs.len() / 2 > limit {
            sort(&self.whole, kvs);
            kvs.truncate(limit + 1);
        }
        self.next = after.filter(|_| self.wanted > 0).map(|key| RangeRequest { key, ..next });
        self.resize((keys * PAGE_BYTES / bytes.max(1)).min(keys * RESIZE_FACTOR));
    }

    /// The size of all pages so far, with the keys that were filtered out, in bytes.
    pub fn scanned(&self) -> usize {
        self.scanned
    }

    /// The size in bytes of the key-value pairs that have been received but not yet removed with `take`.
    pub fn bytes(&self) -> usize {
        self.response.kvs.iter().map(KeyValue::bytes).sum()
    }

    /// Removes and returns the key-value pairs received so far, up to the request's limit.
    ///
    /// Returns nothing unless the pages arrive [in the requested order](Self::is_in_order).
    pub fn take(&mut self) -> Vec<KeyValue> {
        let count =
            if self.is_in_order() { self.response.kvs.len().min(self.limit() - self.taken) } else { 0 };
        self.taken += count;
        self.response.kvs.drain(..count).collect()
    }

    /// Returns the final response, after the last page. It omits the keys that [`take`](Self::take) has already
    /// returned.
    pub fn finish(mut self) -> RangeResponse {
        let left = self.limit() - self.taken;
        let kvs = &mut self.response.kvs;
        sort(&self.whole, kvs);
        self.response.more = kvs.len() > left;
        kvs.truncate(left);
        if self.whole.keys_only {
            for kv in kvs {
                kv.value = Bytes::new();
            }
        }
        self.response
    }

    fn limit(&self) -> usize {
        usize::try_from(self.whole.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
    }

    fn resize(&mut self, keys: usize) {
        let needed = if is_filtered(&self.whole) { usize::MAX } else { self.wanted };
        if let Some(next) = &mut self.next {
            next.limit = keys.min(needed).clamp(1, MAX_PAGE_KEYS) as i64;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{KvError, Op, PutRequest, Store, StoreConfig};

    fn put(stores: [&mut Store; 2], number: usize) {
        let key = format!("{:03}", number * 37 % 150).into();
        let value = vec![number as u8; number % 7 * 30].into();
        let put = Op::Put(PutRequest { key, value, ..PutRequest::default() });
        for store in stores {
            store.execute(&put).unwrap();
        }
    }

    #[test]
    fn pages_give_the_same_result_as_one_read_while_the_store_changes() {
        use {SortOrder as Order, SortTarget as Target};
        let mut large = Store::new();
        let mut small = Store::with_config(StoreConfig { max_result_bytes: 3000, ..StoreConfig::default() });
        (0..200).for_each(|number| put([&mut large, &mut small], number));
        for case in 0..720 {
            let request = RangeRequest {
                key: "010".into(),
                range_end: "140".into(),
                sort_order: [Order::None, Order::Ascend, Order::Descend][case % 3],
                sort_target: [Target::Key, Target::Version, Target::Mod, Target::Value][case / 3 % 4],
                limit: [0, 1, 16, 129, 130][case / 12 % 5],
                min_mod_revision: [0, large.revision() - 70][case / 60 % 2],
                revision: [0, large.revision() - 20][case / 120 % 2],
                keys_only: case / 240 == 1,
                count_only: case / 240 == 2,
                ..RangeRequest::default()
            };
            let expected = large.range(&request).unwrap();
            let mut pages = Pages::new(request.clone());
            let mut taken = Vec::new();
            while let Some(page) = pages.request() {
                match small.range(page) {
                    Ok(page) => pages.add(page),
                    Err(error) => {
                        assert!(error == KvError::ResultTooLarge && pages.shrink());
                        continue;
                    }
                }
                taken.extend(pages.take());
                put([&mut large, &mut small], case + taken.len());
            }
            let rest = pages.finish();
            assert_eq!(RangeResponse { kvs: [taken, rest.kvs].concat(), ..rest }, expected, "{request:?}");
        }
    }
}
