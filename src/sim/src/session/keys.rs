//! A store as the key browser shows it.

use bytes::Bytes;
use consensusctl_kv::{KeyRange, KeyValue, KvError, RangeRequest, Store};
use consensusctl_telemetry::scene::{KeyListing, KeyQuery, KeyVersion};

/// Lists the keys in `store` that match `query`.
///
/// The result contains no leases, because an interactive simulation cannot grant any.
pub(super) fn list(store: &Store, query: &KeyQuery) -> Result<KeyListing, KvError> {
    let KeyRange { key, range_end } = KeyRange::prefix(Bytes::from(query.prefix.clone()));
    let limit = KeyListing::KEYS as i64;
    let found = store.range(&RangeRequest { key, range_end, limit, ..RangeRequest::default() })?;
    let previous = |kv: &KeyValue| {
        let request =
            RangeRequest { key: kv.key.clone(), revision: kv.mod_revision - 1, ..RangeRequest::default() };
        (kv.version > 1).then(|| store.range(&request).ok()?.kvs.pop())?
    };
    let newest = query.history_of.and_then(|position| found.kvs.get(position).cloned());
    let history = std::iter::successors(newest, previous).take(KeyListing::VERSIONS);
    let version = |kv: KeyValue| KeyVersion::new(&kv.key, &kv.value, (kv.mod_revision, kv.version), kv.lease);
    Ok(KeyListing {
        revision: found.revision,
        count: found.count,
        history: history.map(version).collect(),
        keys: found.kvs.into_iter().map(version).collect(),
        leases: Vec::new(),
    })
}
