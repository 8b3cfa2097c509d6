//! Prints results of the store, as text and as JSON.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use consensusctl_core::text::lease_name;
use consensusctl_kv::{
    Change, DeleteRangeResponse, KeyValue, PutResponse, RangeResponse, TxnOpResponse, TxnResponse,
};
use indicatif::ProgressBar;
use serde_json::{Map, Value, json};

use crate::{CliResult, Output};

/// The number of keys above which a listing shows its progress. Shorter listings are quick, and a bar would get between
/// the lines that a pipeline prints.
const MANY_KEYS: i64 = 10_000;

/// Prints the result of a write.
pub(super) fn put(out: &mut Output, put: &PutResponse) -> CliResult {
    let text = if out.is_terminal() { format!("OK (revision {})", put.revision) } else { "OK".to_owned() };
    out.result(&json!({ "revision": put.revision }), &text)
}

/// Prints the result of a compaction.
pub(super) fn compacted(out: &mut Output, revision: i64) -> CliResult {
    out.result(&json!({ "compacted": revision }), &format!("compacted at revision {revision}"))
}

/// Prints the value of one key.
pub(super) fn one(out: &mut Output, kv: &KeyValue, revision: i64) -> CliResult {
    if out.is_json() {
        let mut document = kv_to_json(kv);
        document.insert("revision".to_owned(), revision.into());
        return out.document(&document);
    }
    out.raw(&[&kv.value, &b"\n"[..]].concat())
}

/// Prints keys and values that arrive in pages: as lines, or as one JSON document.
///
/// No page is kept, because a lying replica could send pages without end.
pub(super) struct Listing<'a> {
    out: &'a mut Output,
    keys_only: bool,
    /// Whether at least one key has been printed as JSON, so that the next key needs a comma before it.
    has_keys: bool,
    /// Whether the range has keys after the latest page.
    more: bool,
    /// The most keys that are wanted; 0 for all.
    limit: i64,
    /// The progress bar. It is created with the first page, which tells how many keys there are.
    bar: Option<ProgressBar>,
}

impl<'a> Listing<'a> {
    pub(super) fn new(out: &'a mut Output, keys_only: bool, limit: i64) -> Self {
        Self { out, keys_only, has_keys: false, more: false, limit, bar: None }
    }

    /// Adds the next page.
    pub(super) fn add(&mut self, page: &RangeResponse) -> CliResult {
        let is_first = self.bar.is_none();
        let bar = self.bar.get_or_insert_with(|| {
            let wanted = if self.limit > 0 { page.count.min(self.limit) } else { page.count };
            if wanted > MANY_KEYS {
                self.out.progress(wanted as u64, "reading keys")
            } else {
                ProgressBar::hidden()
            }
        });
        bar.inc(page.kvs.len() as u64);
        if !self.out.is_json() {
            let lines = if self.keys_only { keys(page) } else { lines(page) };
            return bar.suspend(|| self.out.raw(&lines));
        }
        let mut text = String::new();
        if is_first {
            // Only the first page counts the whole range.
            let RangeResponse { revision, count, .. } = page;
            text = format!("{{\n  \"revision\": {revision},\n  \"count\": {count},\n  \"kvs\": [");
        }
        for kv in &page.kvs {
            let mut json = kv_to_json(kv);
            if self.keys_only {
                json.remove("value");
            }
            let separator = if self.has_keys { ",\n" } else { "\n" };
            text += &format!("{separator}{:#}", Value::from(json)).replace('\n', "\n    ");
            self.has_keys = true;
        }
        self.more = page.more;
        bar.suspend(|| self.out.part_of_document(&text))
    }

    /// Ends the listing after the last page.
    pub(super) fn finish(self) -> CliResult {
        drop(self.bar);
        if !self.out.is_json() {
            return Ok(());
        }
        let indent = if self.has_keys { "\n  " } else { "" };
        self.out.part_of_document(&format!("{indent}],\n  \"more\": {}\n}}\n", self.more))
    }
}

/// Prints the number of keys.
pub(super) fn count(out: &mut Output, range: &RangeResponse) -> CliResult {
    out.result(&json!({ "revision": range.revision, "count": range.count }), &range.count.to_string())
}

/// Prints the result of a deletion.
pub(super) fn deleted(out: &mut Output, delete: &DeleteRangeResponse) -> CliResult {
    out.result(
        &json!({ "revision": delete.revision, "deleted": delete.deleted }),
        &delete.deleted.to_string(),
    )
}

/// Prints a change, and with `prev` also the previous version of the key, if there was one.
pub(super) fn change(out: &mut Output, change: &Change, prev: bool) -> CliResult {
    let Change { is_deletion, kv, prev_kv } = change;
    let kind = if *is_deletion { "del" } else { "put" };
    let prev_kv = prev_kv.as_ref().filter(|_| prev);
    if out.is_json() {
        let mut document = kv_to_json(kv);
        if *is_deletion {
            document.retain(|name, _| name.starts_with("key") || name == "mod_revision");
        }
        document.insert("change".to_owned(), kind.into());
        if let Some(prev_kv) = prev_kv {
            document.insert("prev".to_owned(), kv_to_json(prev_kv).into());
        }
        return out.object(&document);
    }
    let revision = change.revision();
    if let Some(KeyValue { key, value, .. }) = prev_kv {
        out.raw(&[format!("{revision} was ").as_bytes(), key, b" ", value, b"\n"].concat())?;
    }
    let value = if *is_deletion { Vec::new() } else { [b" ", &kv.value[..]].concat() };
    out.raw(&[format!("{revision} {kind} ").as_bytes(), &kv.key, &value, b"\n"].concat())
}

/// Prints the result of a transaction: the section that ran, then the result of each operation.
pub(super) fn txn(out: &mut Output, txn: &TxnResponse) -> CliResult {
    if out.is_json() {
        let mut document = txn_to_json(txn);
        document.insert("revision".to_owned(), txn.revision.into());
        return out.document(&document);
    }
    out.line(branch(txn))?;
    txn.responses.iter().try_for_each(|response| match response {
        TxnOpResponse::Range(range) => out.raw(&lines(range)),
        TxnOpResponse::Put(_) => out.line("OK"),
        TxnOpResponse::DeleteRange(delete) => out.line(&delete.deleted.to_string()),
        TxnOpResponse::Txn(nested) => out.line(branch(nested)),
    })
}

fn branch(txn: &TxnResponse) -> &'static str {
    if txn.succeeded { "then" } else { "else" }
}

fn lines(range: &RangeResponse) -> Vec<u8> {
    range.kvs.iter().flat_map(|kv| [&kv.key, &b" "[..], &kv.value, b"\n"]).collect::<Vec<_>>().concat()
}

fn keys(range: &RangeResponse) -> Vec<u8> {
    range.kvs.iter().flat_map(|kv| [&kv.key, &b"\n"[..]]).collect::<Vec<_>>().concat()
}

fn kv_to_json(kv: &KeyValue) -> Map<String, Value> {
    let key = bytes_to_json("key", &kv.key);
    let value = bytes_to_json("value", &kv.value);
    let counters =
        [("create_revision", kv.create_revision), ("mod_revision", kv.mod_revision), ("version", kv.version)];
    let counters = counters.into_iter().map(|(name, number)| (name.to_owned(), number.into()));
    let lease = (kv.lease != 0).then(|| ("lease".to_owned(), lease_name(kv.lease).into()));
    [key, value].into_iter().chain(counters).chain(lease).collect()
}

/// Converts `bytes` into the name and value of a JSON field.
///
/// Valid UTF-8 becomes a string field called `name`. Other bytes are encoded as base64, and the field's name gets the
/// suffix `_base64`.
fn bytes_to_json(name: &str, bytes: &[u8]) -> (String, Value) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (name.to_owned(), text.into()),
        Err(_) => (format!("{name}_base64"), STANDARD.encode(bytes).into()),
    }
}

fn range_to_json(range: &RangeResponse) -> Value {
    let kvs: Vec<Value> = range.kvs.iter().map(|kv| kv_to_json(kv).into()).collect();
    json!({ "revision": range.revision, "count": range.count, "kvs": kvs })
}

fn txn_to_json(txn: &TxnResponse) -> Map<String, Value> {
    let responses = txn.responses.iter().map(|response| match response {
        TxnOpResponse::Range(range) => json!({ "get": range_to_json(range) }),
        TxnOpResponse::Put(put) => json!({ "put": { "revision": put.revision } }),
        TxnOpResponse::DeleteRange(delete) => {
            json!({ "del": { "revision": delete.revision, "deleted": delete.deleted } })
        }
        TxnOpResponse::Txn(nested) => json!({ "txn": txn_to_json(nested) }),
    });
    let responses: Vec<Value> = responses.collect();
    [("succeeded".to_owned(), txn.succeeded.into()), ("responses".to_owned(), responses.into())]
        .into_iter()
        .collect()
}
