//! Code probes: named counters on rare branches, as in FoundationDB.
//!
//! A *sweep* is a series of simulations with different seeds.
//!
//! A sweep that passes says nothing about a branch that it never took. So [`probe!`](crate::probe) marks the branches
//! that matter, and a sweep reports those that it missed. Outside the simulator, a probe reads one thread-local flag.
//! The marked code cannot read the counters. But faults wait for [triggers](ProbeKind::Trigger), so a new trigger
//! changes what each seed does.

use std::cell::{Cell, RefCell};

/// A coverage point: a branch that is marked with [`probe!`](crate::probe), so that the simulator can report whether it
/// was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Probe {
    /// The crate that contains the probe, spelt as in Rust paths.
    pub owner: &'static str,
    /// A description of the situation in which the code reaches this probe.
    pub name: &'static str,
    /// What the simulator does with the probe.
    pub kind: ProbeKind,
}

/// What the simulator does with a probe, apart from counting it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeKind {
    /// A sweep of the usual length must reach the probe.
    ///
    /// A sweep is a series of simulations with different seeds.
    Expected,
    /// A sweep must reach the probe if the protocol tolerates only crashes. Sweeps of other protocols do not list the
    /// probe.
    ///
    /// A sweep is a series of simulations with different seeds.
    Cft,
    /// A sweep must reach the probe if the protocol is Byzantine fault tolerant. Sweeps of other protocols do not list
    /// the probe.
    ///
    /// A sweep is a series of simulations with different seeds.
    Bft,
    /// The probe marks a vulnerable moment, at which the simulator may inject a fault.
    ///
    /// A sweep (a series of simulations with different seeds) must reach the probe.
    Trigger,
    /// The simulator is not required to reach the probe, because that takes very many seeds or a particular protocol.
    Rare,
}

inventory::collect!(Probe);

thread_local! {
    static IS_RECORDING: Cell<bool> = const { Cell::new(false) };
    static REACHED: RefCell<Vec<&'static Probe>> = const { RefCell::new(Vec::new()) };
}

impl Probe {
    /// All probes in this program, in no particular order.
    pub fn all() -> impl Iterator<Item = &'static Self> {
        inventory::iter::<Self>.into_iter()
    }

    /// Starts or stops recording on this thread.
    pub fn set_recording(is_recording: bool) {
        IS_RECORDING.set(is_recording);
    }

    /// The probes that this thread has reached since the last call, in order.
    pub fn take_reached() -> Vec<&'static Self> {
        REACHED.take()
    }

    #[doc(hidden)]
    #[inline]
    pub fn reach_if(&'static self, condition: impl FnOnce() -> bool) {
        if IS_RECORDING.get() && condition() {
            REACHED.with_borrow_mut(|reached| reached.push(self));
        }
    }
}

/// Marks a branch as a [`Probe`], optionally with a
/// [kind](crate::simulation::ProbeKind) and a condition. The condition is evaluated only in the simulator.
///
/// ```
/// # let removed = 0;
/// consensusctl_core::probe!("the log is truncated");
/// consensusctl_core::probe!(Rare, "all of the log is truncated", if removed > 1000);
/// ```
#[macro_export]
macro_rules! probe {
    ($name:literal $(, if $condition:expr)?) => {
        $crate::probe!(Expected, $name $(, if $condition)?)
    };
    ($kind:ident, $name:literal $(, if $condition:expr)?) => {{
        use $crate::simulation::{Probe, ProbeKind};
        const PROBE: Probe = Probe { owner: env!("CARGO_CRATE_NAME"), name: $name, kind: ProbeKind::$kind };
        $crate::simulation::submit!(PROBE);
        PROBE.reach_if(|| true $(&& $condition)?);
    }};
}
