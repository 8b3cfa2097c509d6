//! Services for operators: control, health, metrics and reflection.

pub(crate) mod control;
pub(crate) mod corruption_check;
pub(crate) mod exposition;
pub(crate) mod health;
pub(crate) mod leadership;
mod metrics;
pub(crate) mod reflection;
