//! [`Simulator`]: the simulator of one protocol, for callers that choose the protocol at run time.

use consensusctl_core::NodeId;
use consensusctl_core::simulation::Simulated;

use crate::{Chances, Failure, Report, RunOptions, Shrunk, Sweep, SweepReport};

/// Checks a choice of lying nodes and their behaviours. The number of nodes is given if it is known.
type CheckLiars = fn(&[(NodeId, String)], Option<usize>) -> Result<(), String>;

/// The simulator's functions for one protocol.
#[derive(Clone, Copy, Debug)]
pub struct Simulator {
    /// Runs one seed.
    pub run: fn(&RunOptions) -> Report,
    /// Runs many seeds.
    pub sweep: fn(&Sweep, &(dyn Fn(u64) + Sync)) -> SweepReport,
    /// Checks a choice of lying nodes. See [`check_liars`](crate::check_liars).
    pub check_liars: CheckLiars,
    /// Finds the smallest set of faults that still causes a failure.
    pub shrink: fn(&RunOptions, &Report) -> Shrunk,
    /// Finds out when a failure became inevitable. See [`when`](crate::search::causality()).
    pub when: fn(&RunOptions, &Report, &Failure, &(dyn Fn() + Sync)) -> Chances,
}

impl Simulator {
    /// The simulator of `P`.
    pub const fn of<P: Simulated>() -> Self {
        Self {
            run: crate::run::<P>,
            sweep: crate::sweep::<P>,
            check_liars: crate::check_liars::<P>,
            shrink: crate::shrink::<P>,
            when: crate::when::<P>,
        }
    }
}
