//! Encodes watch responses in parts, so that a stream's memory does not depend on the size of a response.
//!
//! etcd sends all events of a revision in one message, unless the client asks for fragments. A message begins with its
//! length, and its events are its last fields. So the events are measured first, and then encoded one after the other.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::mvccpb::{Event, KeyValue};
use consensusctl_client::proto::{Header, to_event};
use consensusctl_kv::{Change, KvError, WatchResponse, WatchResponseKind};
use prost::Message as _;
use prost::encoding::{WireType, encode_key, encode_varint, message};

use crate::api::frames::prefix;

/// The size from which a part is sent, in bytes. A part has at most twice as much.
pub(super) const PART_BYTES: usize = 32 << 10;

/// The numbers of fields in etcd's protos.
mod field {
    pub(super) const EVENTS: u32 = 11;
    pub(super) const KV: u32 = 2;
    pub(super) const PREV_KV: u32 = 3;
    pub(super) const KEY: u32 = 1;
    pub(super) const VALUE: u32 = 5;
}

/// The changes of a message that have not been encoded yet.
#[derive(Default)]
pub(super) struct UnsentChanges {
    changes: VecDeque<Arc<Change>>,
    prev_kv: bool,
    /// How many bytes of the first change's event have been encoded.
    offset: usize,
    bytes: usize,
}

impl UnsentChanges {
    /// Appends the beginning of the message for `changes` to `part`. `head` has the other fields.
    pub(super) fn begin(
        part: &mut BytesMut,
        head: &pb::WatchResponse,
        changes: Vec<Arc<Change>>,
        prev_kv: bool,
    ) -> Self {
        begin_message(part, head, changes.iter().map(|change| event_bytes(&to_event(change, prev_kv))).sum());
        let bytes = changes.iter().map(|change| change.bytes()).sum();
        Self { changes: changes.into(), prev_kv, offset: 0, bytes }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// The memory of the changes, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends events until `part` is full.
    pub(super) fn fill(&mut self, part: &mut BytesMut) {
        while part.len() < PART_BYTES
            && let Some(change) = self.changes.front()
        {
            self.offset = append_event(part, to_event(change, self.prev_kv), self.offset);
            if self.offset == 0 {
                self.bytes -= change.bytes();
                self.changes.pop_front();
            }
        }
        if self.is_empty() {
            *self = Self::default();
        }
    }
}

/// The message for a response, without its events.
pub(super) fn head_of(
    header: Header,
    WatchResponse { id, revision, what }: &WatchResponse,
) -> pb::WatchResponse {
    let head = pb::WatchResponse { header: Some(header.at(*revision)), watch_id: *id, ..Default::default() };
    match what {
        WatchResponseKind::Created => pb::WatchResponse { created: true, ..head },
        WatchResponseKind::Refused(error) => {
            pb::WatchResponse { created: true, canceled: true, cancel_reason: error.to_string(), ..head }
        }
        WatchResponseKind::Cancelled => pb::WatchResponse { canceled: true, ..head },
        WatchResponseKind::Failed(reason) => {
            pb::WatchResponse { canceled: true, cancel_reason: reason.clone(), ..head }
        }
        WatchResponseKind::Compacted(compacted) => pb::WatchResponse {
            canceled: true,
            compact_revision: compacted.revision,
            cancel_reason: KvError::Compacted.to_string(),
            ..head
        },
        WatchResponseKind::Changes { more, .. } => pb::WatchResponse { fragment: *more, ..head },
        WatchResponseKind::LargeRevision(_) | WatchResponseKind::Progress => head,
    }
}

/// Appends the beginning of a message to `part`. Its events follow, with `events_bytes` in all.
pub(super) fn begin_message(part: &mut BytesMut, head: &pb::WatchResponse, events_bytes: usize) {
    let length = head.encoded_len() + events_bytes;
    let prefix = prefix(length);
    part.reserve(prefix.len() + length.min(PART_BYTES));
    part.put_slice(&prefix);
    head.encode_raw(part);
}

/// How many bytes an event adds to its message.
pub(super) fn event_bytes(event: &Event) -> usize {
    message::encoded_len(field::EVENTS, event)
}

/// Appends at most [`PART_BYTES`] of an event to `part`, from `offset` on. Returns the offset of the rest, or 0 if the
/// event is complete.
pub(super) fn append_event(part: &mut BytesMut, event: Event, offset: usize) -> usize {
    let length = event_bytes(&event);
    if offset == 0 && length <= PART_BYTES {
        message::encode(field::EVENTS, &event, part);
        return 0;
    }
    let end = offset + PART_BYTES;
    let mut start = 0;
    for piece in pieces_of(event) {
        let within = |position: usize| position.saturating_sub(start).min(piece.len());
        part.put_slice(&piece[within(offset)..within(end)]);
        start += piece.len();
    }
    if end < length { end } else { 0 }
}

/// The encoding of an event, in pieces that share its keys and values.
fn pieces_of(event: Event) -> Vec<Bytes> {
    let mut pieces = vec![field_start(field::EVENTS, event.encoded_len())];
    pieces.push(Event { r#type: event.r#type, ..Event::default() }.encode_to_vec().into());
    for (number, kv) in [(field::KV, event.kv), (field::PREV_KV, event.prev_kv)] {
        let Some(kv) = kv else { continue };
        pieces.push(field_start(number, kv.encoded_len()));
        pieces.push(KeyValue { key: Bytes::new(), value: Bytes::new(), ..kv }.encode_to_vec().into());
        for (number, bytes) in [(field::KEY, kv.key), (field::VALUE, kv.value)] {
            if !bytes.is_empty() {
                pieces.extend([field_start(number, bytes.len()), bytes]);
            }
        }
    }
    pieces
}

/// What precedes the `length` bytes of a field.
fn field_start(number: u32, length: usize) -> Bytes {
    let mut start = BytesMut::new();
    encode_key(number, WireType::LengthDelimited, &mut start);
    encode_varint(length as u64, &mut start);
    start.freeze()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::api::frames::PREFIX;

    fn change() -> impl Strategy<Value = Arc<Change>> {
        let size = || prop_oneof![0..3_usize, PART_BYTES - 60..PART_BYTES + 2, 0..4 * PART_BYTES];
        let kv = || {
            (size(), size(), 0..3_i64).prop_map(|(key, value, lease)| consensusctl_kv::KeyValue {
                key: (0..key).map(|at| (at % 251) as u8).collect(),
                value: (0..value).map(|at| (at % 241) as u8).collect(),
                lease,
                ..Default::default()
            })
        };
        (any::<bool>(), kv(), prop::option::of(kv()))
            .prop_map(|(is_deletion, kv, prev_kv)| Arc::new(Change { is_deletion, kv, prev_kv }))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn the_parts_are_small_and_make_up_the_message(changes in vec(change(), 0..5), prev_kv: bool) {
            let head = pb::WatchResponse { watch_id: 7, fragment: true, ..Default::default() };
            let events = changes.iter().map(|change| to_event(change, prev_kv)).collect();
            let mut part = BytesMut::new();
            let mut unsent = UnsentChanges::begin(&mut part, &head, changes, prev_kv);
            let mut sent = Vec::new();
            while sent.is_empty() || !unsent.is_empty() {
                unsent.fill(&mut part);
                prop_assert!(part.len() <= 2 * PART_BYTES);
                sent.extend(part.split());
            }
            prop_assert_eq!(&sent[..PREFIX], &prefix(sent.len() - PREFIX));
            let decoded = pb::WatchResponse::decode(&sent[PREFIX..]).unwrap();
            prop_assert!(decoded == pb::WatchResponse { events, ..head }, "the message differs");
        }
    }
}
