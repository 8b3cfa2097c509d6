//! What a protocol implements so that its messages can be sent, who may open a link, and what a link drops.

mod introduction;
mod lanes;
mod queues;
mod subject;

pub use introduction::{Identity, Introduction};
pub use lanes::{CanonicalWire, Lane, Malformed, Wire};
pub use queues::{
    CHECKS_PER_TURN, MAX_MESSAGE_BYTES, PEER_QUEUE, QueueLimits, fits_peer_budget, throttle_time,
};
pub use subject::{SUBJECT_DOMAIN, Subject};
