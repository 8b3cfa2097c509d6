//! [`Behaviour`]: how patient a client is, and at what pace the client calls.

use consensusctl_core::simulation::Rng;
use consensusctl_kv::{Op, PutRequest};
use consensusctl_scenario::{ATTEMPT_TIMEOUT, BOUND_CLIENT_BACKOFF, CALL_TIMEOUT, Writer};

/// The minimum and the maximum time that an erratic client waits for the first attempt of a call, in microseconds.
const FIRST_ATTEMPT: (u64, u64) = (150_000, 1_500_000);

/// The minimum and the maximum time that an erratic client waits for a whole call, in microseconds.
const CALL_TIMEOUT_US: (u64, u64) = (500_000, 4_000_000);

/// The maximum timeout of a client's attempt when hosts remain slow after fault injection has ended, in microseconds.
///
/// It is longer than usual because such a cluster still answers every request, only slowly.
const LONGEST_SLOW_ATTEMPT: u64 = 6_000_000;

#[derive(Debug)]
pub(super) enum Behaviour {
    /// The client gives up after a short, random time, so that many calls are repeated or abandoned.
    Erratic,
    /// The client has the timeouts and the pace of a scenario's clients on a real cluster.
    Steady,
    /// The client is erratic, but stays with its node. Its writes do not count as a scenario's progress.
    Bound,
    /// The client is a scenario's writer, with this id in the history.
    Writer { writer: Writer, client: u64, attempted: u64, acknowledged: u64 },
}

impl Behaviour {
    /// Whether the client calls only one node.
    pub(super) const fn keeps_its_node(&self) -> bool {
        matches!(self, Self::Bound | Self::Writer { .. })
    }

    /// The next put, if the client is a writer.
    pub(super) fn next_put(&mut self) -> Option<Op> {
        let Self::Writer { writer, client, attempted, .. } = self else { return None };
        let (key, value) = writer.put(*client, *attempted);
        *attempted += 1;
        Some(Op::Put(PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }))
    }

    /// The total size of the values that a writer has sent so far. Zero for other clients.
    pub(super) const fn writer_bytes(&self) -> u64 {
        if let Self::Writer { writer, attempted, .. } = self { writer.bytes * *attempted } else { 0 }
    }

    /// Whether the client is a writer that must stop early.
    pub(super) fn is_exhausted(&self) -> bool {
        let Self::Writer { writer, attempted, acknowledged, .. } = self else { return false };
        writer.is_exhausted(*attempted, *acknowledged)
    }

    /// The timeouts of a call's first attempt and of the whole call, in microseconds.
    pub(super) fn timeouts(&self, has_slow_hosts: bool, rng: &mut Rng) -> (u64, u64) {
        match self {
            Self::Erratic | Self::Bound => {
                let longest = if has_slow_hosts { LONGEST_SLOW_ATTEMPT } else { FIRST_ATTEMPT.1 };
                let first = rng.between(FIRST_ATTEMPT.0, longest);
                (first, rng.between(CALL_TIMEOUT_US.0, CALL_TIMEOUT_US.1).max(first))
            }
            Self::Steady => (ATTEMPT_TIMEOUT.as_micros() as u64, CALL_TIMEOUT.as_micros() as u64),
            Self::Writer { .. } => (Writer::TIMEOUT.as_micros() as u64, Writer::TIMEOUT.as_micros() as u64),
        }
    }

    /// Ends a call, and returns the time until the next call; `None` if the client is done.
    ///
    /// `took` is the call's duration, and `drawn` is a random pause that fits the run's rate. All times are in
    /// microseconds.
    pub(super) fn end_call(&mut self, has_succeeded: bool, took: u64, drawn: u64) -> Option<u64> {
        match self {
            Self::Bound if !has_succeeded => Some(drawn + BOUND_CLIENT_BACKOFF.as_micros() as u64),
            Self::Erratic | Self::Bound => Some(drawn),
            Self::Steady => Some(drawn.saturating_sub(took).max(1)),
            Self::Writer { writer, attempted, acknowledged, .. } => {
                *acknowledged += u64::from(has_succeeded);
                (!writer.is_done(*attempted, *acknowledged))
                    .then_some((writer.pause.as_micros() as u64).max(1))
            }
        }
    }
}
