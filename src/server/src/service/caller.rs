//! [`Caller`]: who makes a call, and on which connection.

use std::net::IpAddr;

use consensusctl_client::proto::Bearer;
use consensusctl_core::transport::Subject;
use consensusctl_kv::{KvError, Op};
use consensusctl_net::tls::PeerIdentity;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::admission::connection_info::ConnectionInfo;
use crate::admission::connection_slots::{ConnectionMemory, HeldMemory};
use crate::admission::result_queue::RoomSlot;
use crate::api::claim::UserClaim;
use crate::api::errors::store_error;
use crate::api::flow::Flow;

/// What a call and its connection say about the caller. The caller's claim to be a user has not been checked.
#[derive(Clone)]
pub(crate) struct Caller {
    /// Which user the caller claims to be.
    pub(crate) claim: UserClaim,
    /// The member or operator whose certificate the caller has.
    pub(super) subject: Option<Subject>,
    /// The caller's address.
    pub(super) host: Option<IpAddr>,
    /// The key under which the connection's requests wait in fair queues; `None` for the operator and this process,
    /// whose requests do not queue.
    pub(super) flow: Option<Flow>,
    /// The memory that the requests of the caller's connection take.
    memory: Option<ConnectionMemory>,
    room_slot: Option<RoomSlot>,
}

impl Caller {
    /// Identifies a caller from the metadata and the connection of its request.
    ///
    /// If `vouches` is set, a TLS client certificate is accepted as proof of a user's identity.
    pub(super) fn new(metadata: &MetadataMap, connection: Option<&ConnectionInfo>, vouches: bool) -> Self {
        let peer = connection.map(|connection| &connection.caller);
        Self {
            claim: UserClaim::of(metadata, peer, vouches),
            subject: peer.and_then(PeerIdentity::subject),
            host: peer.and_then(|peer| peer.addresses.remote_addr()).map(|address| address.ip()),
            flow: connection.and_then(ConnectionInfo::client_flow),
            memory: connection.map(|connection| connection.memory.clone()),
            room_slot: None,
        }
    }

    /// The user in the caller's token, which may be forged.
    pub(super) fn claimed_user(&self) -> Option<String> {
        let UserClaim::Token(text) = &self.claim else { return None };
        Some(match Bearer::from_text(text.as_bytes())? {
            Bearer::Token(token) => token.user().to_owned(),
            Bearer::ReadOnly(delegation) => delegation.user().to_owned(),
        })
    }

    /// Returns a copy of this caller whose requests skip the fair queue.
    ///
    /// This is for a command that combines many calls, which must not wait behind one caller's backlog.
    pub(crate) fn without_flow(&self) -> Self {
        Self { flow: None, room_slot: None, ..self.clone() }
    }

    /// Charges the caller for the memory of the lists in the decoded request `op`.
    ///
    /// Call this before the request waits for anything. The request's encoded bytes are not included, because they have
    /// been charged already.
    pub(super) fn hold_decoded(&self, op: &Op) -> Option<HeldMemory> {
        let bytes = op.list_bytes();
        if bytes == 0 {
            return None;
        }
        self.hold(bytes)
    }

    /// Sets where the room for the call's result goes. Without a slot, results do not wait for memory: the call must then
    /// bound their memory in another way.
    pub(crate) fn with_room_slot(self, room_slot: Option<RoomSlot>) -> Self {
        Self { room_slot, ..self }
    }

    /// The memory of the caller's connection and the call's slot, if large results are to wait for that memory.
    pub(super) fn room_slot(&self) -> Option<(&ConnectionMemory, &RoomSlot)> {
        self.memory.as_ref().zip(self.room_slot.as_ref())
    }

    /// The memory of the caller's connection, if memory is tracked for this caller.
    pub(crate) fn memory(&self) -> Option<ConnectionMemory> {
        self.memory.clone()
    }

    /// Charges `bytes` of memory to the caller's connection until the returned guard is dropped.
    ///
    /// Returns `None` if memory is not tracked for this caller.
    pub(crate) fn hold(&self, bytes: usize) -> Option<HeldMemory> {
        Some(self.memory.as_ref()?.hold(bytes))
    }

    /// Counts `bytes` towards the caller's memory quota if the caller is a cluster member. Returns `None` for other
    /// callers.
    pub(crate) fn hold_if_member(&self, bytes: usize) -> Option<HeldMemory> {
        self.memory.as_ref()?.hold_if_member(bytes)
    }

    /// Returns an empty memory reservation on the caller's connection. The reservation can be grown later to cover a
    /// large result.
    ///
    /// Fails with `ResultTooLarge` for a call from within this process. Such a call has no connection to which a large
    /// result could be charged.
    pub(crate) fn begin_large_result(&self) -> Result<HeldMemory, Status> {
        self.hold(0).ok_or_else(|| store_error(KvError::ResultTooLarge))
    }
}
