//! [`Axis`]: maps values to positions.

use std::ops::Range;

/// A labelled value on an axis.
#[derive(Clone, Debug)]
pub struct Tick {
    /// The tick's place, in the units of the data.
    pub value: f64,
    /// The text beside the tick.
    pub label: String,
}

/// The range, the scale and the labels of one dimension of a chart.
#[derive(Clone, Debug)]
pub struct Axis {
    range: Range<f64>,
    scale: fn(f64) -> f64,
    pub(crate) ticks: Vec<Tick>,
}

impl Axis {
    /// A linear axis from zero to `end`, which must be positive.
    pub fn linear(end: f64, ticks: Vec<Tick>) -> Self {
        Self { range: 0.0..end, scale: std::convert::identity, ticks }
    }

    /// A logarithmic axis. The range must be positive, and not empty.
    pub fn logarithmic(range: Range<f64>, ticks: Vec<Tick>) -> Self {
        Self { range, scale: f64::log10, ticks }
    }

    /// How far along the axis a value lies, from 0 to 1. A value outside the range lies at the nearer end.
    pub(crate) fn share(&self, value: f64) -> f64 {
        let start = (self.scale)(self.range.start);
        let end = (self.scale)(self.range.end);
        let share = ((self.scale)(value) - start) / (end - start);
        share.clamp(0.0, 1.0)
    }
}
