//! Byzantine faults as the shared code sees them: how to inject them, and the evidence that they leave.

pub(crate) mod evidence;
pub(crate) mod misbehaviour;
