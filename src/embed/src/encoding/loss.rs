//! Finds the parts of an encoded value that a type ignores when it reads the value.
//!
//! serde reports no ignored field within a tagged enum, an untagged enum or a flattened field. So this module compares
//! the bytes that were *sent* with those that were *kept*: what the type writes after reading them. A part that is in
//! both was read. Any other part may have been read, too, for example under an alias, or as a default that is not
//! written. A *probe* decides: it replaces the part with a foreign value, and reads the whole again. If that changes
//! nothing, the part is ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::values::{Shape, text};

/// An encoded string that no type has as the name of a variant, or as a default.
const FOREIGN_VALUE: &[u8] = b"\xa9\0foreign\0";

/// How many bytes the probes of one value may read together. Each reads the whole value, so without a limit, a large
/// call would take quadratic time. A value that needs more is refused.
const MAX_PROBED_BYTES: usize = 16 << 20;

/// Reads a value as some type, and writes it again; `None` if the type refuses the value.
type Rewrite<'a> = &'a dyn Fn(&[u8]) -> Option<Vec<u8>>;

/// Fails if `rewrite`, which has turned `sent` into `kept`, ignores a part of `sent`. The depth of `sent` must be limited.
pub(super) fn check_complete(sent: &[u8], kept: &[u8], rewrite: Rewrite<'_>) -> Result<(), String> {
    Search { sent, kept, rewrite, path: Vec::new(), probed_bytes: 0 }.check(sent, Some(kept))
}

/// Whether two encodings consist of the same bytes, as those of two equal hash maps do.
pub(super) fn differ_only_in_order(first: &[u8], second: &[u8]) -> bool {
    let histogram = |bytes: &[u8]| {
        let mut counts = [0_usize; 256];
        for byte in bytes {
            counts[usize::from(*byte)] += 1;
        }
        counts
    };
    histogram(first) == histogram(second)
}

struct Search<'a> {
    sent: &'a [u8],
    kept: &'a [u8],
    rewrite: Rewrite<'a>,
    /// The names of the fields that lead to the current part.
    path: Vec<&'a str>,
    probed_bytes: usize,
}

impl<'a> Search<'a> {
    /// Checks a `part` of the sent value. `counterpart` is what the kept value has in its place.
    fn check(&mut self, part: &'a [u8], counterpart: Option<&'a [u8]>) -> Result<(), String> {
        if counterpart == Some(part) {
            return Ok(());
        }
        match (Shape::of(part), counterpart.map(Shape::of)) {
            (Shape::List(items), Some(Shape::List(kept))) => self.check_items(&items, &kept),
            (Shape::Map(entries), Some(Shape::Map(kept))) => self.check_entries(&entries, &kept),
            (Shape::List(items), _) => self.probe(part).and_then(|()| self.check_items(&items, &[])),
            (Shape::Map(entries), _) => self.probe(part).and_then(|()| self.check_entries(&entries, &[])),
            (Shape::Scalar, _) => self.probe(part),
        }
    }

    fn check_items(&mut self, items: &[&'a [u8]], kept: &[&'a [u8]]) -> Result<(), String> {
        // A set has an order of its own.
        let anywhere: BTreeSet<_> = kept.iter().collect();
        for (position, item) in items.iter().enumerate() {
            // A list is read to its end, so only an unknown field or variant within an item can be ignored.
            let can_have_name = text(item).is_some() || !matches!(Shape::of(item), Shape::Scalar);
            if can_have_name && !anywhere.contains(item) {
                self.check(item, kept.get(position).copied())?;
            }
        }
        Ok(())
    }

    fn check_entries(
        &mut self,
        entries: &[(&'a [u8], &'a [u8])],
        kept: &[(&'a [u8], &'a [u8])],
    ) -> Result<(), String> {
        let by_key: BTreeMap<_, _> = kept.iter().copied().collect();
        let values: BTreeSet<_> = kept.iter().map(|(_, value)| *value).collect();
        for &(key, value) in entries {
            self.path.push(text(key).unwrap_or("…"));
            match by_key.get(key) {
                // If this value is read at all, it is kept whole, under another name.
                None if values.contains(value) => self.probe(value)?,
                counterpart => self.check(value, counterpart.copied())?,
            }
            self.path.pop();
        }
        Ok(())
    }

    /// Fails if replacing `part`, which lies within the sent value, changes nothing.
    fn probe(&mut self, part: &[u8]) -> Result<(), String> {
        if self.probed_bytes > MAX_PROBED_BYTES {
            return Err("too many of its parts change when it is read".to_owned());
        }
        self.probed_bytes += self.sent.len();
        let start = part.as_ptr().addr() - self.sent.as_ptr().addr();
        let changed = [&self.sent[..start], FOREIGN_VALUE, &self.sent[start + part.len()..]].concat();
        // A type that panics at the foreign value has read it.
        let Ok(Some(kept)) = catch_unwind(AssertUnwindSafe(|| (self.rewrite)(&changed))) else {
            return Ok(());
        };
        if !differ_only_in_order(&kept, self.kept) {
            return Ok(());
        }
        if self.path.is_empty() {
            return Err("the value is dropped when it is read".to_owned());
        }
        Err(format!("`{}` is dropped when it is read", self.path.join(".")))
    }
}
