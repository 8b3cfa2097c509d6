//! The encoding of Raft's messages, as defined in `protos/raft.proto`.
//!
//! Proto types are not used outside this module. [`pack`] converts Raft's messages to proto types, and [`unpack`]
//! converts them back without loss. Whether the *content* of a message is valid is checked later, by
//! [`crate::Checker`].

mod pack;
mod pb;
mod unpack;

#[cfg(test)]
mod tests;

use bytes::{Buf, BufMut};
use consensusctl_core::transport::{Lane, Malformed, Wire};
use prost::Message as _;
use prost::encoding::{DecodeContext, decode_key, skip_field};

use crate::message::lanes::{
    APPEND_ENTRIES, FORWARD, INSTALL_SNAPSHOT, READ_INDEX, REQUEST_VOTE, TIMEOUT_NOW,
};
use crate::message::{Body, Message, Rpc};
use crate::options::MAX_MESSAGE_ITEMS;
use crate::server::Raft;

/// The maximum number of fields in an encoded message: enough for the longest list and all other fields.
const MAX_FIELDS: usize = 2 * MAX_MESSAGE_ITEMS;

/// Fails if an encoded protobuf message has more than `MAX_FIELDS` top-level fields.
///
/// This bounds the memory for decoding, because a list item of two bytes can take dozens once it is decoded. Nested
/// messages need no check, because they contain no lists.
fn check_field_count(mut encoded: &[u8]) -> Result<(), Malformed> {
    for room in (0..=MAX_FIELDS).rev() {
        if encoded.len() <= room {
            return Ok(());
        }
        let (number, wire_type) = decode_key(&mut encoded)?;
        skip_field(wire_type, number, &mut encoded, DecodeContext::default())?;
    }
    Err(Malformed::Value { field: "message", why: "has too many fields" })
}

impl Wire for Raft {
    const SERVICE: &'static str = "consensusctl.raft.v1.RaftService";
    const LANES: &'static [&'static str] =
        &["RequestVote", "AppendEntries", "InstallSnapshot", "TimeoutNow", "Forward", "ReadIndex"];

    fn lane(message: &Message) -> Lane {
        match &message.body {
            Body::RequestVote(_) => Lane::Request(REQUEST_VOTE),
            Body::RequestVoteResponse(_) | Body::Removed(_) | Body::TermOver(Rpc::RequestVote) => {
                Lane::Response(REQUEST_VOTE)
            }
            Body::AppendEntries(_) => Lane::Request(APPEND_ENTRIES),
            Body::AppendEntriesResponse(_) | Body::TermOver(Rpc::AppendEntries) => {
                Lane::Response(APPEND_ENTRIES)
            }
            Body::InstallSnapshot(_) => Lane::Request(INSTALL_SNAPSHOT),
            Body::InstallSnapshotResponse(_) | Body::TermOver(Rpc::InstallSnapshot) => {
                Lane::Response(INSTALL_SNAPSHOT)
            }
            Body::TimeoutNow => Lane::Request(TIMEOUT_NOW),
            Body::Forward(_) => Lane::Request(FORWARD),
            Body::ForwardRejected(_) => Lane::Response(FORWARD),
            Body::ReadIndex(_) => Lane::Request(READ_INDEX),
            Body::ReadIndexResponse(_) => Lane::Response(READ_INDEX),
        }
    }

    fn encode(message: Message, buf: &mut impl BufMut) {
        let term = message.term.0;
        let encoded = match message.body {
            Body::RequestVote(body) => pack::request_vote(term, &body).encode(buf),
            Body::RequestVoteResponse(body) => pack::request_vote_response(term, &body).encode(buf),
            Body::Removed(index) => {
                pb::RequestVoteResponse { term, removed_at: index.0, ..Default::default() }.encode(buf)
            }
            Body::AppendEntries(body) => pack::append_entries(term, &body).encode(buf),
            Body::AppendEntriesResponse(body) => pack::append_entries_response(term, &body).encode(buf),
            Body::InstallSnapshot(body) => pack::install_snapshot(term, body).encode(buf),
            Body::InstallSnapshotResponse(body) => pack::install_snapshot_response(term, &body).encode(buf),
            Body::TimeoutNow => pb::TimeoutNowRequest { term }.encode(buf),
            Body::Forward(body) => pack::forward(term, body).encode(buf),
            Body::ForwardRejected(body) => pack::forward_rejected(term, &body).encode(buf),
            Body::ReadIndex(body) => pack::read_index(term, body).encode(buf),
            Body::ReadIndexResponse(body) => pack::read_index_response(term, body).encode(buf),
            Body::TermOver(Rpc::RequestVote) => {
                pb::RequestVoteResponse { term, term_over: true, ..Default::default() }.encode(buf)
            }
            Body::TermOver(Rpc::AppendEntries) => pack::append_term_over(term).encode(buf),
            Body::TermOver(Rpc::InstallSnapshot) => pack::install_term_over(term).encode(buf),
        };
        encoded.expect("the buffer grows as needed");
    }

    fn decode(lane: Lane, mut buf: impl Buf) -> Result<Message, Malformed> {
        let buf = buf.copy_to_bytes(buf.remaining());
        check_field_count(&buf)?;
        match lane {
            Lane::Request(REQUEST_VOTE) => Ok(unpack::request_vote(&pb::RequestVoteRequest::decode(buf)?)),
            Lane::Response(REQUEST_VOTE) => {
                Ok(unpack::request_vote_response(&pb::RequestVoteResponse::decode(buf)?))
            }
            Lane::Request(APPEND_ENTRIES) => unpack::append_entries(pb::AppendEntriesRequest::decode(buf)?),
            Lane::Response(APPEND_ENTRIES) => {
                unpack::append_entries_response(&pb::AppendEntriesResponse::decode(buf)?)
            }
            Lane::Request(INSTALL_SNAPSHOT) => {
                unpack::install_snapshot(pb::InstallSnapshotRequest::decode(buf)?)
            }
            Lane::Response(INSTALL_SNAPSHOT) => {
                unpack::install_snapshot_response(&pb::InstallSnapshotResponse::decode(buf)?)
            }
            Lane::Request(TIMEOUT_NOW) => {
                Ok(unpack::message(pb::TimeoutNowRequest::decode(buf)?.term, Body::TimeoutNow))
            }
            Lane::Request(FORWARD) => unpack::forward(pb::ForwardRequest::decode(buf)?),
            Lane::Response(FORWARD) => unpack::forward_rejected(&pb::ForwardResponse::decode(buf)?),
            Lane::Request(READ_INDEX) => unpack::read_index(&pb::ReadIndexRequest::decode(buf)?),
            Lane::Response(READ_INDEX) => unpack::read_index_response(&pb::ReadIndexResponse::decode(buf)?),
            Lane::Request(_) | Lane::Response(_) => {
                Err(Malformed::Value { field: "rpc", why: "carries no messages in this direction" })
            }
        }
    }
}
