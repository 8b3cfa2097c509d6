//! Arithmetic on views and sequence numbers, and conversions to the types of the shared code.

use std::fmt;

use consensusctl_core::{Epoch, Index};

use super::content::{Sequence, View};

/// The exclusive upper bound of all views and sequence numbers in messages, so that calculations with them never
/// overflow. A cluster that orders a million batches a second gets there in 290,000 years.
pub(crate) const NUMBERS_END: u64 = u64::MAX / 2;

/// The number of view numbers reserved for each cluster configuration.
///
/// A configuration that begins after sequence number n starts at view n times this constant, so that view numbers never
/// decrease.
///
/// A cluster that runs out of views needs a new configuration. That would take eleven days at one view change per
/// second. Honest replicas come nowhere near this rate, because they wait longer after each view change.
const VIEWS_PER_CONFIGURATION: u64 = 1_000_000;

impl View {
    /// The first view of the configuration that begins after this slot.
    pub(crate) const fn first_after(sequence: Sequence) -> Self {
        Self(sequence.0.saturating_mul(VIEWS_PER_CONFIGURATION))
    }

    /// The index of the view's configuration: the slot after which it begins.
    pub const fn config_index(self) -> Sequence {
        Sequence(self.0 / VIEWS_PER_CONFIGURATION)
    }

    /// The view's number among the views of its configuration, from 0.
    pub const fn number(self) -> u64 {
        self.0 % VIEWS_PER_CONFIGURATION
    }
}

macro_rules! number {
    ($name:ident, $shared:ident) => {
        impl $name {
            /// The first view, or the position before the first sequence number.
            pub const ZERO: Self = Self(0);

            /// The next number.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0 + 1)
            }

            /// The previous number, or zero.
            #[must_use]
            pub const fn prev(self) -> Self {
                Self(self.0.saturating_sub(1))
            }
        }

        impl From<$name> for $shared {
            fn from(number: $name) -> Self {
                Self(number.0)
            }
        }

        impl From<$shared> for $name {
            fn from(number: $shared) -> Self {
                Self(number.0)
            }
        }
    };
}

/// Formats the view as its number within its configuration.
///
/// For example, `2` is view 2 of the initial configuration, and `2@128` is view 2 of the configuration that begins
/// after slot 128.
impl fmt::Display for View {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.config_index() {
            Sequence::ZERO => self.number().fmt(f),
            after => f.pad(&format!("{}@{after}", self.number())),
        }
    }
}

impl fmt::Display for Sequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

number!(View, Epoch);
number!(Sequence, Index);
