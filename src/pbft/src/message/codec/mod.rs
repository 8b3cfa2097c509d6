//! The canonical encoding of messages: it is what gets signed and hashed, and what the log on disk contains.
//!
//! Each value has exactly one encoding. So a decoded message, encoded again, has the bytes that its signer signed.

use bytes::{BufMut, Bytes, BytesMut};
use consensusctl_core::{
    Configuration, Decode, DecodeError, Digest, Encode, NodeId, Reader, Signature, WallTime, put_bytes,
    put_list,
};

use super::content::{
    Batch, Checkpoint, Commit, FetchBatch, FetchMembers, FetchState, NewView, PrePrepare, Prepare, Prepared,
    Reply, Request, Sequence, Signed, Stable, State, Status, Succession, View, ViewChange,
};
use super::kinds::Message;
use crate::evidence::Evidence;

/// A structure is encoded as its fields, one after the other.
macro_rules! fields {
    ($($name:ident { $($field:ident: $kind:ident),+ $(,)? })+) => {$(
        impl Encode for $name {
            fn encode(&self, buf: &mut BytesMut) {
                $(put!($kind, self.$field, buf);)+
            }
        }

        impl Decode for $name {
            fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
                Ok(Self { $($field: take!($kind, reader)),+ })
            }
        }
    )+};
}

macro_rules! put {
    (u64, $value:expr, $buf:ident) => {
        $buf.put_u64_le($value)
    };
    (u32, $value:expr, $buf:ident) => {
        $buf.put_u32_le($value)
    };
    (bool, $value:expr, $buf:ident) => {
        $buf.put_u8($value.into())
    };
    (list, $value:expr, $buf:ident) => {
        put_list($buf, &$value)
    };
    (optional, $value:expr, $buf:ident) => {
        put_optional($buf, $value.as_ref())
    };
    ($kind:ident, $value:expr, $buf:ident) => {
        $value.encode($buf)
    };
}

macro_rules! take {
    (u64, $reader:ident) => {
        $reader.u64()?
    };
    (u32, $reader:ident) => {
        $reader.u32()?
    };
    (bool, $reader:ident) => {
        $reader.bool()?
    };
    (list, $reader:ident) => {
        $reader.list()?
    };
    (optional, $reader:ident) => {
        take_optional($reader)?
    };
    ($kind:ident, $reader:ident) => {
        $kind::decode($reader)?
    };
}

fields! {
    Request { client: NodeId, incarnation: u64, time: WallTime, commands: list }
    PrePrepare { view: View, sequence: Sequence, digest: Digest, replica: NodeId }
    Prepare { view: View, sequence: Sequence, digest: Digest, replica: NodeId }
    Commit { view: View, sequence: Sequence, digest: Digest, replica: NodeId }
    Checkpoint { sequence: Sequence, digest: Digest, configuration: Digest, replica: NodeId }
    Stable { checkpoints: list }
    ViewChange { view: View, stable: Stable, prepared: list, replica: NodeId }
    NewView { view: View, view_changes: list, pre_prepares: list, replica: NodeId }
    Reply { view: View, client: NodeId, incarnation: u64, results: list, replica: NodeId, history: Digest }
    Status {
        view: View, active: bool, view_changes: u64, stable: Sequence, committed: Sequence, fetching: Sequence,
        replica: NodeId
    }
    Succession { configuration: Configuration, stable: Stable }
    FetchMembers { after: Sequence }
    FetchBatch { sequence: Sequence, digest: Digest }
    FetchState { sequence: Sequence, number: u32 }
    State { sequence: Sequence, pieces: u32, number: u32, data: optional }
}

impl<T: Encode> Encode for Signed<T> {
    fn encode(&self, buf: &mut BytesMut) {
        self.body.encode(buf);
        self.signature.encode(buf);
    }
}

impl<T: Decode> Decode for Signed<T> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { body: T::decode(reader)?, signature: Signature::decode(reader)? })
    }
}

impl Encode for Prepared {
    fn encode(&self, buf: &mut BytesMut) {
        self.pre_prepare.encode(buf);
        put_list(buf, &self.prepares);
    }
}

impl Decode for Prepared {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { pre_prepare: Signed::decode(reader)?, prepares: reader.list()? })
    }
}

impl Encode for Batch {
    fn encode(&self, buf: &mut BytesMut) {
        put_list(buf, &self.0);
    }
}

impl Decode for Batch {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        reader.list().map(Self)
    }
}

fn put_optional(buf: &mut BytesMut, bytes: Option<&Bytes>) {
    buf.put_u8(bytes.is_some().into());
    if let Some(bytes) = bytes {
        put_bytes(buf, bytes);
    }
}

fn take_optional(reader: &mut Reader) -> Result<Option<Bytes>, DecodeError> {
    if reader.bool()? { reader.bytes().map(Some) } else { Ok(None) }
}

const REQUEST: u8 = 1;
const PRE_PREPARE: u8 = 2;
const PREPARE: u8 = 3;
const COMMIT: u8 = 4;
const REPLY: u8 = 5;
const CHECKPOINT: u8 = 6;
const STABLE: u8 = 7;
const VIEW_CHANGE: u8 = 8;
const NEW_VIEW: u8 = 9;
const STATUS: u8 = 10;
const FETCH_BATCH: u8 = 11;
const BATCH: u8 = 12;
const FETCH_STATE: u8 = 13;
const STATE: u8 = 14;
const EVIDENCE: u8 = 15;
const DISPUTED: u8 = 16;
const FETCH_MEMBERS: u8 = 17;
const MEMBERS: u8 = 18;
const SUCCESSORS: u8 = 19;

fn put_tagged(buf: &mut BytesMut, tag: u8, content: &impl Encode) {
    buf.put_u8(tag);
    content.encode(buf);
}

impl Encode for Message {
    fn encode(&self, buf: &mut BytesMut) {
        match self {
            Self::Request(request) => put_tagged(buf, REQUEST, request),
            Self::PrePrepare { pre_prepare, batch } => {
                put_tagged(buf, PRE_PREPARE, pre_prepare);
                batch.encode(buf);
            }
            Self::Prepare(prepare) => put_tagged(buf, PREPARE, prepare),
            Self::Commit(commit) => put_tagged(buf, COMMIT, commit),
            Self::Reply(reply) => put_tagged(buf, REPLY, reply),
            Self::Disputed(reply) => put_tagged(buf, DISPUTED, reply),
            Self::Checkpoint(checkpoint) => put_tagged(buf, CHECKPOINT, checkpoint),
            Self::Stable(stable) => put_tagged(buf, STABLE, stable),
            Self::ViewChange(view_change) => put_tagged(buf, VIEW_CHANGE, view_change),
            Self::NewView(new_view) => put_tagged(buf, NEW_VIEW, new_view),
            Self::Status(status) => put_tagged(buf, STATUS, status),
            Self::FetchBatch(fetch) => put_tagged(buf, FETCH_BATCH, fetch),
            Self::Batch { sequence, batch } => {
                put_tagged(buf, BATCH, sequence);
                batch.encode(buf);
            }
            Self::FetchState(fetch) => put_tagged(buf, FETCH_STATE, fetch),
            Self::State(state) => put_tagged(buf, STATE, state),
            Self::Evidence(evidence) => put_tagged(buf, EVIDENCE, evidence),
            Self::FetchMembers(fetch) => put_tagged(buf, FETCH_MEMBERS, fetch),
            Self::Members(successions) => {
                buf.put_u8(MEMBERS);
                put_list(buf, successions);
            }
            Self::Successors(successions) => {
                buf.put_u8(SUCCESSORS);
                put_list(buf, successions);
            }
        }
    }
}

impl Decode for Message {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            REQUEST => Self::Request(Signed::decode(reader)?),
            PRE_PREPARE => {
                Self::PrePrepare { pre_prepare: Signed::decode(reader)?, batch: Batch::decode(reader)? }
            }
            PREPARE => Self::Prepare(Signed::decode(reader)?),
            COMMIT => Self::Commit(Signed::decode(reader)?),
            REPLY => Self::Reply(Signed::decode(reader)?),
            DISPUTED => Self::Disputed(Signed::decode(reader)?),
            CHECKPOINT => Self::Checkpoint(Signed::decode(reader)?),
            STABLE => Self::Stable(Stable::decode(reader)?),
            VIEW_CHANGE => Self::ViewChange(Signed::decode(reader)?),
            NEW_VIEW => Self::NewView(Signed::decode(reader)?),
            STATUS => Self::Status(Signed::decode(reader)?),
            FETCH_BATCH => Self::FetchBatch(FetchBatch::decode(reader)?),
            BATCH => Self::Batch { sequence: Sequence::decode(reader)?, batch: Batch::decode(reader)? },
            FETCH_STATE => Self::FetchState(FetchState::decode(reader)?),
            STATE => Self::State(State::decode(reader)?),
            EVIDENCE => Self::Evidence(Evidence::decode(reader)?),
            FETCH_MEMBERS => Self::FetchMembers(FetchMembers::decode(reader)?),
            MEMBERS => Self::Members(reader.list()?),
            SUCCESSORS => Self::Successors(reader.list()?),
            other => return Err(DecodeError::Invalid { what: "a PBFT message's tag", value: other.into() }),
        })
    }
}

#[cfg(test)]
mod tests;
