//! Tests a state machine in the deterministic simulator. Needs the feature `sim`.
//!
//! A run is a cluster with clients, under crashes, partitions and disk faults, and on PBFT with members that lie. It
//! fails if the nodes reach different states, if the state machine panics, or if a reply is not linearizable.

use std::fmt;

use bytes::{Bytes, BytesMut};
pub use consensusctl_core::simulation::Rng;
use consensusctl_core::{Decode, DecodeError, Encode, Reader, SimpleStateMachine};
use consensusctl_pbft::Pbft;
use consensusctl_raft::Raft;
use consensusctl_sim::{RunOptions, SimulatedMachine, Simulator};

use crate::encoding::{decode, encode};
use crate::files::Protocol;
use crate::machine::{AnyMachine as _, StateMachine};

/// A state machine that says which calls its simulated clients make.
pub trait Simulated: StateMachine {
    /// A random command.
    fn draw_command(rng: &mut Rng) -> Self::Command;

    /// A random query.
    fn draw_query(rng: &mut Rng) -> Self::Query;
}

/// Runs the newest version of `M` once. The same seed repeats the run exactly. The error describes the violation.
pub fn run<M: Simulated>(protocol: Protocol, seed: u64) -> Result<(), String> {
    let simulator = match protocol {
        Protocol::Raft => Simulator::with_machine::<Raft, Encoded<M>>(),
        Protocol::Pbft => Simulator::with_machine::<Pbft, Encoded<M>>(),
    };
    let report = simulator.run(&RunOptions { seed, ..RunOptions::default() });
    let Some(failure) = report.failure else { return Ok(()) };
    Err(format!("seed {seed} on {protocol:?} violates `{}`: {}", failure.invariant, failure.detail))
}

/// A state machine whose calls and replies are bytes, as on a real node.
#[derive(Clone, Default)]
struct Encoded<M>(M);

impl<M: StateMachine> SimpleStateMachine for Encoded<M> {
    type Command = Bytes;
    type Query = Bytes;
    type Reply = Option<Bytes>;

    fn apply(&mut self, command: Bytes) -> Option<Bytes> {
        self.0.apply_encoded(&command).ok()
    }

    fn query(&self, query: &Bytes) -> Option<Bytes> {
        self.0.query_encoded(query).ok()
    }
}

impl<M: Simulated> SimulatedMachine for Encoded<M> {
    fn draw_command(rng: &mut Rng) -> Bytes {
        encode(&M::draw_command(rng)).expect("a command can be serialized")
    }

    fn draw_query(rng: &mut Rng) -> Bytes {
        encode(&M::draw_query(rng)).expect("a query can be serialized")
    }
}

impl<M: StateMachine> Encode for Encoded<M> {
    fn encode(&self, buf: &mut BytesMut) {
        self.0.encode_state().expect("the state can be serialized").encode(buf);
    }
}

impl<M: StateMachine> Decode for Encoded<M> {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let bytes = reader.bytes()?;
        let invalid =
            DecodeError::Invalid { what: "a serialized state, of the size", value: bytes.len() as u64 };
        decode(&bytes).map(Self).map_err(|_| invalid)
    }
}

/// Shows the encoding, because the state need not implement `Debug`.
impl<M: StateMachine> fmt::Debug for Encoded<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.encode_state().fmt(f)
    }
}
