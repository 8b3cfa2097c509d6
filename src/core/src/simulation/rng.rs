//! Seeded random numbers, in separate streams.

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng as _, SeedableRng as _};

/// A stream of random numbers. Each part of a simulation has its own stream, so that an additional draw in one part
/// does not change the others.
#[derive(Clone, Debug)]
pub struct Rng(ChaCha8Rng);

impl Rng {
    /// Creates a deterministic random number generator. For the same `seed`, each `stream` gives an independent
    /// sequence.
    pub fn new(seed: u64, stream: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(stream);
        Self(rng)
    }

    /// A random number from the whole range of `u64`.
    pub fn any(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number below `bound`, which must not be zero.
    pub fn below(&mut self, bound: u64) -> u64 {
        // The upper half of the product: uniform enough for a run, and needs no division.
        ((u128::from(self.0.next_u64()) * u128::from(bound)) >> 64) as u64
    }

    /// A number from `low` to `high`, inclusive.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// `true` with a probability of `per_mille` in a thousand.
    pub fn chance(&mut self, per_mille: u64) -> bool {
        self.below(1000) < per_mille
    }

    /// A random element of `items`.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len() as u64) as usize]
    }

    /// A position in `weights`, with a probability in proportion to its weight; `None` if all weights are zero.
    pub fn weighted(&mut self, weights: &[u32]) -> Option<usize> {
        let total: u64 = weights.iter().copied().map(u64::from).sum();
        if total == 0 {
            return None;
        }
        let mut left = self.below(total);
        weights.iter().position(|weight| {
            let found = left < u64::from(*weight);
            left = left.saturating_sub(u64::from(*weight));
            found
        })
    }

    /// Puts `items` into a random order.
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.below(last as u64 + 1) as usize);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_of_one_seed_differ_and_repeat() {
        let mut one = Rng::new(7, 1);
        let mut two = Rng::new(7, 2);
        let mut again = Rng::new(7, 1);
        let first: Vec<_> = (0..4).map(|_| one.any()).collect();
        assert_ne!(first, (0..4).map(|_| two.any()).collect::<Vec<_>>());
        assert_eq!(first, (0..4).map(|_| again.any()).collect::<Vec<_>>());
    }

    #[test]
    fn weights_of_zero_are_never_drawn() {
        let mut rng = Rng::new(1, 0);
        assert!((0..1000).all(|_| rng.weighted(&[0, 3, 0, 1]).is_some_and(|drawn| drawn == 1 || drawn == 3)));
        assert_eq!(rng.weighted(&[0, 0]), None);
    }
}
