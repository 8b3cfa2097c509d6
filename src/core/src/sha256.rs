//! [`Sha256`]: the hash function of states and messages.
//!
//! The nodes of a simulation run on one thread, and all of them hash the same states and messages. So the simulator
//! [memoizes](Sha256::memoized) the function. Real nodes never do.

use std::cell::RefCell;

use sha2::Digest as _;
use twox_hash::XxHash64;

use crate::Digest;

/// How many digests of short inputs a simulation remembers, with 48 bytes each.
const MEMO_ENTRIES: usize = 8192;

/// How many digests of long inputs a simulation remembers. The many short inputs never displace these costly digests.
const LONG_MEMO_ENTRIES: usize = 1024;

/// The size from which an input counts as long, in bytes.
const LONG_INPUT_BYTES: usize = 16 * 1024;

/// The initial capacity for a memoized input, in bytes. Most inputs are shorter.
const INPUT_CAPACITY: usize = 256;

thread_local! {
    /// A direct-mapped cache of digests, keyed by a fast hash of their inputs. Empty outside a simulation.
    static MEMO: RefCell<Vec<Option<(u64, Digest)>>> = const { RefCell::new(Vec::new()) };
}

/// An incremental SHA-256 hasher (FIPS 180-4).
#[derive(Debug)]
pub struct Sha256(Input);

/// The bytes that a hasher has been given so far.
#[derive(Debug)]
enum Input {
    Hashed(sha2::Sha256),
    /// The bytes are only collected, because their digest may be remembered.
    Collected(Vec<u8>),
}

impl Sha256 {
    /// Begins a hash.
    #[inline]
    pub fn new() -> Self {
        if MEMO.with_borrow(Vec::is_empty) {
            Self(Input::Hashed(sha2::Sha256::new()))
        } else {
            Self(Input::Collected(Vec::with_capacity(INPUT_CAPACITY)))
        }
    }

    /// Adds bytes to the input.
    #[inline]
    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.0 {
            Input::Hashed(hasher) => hasher.update(bytes),
            Input::Collected(input) => input.extend_from_slice(bytes),
        }
    }

    /// Adds bytes to the input, and returns the hasher.
    #[inline]
    #[must_use]
    pub fn chain_update(mut self, bytes: impl AsRef<[u8]>) -> Self {
        self.update(bytes.as_ref());
        self
    }

    /// The digest of all bytes that were added.
    pub fn finalize(self) -> Digest {
        match self.0 {
            Input::Hashed(hasher) => Digest(hasher.finalize().into()),
            Input::Collected(input) => Self::digest(&input),
        }
    }

    /// The digest of `input`.
    pub fn digest(input: &[u8]) -> Digest {
        let compute = || Digest(sha2::Sha256::digest(input).into());
        MEMO.with_borrow_mut(|memo| {
            if memo.is_empty() {
                return compute();
            }
            let key = XxHash64::oneshot(0, input);
            let position = if input.len() < LONG_INPUT_BYTES {
                key as usize % MEMO_ENTRIES
            } else {
                MEMO_ENTRIES + key as usize % LONG_MEMO_ENTRIES
            };
            let entry = &mut memo[position];
            entry.take_if(|(other_key, _)| *other_key != key);
            let (_, digest) = entry.get_or_insert_with(|| (key, compute()));
            *digest
        })
    }

    /// Runs `simulation`, during which this thread remembers recent digests instead of computing them again.
    ///
    /// Only for the simulator: inputs are recognized by a 64-bit hash, for which a real attacker could find collisions.
    /// By chance, one new input in 2^51 is mistaken for a remembered input.
    pub fn memoized<T>(simulation: impl FnOnce() -> T) -> T {
        /// Ends the memoization, also if the simulation panics.
        struct Scope;

        impl Drop for Scope {
            fn drop(&mut self) {
                MEMO.take();
            }
        }

        MEMO.set(vec![None; MEMO_ENTRIES + LONG_MEMO_ENTRIES]);
        let _scope = Scope;
        simulation()
    }
}

impl Default for Sha256 {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memoization_changes_no_digest() {
        let check = || {
            let long = vec![1; LONG_INPUT_BYTES];
            assert_eq!(Sha256::digest(&long), Digest(sha2::Sha256::digest(&long).into()));
            // More inputs than entries, so that entries are replaced.
            for number in 0..2 * MEMO_ENTRIES {
                let input = number.to_le_bytes();
                let expected = Digest(sha2::Sha256::digest(input).into());
                assert_eq!(Sha256::digest(&input), expected);
                assert_eq!(
                    Sha256::new().chain_update(&input[..1]).chain_update(&input[1..]).finalize(),
                    expected
                );
            }
        };
        check();
        Sha256::memoized(check);
    }

    #[test]
    fn memoization_ends_with_a_simulation_that_panics() {
        let ended = std::panic::catch_unwind(|| Sha256::memoized(|| panic!("a failed assertion")));
        assert!(ended.is_err());
        assert!(matches!(Sha256::new().0, Input::Hashed(_)));
    }
}
