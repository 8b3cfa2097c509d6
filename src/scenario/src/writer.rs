//! [`Writer`]: a client that puts values of a chosen size, at a chosen pace.

use std::time::Duration;

use clap::{Args, value_parser};

use crate::{Failure, Invalid, Result, args};

/// The size of a writer's largest value, in bytes. The request still fits into etcd's default limit of 1.5 MiB.
const MAX_VALUE_BYTES: u64 = 1_500_000;

/// The most bytes of values that one writer may leave in the store. A scenario reads the whole store back in one call.
const MAX_STORED_BYTES: u64 = 16_000_000;

/// The most bytes of values that one writer may send. The history keeps each value in memory, even if the put fails.
const MAX_SENT_BYTES: u64 = 256_000_000;

/// The client that the step `start writer` describes. The client calls a single node, without a session, and makes one
/// put at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Args)]
#[group(skip)]
pub struct Writer {
    /// The size of each value.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u64).range(1..=MAX_VALUE_BYTES))]
    pub bytes: u64,
    /// The time from the end of one put to the start of the next put.
    #[arg(long, value_name = "TIME", default_value = "100ms", value_parser = args::positive_duration)]
    pub pause: Duration,
    /// How many keys the writer overwrites in turn.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u64).range(1..))]
    keys: u64,
    /// The number of acknowledged puts after which the writer stops.
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    count: Option<u64>,
}

impl Writer {
    /// How long a writer waits for an answer: longer than a node needs to report that a request has timed out.
    pub const TIMEOUT: Duration = Duration::from_secs(10);

    pub(crate) fn check(&self) -> Result<()> {
        if self.keys.saturating_mul(self.bytes) > MAX_STORED_BYTES {
            let why = Invalid::new(format!("a writer can store at most {MAX_STORED_BYTES} bytes"));
            return Err(why.hint("lower --keys or --bytes"));
        }
        if self.count.is_some_and(|count| self.exceeds_history(count)) {
            let why = Invalid::new(format!("a writer can send at most {MAX_SENT_BYTES} bytes"));
            return Err(why.hint("lower --count or --bytes"));
        }
        Ok(())
    }

    /// Whether the values of this number of puts are too large for the history.
    fn exceeds_history(&self, puts: u64) -> bool {
        puts.saturating_mul(self.bytes) > MAX_SENT_BYTES
    }

    /// Whether the writer stops after these numbers of attempted and acknowledged puts.
    pub fn is_done(&self, attempted: u64, acknowledged: u64) -> bool {
        self.has_reached_count(acknowledged) || self.is_exhausted(attempted, acknowledged)
    }

    /// Whether the writer must stop early after these numbers of puts, because the history has no room for more.
    pub fn is_exhausted(&self, attempted: u64, acknowledged: u64) -> bool {
        !self.has_reached_count(acknowledged) && self.exceeds_history(attempted + 1)
    }

    fn has_reached_count(&self, acknowledged: u64) -> bool {
        self.count.is_some_and(|count| acknowledged >= count)
    }

    /// The failure of a scenario in which a writer [is exhausted](Self::is_exhausted).
    pub(crate) fn exhaustion() -> Failure {
        Failure::new(
            format!("a writer sends at most {MAX_SENT_BYTES} bytes"),
            "a writer needs more: lower --bytes, raise --pause, or set --count",
        )
    }

    /// The key and the value of the put with this `number`. `client` is the writer's id in the history.
    pub fn put(&self, client: u64, number: u64) -> (String, Vec<u8>) {
        let key = format!("writer/{client}/{}", number % self.keys);
        let mut value = number.to_string().into_bytes();
        value.resize(self.bytes as usize, b'.');
        (key, value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_is_exhausted_only_if_puts_remain() {
        let endless = Writer { bytes: 1_000_000, pause: Duration::from_millis(1), keys: 1, count: None };
        assert!(!endless.is_exhausted(255, 255));
        assert!(endless.is_exhausted(256, 256));
        let counted = Writer { count: Some(256), ..endless };
        assert!(!counted.is_exhausted(256, 256));
        assert!(counted.is_exhausted(256, 255));
    }
}
