#![expect(clippy::disallowed_types, reason = "users' types contain hash maps")]

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt::Debug;
use std::net::IpAddr;

use serde::{Deserialize, Deserializer, Serializer};

use super::*;

/// A type that can be encoded and compared.
trait Value: Serialize + DeserializeOwned + PartialEq + Debug {}

impl<T: Serialize + DeserializeOwned + PartialEq + Debug> Value for T {}

macro_rules! values {
    ($($item:item)*) => {$(
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        $item
    )*};
}

values! {
    struct Fields<T> { value: T }
    struct Newtype<T>(T);
    struct Pair<T>(u8, T);
    struct Unit;
    enum External<T> { Newtype(T), Tuple(u8, T), Fields { value: T }, Unit }
    #[serde(tag = "type")]
    enum Tagged<T> { Newtype(T), Fields { value: T } }
    #[serde(tag = "type", content = "body")]
    enum Adjacent<T> { Newtype(T), Fields { value: T } }
    #[serde(untagged)]
    enum Untagged<T> { Fields { value: T }, Newtype(T) }
    struct Flat<T> { id: u8, #[serde(flatten)] rest: T, last: u8 }
}

/// Calls `$check` with a function that puts a value into a container, once for each shape that serde has. `$check` gets
/// the function twice, so that it can use it for two types.
macro_rules! for_each_shape {
    ($check:expr) => {
        for_each_shape!($check;
            |value| value,
            Some,
            Newtype,
            |value| vec![value],
            |value| (1_u8, value),
            |value| Pair(1, value),
            |value| Fields { value },
            |value| BTreeMap::from([("key".to_owned(), value)]),
            |value| HashMap::from([(7_u8, value)]),
            External::Newtype,
            |value| External::Tuple(1, value),
            |value| External::Fields { value },
            Tagged::Newtype,
            |value| Tagged::Fields { value },
            Adjacent::Newtype,
            |value| Adjacent::Fields { value },
            Untagged::Newtype,
            |value| Untagged::Fields { value },
            |rest| Flat { id: 1, rest, last: 2 },
            |value| Flat { id: 1, rest: Fields { value }, last: 2 },
            |value| Fields { value: vec![Tagged::Fields { value: Untagged::Fields { value } }] }
        )
    };
    ($check:expr; $($shape:expr),*) => {{ $($check($shape, $shape);)* }};
}

fn assert_reads_back<T: Value>(value: &T) {
    let bytes = encode_call(value).unwrap_or_else(|why| panic!("{value:?}: {why}"));
    assert_eq!(decode_call::<T>(&bytes, Checks::All).as_ref(), Ok(value));
    assert_eq!(decode::<T>(&bytes).as_ref(), Ok(value));
}

/// Sends a value to a reader of another type, as a call, and as a reply or a state.
fn convert<Sent: Value, Read: Value>(sent: &Sent) -> [Result<Read, String>; 2] {
    let bytes = encode_call(sent).unwrap();
    [decode_call(&bytes, Checks::All), decode(&bytes)]
}

fn assert_converts<Read: Value>(sent: &impl Value, expected: &Read) {
    for read in convert::<_, Read>(sent) {
        assert_eq!(read.as_ref(), Ok(expected), "{sent:?}");
    }
}

fn assert_drops<Read: Value>(sent: &impl Value, part: &str) {
    for read in convert::<_, Read>(sent) {
        assert!(
            read.as_ref().is_err_and(|why| why.contains(&format!("{part}` is dropped"))),
            "{sent:?}: {read:?}"
        );
    }
}

values! {
    struct Pay { amount: u64 }
    struct PayMore<T> { amount: u64, #[serde(skip_serializing_if = "Option::is_none")] more: Option<T> }
}

#[test]
fn no_shape_drops_a_field_of_another_version() {
    fn check<Old: Value, New: Value, T: Value + Clone>(
        old: impl Fn(Pay) -> Old,
        new: impl Fn(PayMore<T>) -> New,
        more: &T,
    ) {
        assert_drops::<Old>(&new(PayMore { amount: 5, more: Some(more.clone()) }), "more");
        assert_converts(&new(PayMore { amount: 5, more: None }), &old(Pay { amount: 5 }));
        assert_converts(&old(Pay { amount: 5 }), &new(PayMore { amount: 5, more: None }));
    }
    // The number equals the value of a field that is kept.
    for_each_shape!(|old, new| check(old, new, &5_u64));
    for_each_shape!(|old, new| check(old, new, &vec![Pay { amount: 1 }]));
}

#[test]
fn no_shape_refuses_a_field_that_is_read_but_written_differently() {
    values! {
        struct Old { amount: u32, tags: Vec<u8>, memo: String, ids: Vec<String> }
        struct New {
            #[serde(alias = "amount")]
            sum: f64,
            #[serde(default, skip_serializing_if = "Vec::is_empty")]
            tags: Vec<u8>,
            #[serde(default, skip_serializing_if = "String::is_empty")]
            memo: String,
            ids: BTreeSet<String>,
            #[serde(default)]
            added: bool,
            #[serde(skip)]
            cache: u8,
        }
    }
    fn check<A: Value, B: Value>(old: impl Fn(Old) -> A, new: impl Fn(New) -> B) {
        let ids = ["b", "a"].map(str::to_owned);
        let sent = old(Old { amount: 5, tags: Vec::new(), memo: String::new(), ids: ids.to_vec() });
        let read =
            New { sum: 5.0, tags: Vec::new(), memo: String::new(), ids: ids.into(), added: false, cache: 0 };
        assert_converts(&sent, &new(read));
    }
    for_each_shape!(check);
}

#[test]
fn a_variant_of_another_version_is_not_taken_for_a_known_one() {
    values! {
        #[serde(untagged)]
        enum OldUntagged { Pay { amount: u64 } }
        #[serde(untagged)]
        enum NewUntagged { Refund { amount: u64, order: u64 }, Pay { amount: u64 } }
        #[serde(tag = "type")]
        enum OldTagged { Pop, #[serde(alias = "Wipe")] Clear, #[serde(other)] Other }
        #[serde(tag = "type")]
        enum NewTagged { Pop { count: u8 }, Wipe, Peek }
    }
    assert_drops::<OldUntagged>(&NewUntagged::Refund { amount: 1, order: 2 }, "order");
    assert_drops::<OldTagged>(&NewTagged::Pop { count: 2 }, "count");
    assert_drops::<OldTagged>(&NewTagged::Peek, "type");
    assert_converts(&NewTagged::Wipe, &OldTagged::Clear);
}

#[test]
fn a_field_is_missed_even_within_a_renamed_one() {
    values! {
        struct Renamed { #[serde(alias = "value")] payment: Tagged<Pay> }
    }
    let sent = |more| Fields { value: Tagged::Newtype(PayMore { amount: 1, more }) };
    assert_drops::<Renamed>(&sent(Some(true)), "value.more");
    assert_converts(&sent(None), &Renamed { payment: Tagged::Newtype(Pay { amount: 1 }) });
}

#[test]
fn the_probes_of_a_large_call_are_limited() {
    values! {
        struct Renamed { #[serde(alias = "amount")] sum: u64 }
    }
    let sent = |count| ("x".repeat(1 << 19), vec![Pay { amount: 1 }; count]);
    assert!(convert::<_, (String, Vec<Renamed>)>(&sent(10)).iter().all(Result::is_ok));
    for read in convert::<_, (String, Vec<Renamed>)>(&sent(1000)) {
        assert_eq!(read.err().as_deref(), Some("too many of its parts change when it is read"));
    }
}

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

#[test]
fn a_type_with_two_styles_reads_back_in_every_shape() {
    values! {
        struct Host { address: IpAddr }
    }
    fn check<T: Value>(shape: impl Fn(Host) -> T, _: impl Fn(Host) -> T) {
        assert_reads_back(&shape(Host { address: ADDRESS }));
        assert_reads_back(&(shape(Host { address: ADDRESS }), ADDRESS, i128::MIN, u128::MAX));
    }
    for_each_shape!(check);
}

#[test]
fn a_unit_struct_reads_back_in_every_shape() {
    fn check<T: Value>(shape: impl Fn(Fields<Unit>) -> T, _: impl Fn(Fields<Unit>) -> T) {
        assert_reads_back(&shape(Fields { value: Unit }));
    }
    for_each_shape!(check);
}

#[test]
fn a_value_that_does_not_read_back_is_not_encoded() {
    values! {
        struct NoDefault { #[serde(skip_serializing_if = "Vec::is_empty")] holds: Vec<u8> }
        struct NotRead { #[serde(skip_deserializing)] count: u8 }
        struct OtherDefault { #[serde(default = "one", skip_serializing_if = "Option::is_none")] limit: Option<u8> }
        #[serde(untagged)]
        enum Shadowed { Short { amount: u8 }, Long { amount: u8, dry_run: bool } }
    }
    #[expect(clippy::unnecessary_wraps, reason = "it is the default of an `Option`")]
    fn one() -> Option<u8> {
        Some(1)
    }
    fn why(value: &impl Value) -> String {
        encode(value).err().unwrap()
    }
    assert_eq!(why(&NoDefault { holds: Vec::new() }), "missing field `holds`");
    assert_eq!(why(&NotRead { count: 1 }), "`count` is dropped when it is read");
    assert_eq!(why(&OtherDefault { limit: None }), "it is read back as another value");
    assert_eq!(why(&Shadowed::Long { amount: 1, dry_run: true }), "`dry_run` is dropped when it is read");
    assert!(why(&Some(None::<u8>)).contains("`Some(None)`"));
    assert!(why(&vec![Some(())]).contains("`Some(())`"));
}

#[test]
fn an_empty_option_is_encoded_if_its_type_reads_it_back() {
    values! {
        #[expect(clippy::option_option, reason = "a patch can keep, clear or set a value")]
        struct Patch {
            #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
            memo: Option<Option<u8>>,
        }
    }
    fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(input: D) -> Result<Option<T>, D::Error> {
        T::deserialize(input).map(Some)
    }
    for memo in [None, Some(None), Some(Some(1))] {
        assert_reads_back(&Patch { memo });
    }
}

type Groups = HashMap<String, HashSet<u32>>;

fn groups(count: u32) -> Groups {
    (0..count).map(|group| (group.to_string(), (0..group * 100).step_by(70).collect())).collect()
}

#[test]
fn equal_hash_maps_have_equal_bytes_in_every_shape() {
    fn check<T: Value>(shape: impl Fn(Groups) -> T, _: impl Fn(Groups) -> T) {
        for count in [2, 12] {
            let first = encode(&shape(groups(count))).unwrap();
            assert!(first.is_canonical);
            for _ in 0..8 {
                assert_eq!(encode(&shape(groups(count))).unwrap().bytes, first.bytes);
            }
            assert_reads_back(&shape(groups(count)));
        }
    }
    for_each_shape!(check);
}

/// A map that keeps the order of insertion.
#[derive(Clone, Debug, PartialEq)]
struct Ordered(Vec<(String, u8)>);

impl Serialize for Ordered {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.collect_map(self.0.iter().map(|(key, value)| (key, value)))
    }
}

impl<'de> Deserialize<'de> for Ordered {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct Entries;

        impl<'de> serde::de::Visitor<'de> for Entries {
            type Value = Ordered;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a map")
            }

            fn visit_map<A: serde::de::MapAccess<'de>>(self, mut map: A) -> Result<Ordered, A::Error> {
                std::iter::from_fn(|| map.next_entry().transpose()).collect::<Result<_, _>>().map(Ordered)
            }
        }
        input.deserialize_map(Entries)
    }
}

/// PBFT's members compare digests of these bytes, also with members that have an earlier version of this crate.
#[test]
fn a_value_without_hash_maps_has_the_bytes_of_plain_messagepack() {
    values! {
        struct Everything {
            numbers: (i8, i16, i32, i64, u8, u16, u32, u64, f32, f64),
            others: (bool, char, (), Option<u8>, Option<u8>, External<u8>, std::ffi::CString),
            sorted: BTreeMap<String, BTreeSet<i32>>,
            inserted: Ordered,
        }
    }
    fn check<T: Value, V: Clone>(shape: impl Fn(V) -> T, _: impl Fn(V) -> T, value: &V) {
        let value = shape(value.clone());
        assert_eq!(encode(&value).unwrap().bytes, rmp_serde::to_vec_named(&value).unwrap());
        assert_reads_back(&value);
    }
    let inserted = Ordered(vec![("b".to_owned(), 1), ("a".to_owned(), 2)]);
    let everything = Everything {
        numbers: (-1, -200, -70_000, i64::MIN, 200, 300, 70_000, u64::MAX, 0.5, 0.1),
        others: (true, 'é', (), None, Some(1), External::Unit, c"bytes".into()),
        sorted: ["b", "aa"].map(|key| (key.to_owned(), (-20..20).collect())).into(),
        inserted: inserted.clone(),
    };
    for_each_shape!(|shape, same| check(shape, same, &everything));
    for_each_shape!(|shape, same| check(shape, same, &inserted));
    check(Some, Some, &(ADDRESS, Unit, i128::MIN, u128::MAX));
}

#[test]
fn a_large_state_with_unsorted_hash_maps_is_read() {
    let state: (Groups, HashSet<String>) = (groups(100), (0..20_000).map(|item| item.to_string()).collect());
    let bytes = rmp_serde::to_vec_named(&state).unwrap();
    assert_eq!(decode(&bytes), Ok(state));
}

values! {
    enum Filter { Not(Box<Filter>), All }
}

#[test]
fn nested_variants_cannot_overflow_the_stack() {
    let nested = |depth| [&b"\x81\0".repeat(depth)[..], b"\x01"].concat();
    for checks in [Checks::Basic, Checks::All] {
        assert!(decode_call::<Filter>(&nested(MAX_CALL_DEPTH), checks).is_ok());
        assert!(decode_call::<Filter>(&nested(MAX_CALL_DEPTH + 1), checks).is_err());
    }
    assert!(decode::<Filter>(&nested(MAX_DEPTH)).is_ok());
    assert!(decode::<Filter>(&nested(500_000)).is_err());
}

#[test]
fn values_of_each_size_are_skipped_exactly() {
    for size in [0, 1, 31, 200, 300, 70_000] {
        let map: BTreeMap<_, _> = (0..size as i64).map(|key| (key, -key << 20)).collect();
        let value =
            ("x".repeat(size), vec![true; size], map, (1_u128 << 100, u64::MAX, 0.5_f32, 0.5_f64, ()));
        let bytes = encode(&value).unwrap().bytes;
        assert_eq!(check_depth(&bytes, 2), Ok(()));
        assert!(check_depth(&bytes[..bytes.len() - 1], 2).is_err());
    }
}

#[test]
fn a_variant_that_reads_back_as_an_earlier_one_is_refused() {
    values! {
        #[serde(untagged)]
        enum Payment { Deposit { amount: u64 }, Withdraw { amount: u64 } }
    }
    assert!(encode_call(&Payment::Deposit { amount: 5 }).is_ok());
    let error = encode_call(&Payment::Withdraw { amount: 5 }).unwrap_err();
    assert_eq!(error, "it is read back as another variant: give the enum a tag");
}
