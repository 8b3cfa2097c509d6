//! [`Guide`]: which runs a guided sweep makes next.
//!
//! Half of the runs are the next seeds. The others are variants of earlier seeds that reached new situations: the same
//! cluster, settings and faults, with other timing and requests. A seed that no longer adds coverage is dropped in
//! favour of more promising ones.

use crate::coverage::Coverage;
use crate::run::{RunOptions, RunReport};

/// Chooses the runs of a coverage-guided sweep: new seeds, and variants of the seeds that have added coverage.
#[derive(Debug, Default)]
pub(crate) struct Guide {
    tried: Vec<Tried>,
    /// The combined coverage of all runs so far.
    reached: Coverage,
}

/// A seed that the coverage-guided search has already run, with an estimate of how useful another variant of it would
/// be.
#[derive(Debug)]
struct Tried {
    seed: u64,
    /// The number of the seed's variants that were run.
    variants: u64,
    /// An estimate of how much new coverage another variant of this seed's run would add.
    promise: usize,
}

impl Guide {
    /// Returns the options for the next `count` simulation runs.
    ///
    /// Every second run is a variant of the most promising seed so far, if there is one. The others use new seeds.
    pub(crate) fn next_runs(&mut self, options: &RunOptions, count: u64) -> Vec<RunOptions> {
        let mut runs = Vec::new();
        for place in 0..count {
            let promising = self.tried.iter_mut().max_by_key(|tried| tried.promise);
            let promising = promising.filter(|tried| place % 2 == 1 && tried.promise > 0);
            let (seed, variant) = if let Some(tried) = promising {
                tried.variants += 1;
                tried.promise /= 2;
                (tried.seed, tried.variants)
            } else {
                let seed = options.seed + self.tried.len() as u64;
                self.tried.push(Tried { seed, variants: 0, promise: 0 });
                (seed, 0)
            };
            runs.push(RunOptions { seed, variant, coverage: true, ..options.clone() });
        }
        runs
    }

    /// Records the coverage of a finished simulation run, and credits the run's seed with any coverage that is new.
    pub(crate) fn learn(&mut self, report: &RunReport) {
        let new = self.reached.add(&report.coverage);
        if let Some(tried) = self.tried.iter_mut().find(|tried| tried.seed == report.seed) {
            tried.promise += new;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_the_runs_are_variants_of_the_most_promising_seeds() {
        let options = RunOptions { seed: 10, ..RunOptions::default() };
        let mut guide = Guide::default();
        let mut next = |count, promises: [usize; 2]| -> Vec<_> {
            for (tried, promise) in guide.tried.iter_mut().skip(1).step_by(2).zip(promises) {
                tried.promise = promise;
            }
            guide.next_runs(&options, count).iter().map(|options| (options.seed, options.variant)).collect()
        };
        assert_eq!(next(4, [0, 0]), [(10, 0), (11, 0), (12, 0), (13, 0)]);
        assert_eq!(next(6, [8, 5]), [(14, 0), (11, 1), (15, 0), (13, 1), (16, 0), (11, 2)]);
        assert_eq!((guide.tried[1].promise, guide.tried[3].promise), (2, 2));
    }
}
