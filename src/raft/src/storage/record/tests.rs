//! The codec: round trips, and arbitrary bytes.

use bytes::Bytes;
use consensusctl_core::WallTime;
use consensusctl_core::testing::encoding_digest;
use proptest::prelude::*;

use super::*;

fn entries() -> impl Strategy<Value = Entry> {
    let command = (any::<(u64, u64, u64, u64)>(), proptest::collection::vec(any::<u8>(), 0..100));
    (any::<u64>(), any::<u64>(), proptest::option::of(command)).prop_map(|(index, term, command)| {
        let payload = command.map_or(Payload::Noop, |((origin, incarnation, counter, time), bytes)| {
            let id = RequestId { origin: NodeId(origin), incarnation, counter };
            Payload::Command(Proposal { id, time: WallTime(time), command: bytes.into() })
        });
        Entry { index: Index(index), term: Epoch(term), payload }
    })
}

fn records() -> impl Strategy<Value = Record> {
    prop_oneof![
        (any::<u64>(), proptest::option::of(any::<u64>())).prop_map(|(term, vote)| {
            Record::HardState { term: Epoch(term), voted_for: vote.map(NodeId) }
        }),
        entries().prop_map(Record::Entry),
        any::<(u64, u64)>()
            .prop_map(|(index, term)| Record::Reset { index: Index(index), term: Epoch(term) }),
    ]
}

proptest! {
    #[test]
    fn records_survive_a_round_trip(record in records()) {
        prop_assert_eq!(Record::from_bytes(record.to_bytes()), Ok(record));
    }

    #[test]
    fn arbitrary_bytes_are_an_error_or_the_encoding_of_the_decoded_value(
        bytes in proptest::collection::vec(prop_oneof![0u8..5, any::<u8>()], 0..80),
    ) {
        let bytes = Bytes::from(bytes);
        if let Ok(record) = Record::from_bytes(bytes.clone()) {
            prop_assert_eq!(record.to_bytes(), bytes.clone());
        }
        if let Ok(entry) = Entry::from_bytes(bytes.clone()) {
            prop_assert_eq!(entry.to_bytes(), bytes);
        }
    }

    #[test]
    fn a_truncated_record_is_an_error(record in records(), cut in any::<proptest::sample::Index>()) {
        let bytes = record.to_bytes();
        prop_assert!(Record::from_bytes(bytes.slice(..cut.index(bytes.len()))).is_err());
    }
}

/// The encoding of log records must not change, because existing clusters have such records on disk.
#[test]
fn the_encoding_is_pinned() {
    let id = RequestId { origin: NodeId(1), incarnation: 2, counter: 3 };
    let proposal = Proposal { id, time: WallTime(4), command: "command".into() };
    let configuration = Arc::new(Configuration::without_addresses([NodeId(5)]));
    let entry = |payload| Record::Entry(Entry { index: Index(6), term: Epoch(7), payload });
    let records = [
        Record::HardState { term: Epoch(12), voted_for: None },
        Record::HardState { term: Epoch(13), voted_for: Some(NodeId(14)) },
        entry(Payload::Noop),
        entry(Payload::Command(proposal.clone())),
        entry(Payload::Configuration(configuration.clone(), None)),
        entry(Payload::Configuration(configuration, Some(proposal))),
        Record::Reset { index: Index(15), term: Epoch(16) },
    ];
    assert_eq!(encoding_digest(&records), "3575cdbfd1f53efa");
}
