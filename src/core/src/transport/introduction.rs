//! [`Introduction`]: who opens a stream, and to whom. [`Identity::admit`] decides whether the caller may.
//!
//! The introduction catches configuration mistakes, such as two clusters on one machine, or two members with swapped
//! addresses. The receiver is named too, because the caller counts a response as coming from the replica that it meant
//! to call: a vote counted for the wrong replica could elect two leaders.
//!
//! Only its certificate proves a member's identity. Clients need none, so they sign the introduction with their key.
//! The signature covers the receiver, so it is of no use with any other receiver.
//!
//! The decision needs no I/O. The simulator uses the decision for unauthenticated peers.

use super::Subject;
use crate::{Keys, NodeId, Signature};

/// The prefix that separates the signatures of introductions from all others that are made with the same keys.
const DOMAIN: &[u8] = b"consensusctl stream 2";

/// The identity of the local replica or client, used to open streams to peers and to check incoming streams.
#[derive(Clone, Debug)]
pub struct Identity {
    /// The id of the cluster. Callers from other clusters are refused.
    pub cluster_id: u64,
    /// The id of this replica or client.
    pub me: NodeId,
    /// The protocol that the cluster runs.
    pub protocol: &'static str,
    /// A random number that distinguishes this process from all others that run, or ran, as the same replica.
    pub instance: u64,
    /// This replica's secret key and everyone's public keys; empty if the protocol does not use keys.
    pub keys: Keys,
}

/// What the caller says when it opens a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Introduction {
    /// The caller's cluster.
    pub cluster_id: u64,
    /// The protocol that the caller runs.
    pub protocol: String,
    /// Who the caller claims to be.
    pub caller: NodeId,
    /// The replica that the caller means to call.
    pub callee: NodeId,
    /// An id that distinguishes the calling process from all other past or present processes with the same `caller` id.
    pub instance: u64,
    /// The caller's pid on its own host.
    pub process: u32,
    /// The caller's signature, if it has a key.
    pub signature: Option<Signature>,
}

impl Identity {
    /// The introduction for a stream to `callee`.
    pub fn introduce(&self, callee: NodeId) -> Introduction {
        let mut said = Introduction {
            cluster_id: self.cluster_id,
            protocol: self.protocol.to_owned(),
            caller: self.me,
            callee,
            instance: self.instance,
            // WebAssembly has no processes, and asking for the id panics there.
            process: if cfg!(target_family = "wasm") { 0 } else { std::process::id() },
            signature: None,
        };
        said.signature = self.keys.sign(&said.signed());
        said
    }

    /// Decides whether to accept an incoming stream.
    ///
    /// `said` is the caller's introduction, `proved` is the subject of its TLS certificate, and `is_member` is whether
    /// it claims to be a cluster member.
    ///
    /// Fails if the introduction is meant for another cluster, protocol or replica, or if the caller is not who it
    /// claims to be.
    pub fn admit(&self, said: &Introduction, proved: Option<Subject>, is_member: bool) -> Result<(), String> {
        let Introduction { cluster_id, protocol, caller, callee, .. } = said;
        if *cluster_id != self.cluster_id {
            let ours = self.cluster_id;
            return Err(format!("this replica belongs to cluster {ours:016x}, not {cluster_id:016x}"));
        }
        if protocol != self.protocol {
            return Err(format!("this cluster runs {}, not {protocol}", self.protocol));
        }
        if *callee != self.me {
            return Err(format!("this is replica {}, not {callee}: check the members' addresses", self.me));
        }
        if !is_member
            && self.keys.public(*caller).is_some()
            && !said.signature.is_some_and(|signature| self.keys.verify(*caller, &said.signed(), &signature))
        {
            return Err(format!("the stream is not signed with the key of {caller}"));
        }
        if is_member && proved != Some(Subject::Node(*caller)) {
            return Err(format!("the caller has no certificate of node {caller}"));
        }
        Ok(())
    }
}

impl Introduction {
    /// The bytes that the caller signs.
    fn signed(&self) -> Vec<u8> {
        let numbers = [self.cluster_id, self.caller.0, self.callee.0, self.instance];
        DOMAIN.iter().copied().chain(numbers.into_iter().flat_map(u64::to_le_bytes)).collect()
    }
}
