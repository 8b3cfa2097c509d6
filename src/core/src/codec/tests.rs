//! Tests of the derived encodings, of the containers, and of the limits on untrusted input.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Debug;

use super::*;

#[derive(Debug, PartialEq, Encode, Decode)]
struct Unit;

#[derive(Debug, PartialEq, Encode, Decode)]
struct Pair<A, B: Ord>(A, BTreeSet<B>);

#[derive(Debug, PartialEq, Encode, Decode)]
enum Never {}

#[derive(Debug, PartialEq, Encode, Decode)]
enum Tree {
    Leaf,
    #[codec(tag = 7)]
    Boxed(Box<Self>),
    List {
        buf: Vec<Self>,
    },
    #[codec(option_in_tag)]
    Optional(u8, Option<u8>),
    Map(BTreeMap<u8, Self>),
}

#[track_caller]
fn check<T: Encode + Decode + Debug + PartialEq>(value: T, bytes: &'static [u8]) {
    assert_eq!(value.to_bytes(), bytes);
    assert_eq!(T::from_bytes(bytes.into()), Ok(value));
}

#[track_caller]
fn refusal<T: Decode + Debug>(bytes: &[u8]) -> String {
    T::from_bytes(Bytes::copy_from_slice(bytes)).unwrap_err().to_string()
}

#[test]
fn derived_types_are_their_tag_and_their_fields() {
    check(Unit, &[]);
    check(Pair(true, [2_u8, 1].into()), &[1, 2, 0, 0, 0, 1, 2]);
    check(Tree::Boxed(Tree::Leaf.into()), &[7, 0]);
    check(Tree::List { buf: vec![Tree::Leaf] }, &[8, 1, 0, 0, 0, 0]);
    check(Tree::Optional(1, None), &[9, 1]);
    check(Tree::Optional(1, Some(2)), &[10, 1, 2]);
    check(Ok::<_, u8>(Tree::Map([(3, Tree::Leaf)].into())), &[11, 1, 0, 0, 0, 3, 0]);
    check(Err::<Tree, _>(4_u8), &[255, 4]);
    assert_eq!(refusal::<Tree>(&[1]), "the tag of Tree cannot be 1");
    assert_eq!(refusal::<Never>(&[0]), "the tag of Never cannot be 0");
}

#[test]
fn primitives_and_containers_have_the_documented_bytes() {
    check((1_u16, -2_i32), &[1, 0, 254, 255, 255, 255]);
    check(3_usize, &[3, 0, 0, 0, 0, 0, 0, 0]);
    check(((), [1_u8, 2]), &[1, 2]);
    check(vec![1_u8, 2], &[2, 0, 0, 0, 1, 2]);
    let mut wrapped = VecDeque::from([2_u8]);
    wrapped.reserve(4);
    wrapped.push_front(1);
    check(wrapped, &[2, 0, 0, 0, 1, 2]);
    check(VecDeque::from([Some("a".to_owned()), None]), &[2, 0, 0, 0, 1, 1, 0, 0, 0, b'a', 0]);
}

#[test]
fn only_the_canonical_encoding_is_accepted() {
    refusal::<BTreeSet<u8>>(&[2, 0, 0, 0, 2, 1]);
    refusal::<BTreeSet<u8>>(&[2, 0, 0, 0, 1, 1]);
    refusal::<Option<u8>>(&[2, 1]);
    refusal::<String>(&[1, 0, 0, 0, 255]);
}

#[test]
fn a_huge_count_is_refused_at_once() {
    refusal::<Vec<u64>>(&[255; 4]);
    refusal::<Vec<()>>(&[255; 4]);
    refusal::<BTreeSet<()>>(&[255; 4]);
    assert_eq!(refusal::<(Vec<Unit>, u8)>(&[1, 0, 0, 0, 0]), "the size of a list item cannot be 0");
}

#[test]
fn containers_nest_only_up_to_the_limit() {
    for level in [&[7][..], &[8, 1, 0, 0, 0], &[11, 1, 0, 0, 0, 0]] {
        let nested = |depth| [level.repeat(depth), vec![0]].concat();
        Tree::from_bytes(nested(MAX_DEPTH).into()).unwrap();
        assert_eq!(refusal::<Tree>(&nested(100_000)), "the depth of a value cannot be 129");
    }
}
