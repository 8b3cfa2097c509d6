//! Attacks that forge or alter messages, states and replies.

pub(crate) mod corrupt_signature;
pub(crate) mod false_members;
pub(crate) mod false_status;
pub(crate) mod lying_state;
pub(crate) mod mutate;
pub(crate) mod recombine;
pub(crate) mod usurp;
pub(crate) mod wrong_reply;
