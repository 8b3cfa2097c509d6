//! Byzantine faults as the shared code sees them: how to inject them, and the evidence that they leave.

pub(crate) mod attack;
pub(crate) mod evidence;
