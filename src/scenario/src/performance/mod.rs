//! Expectations of goodput, latency and leader changes.
//!
//! An engine reports only plain observations in each [`View`](crate::View): the status of each node, and when each
//! write began and ended. A [`Meter`] collects the observations of a measuring window in a [`Measurement`], which is
//! then compared with the scenario's [`Targets`].
//!
//! [`Measurement`]: targets::Measurement

mod meter;
mod targets;
#[cfg(test)]
mod tests;

pub(crate) use meter::Meter;
pub(crate) use targets::{Goodput, LatencyLimits, Ratio, Targets};
