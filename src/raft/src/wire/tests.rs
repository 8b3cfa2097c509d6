use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use consensusctl_core::{
    Configuration, DataId, Digest, Encode, Epoch, EpochStart, Index, Message as _, NodeId, Proposal,
    RejectReason, RequestId, SnapshotMeta, WallTime,
};
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::message::{
    AppendEntries, AppendEntriesResponse, AppendOutcome, Attempt, Forward, ForwardRejected, InstallOutcome,
    InstallSnapshot, InstallSnapshotResponse, ReadIndex, ReadIndexResponse, RequestVote, RequestVoteResponse,
    Rpc,
};
use crate::{Entry, Payload};

fn index() -> impl Strategy<Value = Index> {
    any::<u64>().prop_map(Index)
}

fn epoch() -> impl Strategy<Value = Epoch> {
    any::<u64>().prop_map(Epoch)
}

fn bytes() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..64).prop_map(Bytes::from)
}

fn request_id() -> impl Strategy<Value = RequestId> {
    any::<(u64, u64, u64)>().prop_map(|(origin, incarnation, counter)| RequestId {
        origin: NodeId(origin),
        incarnation,
        counter,
    })
}

fn term_start() -> impl Strategy<Value = EpochStart> {
    (any::<u64>(), index(), any::<u64>(), prop::option::of(request_id())).prop_map(
        |(term, index, previous, request)| EpochStart {
            epoch: Epoch(term),
            index,
            previous: Epoch(previous),
            request,
        },
    )
}

fn proposal() -> impl Strategy<Value = Proposal> {
    (request_id(), any::<u64>(), bytes()).prop_map(|(id, time, command)| Proposal {
        id,
        time: WallTime(time),
        command,
    })
}

fn configuration(index: Index, members: Vec<u64>) -> Configuration {
    let members = members.into_iter().map(|id| (NodeId(id), format!("host-{id}:5001")));
    let mut configuration = Configuration::bootstrap(members);
    configuration.index = index;
    configuration
}

fn members() -> impl Strategy<Value = Payload> {
    let members = (index(), vec(any::<u64>(), 0..6), proptest::option::of(proposal()));
    members.prop_map(|(index, members, proposal)| {
        Payload::Configuration(Arc::new(configuration(index, members)), proposal)
    })
}

fn entry() -> impl Strategy<Value = Entry> {
    let payload = prop_oneof![Just(Payload::Noop), proposal().prop_map(Payload::Command), members()];
    (index(), epoch(), payload).prop_map(|(index, term, payload)| Entry { index, term, payload })
}

fn attempt() -> impl Strategy<Value = Attempt> {
    any::<(u64, u64)>().prop_map(|(incarnation, counter)| Attempt { incarnation, counter })
}

fn request_vote() -> impl Strategy<Value = Body> {
    (any::<bool>(), any::<bool>(), index(), epoch()).prop_map(
        |(pre_vote, transfer, last_index, last_term)| {
            Body::RequestVote(RequestVote { pre_vote, transfer, last_index, last_term })
        },
    )
}

fn append_entries() -> impl Strategy<Value = Body> {
    (index(), epoch(), index(), any::<u64>(), any::<bool>(), vec(entry(), 0..5)).prop_map(
        |(prev_index, prev_term, commit, round, reply, entries)| {
            Body::AppendEntries(AppendEntries { prev_index, prev_term, commit, round, reply, entries })
        },
    )
}

fn append_outcome() -> impl Strategy<Value = AppendOutcome> {
    prop_oneof![
        index().prop_map(AppendOutcome::Matched),
        (index(), index(), epoch()).prop_map(|(prev_index, index, term)| AppendOutcome::Conflict {
            prev_index: prev_index.max(Index(1)),
            index,
            term,
        }),
        Just(AppendOutcome::Full),
        Just(AppendOutcome::Receiving),
    ]
}

fn meta() -> impl Strategy<Value = SnapshotMeta> {
    (index(), epoch(), vec(any::<u64>(), 0..6), any::<[u8; 32]>(), any::<u32>()).prop_map(
        |(index, epoch, members, digest, pieces)| SnapshotMeta {
            index,
            epoch,
            configuration: configuration(index, members),
            digest: Digest(digest),
            pieces,
        },
    )
}

fn install_outcome() -> impl Strategy<Value = InstallOutcome> {
    prop_oneof![
        any::<u32>().prop_map(InstallOutcome::Next),
        Just(InstallOutcome::Done),
        Just(InstallOutcome::Failed),
    ]
}

const REASONS: [RejectReason; 7] = [
    RejectReason::NoLeader,
    RejectReason::TimedOut,
    RejectReason::TooManyRequests,
    RejectReason::TooLarge,
    RejectReason::StorageSlow,
    RejectReason::StorageFull,
    RejectReason::Stopping,
];

fn body() -> impl Strategy<Value = Body> {
    prop_oneof![
        request_vote(),
        any::<(bool, bool, u64)>().prop_map(|(pre_vote, granted, data)| Body::RequestVoteResponse(
            RequestVoteResponse { pre_vote, granted, data: DataId(data) }
        )),
        append_entries(),
        (any::<u64>(), append_outcome()).prop_map(|(round, outcome)| Body::AppendEntriesResponse(
            AppendEntriesResponse { round, data: DataId(round / 2), outcome }
        )),
        (meta(), any::<u32>(), bytes(), prop::collection::vec(term_start(), 0..3)).prop_map(
            |(meta, number, data, term_starts)| {
                Body::InstallSnapshot(InstallSnapshot { meta, number, data, term_starts })
            }
        ),
        (index(), install_outcome()).prop_map(|(index, outcome)| Body::InstallSnapshotResponse(
            InstallSnapshotResponse { index, outcome }
        )),
        Just(Body::TimeoutNow),
        (1..u64::MAX).prop_map(|index| Body::Removed(Index(index))),
        proptest::sample::select(&[Rpc::RequestVote, Rpc::AppendEntries, Rpc::InstallSnapshot][..])
            .prop_map(Body::TermOver),
        (attempt(), vec(proposal(), 0..5))
            .prop_map(|(attempt, proposals)| Body::Forward(Forward { attempt, proposals })),
        (vec(request_id(), 0..5), proptest::sample::select(&REASONS[..]))
            .prop_map(|(ids, reason)| Body::ForwardRejected(ForwardRejected { ids, reason })),
        (attempt(), any::<u64>())
            .prop_map(|(attempt, data)| Body::ReadIndex(ReadIndex { attempt, data: DataId(data) })),
        (attempt(), index())
            .prop_map(|(attempt, index)| Body::ReadIndexResponse(ReadIndexResponse { attempt, index })),
    ]
}

fn message() -> impl Strategy<Value = Message> {
    (epoch(), body()).prop_map(|(term, body)| Message { term, body })
}

fn of_term(term: u64, body: Body) -> Message {
    Message { term: Epoch(term), body }
}

fn lane() -> impl Strategy<Value = Lane> {
    let number = 0..Raft::LANES.len();
    prop_oneof![number.clone().prop_map(Lane::Request), number.prop_map(Lane::Response)]
}

fn encoded(message: Message) -> Bytes {
    let mut buf = BytesMut::new();
    Raft::encode(message, &mut buf);
    buf.freeze()
}

proptest! {
    #[test]
    fn every_message_arrives_as_it_was_sent(message in message()) {
        prop_assert!(Message::KINDS.iter().any(|kind| kind.name == message.kind()), "{} is not among the kinds", message.kind());
        let lane = Raft::lane(&message);
        let bytes = encoded(message.clone());
        prop_assert_eq!(Raft::decode(lane, bytes), Ok(message));
    }

    #[test]
    fn arbitrary_bytes_on_any_lane_never_panic(lane in lane(), bytes in vec(any::<u8>(), 0..256)) {
        let _ = Raft::decode(lane, Bytes::from(bytes));
    }

    #[test]
    fn a_damaged_message_never_panics(message in message(), at in any::<prop::sample::Index>(), to in any::<u8>()) {
        let lane = Raft::lane(&message);
        let mut bytes = encoded(message).to_vec();
        if !bytes.is_empty() {
            let at = at.index(bytes.len());
            bytes[at] = to;
        }
        let _ = Raft::decode(lane, Bytes::from(bytes));
    }
}

fn refused(lane: Lane, message: &impl prost::Message) -> String {
    Raft::decode(lane, Bytes::from(message.encode_to_vec())).unwrap_err().to_string()
}

#[test]
fn errors_name_the_missing_or_invalid_field() {
    let no_outcome = pb::AppendEntriesResponse { term: 1, round: 1, ..Default::default() };
    assert_eq!(refused(Lane::Response(APPEND_ENTRIES), &no_outcome), "field outcome is missing");
    let no_attempt = pb::ReadIndexRequest { term: 1, attempt: None, data_id: 0 };
    assert_eq!(refused(Lane::Request(READ_INDEX), &no_attempt), "field attempt is missing");
    let no_reason = pb::ForwardResponse { term: 1, rejected: Vec::new(), reason: 99 };
    assert_eq!(refused(Lane::Response(FORWARD), &no_reason), "field reason has an unknown value");
    let short_digest = pb::InstallSnapshotRequest { digest: Bytes::from_static(b"x"), ..Default::default() };
    assert_eq!(refused(Lane::Request(INSTALL_SNAPSHOT), &short_digest), "field digest must have 32 bytes");
    let torn_entry =
        pb::AppendEntriesRequest { entries: vec![Bytes::from_static(b"torn")], ..Default::default() };
    assert_eq!(
        refused(Lane::Request(APPEND_ENTRIES), &torn_entry),
        "field entries: ends after 4 bytes, in the middle of a value"
    );
}

#[test]
fn a_lane_without_responses_refuses_them() {
    let error = Raft::decode(Lane::Response(TIMEOUT_NOW), Bytes::new()).unwrap_err();
    assert_eq!(error.to_string(), "field rpc carries no messages in this direction");
}

/// Disk and network share one encoding: the message contains the log's bytes unchanged, and decoding does not copy
/// them.
#[test]
fn entries_are_sent_in_their_on_disk_encoding_and_not_copied() {
    let command = Bytes::from_static(b"a command that is long enough to be found");
    let id = RequestId { origin: NodeId(1), incarnation: 2, counter: 3 };
    let proposal = Proposal { id, time: WallTime(4), command: command.clone() };
    let entry = Entry { index: Index(1), term: Epoch(1), payload: Payload::Command(proposal) };
    let append = AppendEntries {
        prev_index: Index(0),
        prev_term: Epoch(0),
        commit: Index(0),
        round: 0,
        reply: true,
        entries: vec![entry.clone()],
    };
    let bytes = encoded(of_term(1, Body::AppendEntries(append)));
    assert!(bytes.windows(entry.to_bytes().len()).any(|window| window == &*entry.to_bytes()));

    let decoded = Raft::decode(Lane::Request(APPEND_ENTRIES), bytes.clone()).unwrap();
    let Body::AppendEntries(decoded) = decoded.body else { panic!("another message: {decoded:?}") };
    let arrived = &decoded.entries[0].proposal().unwrap().command;
    assert_eq!(arrived, &command);
    assert!(bytes.as_ptr_range().contains(&arrived.as_ptr()), "the command was copied");
}

/// A node drops a link that lacks one of its lanes. So a change of the lanes breaks rolling upgrades, and needs a new
/// wire version.
#[test]
fn the_lanes_are_pinned() {
    let pinned = "RequestVote AppendEntries InstallSnapshot TimeoutNow Forward ReadIndex";
    assert_eq!(Raft::LANES.join(" "), pinned);
}

#[test]
fn the_lanes_are_the_rpcs_of_the_proto_file() {
    let proto = include_str!("../../protos/raft.proto");
    let rpc = |line: &'static str| line.trim_start().strip_prefix("rpc ")?.split_once('(');
    let (rpcs, streams): (Vec<_>, Vec<_>) = proto.lines().filter_map(rpc).unzip();
    assert_eq!(rpcs, Raft::LANES);
    assert!(
        streams.iter().all(|types| types.matches("stream ").count() == 2),
        "all stream in both directions"
    );
    let (package, service) = Raft::SERVICE.rsplit_once('.').unwrap();
    assert!(proto.contains(&format!("package {package};\n\nservice {service} {{")));
}

#[test]
fn a_message_with_too_many_fields_is_refused_before_it_is_decoded() {
    let term_field = pb::TimeoutNowRequest { term: 1 }.encode_to_vec();
    let decode = |fields| Raft::decode(Lane::Request(TIMEOUT_NOW), Bytes::from(term_field.repeat(fields)));
    assert!(decode(MAX_MESSAGE_ITEMS + 16).is_ok(), "the longest list leaves room for other fields");
    assert_eq!(decode(MAX_FIELDS + 1).unwrap_err().to_string(), "field message has too many fields");
}
