//! Many runs: sweeps that look for a failure, and tools that reduce a failure to its cause.

pub(crate) mod causality;
mod guided;
pub(crate) mod replay;
pub(crate) mod shrink;
pub(crate) mod sweep;
