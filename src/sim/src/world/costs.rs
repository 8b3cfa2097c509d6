//! How long messages, signatures and execution take on a healthy processor, in simulated time.
//!
//! A slot takes equally long on all nodes. In most runs execution is fast. In some runs each key that is read or
//! written is expensive, so that listings and range deletions take a long time. In others, a few commands and listings
//! take 50 ms to several seconds, and everything behind them has to wait.

use consensusctl_core::simulation::Rng;
use consensusctl_core::{Committed, Index, State, VecMap};

use super::Workload;

/// How expensive the state machine's work is in a run. All times are in microseconds.
#[derive(Clone, Copy, Debug)]
struct Prices {
    command: u64,
    /// The time for each key that is read or written, in microseconds.
    key: u64,
    /// How many commands and listings in a thousand are heavy, which means slow to execute.
    heavy_per_mille: u64,
    /// The shortest and the longest time of a heavy command or listing, in microseconds.
    heavy: (u64, u64),
    /// The minimum number of normal operations between two operations that the simulator makes artificially slow.
    ///
    /// An operation is a command or a range read.
    apart: u64,
}

/// The profiles of simulated execution times. Each run picks one at random.
///
/// In every profile, slow commands occupy the apply thread for less than a quarter of the time.
const PRICES: [Prices; 5] = [
    Prices { command: 5, key: 1, heavy_per_mille: 0, heavy: (0, 0), apart: 0 },
    Prices { command: 20, key: 5, heavy_per_mille: 0, heavy: (0, 0), apart: 0 },
    Prices { command: 50, key: 500, heavy_per_mille: 0, heavy: (0, 0), apart: 0 },
    Prices { command: 20, key: 5, heavy_per_mille: 12, heavy: (50_000, 300_000), apart: 20 },
    Prices { command: 20, key: 5, heavy_per_mille: 2, heavy: (500_000, 4_000_000), apart: 250 },
];

/// How long it may take to verify a signature, in microseconds. The first two values are those of real machines.
const SIGNATURES: [u64; 4] = [32, 55, 6, 100];

/// How many signatures a processor makes in the time in which it verifies one.
const SIGNATURES_PER_VERIFICATION: u64 = 3;

/// How long it takes to send or receive an empty message, in microseconds.
const MESSAGE_US: u64 = 4;

/// How many bytes of a message or command a processor copies, encrypts and hashes in a microsecond.
const BYTES_PER_US: u64 = 500;

/// The simulated cost of messages, signatures and execution, for all nodes.
#[derive(Debug)]
pub(crate) struct Costs {
    rng: Rng,
    prices: Prices,
    /// How long it takes to verify a signature.
    signature: u64,
    slots: VecMap<Index, u64>,
    /// How many commands and listings there were since the last heavy one.
    light: u64,
    /// The number by which the prices of execution are divided.
    discount: u64,
}

impl Costs {
    /// How long a protocol takes for one input, without signatures, in microseconds.
    pub(crate) const STEP_US: u64 = 2;

    /// Replaces the random generator, so that execution times differ from now on.
    pub(crate) fn fork(&mut self, rng: Rng) {
        self.rng = rng;
    }

    pub(crate) fn new(mut rng: Rng) -> Self {
        let prices = *rng.pick(&PRICES);
        let signature = *rng.pick(&SIGNATURES);
        Self { rng, prices, signature, slots: VecMap::new(), light: 0, discount: 1 }
    }

    /// The costs of a fast machine.
    pub(crate) fn lowest(rng: Rng) -> Self {
        Self { prices: PRICES[0], signature: SIGNATURES[0], ..Self::new(rng) }
    }

    /// Makes execution `factor` times cheaper, because all processors stay slower by that factor.
    ///
    /// [`PRICES`] are already inflated to what an apply thread can bear, so a lasting slowdown must not multiply them.
    pub(crate) const fn discount_execution(&mut self, factor: u64) {
        self.discount = factor;
    }

    /// The processor time of execution whose full price is `cost`.
    pub(crate) const fn discounted(&self, cost: u64) -> u64 {
        cost.div_ceil(self.discount)
    }

    /// How long it takes to send or receive a message of `size` bytes, without signatures.
    pub(crate) const fn of_message(size: usize) -> u64 {
        MESSAGE_US + size as u64 / BYTES_PER_US
    }

    /// How long it takes to make and to verify these numbers of signatures.
    pub(crate) fn of_signatures(&self, made: u64, verified: u64) -> u64 {
        made * self.signature / SIGNATURES_PER_VERIFICATION + verified * self.signature
    }

    /// How long it takes to execute these slots in this state. Slots that were applied before take no
    /// time.
    pub(crate) fn of_slots<W: Workload>(&mut self, slots: &[Committed], state: &State<W::Machine>) -> u64 {
        let new = slots.iter().filter(|slot| slot.index > state.applied);
        new.map(|slot| self.of_slot::<W>(slot, state)).sum()
    }

    fn of_slot<W: Workload>(&mut self, slot: &Committed, state: &State<W::Machine>) -> u64 {
        if let Some(cost) = self.slots.get(&slot.index) {
            return *cost;
        }
        let mut cost = 1;
        for proposal in &slot.proposals {
            cost += self.of_command(W::work_of_command(proposal, state));
            cost += proposal.command.len() as u64 / BYTES_PER_US;
        }
        self.slots.insert(slot.index, cost);
        cost
    }

    /// How long a read of `keys` keys takes, in microseconds. Only a listing (a read of a range) may be picked to be
    /// extra slow.
    pub(crate) fn of_read(&mut self, keys: u64, is_listing: bool) -> u64 {
        if is_listing { self.of_command(keys) } else { self.prices.command + keys * self.prices.key }
    }

    fn of_command(&mut self, keys: u64) -> u64 {
        let Prices { command, key, heavy_per_mille, heavy: (low, high), apart } = self.prices;
        self.light += 1;
        let mut cost = command + keys * key;
        // Several in a row would keep the apply thread busy for longer than clients can wait.
        if self.rng.chance(heavy_per_mille) && self.light > apart {
            cost += self.rng.between(low, high);
            self.light = 0;
        }
        cost
    }
}
