//! Locks and elections: the keys of a queue, and the calls that use these keys.

pub(crate) mod queue_call;
#[cfg(test)]
mod tests;
pub(crate) mod wait_queue;
