//! Writes the bytes that `rmp_serde::to_vec_named` writes, but with the items of hash maps and hash sets sorted.
//!
//! Other collections keep their order, because it may be part of their value.

use std::any::type_name;
use std::mem::take;

use rmp::Marker;
use rmp::encode::{write_array_len, write_bin, write_map_len};
use rmp_serde::MSGPACK_EXT_STRUCT_NAME;
use rmp_serde::encode::Error;
use serde::ser::{self, Serialize, Serializer};

use super::values::text;

/// What a type is told when it asks whether the format is human-readable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Style {
    Compact,
    HumanReadable,
}

/// The order for a map that serde merges into another one, as it does for `#[serde(flatten)]`. Its type is unknown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Flattened {
    Sorted,
    AsGiven,
}

#[derive(Default, PartialEq, Eq)]
pub(super) struct Written {
    pub(super) bytes: Vec<u8>,
    /// How many values `Some(…)` have the same bytes as `None`.
    pub(super) empty_options: usize,
    /// Whether [`Flattened::Sorted`] has changed the order of a map.
    pub(super) has_sorted_flattened: bool,
}

pub(super) fn write(value: &impl Serialize, style: Style, flattened: Flattened) -> Result<Written, String> {
    let mut writer = Writer { written: Written::default(), style, flattened };
    value.serialize(&mut writer).map_err(|error| error.to_string())?;
    Ok(writer.written)
}

/// Whether `T` is a `HashMap` or a `HashSet`, of the standard library or of another crate. serde tells a format nothing
/// else about a collection than its type.
fn is_hashed<T>() -> bool {
    let path = type_name::<T>().split('<').next().unwrap_or_default();
    path.ends_with("::HashMap") || path.ends_with("::HashSet")
}

struct Writer {
    written: Written,
    style: Style,
    flattened: Flattened,
}

#[derive(Clone, Copy)]
enum Kind {
    List,
    Map,
}

impl Kind {
    fn write_head(self, bytes: &mut Vec<u8>, length: usize) -> Result<(), Error> {
        let length = u32::try_from(length).map_err(<Error as ser::Error>::custom)?;
        match self {
            Self::List => write_array_len(bytes, length)?,
            Self::Map => write_map_len(bytes, length)?,
        };
        Ok(())
    }
}

impl Writer {
    fn scalar(&mut self, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        rmp_serde::encode::write(&mut self.written.bytes, value)
    }

    /// Begins a variant with content: a map from the variant's name to the value that follows.
    fn variant(&mut self, name: &str) -> Result<&mut Self, Error> {
        Kind::Map.write_head(&mut self.written.bytes, 1)?;
        self.scalar(name)?;
        Ok(self)
    }

    fn begin(&mut self, kind: Kind, length: Option<usize>) -> Result<Collection<'_>, Error> {
        let mut missing_head = None;
        match length {
            Some(length) => kind.write_head(&mut self.written.bytes, length)?,
            None => missing_head = Some((kind, self.written.bytes.len())),
        }
        Ok(Collection { writer: self, missing_head, length: 0, flattened: Vec::new() })
    }

    /// Sorts the last items, which begin at the offsets `starts`. Returns whether that has changed their order.
    ///
    /// Strings are in alphabetical order, so that the entries of a flattened `BTreeMap` stay where they are.
    fn sort(&mut self, starts: &[usize]) -> bool {
        let bytes = &mut self.written.bytes;
        let ends = starts.iter().copied().skip(1).chain([bytes.len()]);
        let items = starts.iter().zip(ends).map(|(start, end)| &bytes[*start..end]);
        let mut items: Vec<_> = items.map(|item| (text(item), item)).collect();
        if items.is_sorted() {
            return false;
        }
        items.sort_unstable();
        let sorted = items.into_iter().map(|(_, item)| item).collect::<Vec<_>>().concat();
        bytes[starts[0]..].copy_from_slice(&sorted);
        true
    }

    /// Writes all items of the collection `I`, each with `write_item`.
    fn collect<I: IntoIterator>(
        &mut self,
        kind: Kind,
        items: I,
        write_item: impl Fn(&mut Self, I::Item) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let items = items.into_iter();
        let (at_least, at_most) = items.size_hint();
        let mut collection = self.begin(kind, at_most.filter(|at_most| *at_most == at_least))?;
        let is_hashed = at_most.is_none_or(|at_most| at_most > 1) && is_hashed::<I>();
        let mut starts = Vec::new();
        for item in items {
            if is_hashed {
                starts.push(collection.writer.written.bytes.len());
            }
            collection.length += 1;
            write_item(collection.writer, item)?;
        }
        collection.writer.sort(&starts);
        collection.finish()
    }
}

/// A list or a map that is being written.
struct Collection<'a> {
    writer: &'a mut Writer,
    /// The kind and the offset of the head, if the length was unknown at the beginning.
    missing_head: Option<(Kind, usize)>,
    length: usize,
    /// The offsets of the last entries, if they are those of a flattened map and have yet to be sorted.
    flattened: Vec<usize>,
}

impl Collection<'_> {
    fn item(&mut self, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        self.length += 1;
        value.serialize(&mut *self.writer)
    }

    fn sort_flattened(&mut self) {
        if !self.flattened.is_empty() && self.writer.sort(&take(&mut self.flattened)) {
            self.writer.written.has_sorted_flattened = true;
        }
    }

    fn finish(mut self) -> Result<(), Error> {
        self.sort_flattened();
        if let Some((kind, offset)) = self.missing_head {
            let mut head = Vec::new();
            kind.write_head(&mut head, self.length)?;
            self.writer.written.bytes.splice(offset..offset, head);
        }
        Ok(())
    }
}

macro_rules! scalars {
    ($($method:ident($type:ty)),*) => {$(
        fn $method(self, value: $type) -> Result<(), Error> {
            self.scalar(&value)
        }
    )*};
}

impl<'a> Serializer for &'a mut Writer {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Collection<'a>;
    type SerializeTuple = Collection<'a>;
    type SerializeTupleStruct = Collection<'a>;
    type SerializeTupleVariant = Collection<'a>;
    type SerializeMap = Collection<'a>;
    type SerializeStruct = Collection<'a>;
    type SerializeStructVariant = Collection<'a>;

    scalars! {
        serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64), serialize_i128(i128),
        serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64), serialize_u128(u128),
        serialize_f32(f32), serialize_f64(f64), serialize_bool(bool), serialize_char(char), serialize_str(&str)
    }

    fn is_human_readable(&self) -> bool {
        self.style == Style::HumanReadable
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<(), Error> {
        Ok(write_bin(&mut self.written.bytes, value)?)
    }

    fn serialize_none(self) -> Result<(), Error> {
        self.scalar(&())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        let start = self.written.bytes.len();
        value.serialize(&mut *self)?;
        if self.written.bytes[start..] == [Marker::Null.to_u8()] {
            self.written.empty_options += 1;
        }
        Ok(())
    }

    fn serialize_unit(self) -> Result<(), Error> {
        self.scalar(&())
    }

    fn serialize_unit_struct(self, _name: &str) -> Result<(), Error> {
        match self.style {
            Style::Compact => Kind::List.write_head(&mut self.written.bytes, 0),
            // Within an untagged enum, serde does not take an empty list for a unit struct.
            Style::HumanReadable => self.serialize_unit(),
        }
    }

    fn serialize_unit_variant(self, _name: &str, _index: u32, variant: &str) -> Result<(), Error> {
        self.scalar(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<(), Error> {
        if name == MSGPACK_EXT_STRUCT_NAME {
            return rmp_serde::Serializer::new(&mut self.written.bytes).serialize_newtype_struct(name, value);
        }
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _name: &str,
        _index: u32,
        variant: &str,
        value: &T,
    ) -> Result<(), Error> {
        value.serialize(self.variant(variant)?)
    }

    fn serialize_seq(self, length: Option<usize>) -> Result<Collection<'a>, Error> {
        self.begin(Kind::List, length)
    }

    fn serialize_tuple(self, length: usize) -> Result<Collection<'a>, Error> {
        self.begin(Kind::List, Some(length))
    }

    fn serialize_tuple_struct(self, _name: &str, length: usize) -> Result<Collection<'a>, Error> {
        self.begin(Kind::List, Some(length))
    }

    fn serialize_tuple_variant(
        self,
        _name: &str,
        _index: u32,
        variant: &str,
        length: usize,
    ) -> Result<Collection<'a>, Error> {
        self.variant(variant)?.begin(Kind::List, Some(length))
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Collection<'a>, Error> {
        self.begin(Kind::Map, length)
    }

    fn serialize_struct(self, _name: &str, length: usize) -> Result<Collection<'a>, Error> {
        self.begin(Kind::Map, Some(length))
    }

    fn serialize_struct_variant(
        self,
        _name: &str,
        _index: u32,
        variant: &str,
        length: usize,
    ) -> Result<Collection<'a>, Error> {
        self.variant(variant)?.begin(Kind::Map, Some(length))
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<(), Error> {
        self.collect(Kind::List, items, |writer, item| item.serialize(writer))
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self,
        entries: I,
    ) -> Result<(), Error> {
        self.collect(Kind::Map, entries, |writer, (key, value)| {
            key.serialize(&mut *writer)?;
            value.serialize(writer)
        })
    }
}

/// Implements serde's traits for the collections whose items have no keys, and for those whose keys are names.
macro_rules! collections {
    ($($trait:ident::$method:ident($($key:ident)?)),*) => {$(
        impl ser::$trait for Collection<'_> {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $($key: &'static str,)? value: &T) -> Result<(), Error> {
                $(self.writer.scalar($key)?;)?
                self.item(value)
            }

            fn end(self) -> Result<(), Error> {
                self.finish()
            }
        }
    )*};
}

collections! {
    SerializeSeq::serialize_element(),
    SerializeTuple::serialize_element(),
    SerializeTupleStruct::serialize_field(),
    SerializeTupleVariant::serialize_field(),
    SerializeStruct::serialize_field(name),
    SerializeStructVariant::serialize_field(name)
}

impl ser::SerializeMap for Collection<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.sort_flattened();
        key.serialize(&mut *self.writer)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.item(value)
    }

    fn serialize_entry<K: Serialize + ?Sized, V: Serialize + ?Sized>(
        &mut self,
        key: &K,
        value: &V,
    ) -> Result<(), Error> {
        // serde passes on the keys of a flattened map as references, but the name of a field as a plain `str`.
        if self.writer.flattened == Flattened::Sorted && type_name::<K>().starts_with('&') {
            self.flattened.push(self.writer.written.bytes.len());
        } else {
            self.sort_flattened();
        }
        key.serialize(&mut *self.writer)?;
        self.item(value)
    }

    fn end(self) -> Result<(), Error> {
        self.finish()
    }
}
