//! What a replica notices about the others without proof: suspicions, the pace of the primary, and disputed answers.
//!
//! `evidence` holds what can be proved.

mod dispute;
mod pace;
mod suspicion;

pub(crate) use dispute::{Disputes, result_digest};
pub(crate) use pace::Pace;
pub(crate) use suspicion::{Suspicions, Symptom};
