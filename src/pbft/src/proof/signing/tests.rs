//! Signatures are valid only for what was signed.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use consensusctl_core::{Decode, Scheme, SecretKey, WallTime};
use proptest::prelude::*;

use super::*;
use crate::message::samples::{pre_prepare, reply, request, view_change};
use crate::message::{Sequence, View};

const CLUSTER: u64 = 7;

fn keys(id: u64, scheme: Scheme) -> Keys {
    let secret = SecretKey::from_seed(scheme, [id as u8; 32]);
    let public = BTreeMap::from([(NodeId(id), secret.public())]);
    Keys::new(secret, public)
}

fn pair(scheme: Scheme) -> (Signer, Verifier) {
    let keys = keys(1, scheme);
    (Signer::new(NodeId(1), CLUSTER, &keys), Verifier::new(CLUSTER, keys))
}

/// Signs the body, changes one byte of the encoded statement or its signature, and returns whether it is still valid.
fn is_valid_after_a_change<T>(body: T, at: prop::sample::Index, by: u8) -> bool
where
    T: Statement + Decode + PartialEq + Clone + fmt::Debug,
{
    let (signer, verifier) = pair(Scheme::Ed25519);
    let whole = signer.sign(body);
    assert!(verifier.verify(&whole) && verifier.verify_once(&whole));
    let mut bytes = whole.to_bytes().to_vec();
    let at = at.index(bytes.len());
    bytes[at] ^= by;
    let changed = Signed::<T>::from_bytes(Bytes::from(bytes));
    changed.is_ok_and(|changed| verifier.verify(&changed) || verifier.verify_once(&changed))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn no_signature_is_valid_after_a_byte_has_changed(
        request in request(),
        pre_prepare in pre_prepare(),
        view_change in view_change(),
        reply in reply(),
        at in any::<prop::sample::Index>(),
        by in 1u8..=255,
    ) {
        let me = NodeId(1);
        let long = Request { client: me, commands: vec![(1, Bytes::from(vec![0; 2 * LONG_CONTENT_BYTES]))], ..request };
        prop_assert!(!is_valid_after_a_change(long, at, by));
        let body = Request { client: me, ..request };
        prop_assert!(!is_valid_after_a_change(body, at, by));
        let body = PrePrepare { replica: me, ..pre_prepare };
        prop_assert!(!is_valid_after_a_change(body, at, by));
        let body = ViewChange { replica: me, ..view_change };
        prop_assert!(!is_valid_after_a_change(body, at, by));
        let body = Reply { replica: me, ..reply };
        prop_assert!(!is_valid_after_a_change(body, at, by));
    }
}

#[test]
fn a_signature_is_invalid_for_another_kind_cluster_or_signer() {
    for scheme in [Scheme::Ed25519, Scheme::Tag] {
        let (signer, verifier) = pair(scheme);
        let view = View(1);
        let sequence = Sequence(2);
        let digest = Digest([3; 32]);
        let replica = NodeId(1);
        let prepare = signer.sign(Prepare { view, sequence, digest, replica });
        assert!(verifier.verify(&prepare));
        assert_eq!(prepare, signer.sign(prepare.body), "signing the same again gives the same bytes");

        let commit = Commit { view, sequence, digest, replica };
        assert!(!verifier.verify(&Signed { body: commit, signature: prepare.signature }), "another kind");
        let elsewhere = Verifier::new(CLUSTER + 1, keys(1, scheme));
        assert!(!elsewhere.verify(&prepare), "another cluster");
        let another = Verifier::new(CLUSTER, keys(2, scheme));
        assert!(!another.verify(&prepare) && !another.knows(replica), "an unknown signer");
    }
}

#[test]
fn valid_signatures_are_verified_only_once() {
    let (signer, verifier) = pair(Scheme::Ed25519);
    let body = Commit { view: View(1), sequence: Sequence(2), digest: Digest::default(), replica: NodeId(1) };
    let vote = signer.sign(body);
    let clone = verifier.clone();
    assert!(verifier.verify_once(&vote) && clone.verify_once(&vote));
    assert_eq!(verifier.checks(), 1);

    let other = Signed { body: Commit { view: View(2), ..body }, signature: vote.signature };
    assert!(!verifier.verify_once(&other) && !verifier.verify_once(&other));
    assert_eq!(verifier.checks(), 3, "invalid signatures are not remembered");
}

#[test]
fn verifiers_of_later_configurations_share_the_known_signatures_only_for_the_same_key() {
    let (signer, verifier) = pair(Scheme::Ed25519);
    let body = Commit { view: View(1), sequence: Sequence(2), digest: Digest::default(), replica: NodeId(1) };
    let vote = signer.sign(body);
    assert!(verifier.verify_once(&vote));
    let with_key = |key: Option<PublicKey>| {
        verifier.with_keys(Keys::public_only(key.map(|key| (NodeId(1), key)).into_iter().collect()))
    };
    let same = with_key(verifier.key(NodeId(1)).copied());
    assert!(same.verify_once(&vote));
    assert_eq!(same.checks(), 0);
    let replaced = SecretKey::from_seed(Scheme::Ed25519, [99; 32]).public();
    assert!(!with_key(Some(replaced)).verify_once(&vote));
    assert!(!with_key(None).verify_once(&vote));
}

#[test]
fn a_digest_covers_the_content_the_order_and_the_signature() {
    let (signer, _) = pair(Scheme::Tag);
    let request = |counter: u64| {
        let commands = vec![(counter, Bytes::from_static(b"put"))];
        signer.sign(Request { client: NodeId(1), incarnation: 1, time: WallTime(5), commands })
    };
    let first = request(1);
    let second = request(2);
    assert_eq!(first.digest(), request(1).digest());
    assert_ne!(first.digest(), second.digest());
    let mut resigned = first.clone();
    resigned.signature.0[0] ^= 1;
    assert_ne!(first.digest(), resigned.digest());

    let batch = |requests: &[&Signed<Request>]| Batch(requests.iter().copied().cloned().collect()).digest();
    assert_ne!(batch(&[&first, &second]), batch(&[&second, &first]));
    assert_ne!(batch(&[&first]), batch(&[&first, &first]));
    assert_ne!(batch(&[]), Digest::default(), "the null request has a digest like any other");
    assert_eq!(batch(&[]), Batch::default().digest());
}

/// Existing logs and evidence contain signatures, so the boundary and the form must not change.
#[test]
fn only_statements_above_the_limit_are_signed_by_their_hash() {
    let request = |length| Request {
        client: NodeId(1),
        incarnation: 1,
        time: WallTime(5),
        commands: vec![(1, vec![0; length].into())],
    };
    let content = |length| [&[Request::KIND][..], &request(length).to_bytes()].concat();
    let longest = LONG_CONTENT_BYTES - content(0).len();
    assert!(signed_bytes(CLUSTER, &request(longest)).ends_with(&content(longest)));
    let hashed = [&[Request::KIND + HASHED_FLAG][..], &Sha256::digest(&content(longest + 1)).0].concat();
    assert!(signed_bytes(CLUSTER, &request(longest + 1)).ends_with(&hashed));
}

#[test]
fn an_own_statement_needs_no_verification_unless_the_members_know_another_key() {
    let (signer, verifier) = pair(Scheme::Ed25519);
    let body = Commit { view: View(0), sequence: Sequence(1), digest: Digest([1; 32]), replica: NodeId(1) };
    assert!(verifier.verify_once(&verifier.sign_known(&signer, body)));
    assert_eq!(verifier.checks(), 0);

    let other_key = SecretKey::from_seed(Scheme::Ed25519, [9; 32]).public();
    let stranger = Verifier::new(CLUSTER, Keys::public_only([(NodeId(1), other_key)].into()));
    assert!(!stranger.verify_once(&stranger.sign_known(&signer, body)));
}
