//! Conversions between the store's responses and etcd's response messages.

use consensusctl_core::NodeId;
use consensusctl_kv::{
    Alarm, AlarmKind, Change, CompactionResponse, DeleteRangeResponse, KeyValue, PutResponse, RangeResponse,
    TxnOpResponse, TxnResponse,
};

use super::pb::{etcdserverpb as pb, mvccpb};

/// The fields of etcd's response header that the responding server supplies. The store supplies the revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// The id of the responding node's cluster; 0 if a gateway does not know it.
    pub cluster_id: u64,
    /// The node that responds.
    pub member_id: NodeId,
    /// The current Raft term or PBFT view, as far as the node knows.
    pub epoch: u64,
}

impl Header {
    /// etcd's header for a response as of this revision.
    pub fn at(self, revision: i64) -> pb::ResponseHeader {
        let Self { cluster_id, member_id, epoch } = self;
        pb::ResponseHeader { cluster_id, member_id: member_id.0, revision, raft_term: epoch }
    }

    /// The response to a read.
    pub fn range(self, range: RangeResponse) -> pb::RangeResponse {
        let RangeResponse { revision, kvs, more, count } = range;
        let kvs = kvs.into_iter().map(Into::into).collect();
        pb::RangeResponse { header: Some(self.at(revision)), kvs, more, count }
    }

    /// The response to a write.
    pub fn put(self, put: PutResponse) -> pb::PutResponse {
        pb::PutResponse { header: Some(self.at(put.revision)), prev_kv: put.prev_kv.map(Into::into) }
    }

    /// The response to a deletion.
    pub fn delete(self, delete: DeleteRangeResponse) -> pb::DeleteRangeResponse {
        let prev_kvs = delete.prev_kvs.into_iter().map(Into::into).collect();
        pb::DeleteRangeResponse { header: Some(self.at(delete.revision)), deleted: delete.deleted, prev_kvs }
    }

    /// The response to a transaction.
    pub fn txn(self, txn: TxnResponse) -> pb::TxnResponse {
        let responses = txn.responses.into_iter().map(Into::into).collect();
        pb::TxnResponse { header: Some(self.at(txn.revision)), succeeded: txn.succeeded, responses }
    }

    /// The response to a compaction.
    pub fn compact(self, compaction: CompactionResponse) -> pb::CompactionResponse {
        pb::CompactionResponse { header: Some(self.at(compaction.revision)) }
    }
}

impl From<TxnOpResponse> for pb::ResponseOp {
    fn from(response: TxnOpResponse) -> Self {
        use pb::response_op::Response;
        // As in etcd, nested responses have a header with only the revision.
        let header = Header { cluster_id: 0, member_id: NodeId::ZERO, epoch: 0 };
        let response = match response {
            TxnOpResponse::Range(range) => Response::ResponseRange(header.range(range)),
            TxnOpResponse::Put(put) => Response::ResponsePut(header.put(put)),
            TxnOpResponse::DeleteRange(delete) => Response::ResponseDeleteRange(header.delete(delete)),
            TxnOpResponse::Txn(txn) => Response::ResponseTxn(header.txn(txn)),
        };
        Self { response: Some(response) }
    }
}

impl From<KeyValue> for mvccpb::KeyValue {
    fn from(kv: KeyValue) -> Self {
        let KeyValue { key, create_revision, mod_revision, version, value, lease } = kv;
        Self { key, create_revision, mod_revision, version, value, lease }
    }
}

/// etcd's event for the change, with the previous key only if that was requested.
pub fn to_event(change: &Change, prev_kv: bool) -> mvccpb::Event {
    use mvccpb::event::EventType;
    let kind = if change.is_deletion { EventType::Delete } else { EventType::Put };
    mvccpb::Event {
        r#type: kind.into(),
        kv: Some(change.kv.clone().into()),
        prev_kv: change.prev_kv.clone().filter(|_| prev_kv).map(Into::into),
    }
}

impl TryFrom<mvccpb::Event> for Change {
    type Error = UnexpectedResponse;

    fn try_from(event: mvccpb::Event) -> Result<Self, UnexpectedResponse> {
        Ok(Self {
            is_deletion: event.r#type() == mvccpb::event::EventType::Delete,
            kv: event.kv.ok_or(UnexpectedResponse("the key of an event"))?.into(),
            prev_kv: event.prev_kv.map(Into::into),
        })
    }
}

/// A server's response lacks a required part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the server's response lacks {0}")]
pub struct UnexpectedResponse(pub &'static str);

impl From<mvccpb::KeyValue> for KeyValue {
    fn from(kv: mvccpb::KeyValue) -> Self {
        let mvccpb::KeyValue { key, create_revision, mod_revision, version, value, lease } = kv;
        Self { key, create_revision, mod_revision, version, value, lease }
    }
}

/// The revision in a header, or 0 without a header: some servers omit it in the responses nested in a transaction.
fn revision_of(header: Option<&pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

impl From<pb::RangeResponse> for RangeResponse {
    fn from(range: pb::RangeResponse) -> Self {
        Self {
            revision: revision_of(range.header.as_ref()),
            kvs: range.kvs.into_iter().map(Into::into).collect(),
            more: range.more,
            count: range.count,
        }
    }
}

impl From<pb::PutResponse> for PutResponse {
    fn from(put: pb::PutResponse) -> Self {
        Self { revision: revision_of(put.header.as_ref()), prev_kv: put.prev_kv.map(Into::into) }
    }
}

impl From<pb::DeleteRangeResponse> for DeleteRangeResponse {
    fn from(delete: pb::DeleteRangeResponse) -> Self {
        Self {
            revision: revision_of(delete.header.as_ref()),
            deleted: delete.deleted,
            prev_kvs: delete.prev_kvs.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<Alarm> for pb::AlarmMember {
    fn from(alarm: Alarm) -> Self {
        let kind = match alarm.kind {
            AlarmKind::NoSpace => pb::AlarmType::Nospace,
            AlarmKind::Corrupt => pb::AlarmType::Corrupt,
        };
        Self { member_id: alarm.member.0, alarm: kind.into() }
    }
}

impl TryFrom<pb::AlarmMember> for Alarm {
    type Error = UnexpectedResponse;

    fn try_from(alarm: pb::AlarmMember) -> Result<Self, UnexpectedResponse> {
        let kind = match alarm.alarm() {
            pb::AlarmType::Nospace => AlarmKind::NoSpace,
            pb::AlarmType::Corrupt => AlarmKind::Corrupt,
            pb::AlarmType::None => return Err(UnexpectedResponse("the kind of an alarm")),
        };
        Ok(Self { kind, member: NodeId(alarm.member_id) })
    }
}

impl From<pb::CompactionResponse> for CompactionResponse {
    fn from(compaction: pb::CompactionResponse) -> Self {
        // Only the cluster's own tasks need to know whether it is complete.
        Self { revision: revision_of(compaction.header.as_ref()), pending: false }
    }
}

impl TryFrom<pb::TxnResponse> for TxnResponse {
    type Error = UnexpectedResponse;

    fn try_from(txn: pb::TxnResponse) -> Result<Self, UnexpectedResponse> {
        Ok(Self {
            revision: revision_of(txn.header.as_ref()),
            succeeded: txn.succeeded,
            responses: txn.responses.into_iter().map(TryInto::try_into).collect::<Result<_, _>>()?,
        })
    }
}

impl TryFrom<pb::ResponseOp> for TxnOpResponse {
    type Error = UnexpectedResponse;

    fn try_from(op: pb::ResponseOp) -> Result<Self, UnexpectedResponse> {
        use pb::response_op::Response;
        Ok(match op.response.ok_or(UnexpectedResponse("the result of a transaction's operation"))? {
            Response::ResponseRange(range) => Self::Range(range.into()),
            Response::ResponsePut(put) => Self::Put(put.into()),
            Response::ResponseDeleteRange(delete) => Self::DeleteRange(delete.into()),
            Response::ResponseTxn(txn) => Self::Txn(txn.try_into()?),
        })
    }
}
