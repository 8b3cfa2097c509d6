//! [`Sha256`]: the hash function of states and messages.
//!
//! The function comes from AWS-LC, whose assembly is also fast on processors without SHA extensions.
//!
//! The nodes of a simulation run on one thread, and all of them hash the same states and messages. So the simulator
//! [memoizes](Sha256::memoized) the function. Real nodes never do.

use std::cell::RefCell;
use std::fmt;

use twox_hash::XxHash64;

use crate::Digest;

/// How many digests of short inputs a simulation remembers, with 48 bytes each.
const MEMO_ENTRIES: usize = 8192;

/// How many digests of long inputs a simulation remembers. The many short inputs never displace these costly digests.
const LONG_MEMO_ENTRIES: usize = 1024;

/// The size from which an input counts as long, in bytes.
const LONG_INPUT_BYTES: usize = 16 * 1024;

/// The size in bytes up to which an input is collected and hashed in one call. Most inputs are this short, and setting
/// up the library's incremental hasher takes longer than copying them.
const SHORT_INPUT_BYTES: usize = 512;

thread_local! {
    /// A direct-mapped cache of digests, keyed by a fast hash of their inputs. Empty outside a simulation.
    static MEMO: RefCell<Vec<Option<(u64, Digest)>>> = const { RefCell::new(Vec::new()) };
}

/// An incremental SHA-256 hasher (FIPS 180-4).
pub struct Sha256(Input);

/// The bytes that a hasher has been given so far.
enum Input {
    /// The bytes are only collected, because they are few, or because their digest may be remembered.
    Collected(Vec<u8>),
    Hashed(library::Incremental),
}

impl Sha256 {
    /// Begins a hash.
    #[inline]
    pub fn new() -> Self {
        Self(Input::Collected(Vec::with_capacity(SHORT_INPUT_BYTES)))
    }

    /// Adds bytes to the input.
    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.0 {
            Input::Collected(input) if input.len() + bytes.len() <= SHORT_INPUT_BYTES || is_memoized() => {
                input.extend_from_slice(bytes);
            }
            Input::Collected(input) => {
                let mut hasher = library::Incremental::new();
                hasher.update(input);
                hasher.update(bytes);
                self.0 = Input::Hashed(hasher);
            }
            Input::Hashed(hasher) => hasher.update(bytes),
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
            Input::Hashed(hasher) => hasher.finish(),
            Input::Collected(input) => Self::digest(&input),
        }
    }

    /// The digest of `input`.
    pub fn digest(input: &[u8]) -> Digest {
        let compute = || library::digest(input);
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

impl fmt::Debug for Sha256 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sha256").finish_non_exhaustive()
    }
}

impl Default for Sha256 {
    fn default() -> Self {
        Self::new()
    }
}

fn is_memoized() -> bool {
    !MEMO.with_borrow(Vec::is_empty)
}

#[cfg(not(target_family = "wasm"))]
mod library {
    use aws_lc_rs::digest::{self, Context, SHA256};

    use crate::Digest;

    pub(super) struct Incremental(Context);

    impl Incremental {
        pub(super) fn new() -> Self {
            Self(Context::new(&SHA256))
        }

        pub(super) fn update(&mut self, bytes: &[u8]) {
            self.0.update(bytes);
        }

        pub(super) fn finish(self) -> Digest {
            convert(&self.0.finish())
        }
    }

    pub(super) fn digest(input: &[u8]) -> Digest {
        convert(&digest::digest(&SHA256, input))
    }

    fn convert(digest: &digest::Digest) -> Digest {
        Digest(digest.as_ref().try_into().expect("a SHA-256 digest has 32 bytes"))
    }
}

/// Hashing on WebAssembly, for which AWS-LC does not build.
#[cfg(target_family = "wasm")]
mod library {
    use sha2::Digest as _;

    use crate::Digest;

    pub(super) struct Incremental(sha2::Sha256);

    impl Incremental {
        pub(super) fn new() -> Self {
            Self(sha2::Sha256::new())
        }

        pub(super) fn update(&mut self, bytes: &[u8]) {
            self.0.update(bytes);
        }

        pub(super) fn finish(self) -> Digest {
            Digest(self.0.finalize().into())
        }
    }

    pub(super) fn digest(input: &[u8]) -> Digest {
        Digest(sha2::Sha256::digest(input).into())
    }
}

#[cfg(test)]
mod tests {
    use sha2::Digest as _;

    use super::*;

    #[test]
    fn an_input_has_the_same_digest_however_it_is_divided() {
        let bytes: Vec<u8> = (0..=u8::MAX).cycle().take(3 * SHORT_INPUT_BYTES).collect();
        for length in 0..=bytes.len() {
            let input = &bytes[..length];
            let expected = Digest(sha2::Sha256::digest(input).into());
            for part_bytes in [1, 100, SHORT_INPUT_BYTES, bytes.len()] {
                let hasher = input.chunks(part_bytes).fold(Sha256::new(), Sha256::chain_update);
                assert_eq!(hasher.finalize(), expected, "{length} bytes in parts of {part_bytes}");
            }
        }
    }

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
        assert!(!is_memoized());
    }
}
