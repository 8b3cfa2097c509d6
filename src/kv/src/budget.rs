//! [`Budget`]: limits the result of a command, and the keys that the command examines.
//!
//! A result has two limits:
//!
//! - A command is *refused* if its result exceeds [`MAX_RESULT_BYTES`](crate::MAX_RESULT_BYTES). This limit belongs to
//!   the log's format, because it decides whether a write takes effect.
//! - A result is *withheld* if it exceeds the quota, for which the memory of nodes is sized. The caller gets an error,
//!   but the state is the same as if the result had been sent.
//!
//! Under BFT, every replica holds all replies of a slot, so these share both limits.

use consensusctl_core::machine::Context;
use consensusctl_core::{Encode as _, probe};

use crate::types::response::FIXED_BYTES;
use crate::{KeyValue, KvError, Reply, Response, StoreConfig};

/// The size in bytes up to which no result is withheld, however small the quota is.
const MIN_SENT_BYTES: u64 = 16 << 20;

/// The limits of one command, and how much of them the command has used.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    /// The size of the largest result that is not refused, in bytes.
    max_bytes: usize,
    /// The size of the largest result that is not withheld, in bytes.
    max_sent_bytes: usize,
    /// The size in bytes up to which a result fits into any slot.
    small_bytes: usize,
    /// The size of the key-value pairs in the result so far, in bytes.
    bytes: usize,
    /// The number of pairs that were dropped from the result.
    dropped_pairs: usize,
    /// The part of `bytes` that was dropped.
    dropped_bytes: usize,
    /// The number of keys in the largest range examined so far.
    largest: usize,
    /// The number of keys examined so far, apart from the keys of the largest range.
    examined: usize,
    max_examined: usize,
}

impl Budget {
    /// The budget of a command on a store that may hold `capacity` bytes.
    pub(crate) fn new(config: &StoreConfig, capacity: u64) -> Self {
        Self {
            max_bytes: config.max_result_bytes,
            max_sent_bytes: capacity.max(MIN_SENT_BYTES).min(config.max_result_bytes as u64) as usize,
            small_bytes: config.small_result_bytes(),
            bytes: 0,
            dropped_pairs: 0,
            dropped_bytes: 0,
            largest: 0,
            examined: 0,
            max_examined: config.max_examined,
        }
    }

    /// Counts the keys that a range or a comparison has examined.
    pub(crate) fn examine(&mut self, keys: usize) -> Result<(), KvError> {
        let charged = keys.min(self.largest);
        self.largest = keys.max(self.largest);
        self.charge(charged)
    }

    /// Counts work that equals the examination of this many keys, even if it is more than any range has caused.
    pub(crate) fn charge(&mut self, keys: usize) -> Result<(), KvError> {
        self.examined += keys;
        probe!("a transaction examines too many keys", if self.examined > self.max_examined);
        if self.examined > self.max_examined { Err(KvError::TooManyOps) } else { Ok(()) }
    }

    /// Adds `kv` to the size of the result, and returns `kv`. Fails if the result becomes too large.
    pub(crate) fn spend(&mut self, kv: KeyValue) -> Result<KeyValue, KvError> {
        self.count(&kv, true).map(|()| kv)
    }

    /// Adds a key to the size of the result, and also its value if `with_value` is set. Fails if the result becomes too
    /// large.
    pub(crate) fn count(&mut self, kv: &KeyValue, with_value: bool) -> Result<(), KvError> {
        self.bytes += kv.bytes() - if with_value { 0 } else { kv.value.len() };
        if self.bytes > self.max_bytes { Err(KvError::ResultTooLarge) } else { Ok(()) }
    }

    /// The smallest number of key-value pairs that is certain to make the result too large.
    pub(crate) fn too_many(self) -> usize {
        (self.max_bytes - self.bytes) / FIXED_BYTES + 1
    }

    /// Frees the pairs that a read has just added, if the result will be withheld.
    pub(crate) fn drop_if_withheld(&mut self, kvs: &mut Vec<KeyValue>) {
        if self.bytes > self.max_sent_bytes {
            let dropped = std::mem::take(kvs);
            self.dropped_pairs += dropped.len();
            self.dropped_bytes += dropped.iter().map(KeyValue::bytes).sum::<usize>();
        }
    }

    /// Returns the command's `response`, unless its size is a reason to refuse the command. Only a command that
    /// `can_be_refused` needs room in its slot.
    pub(crate) fn fit(&self, response: Response, can_be_refused: bool, context: &Context<'_>) -> Reply {
        let room = self.max_bytes.saturating_sub(context.reply_bytes).max(self.small_bytes);
        match response.bytes() + self.dropped_bytes {
            bytes if bytes > self.max_bytes => Err(KvError::ResultTooLarge),
            bytes if bytes > room && can_be_refused => Err(KvError::SlotResultsTooLarge),
            _ => Ok(response),
        }
    }

    /// Returns the `response` of an executed command, unless it has to be withheld.
    pub(crate) fn send(&self, response: Response, has_written: bool, context: &mut Context<'_>) -> Reply {
        let bytes = response.bytes() + self.dropped_bytes;
        // A write cannot be repeated for its result, so reads leave it room.
        let slot_bytes = if has_written { 2 * self.max_sent_bytes } else { self.max_sent_bytes };
        let room = slot_bytes.saturating_sub(context.reply_bytes - context.withheld_bytes);
        if bytes <= room.clamp(self.small_bytes, self.max_sent_bytes) {
            return Ok(response);
        }
        let reply = Ok(response);
        let encoded_bytes = reply.to_bytes().len() + self.encoded_bytes_of_dropped();
        // A cache may keep a short reply, which thus belongs to the state.
        if encoded_bytes <= self.small_bytes {
            return reply;
        }
        context.withholds = Some(encoded_bytes);
        Err(if has_written {
            KvError::ResultWithheld
        } else if bytes > self.max_sent_bytes {
            KvError::ResultTooLarge
        } else {
            KvError::SlotResultsTooLarge
        })
    }

    fn encoded_bytes_of_dropped(&self) -> usize {
        let empty = KeyValue::default();
        self.dropped_bytes - self.dropped_pairs * (empty.bytes() - empty.to_bytes().len())
    }
}
