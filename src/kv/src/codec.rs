//! The decoding of transactions, whose depth is limited, and helpers for the decoders that validate their input.

use consensusctl_core::{Decode, DecodeError, Reader};

use crate::{TxnRequest, TxnResponse};

/// How deep transactions may nest. Each level uses two of the hundred levels that protobuf decoders accept, and a
/// gateway or proxy may wrap a transaction in further messages. With this limit, a transaction is accepted either by
/// all decoders or by none. The limit is also small enough for recursion over transactions on any stack. etcd allows
/// 128 levels.
pub const MAX_TXN_DEPTH: usize = 32;

impl Decode for TxnRequest {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.recursive("the depth of a transaction", MAX_TXN_DEPTH, |reader| {
            Ok(Self { compare: reader.list()?, success: reader.list()?, failure: reader.list()? })
        })
    }
}

impl Decode for TxnResponse {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.recursive("the depth of a reply", MAX_TXN_DEPTH, |reader| {
            Ok(Self { revision: i64::decode(reader)?, succeeded: reader.bool()?, responses: reader.list()? })
        })
    }
}

pub(crate) fn invalid(what: &'static str, value: impl Into<u64>) -> DecodeError {
    DecodeError::Invalid { what, value: value.into() }
}
