//! [`Fingerprint`]: a cheap hash for comparing what nodes have done.

use twox_hash::XxHash3_128;

use crate::Proposal;

/// A hash: different contents almost certainly have different values. It is the same on every machine, and nodes
/// store it, so it must never change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fingerprint(u64);

impl Fingerprint {
    /// The fingerprint of these proposals, in this order.
    pub fn of(proposals: &[Proposal]) -> Self {
        let mut print = Self::default();
        for proposal in proposals {
            print.proposal(proposal);
        }
        print
    }

    /// A fingerprint that continues hashing from `value`.
    pub const fn seeded(value: u64) -> Self {
        Self(value)
    }

    /// The hash of everything added so far.
    pub fn value(self) -> u64 {
        self.0
    }

    /// Adds a proposal: its id, its time and its command.
    pub fn proposal(&mut self, proposal: &Proposal) {
        self.mix(proposal.id.origin.0);
        self.mix(proposal.id.incarnation);
        self.mix(proposal.id.counter);
        self.mix(proposal.time.0);
        self.bytes(&proposal.command);
    }

    /// Adds a number.
    #[inline]
    pub fn mix(&mut self, value: u64) {
        // The finalizer of SplitMix64.
        let mut z = self.0.rotate_left(5) ^ value.wrapping_add(0x9e37_79b9_7f4a_7c15);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.0 = z ^ (z >> 31);
    }

    /// Mixes the length and the contents of `bytes` into the fingerprint.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.mix(XxHash3_128::oneshot(bytes) as u64);
    }
}
