use bytes::{Bytes, BytesMut};
use consensusctl_core::{Digest, Encode};
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::message::samples::message;
use crate::message::{Sequence, Signed, State, View};
use crate::testing::Signers;

fn any_lane() -> impl Strategy<Value = Lane> {
    let number = 0..Pbft::LANES.len();
    prop_oneof![number.clone().prop_map(Lane::Request), number.prop_map(Lane::Response)]
}

fn encoded(message: Message) -> Bytes {
    let mut buf = BytesMut::new();
    Pbft::encode(message, &mut buf);
    buf.freeze()
}

proptest! {
    #[test]
    fn every_message_arrives_as_it_was_sent(message in message()) {
        let signed_bytes = message.to_bytes();
        let arrived = Pbft::decode(Pbft::lane(&message), encoded(message.clone()));
        prop_assert_eq!(&arrived, &Ok(message));
        prop_assert_eq!(arrived.unwrap().to_bytes(), signed_bytes);
    }

    #[test]
    fn arbitrary_bytes_on_any_lane_never_panic(lane in any_lane(), bytes in vec(any::<u8>(), 0..256)) {
        let _ = Pbft::decode(lane, Bytes::from(bytes));
    }

    #[test]
    fn a_damaged_message_never_panics(message in message(), at in any::<prop::sample::Index>(), to in any::<u8>()) {
        let lane = Pbft::lane(&message);
        let mut bytes = encoded(message).to_vec();
        if !bytes.is_empty() {
            let at = at.index(bytes.len());
            bytes[at] = to;
        }
        let _ = Pbft::decode(lane, Bytes::from(bytes));
    }
}

#[test]
fn signatures_are_still_valid_after_decoding() {
    let signers = Signers::new(4);
    let prepared = signers.prepared(View(0), Sequence(9), Digest([9; 32]));
    let stable = signers.stable(Sequence(8), Digest([8; 32]));
    let change = signers.view_change(1, View(1), stable, vec![prepared]);
    let bytes = encoded(Message::ViewChange(change.clone()));
    let Ok(Message::ViewChange(arrived)) = Pbft::decode(Lane::Request(VIEW_CHANGE), bytes) else {
        panic!("not a VIEW-CHANGE")
    };
    assert!(
        signers.verifier().verify(&arrived) && arrived.body.verify_proofs(&signers.configurations().latest())
    );
    assert_eq!(arrived, change);
}

/// A node cannot call a client, so replies are sent on the stream that the client opened.
#[test]
fn responses_are_sent_on_the_receivers_stream() {
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let seen = std::cell::RefCell::new(Vec::new());
    let record = |message: Message| {
        use consensusctl_core::Message as _;
        seen.borrow_mut().push((message.kind(), Pbft::lane(&message)));
        Ok(())
    };
    runner.run(&message(), record).unwrap();
    let seen = seen.into_inner();
    for (kind, expected) in [
        ("Reply", Lane::Response(REPLY)),
        ("Stable", Lane::Response(CHECKPOINT)),
        ("Batch", Lane::Response(FETCH_BATCH)),
        ("State", Lane::Response(FETCH_STATE)),
    ] {
        assert!(seen.iter().any(|(other, _)| *other == kind));
        assert!(seen.iter().all(|(other, lane)| *other != kind || *lane == expected), "{kind}");
    }
    for (kind, lane) in seen {
        // These have no lanes of their own.
        let rpc = match kind {
            "Disputed" => "Reply",
            "FetchMembers" | "Successors" => "Members",
            kind => kind,
        };
        assert!(matches!(lane, Lane::Response(_)) || Pbft::LANES[lane.number()] == rpc, "{kind}");
    }
}

/// Checks that `Pbft::SERVICE` and `Pbft::LANES` match the service and the RPCs in `pbft.proto`.
#[test]
fn the_lanes_are_the_rpcs_of_the_proto_file() {
    let proto = include_str!("../../protos/pbft.proto");
    let rpc = |line: &'static str| line.trim_start().strip_prefix("rpc ")?.split_once('(');
    let (rpcs, streams): (Vec<_>, Vec<_>) = proto.lines().filter_map(rpc).unzip();
    assert_eq!(rpcs, Pbft::LANES);
    assert!(
        streams.iter().all(|types| types.matches("stream ").count() == 2),
        "all stream in both directions"
    );
    let (package, service) = Pbft::SERVICE.rsplit_once('.').unwrap();
    assert!(proto.contains(&format!("package {package};\n\nservice {service} {{")));
}

fn refused(lane: Lane, message: &impl prost::Message) -> String {
    Pbft::decode(lane, Bytes::from(message.encode_to_vec())).unwrap_err().to_string()
}

#[test]
fn errors_name_the_missing_or_invalid_field() {
    let nothing = pb::PrePrepareRequest::default();
    assert_eq!(refused(Lane::Request(PRE_PREPARE), &nothing), "field pre_prepare is missing");
    let no_proof = pb::SignedViewChange { view: 1, ..Default::default() };
    assert_eq!(refused(Lane::Request(VIEW_CHANGE), &no_proof), "field stable is missing");
    let short = pb::FetchBatchRequest { sequence: 1, digest: Bytes::from_static(b"x") };
    assert_eq!(refused(Lane::Request(FETCH_BATCH), &short), "field digest does not have 32 bytes");
    let nothing = pb::ReplyRequest::default();
    assert_eq!(refused(Lane::Request(REPLY), &nothing), "field disputed is missing");
    let unsigned = pb::SignedRequest::default();
    assert_eq!(refused(Lane::Request(REQUEST), &unsigned), "field signature does not have 64 bytes");
}

/// Messages with many tiny fields must be rejected early, because each two-byte field would take about a hundred bytes
/// once decoded.
#[test]
fn messages_that_take_too_much_memory_are_refused_before_they_are_decoded() {
    let nested = |field: u8, inside: &[u8]| {
        let header = [field << 3 | 2, inside.len() as u8];
        header.iter().chain(inside).copied().collect::<Vec<u8>>()
    };
    let empty = |field| nested(field, &[]);
    let no_signature = "field message contains a statement without a signature";
    let small = pb::SignedPrepare { view: 1, signature: Bytes::from(vec![1; 40]), ..Default::default() };
    let whole = pb::SignedPrepare { signature: Bytes::from(vec![1; 64]), ..Default::default() };
    let in_view_change = |inside: &[u8]| nested(3, inside);
    for (lane, bytes) in [
        (Lane::Request(VIEW_CHANGE), empty(3)),
        (
            Lane::Request(VIEW_CHANGE),
            in_view_change(&[nested(1, &whole.encode_to_vec()), nested(2, &[8, 1])].concat()),
        ),
        (Lane::Request(VIEW_CHANGE), nested(2, &nested(1, &small.encode_to_vec()))),
        (Lane::Request(NEW_VIEW), empty(2)),
        (Lane::Request(NEW_VIEW), empty(3)),
        (Lane::Request(PRE_PREPARE), empty(2)),
        (Lane::Response(CHECKPOINT), empty(1)),
        (Lane::Response(FETCH_BATCH), empty(2)),
    ] {
        assert_eq!(Pbft::decode(lane, Bytes::from(bytes)).unwrap_err().to_string(), no_signature, "{lane:?}");
    }
    for (lane, field) in [(Lane::Request(REQUEST), 4), (Lane::Response(REPLY), 4)] {
        let bytes = empty(field).repeat(crate::options::MAX_BATCH_COMMANDS + 1);
        let error = Pbft::decode(lane, Bytes::from(bytes)).unwrap_err();
        assert_eq!(error.to_string(), "field message contains more than a batch allows");
    }
}

#[test]
fn a_lane_that_carries_no_messages_in_a_direction_refuses_them() {
    for lane in [Lane::Response(REQUEST), Lane::Response(COMMIT), Lane::Request(99)] {
        let error = Pbft::decode(lane, Bytes::new()).unwrap_err();
        assert_eq!(error.to_string(), "field rpc carries no messages in this direction");
    }
}

#[test]
fn payloads_are_not_copied() {
    let command = Bytes::from_static(b"a command that is long enough to be found");
    let mut request = Signers::new(4).request([1]);
    request.body.commands[0].1 = command.clone();
    let bytes = encoded(Message::Request(request));
    let Ok(Message::Request(Signed { body, .. })) = Pbft::decode(Lane::Request(REQUEST), bytes.clone())
    else {
        panic!("not a request")
    };
    assert_eq!(body.commands[0].1, command);
    assert!(bytes.as_ptr_range().contains(&body.commands[0].1.as_ptr()), "the command was copied");

    let state = State { sequence: Sequence(8), pieces: 1, number: 0, data: Some(command.clone()) };
    let bytes = encoded(Message::State(state));
    let Ok(Message::State(arrived)) = Pbft::decode(Lane::Response(FETCH_STATE), bytes.clone()) else {
        panic!("not a piece of a state")
    };
    assert!(bytes.as_ptr_range().contains(&arrived.data.unwrap().as_ptr()), "the piece was copied");
}

#[test]
fn a_chain_of_tiny_configurations_is_refused_before_it_fills_the_memory() {
    use consensusctl_core::{Configuration, NodeId};

    use crate::message::ConfigurationCertificate;

    let configuration = Configuration::bootstrap([(NodeId(1), String::new())]);
    let stable = Signers::new(1).stable(Sequence(8), Digest([7; 32]));
    let certificate = ConfigurationCertificate { configuration: configuration.into(), stable }.to_bytes();
    let chain = |count: u32| [&count.to_le_bytes()[..], &certificate.repeat(count as usize)].concat();
    assert!(unpack::successors(chain(10_000).into()).is_ok());
    assert!(unpack::successors(chain(50_000).into()).is_err());
}
