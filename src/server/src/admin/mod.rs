//! Services for operators: control, health, metrics and reflection.

pub(crate) mod checks;
pub(crate) mod control;
pub(crate) mod health;
mod metrics;
pub(crate) mod reflection;
