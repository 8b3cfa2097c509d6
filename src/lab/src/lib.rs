//! Experiments on real clusters.

pub mod bench;
pub mod lessons;
pub mod scenario;
pub mod ui;
