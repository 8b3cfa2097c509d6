//! Helpers for the JSON form of requests and responses in a history, which `docs/reference/history-format.md`
//! describes.
//!
//! Fields that have their default value are left out. Histories contain no alarms, no users, and no operations on
//! leases, only the keys that are attached to them, so serde skips those variants.

use bytes::Bytes;
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::request::Compare;
use super::response::KeyValue;

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Bytes are a JSON string if they are UTF-8, otherwise `{"hex": "ff00"}`. Each value has exactly one form.
pub(super) mod text {
    use super::{Bytes, Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Hex {
        hex: String,
    }

    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a string, or {\"hex\": \"…\"}")]
    enum Form {
        Text(String),
        Hex(Hex),
    }

    pub(crate) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(bytes) {
            Ok(text) => serializer.serialize_str(text),
            Err(_) => Hex { hex: hex::encode(bytes) }.serialize(serializer),
        }
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        match Form::deserialize(deserializer)? {
            Form::Text(text) => Ok(text.into()),
            Form::Hex(Hex { hex }) => hex::decode(&hex).map(Bytes::from).map_err(|_| {
                serde::de::Error::custom(format!("`{hex}` is not a sequence of hexadecimal bytes"))
            }),
        }
    }
}

#[derive(Default, PartialEq, Serialize)]
struct Text<'a>(#[serde(with = "text")] &'a [u8]);

fn unless_default<M: SerializeMap>(
    map: &mut M,
    name: &str,
    value: &(impl Serialize + Default + PartialEq),
) -> Result<(), M::Error> {
    if is_default(value) { Ok(()) } else { map.serialize_entry(name, value) }
}

// Not derived, because the fields have another order in JSON than in the canonical encoding.
impl Serialize for Compare {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        unless_default(&mut map, "key", &Text(&self.key))?;
        unless_default(&mut map, "range_end", &Text(&self.range_end))?;
        map.serialize_entry("result", &self.result)?;
        map.serialize_entry("target", &self.target)?;
        map.end()
    }
}

// Not derived, for the same reason.
impl Serialize for KeyValue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        unless_default(&mut map, "key", &Text(&self.key))?;
        unless_default(&mut map, "value", &Text(&self.value))?;
        unless_default(&mut map, "create", &self.create_revision)?;
        unless_default(&mut map, "mod", &self.mod_revision)?;
        unless_default(&mut map, "version", &self.version)?;
        unless_default(&mut map, "lease", &self.lease)?;
        map.end()
    }
}
