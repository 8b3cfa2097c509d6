//! [`BoundedCodec`]: refuses messages that would take far more memory than they have bytes.
//!
//! An empty item of a repeated field has two bytes, and takes up to 250 once it is decoded. So the items of a message
//! are counted first, after decompression. The descriptors say which fields are repeated, and a new type of message has
//! a strict limit until [`max_items`] says otherwise.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use bytes::Buf as _;
use consensusctl_kv::KvError;
use consensusctl_net::ProstCodec;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost::{Message, Name};
use prost_reflect::{DescriptorPool, Kind, MessageDescriptor, MethodDescriptor};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::{ProstDecoder, ProstEncoder};

use super::pb::DESCRIPTORS;
use super::{Execution, set_outcome, set_reason};

/// The number of items in repeated fields that every message may have. A message of at most this many bytes cannot
/// exceed the limit, and is not checked.
const FEW_ITEMS: usize = 1024;

/// The smallest encoded size of an item of a repeated field that contains a key, in bytes.
const MIN_ITEM_BYTES: usize = 5;

/// An upper bound on the number of keys in a reply of the store.
const MAX_KEYS: usize = 1 << 20;

/// The number of bytes per key that a reply must have if it contains more than [`MAX_KEYS`] keys.
///
/// Only real etcd servers send replies with that many keys.
const KEY_BYTES: usize = 64;

/// The limit on the items of repeated fields in a `GetEventsResponse`: twice the number of events that a node sends at
/// once.
const MAX_EVENT_ITEMS: usize = 8192;

/// The nesting depth at which the protobuf library gives up by itself.
const MAX_DEPTH: usize = 100;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("the build encodes valid descriptors"));

/// The full names of the messages that are sent in streams.
static STREAMED: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
    let streamed = |method: MethodDescriptor| {
        [
            method.is_client_streaming().then(|| method.input()),
            method.is_server_streaming().then(|| method.output()),
        ]
    };
    let methods = POOL.services().flat_map(|service| service.methods().collect::<Vec<_>>());
    methods.flat_map(streamed).flatten().map(|message| message.full_name().to_owned()).collect()
});

/// How many items the repeated fields of a message with this name and length may have together.
fn max_items(name: &str, length: usize) -> usize {
    let with_keys = FEW_ITEMS + (length / MIN_ITEM_BYTES).min(MAX_KEYS.max(length / KEY_BYTES));
    match name {
        "TxnRequest" | "RangeResponse" | "RangeStreamResponse" | "DeleteRangeResponse" | "WatchResponse" => {
            with_keys
        }
        // Their items can be shorter than a key with its revisions.
        "TxnResponse"
        | "LeaseTimeToLiveResponse"
        | "LeaseLeasesResponse"
        | "AuthUserListResponse"
        | "AuthUserGetResponse"
        | "AuthRoleListResponse"
        | "AuthRoleGetResponse" => with_keys.max(MAX_KEYS),
        "GetEventsResponse" => MAX_EVENT_ITEMS,
        _ => FEW_ITEMS,
    }
}

/// Counts the items in the repeated fields of an encoded message, and fails if there are too many. Returns the count,
/// or 0 if the message is too short to need the check.
pub(crate) fn check_items<M: Name>(encoded: &[u8]) -> Result<usize, Status> {
    if encoded.len() <= FEW_ITEMS {
        return Ok(0);
    }
    let descriptor = POOL.get_message_by_name(&M::full_name()).expect("the message is in the protos");
    let limit = max_items(M::NAME, encoded.len());
    let mut room = limit;
    match count(&descriptor, encoded, 0, &mut room) {
        Ok(()) => Ok(limit - room),
        Err(Refusal::Malformed) => {
            Err(Status::internal(format!("failed to decode Protobuf message: {}", M::NAME)))
        }
        Err(Refusal::TooManyItems) if M::NAME == "TxnRequest" => {
            let mut status = Status::invalid_argument(KvError::TooManyOps.to_string());
            set_reason(&mut status, KvError::TooManyOps);
            set_outcome(&mut status, Execution::NeverExecuted);
            Err(status)
        }
        Err(Refusal::TooManyItems) => {
            Err(Status::out_of_range(format!("the lists in {} have more than {limit} items", M::NAME)))
        }
    }
}

enum Refusal {
    Malformed,
    TooManyItems,
}

impl From<prost::DecodeError> for Refusal {
    fn from(_: prost::DecodeError) -> Self {
        Self::Malformed
    }
}

/// Counts the items in the repeated fields of a message, including nested messages, and subtracts them from the
/// allowance `room`.
fn count(
    message: &MessageDescriptor,
    mut encoded: &[u8],
    depth: usize,
    room: &mut usize,
) -> Result<(), Refusal> {
    while !encoded.is_empty() {
        let (number, wire_type) = decode_key(&mut encoded)?;
        let content = if wire_type == WireType::LengthDelimited {
            let length = decode_varint(&mut encoded)? as usize;
            encoded.split_off(..length).ok_or(Refusal::Malformed)?
        } else {
            skip_field(wire_type, number, &mut encoded, DecodeContext::default())?;
            &[]
        };
        let Some(field) = message.get_field(number) else { continue };
        let kind = field.kind();
        if field.is_list() || field.is_map() {
            // Packed numbers are varints, each of which ends with a byte below 128.
            let is_number = !matches!(kind, Kind::Message(_) | Kind::String | Kind::Bytes);
            let items = if is_number { content.iter().filter(|byte| **byte < 128).count().max(1) } else { 1 };
            *room = room.checked_sub(items).ok_or(Refusal::TooManyItems)?;
        }
        if let Kind::Message(inner) = kind
            && depth <= MAX_DEPTH
        {
            count(&inner, content, depth + 1, room)?;
        }
    }
    Ok(())
}

/// The protobuf codec of all generated clients and servers. It refuses messages with so many repeated items that
/// decoding them would take too much memory.
pub(crate) struct BoundedCodec<T, U>(ProstCodec<T, U>);

impl<T, U> Default for BoundedCodec<T, U> {
    fn default() -> Self {
        Self(ProstCodec::default())
    }
}

impl<T: Message + 'static, U: Name + Default + 'static> Codec for BoundedCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = BoundedDecoder<U>;

    fn encoder(&mut self) -> ProstEncoder<T> {
        self.0.encoder()
    }

    fn decoder(&mut self) -> BoundedDecoder<U> {
        BoundedDecoder { inner: self.0.decoder(), messages: 0 }
    }
}

/// Decodes the messages of one call.
pub(crate) struct BoundedDecoder<U> {
    inner: ProstDecoder<U>,
    messages: u64,
}

impl<U: Name + Default> Decoder for BoundedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        self.messages += 1;
        // The library would keep the first message, and decode further messages without end.
        if self.messages == 2 && !STREAMED.contains(&U::full_name()) {
            return Err(Status::internal(format!("a call has more than one {}", U::NAME)));
        }
        assert_eq!(buf.chunk().len(), buf.remaining(), "the library's buffer is contiguous");
        check_items::<U>(buf.chunk())?;
        self.inner.decode(buf)
    }

    fn buffer_settings(&self) -> BufferSettings {
        self.inner.buffer_settings()
    }
}

#[cfg(test)]
mod tests {
    use prost_reflect::FieldDescriptor;

    use super::*;
    use crate::proto::pb::etcdserverpb as pb;

    fn items<M: Name>(message: &M) -> Option<usize> {
        check_items::<M>(&message.encode_to_vec()).ok()
    }

    #[test]
    fn nested_items_are_accepted_with_the_shortest_key_but_not_without() {
        let nested = |key: &'static str| {
            let compare = vec![pb::Compare { key: key.into(), ..Default::default() }; 10_000];
            let inner = pb::request_op::Request::RequestTxn(pb::TxnRequest { compare, ..Default::default() });
            pb::TxnRequest { success: vec![pb::RequestOp { request: Some(inner) }], ..Default::default() }
        };
        assert_eq!(items(&nested("k")), Some(10_001));
        assert_eq!(items(&nested("")), None);
    }

    #[test]
    fn packed_numbers_are_items() {
        for number in [0, 600_000, -1] {
            let filters =
                |count| pb::WatchCreateRequest { filters: vec![number; count], ..Default::default() };
            assert_eq!(items(&filters(FEW_ITEMS)), Some(FEW_ITEMS), "{number}");
            assert_eq!(items(&filters(FEW_ITEMS + 1)), None, "{number}");
        }
    }

    #[test]
    fn all_lists_of_numbers_are_varints() {
        use Kind::{Double, Fixed32, Fixed64, Float, Sfixed32, Sfixed64};
        for message in POOL.all_messages() {
            for list in message.fields().filter(FieldDescriptor::is_list) {
                let has_fixed_width =
                    matches!(list.kind(), Double | Fixed32 | Fixed64 | Float | Sfixed32 | Sfixed64);
                assert!(!has_fixed_width, "{}", list.full_name());
            }
        }
    }
}
