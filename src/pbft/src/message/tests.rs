//! Tests of the codec: round trips, and arbitrary bytes.

use bytes::Bytes;
use consensusctl_core::testing::encoding_digest;
use consensusctl_core::{
    Configuration, Decode as _, DecodeError, Digest, Encode as _, Message as _, NodeId, Outcome, Signature,
    WallTime,
};
use proptest::collection::vec;
use proptest::prelude::*;

use super::evidence::{Evidence, SignedStatement};
use crate::message::samples::message;
use crate::message::*;
use crate::proof::ChainLink;
use crate::state::record::Record;

proptest! {
    #[test]
    fn messages_survive_a_round_trip(message in message()) {
        prop_assert!(Message::KINDS.iter().any(|kind| kind.name == message.kind()), "{} is missing in KINDS", message.kind());
        prop_assert_eq!(Message::from_bytes(message.to_bytes()), Ok(message));
    }

    #[test]
    fn arbitrary_bytes_are_an_error_or_the_encoding_of_the_decoded_value(
        tag in 0u8..16,
        rest in vec(prop_oneof![Just(0u8), 0u8..3, any::<u8>()], 0..400),
    ) {
        let bytes = Bytes::from([vec![tag], rest].concat());
        if let Ok(message) = Message::from_bytes(bytes.clone()) {
            prop_assert_eq!(message.to_bytes(), bytes);
        }
    }

    #[test]
    fn a_damaged_message_is_an_error_or_decodes_to_another_one(
        message in message(),
        at in any::<prop::sample::Index>(),
        by in 1u8..=255,
    ) {
        let mut bytes = message.to_bytes().to_vec();
        let at = at.index(bytes.len());
        bytes[at] ^= by;
        let bytes = Bytes::from(bytes);
        if let Ok(other) = Message::from_bytes(bytes.clone()) {
            prop_assert_ne!(&other, &message);
            prop_assert_eq!(other.to_bytes(), bytes);
        }
    }

    #[test]
    fn a_truncated_message_is_an_error(message in message(), cut in any::<prop::sample::Index>()) {
        let bytes = message.to_bytes();
        prop_assert!(Message::from_bytes(bytes.slice(..cut.index(bytes.len()))).is_err());
    }
}

/// No memory is reserved for the length that a list claims to have.
#[test]
fn a_huge_count_is_an_error() {
    let mut bytes = Message::Stable(Stable::default()).to_bytes().to_vec();
    bytes[1..].copy_from_slice(&u32::MAX.to_le_bytes());
    assert!(matches!(Message::from_bytes(bytes.into()), Err(DecodeError::Truncated(_))));
}

fn signed<T>(body: T) -> Signed<T> {
    Signed { body, signature: Signature([99; 64]) }
}

/// The encoding of messages must not change, because signatures cover it, and existing clusters store it in their logs
/// and evidence.
#[test]
fn the_encoding_is_pinned() {
    let view = View(1);
    let sequence = Sequence(2);
    let digest = Digest([3; 32]);
    let replica = NodeId(4);
    let client = NodeId(5);
    let incarnation = 6;
    let other = Digest([7; 32]);
    let request = signed(Request { client, incarnation, time: WallTime(8), commands: vec![(9, "c".into())] });
    let batch = Batch(vec![request.clone()]);
    let pre_prepare = signed(PrePrepare { view, sequence, digest, replica });
    let prepare = signed(Prepare { view, sequence, digest, replica });
    let commit = signed(Commit { view, sequence, digest, replica });
    let checkpoint = signed(Checkpoint { sequence, digest, configuration: other, replica });
    let stable = Stable { checkpoints: vec![checkpoint] };
    let prepared = Prepared { pre_prepare, prepares: vec![prepare] };
    let view_change =
        signed(ViewChange { view, stable: stable.clone(), prepared: vec![prepared.clone()], replica });
    let view_changes = vec![view_change.clone()];
    let new_view = signed(NewView { view, view_changes, pre_prepares: vec![pre_prepare], replica });
    let results = vec![(10, Outcome::Forgotten)];
    let reply = signed(Reply { view, client, incarnation, results, replica, history: other });
    let committed = Sequence(11);
    let fetching = Sequence(12);
    let status =
        Status { view, active: true, view_changes: 13, stable: sequence, committed, fetching, replica };
    let configuration = Configuration::without_addresses([replica]);
    let config_certificate =
        ConfigurationCertificate { configuration: configuration.into(), stable: stable.clone() };
    let statements = [
        SignedStatement::PrePrepare(pre_prepare),
        SignedStatement::Prepare(prepare),
        SignedStatement::Commit(commit),
        SignedStatement::Checkpoint(checkpoint),
        SignedStatement::ViewChange(view_change.clone().into()),
        SignedStatement::NewView(new_view.clone().into()),
        SignedStatement::Certificate(prepared.clone()),
    ];
    let messages = [
        Message::Request(request),
        Message::PrePrepare { pre_prepare, batch: batch.clone() },
        Message::Prepare(prepare),
        Message::Commit(commit),
        Message::Reply(reply.clone()),
        Message::Disputed(reply),
        Message::Checkpoint(checkpoint),
        Message::Stable(stable.clone()),
        Message::ViewChange(view_change.clone()),
        Message::NewView(new_view.clone()),
        Message::Status(signed(status)),
        Message::FetchBatch(FetchBatch { sequence, digest }),
        Message::Batch { sequence, batch: batch.clone() },
        Message::FetchState(FetchState { sequence, number: 14, shared: "s".into() }),
        Message::State(State { sequence, pieces: 15, number: 16, data: Some("d".into()) }),
        Message::Evidence(Evidence::pair(statements[0].clone(), statements[1].clone())),
        Message::FetchMembers(FetchMembers { after: sequence }),
        Message::Members(vec![config_certificate.clone()]),
        Message::Successors(vec![config_certificate.clone()]),
    ];
    let records = [
        Record::PrePrepare { pre_prepare, batch: None },
        Record::Prepared(prepared),
        Record::Committed { sequence, digest, batch: Some(batch) },
        Record::Checkpoint(checkpoint),
        Record::Stable(stable),
        Record::ViewChange(view_change),
        Record::NewView(new_view),
        Record::Evidence { statement: statements[2].clone(), more: true },
        Record::Members(config_certificate.clone()),
    ];
    let digests = [encoding_digest(&statements), encoding_digest(&messages), encoding_digest(&records)];
    assert_eq!(digests, ["154e643ab838e113", "7f46fa2cf8fe30ad", "48e7afb6e6686d58"]);
    let copy = Record::MembersCopy(ChainLink::new(None, &config_certificate));
    assert_eq!(encoding_digest(&[copy]), "181ab6e3240ea31a");
}
