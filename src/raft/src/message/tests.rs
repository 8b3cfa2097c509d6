//! How messages appear in traces, and how much room they take in queues.

use consensusctl_core::{Configuration, Digest, Epoch, Message as _, NodeId, WallTime};

use super::*;
use crate::{Payload, describe};

#[test]
fn each_message_with_a_payload_is_described_and_measured() {
    let data = Bytes::from(vec![0; 1000]);
    let id = RequestId { origin: NodeId(1), incarnation: 2, counter: 3 };
    let attempt = Attempt { incarnation: 2, counter: 4 };
    let proposal = Proposal { id, time: WallTime(0), command: data.clone() };
    let configuration = Configuration::without_addresses([1, 2, 3].map(NodeId));
    let payload = Payload::Configuration(configuration.clone().into(), Some(proposal.clone()));
    let entries = vec![Entry { index: Index(8), term: Epoch(5), payload }];
    let append = AppendEntries {
        prev_index: Index(7),
        prev_term: Epoch(4),
        commit: Index(6),
        round: 1,
        reply: true,
        entries,
    };
    let meta = SnapshotMeta {
        index: Index(9),
        epoch: Epoch(4),
        configuration,
        digest: Digest::default(),
        pieces: 3,
    };
    let piece = InstallSnapshot { meta, number: 2, data, term_starts: Vec::new() };
    let forward = Forward { attempt, proposals: vec![proposal; 2] };
    let rejected = ForwardRejected { ids: vec![id; 3], reason: RejectReason::TooLarge };
    let reason = rejected.reason.to_string();
    for (body, text, slots, payload_bytes) in [
        (Body::AppendEntries(append), "after 7@4: [8@5], commit 6, round 1", Some((8, 8)), 1160),
        (Body::InstallSnapshot(piece), "9 piece 2", Some((0, 9)), 1072),
        (Body::Forward(forward), "1.2.3 1.2.3", None, 2128),
        (Body::ForwardRejected(rejected), reason.as_str(), None, 72),
        (
            Body::ReadIndex(ReadIndex { attempt, data: DataId::BOOTSTRAP }),
            "attempt 4 of incarnation 2",
            None,
            0,
        ),
    ] {
        let message = Message { term: Epoch(5), body };
        let line = describe::message(&message);
        assert!(line.starts_with(message.kind()) && line.ends_with(text), "{line}");
        assert_eq!((message.outline().epoch, message.outline().slots()), (Some(5), slots), "{line}");
        assert_eq!(message.size(), HEADER_BYTES + payload_bytes, "{line}");
    }
}
