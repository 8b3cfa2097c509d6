//! Tests a state machine in the deterministic simulator. Needs the feature `sim`.
//!
//! A run is a cluster with clients, under crashes, partitions and disk faults, and on PBFT with members that lie. Before
//! and after that, single copies of the state machine get the same calls, which tells its mistakes apart:
//!
//! | violation | mistake |
//! |---|---|
//! | `determinism` | a result depends on a clock, on random numbers, or on the order of a `HashMap` |
//! | `serialization` | a state, a call or a reply does not read back, or a result depends on a field that serde skips |
//! | `panic` | a command or a query panics |
//! | `invariant` | [`Simulated::check`] fails |

mod single;
#[cfg(test)]
mod tests;

use std::fmt;
use std::time::{Duration, SystemTime};

use bytes::{Bytes, BytesMut};
pub use consensusctl_core::simulation::Rng;
use consensusctl_core::{Decode, DecodeError, Encode, Reader, SimpleStateMachine};
use consensusctl_pbft::Pbft;
use consensusctl_raft::Raft;
use consensusctl_sim::{RunOptions, SimulatedMachine, Simulator};

use self::single::{History, Restarts, Violation};
use crate::encoding::{Checks, decode, encode_call};
use crate::files::Protocol;
use crate::machine::{AnyMachine as _, StateMachine};

/// A state machine that says which calls its simulated clients make.
pub trait Simulated: StateMachine {
    /// A random command.
    fn draw_command(rng: &mut Rng) -> Self::Command;

    /// A random query.
    fn draw_query(rng: &mut Rng) -> Self::Query;

    /// Checks what must hold after every command, such as that the accounts of a bank add up to zero. The error says what
    /// is wrong.
    fn check(&self) -> Result<(), String> {
        Ok(())
    }
}

/// Runs the newest version of `M` once. The same seed repeats the run exactly. The error describes the violation.
///
/// A run lasts at least until the system clock shows another second, so that it finds a state machine that reads the
/// clock. Runs on several threads wait together.
pub fn run<M: Simulated>(protocol: Protocol, seed: u64) -> Result<(), String> {
    let result = check_all::<M>(seed, || run_cluster::<M>(protocol, seed));
    result.map_err(|Violation { name, detail }| {
        format!("seed {seed} on {protocol:?} violates `{name}`: {detail}")
    })
}

/// Reports the most basic violation, because a state machine that is not deterministic fails all other checks, too.
fn check_all<M: Simulated>(
    seed: u64,
    cluster: impl FnOnce() -> Result<(), Violation>,
) -> Result<(), Violation> {
    let first = History::record::<M>(seed, Restarts::Never)?;
    let recorded = wall_clock();
    let restarted = History::record::<M>(seed, Restarts::AfterEachCommand);
    let cluster = cluster();
    wait_for_second_after(recorded);
    if let Some(difference) = first.difference(&History::record::<M>(seed, Restarts::Never)?) {
        let cause = "it depends on a clock, on random numbers, or on the order of a `HashMap`";
        return Err(Violation::new("determinism", format!("{difference} differs between two runs: {cause}")));
    }
    let symptom = match restarted {
        Ok(restarted) => first.difference(&restarted).map(|difference| format!("{difference} differs")),
        Err(violation) => Some(violation.detail),
    };
    if let Some(symptom) = symptom {
        let cause =
            "a result depends on something that serde does not write, such as a `#[serde(skip)]` field";
        return Err(Violation::new("serialization", format!("{cause}: after a restart, {symptom}")));
    }
    cluster
}

fn run_cluster<M: Simulated>(protocol: Protocol, seed: u64) -> Result<(), Violation> {
    let simulator = match protocol {
        Protocol::Raft => Simulator::with_machine::<Raft, Encoded<M>>(),
        Protocol::Pbft => Simulator::with_machine::<Pbft, Encoded<M>>(),
    };
    match simulator.run(&RunOptions { seed, ..RunOptions::default() }).failure {
        Some(failure) => Err(Violation::new(failure.invariant, failure.detail)),
        None => Ok(()),
    }
}

fn wall_clock() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

#[expect(clippy::disallowed_methods, reason = "the user's state machine may read the real clock")]
fn wait_for_second_after(time: Duration) {
    while let now = wall_clock()
        && now.as_secs() == time.as_secs()
    {
        std::thread::sleep(Duration::from_secs(now.as_secs() + 1).saturating_sub(now));
    }
}

/// A state machine whose calls and replies are bytes, as on a real node.
#[derive(Clone, Default)]
struct Encoded<M>(M);

impl<M: Simulated> SimpleStateMachine for Encoded<M> {
    type Command = Bytes;
    type Query = Bytes;
    type Reply = Option<Bytes>;

    fn apply(&mut self, command: Bytes) -> Option<Bytes> {
        let reply = self.0.apply_encoded(&command, Checks::All).ok();
        if let Err(why) = self.0.check() {
            panic!("the state machine's invariant does not hold: {why}");
        }
        reply
    }

    fn query(&self, query: &Bytes) -> Option<Bytes> {
        self.0.query_encoded(query, Checks::All).ok()
    }
}

impl<M: Simulated> SimulatedMachine for Encoded<M> {
    fn draw_command(rng: &mut Rng) -> Bytes {
        encode_call(&M::draw_command(rng)).expect("a command reads back")
    }

    fn draw_query(rng: &mut Rng) -> Bytes {
        encode_call(&M::draw_query(rng)).expect("a query reads back")
    }
}

impl<M: StateMachine> Encode for Encoded<M> {
    fn encode(&self, buf: &mut BytesMut) {
        self.0.encode_state().unwrap_or_else(|why| panic!("{why}")).encode(buf);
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
