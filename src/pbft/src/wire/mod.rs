//! The wire format of PBFT's messages: `protos/pbft.proto`.
//!
//! Proto types are used only here. [`pack`] converts the core's messages to them, and [`unpack`] converts them back.
//! The result has the same canonical encoding, bit for bit, so the signatures stay valid. The content of a message is
//! checked later, by `check::Checker`.

mod pack;
mod pb;
mod shape;
mod unpack;

#[cfg(test)]
mod tests;

use bytes::{Buf, BufMut};
use consensusctl_core::transport::{Lane, Malformed, Wire};
use prost::Message as _;
use shape::Shape;

use crate::message::Message;
use crate::message::lanes::{
    self, CHECKPOINT, COMMIT, EVIDENCE, FETCH_BATCH, FETCH_STATE, MEMBERS, NEW_VIEW, PRE_PREPARE, PREPARE,
    READ, REPLY, REQUEST, STATUS, VIEW_CHANGE,
};
use crate::protocol::Pbft;

/// The limits on nested protobuf messages for this lane (gRPC stream); `None` if its messages contain no nested
/// messages.
fn shape_of(lane: Lane) -> Option<&'static Shape> {
    Some(match lane {
        Lane::Request(REQUEST) => &shape::REQUEST,
        Lane::Request(PRE_PREPARE) => &shape::PRE_PREPARE,
        Lane::Request(REPLY) => &shape::DISPUTED,
        Lane::Response(REPLY) => &shape::REPLY,
        Lane::Response(CHECKPOINT) => &shape::STABLE,
        Lane::Request(VIEW_CHANGE) => &shape::VIEW_CHANGE,
        Lane::Request(NEW_VIEW) => &shape::NEW_VIEW,
        Lane::Response(FETCH_BATCH) => &shape::BATCH,
        _ => return None,
    })
}

impl Wire for Pbft {
    const SERVICE: &'static str = "consensusctl.pbft.v1.PbftService";
    const LANES: &'static [&'static str] = &[
        "Request",
        "PrePrepare",
        "Prepare",
        "Commit",
        "Reply",
        "Checkpoint",
        "ViewChange",
        "NewView",
        "Status",
        "FetchBatch",
        "FetchState",
        "Evidence",
        "Members",
        "Read",
    ];
    const CLIENT_LANES: &'static [usize] = &[REQUEST, REPLY, MEMBERS];

    /// Chooses the gRPC stream that carries a message. A reply is sent on the stream that its receiver opened, because
    /// a node cannot call a client.
    fn lane(message: &Message) -> Lane {
        lanes::of(message)
    }

    fn incarnation(message: &Message) -> Option<u64> {
        match message {
            Message::Request(request) => Some(request.body.incarnation),
            Message::Reply(reply) => Some(reply.body.incarnation),
            _ => None,
        }
    }

    fn encode(message: Message, buf: &mut impl BufMut) {
        let encoded = match message {
            Message::Request(request) => pack::request(request).encode(buf),
            Message::PrePrepare { pre_prepare, batch } => pack::proposal(&pre_prepare, batch).encode(buf),
            Message::Prepare(prepare) => pack::prepare(&prepare).encode(buf),
            Message::Commit(commit) => pack::commit(&commit).encode(buf),
            Message::Reply(reply) => pack::reply(reply).encode(buf),
            Message::Disputed(reply) => pack::disputed(reply).encode(buf),
            Message::Checkpoint(checkpoint) => pack::checkpoint(&checkpoint).encode(buf),
            Message::Stable(stable) => pack::stable(&stable).encode(buf),
            Message::ViewChange(view_change) => pack::view_change(&view_change).encode(buf),
            Message::NewView(new_view) => pack::new_view(&new_view).encode(buf),
            Message::Status(status) => pack::status(&status).encode(buf),
            Message::FetchBatch(fetch) => pack::fetch_batch(&fetch).encode(buf),
            Message::Batch { sequence, batch } => pack::batch(sequence, batch).encode(buf),
            Message::FetchState(fetch) => pack::fetch_state(&fetch).encode(buf),
            Message::State(state) => pack::state(state).encode(buf),
            Message::Evidence(evidence) => pack::evidence(&evidence).encode(buf),
            Message::FetchMembers(fetch) => pack::fetch_members(fetch).encode(buf),
            Message::Members(successors) => pack::members(&successors).encode(buf),
            Message::Successors(successors) => pack::successors(&successors).encode(buf),
            Message::Read(round) => pack::read(round).encode(buf),
            Message::ReadReport(report) => pack::read_report(report).encode(buf),
        };
        encoded.expect("the buffer grows as needed");
    }

    fn decode(lane: Lane, mut buf: impl Buf) -> Result<Message, Malformed> {
        let buf = buf.copy_to_bytes(buf.remaining());
        if let Some(shape) = shape_of(lane) {
            shape.check(&buf)?;
        }
        Ok(match lane {
            Lane::Request(REQUEST) => Message::Request(unpack::request(pb::SignedRequest::decode(buf)?)?),
            Lane::Request(PRE_PREPARE) => unpack::proposal(pb::PrePrepareRequest::decode(buf)?)?,
            Lane::Request(PREPARE) => Message::Prepare(unpack::prepare(&pb::SignedPrepare::decode(buf)?)?),
            Lane::Request(COMMIT) => Message::Commit(unpack::commit(&pb::SignedCommit::decode(buf)?)?),
            Lane::Request(REPLY) => unpack::disputed(pb::ReplyRequest::decode(buf)?)?,
            Lane::Response(REPLY) => Message::Reply(unpack::reply(pb::SignedReply::decode(buf)?)?),
            Lane::Request(CHECKPOINT) => {
                Message::Checkpoint(unpack::checkpoint(&pb::SignedCheckpoint::decode(buf)?)?)
            }
            Lane::Response(CHECKPOINT) => {
                Message::Stable(unpack::stable(&pb::StableCheckpoint::decode(buf)?)?)
            }
            Lane::Request(VIEW_CHANGE) => {
                Message::ViewChange(unpack::view_change(&pb::SignedViewChange::decode(buf)?)?)
            }
            Lane::Request(NEW_VIEW) => Message::NewView(unpack::new_view(&pb::SignedNewView::decode(buf)?)?),
            Lane::Request(STATUS) => Message::Status(unpack::status(&pb::SignedStatus::decode(buf)?)?),
            Lane::Request(FETCH_BATCH) => {
                Message::FetchBatch(unpack::fetch_batch(&pb::FetchBatchRequest::decode(buf)?)?)
            }
            Lane::Response(FETCH_BATCH) => unpack::batch(pb::FetchBatchResponse::decode(buf)?)?,
            Lane::Request(FETCH_STATE) => {
                Message::FetchState(unpack::fetch_state(pb::FetchStateRequest::decode(buf)?))
            }
            Lane::Response(FETCH_STATE) => {
                Message::State(unpack::state(pb::FetchStateResponse::decode(buf)?))
            }
            Lane::Request(EVIDENCE) => unpack::evidence(pb::EvidenceRequest::decode(buf)?)?,
            Lane::Request(MEMBERS) => unpack::members_request(pb::MembersRequest::decode(buf)?)?,
            Lane::Response(MEMBERS) => {
                Message::Members(unpack::successors(pb::MembersResponse::decode(buf)?.successors)?)
            }
            Lane::Request(READ) => Message::Read(unpack::read(pb::ReadRequest::decode(buf)?)),
            Lane::Response(READ) => Message::ReadReport(unpack::read_report(pb::ReadResponse::decode(buf)?)),
            Lane::Request(_) | Lane::Response(_) => {
                return Err(Malformed::Value { field: "rpc", why: "carries no messages in this direction" });
            }
        })
    }
}
