//! `kv get --prefix`: reads any number of keys of any size, page by page, all as of one revision.

use bytes::{BufMut, Bytes, BytesMut};
use consensusctl_client::Error;
use consensusctl_kv::{RangeRequest, RangeResponse};

use crate::CliResult;

/// The number of keys in the first page of a range read.
///
/// This is also the fallback when a larger page fails. A page with this many keys fits into one result even if all of
/// its values have the maximum size.
const FIRST_PAGE_KEYS: i64 = 32;

/// The maximum number of keys in a page.
const MAX_PAGE_KEYS: i64 = 10_000;

/// The approximate size of a page.
const PAGE_BYTES: usize = 1 << 20;

/// Reads a range and passes it on page by page, in the order of keys. The limit of the range applies to all pages
/// together.
pub(crate) async fn each_page(
    mut range: RangeRequest,
    get: impl AsyncFn(RangeRequest) -> Result<RangeResponse, Error>,
    mut take: impl FnMut(RangeResponse) -> CliResult,
) -> Result<CliResult, Error> {
    let mut left = if range.limit > 0 { range.limit } else { i64::MAX };
    let mut size = FIRST_PAGE_KEYS;
    loop {
        range.limit = size.min(left);
        let found = match get(range.clone()).await {
            // Perhaps it was too large: each server says this in its own way, and some not at all.
            Err(_) if size > FIRST_PAGE_KEYS => {
                size = FIRST_PAGE_KEYS;
                continue;
            }
            found => found?,
        };
        left -= found.kvs.len() as i64;
        let rest = found.kvs.last().filter(|_| found.more && left > 0).map(|last| key_after(&last.key));
        if range.revision == 0 {
            range.revision = found.revision;
        }
        size = next_size(&found);
        if let Err(error) = take(found) {
            return Ok(Err(error));
        }
        let Some(rest) = rest else { return Ok(Ok(())) };
        range.key = rest;
    }
}

/// The next possible key after this one.
fn key_after(key: &[u8]) -> Bytes {
    let mut next = BytesMut::from(key);
    next.put_u8(0);
    next.freeze()
}

/// The number of keys for the next page, assuming that they are as large as those of the last page.
fn next_size(found: &RangeResponse) -> i64 {
    let bytes: usize = found.kvs.iter().map(|kv| kv.key.len() + kv.value.len() + 1).sum();
    let fit = found.kvs.len() * PAGE_BYTES / bytes.max(1);
    (fit as i64).clamp(FIRST_PAGE_KEYS, MAX_PAGE_KEYS)
}

#[cfg(test)]
mod tests {
    use consensusctl_kv::{KeyValue, KvError, Op, PutRequest, Store};

    use super::*;

    fn page(keys: usize, bytes: usize) -> RangeResponse {
        let value = Bytes::from(vec![0; bytes]);
        let kv = KeyValue { key: "k".into(), value, ..KeyValue::default() };
        RangeResponse { kvs: vec![kv; keys], ..RangeResponse::default() }
    }

    #[test]
    fn the_size_of_the_next_page_follows_from_the_size_of_the_last_keys() {
        assert_eq!(next_size(&page(32, 1022)), 1024);
        assert_eq!(next_size(&page(32, 0)), MAX_PAGE_KEYS);
        assert_eq!(next_size(&page(32, 1 << 20)), FIRST_PAGE_KEYS);
        assert_eq!(next_size(&page(0, 0)), FIRST_PAGE_KEYS);
    }

    #[tokio::test]
    async fn all_keys_come_in_order_as_of_one_revision_however_large_they_are() {
        let mut store = Store::new();
        let key = |number: usize| format!("k{number:04}");
        for number in 0..150 {
            // Small values make the pages grow; then a grown page of large values is too large for a result.
            let bytes = if (60..110).contains(&number) { 1_400_000 } else { 1 };
            let value = vec![b'v'; bytes].into();
            let put = PutRequest { key: key(number).into(), value, ..Default::default() };
            store.execute(&Op::Put(put)).unwrap();
        }
        let get = async |range: RangeRequest| {
            let refused = |error: KvError| Error::Refused {
                reason: Some(error.into()),
                message: error.to_string(),
                endpoint: "h:1".to_owned(),
            };
            store.range(&range).map_err(refused)
        };
        for limit in [0, 40, 149, 150] {
            let mut keys = Vec::new();
            let mut pages = 0;
            let range =
                RangeRequest { key: "k".into(), range_end: "l".into(), limit, ..RangeRequest::default() };
            let took = each_page(range, get, |found| {
                pages += 1;
                keys.extend(found.kvs.into_iter().map(|kv| String::from_utf8(kv.key.to_vec()).unwrap()));
                Ok(())
            });
            took.await.unwrap().unwrap();
            let expected = if limit == 0 { 150 } else { limit as usize };
            assert_eq!(keys, (0..expected).map(key).collect::<Vec<_>>());
            assert!(pages > 1);
        }
    }
}
