//! What a protocol implements so that its messages can be sent, who may open a link, what a link drops and reports, and
//! when a protocol sends a message again.

mod introduction;
mod lanes;
mod overtime;
mod path;
mod queues;
mod resend;
mod subject;

pub use introduction::{Identity, Introduction};
pub use lanes::{CanonicalWire, Malformed, Wire};
pub use overtime::Overtime;
pub use path::{Path, Paths, TRANSFER_REPORT_INTERVAL};
pub use queues::{
    CHECKS_PER_TURN, MAX_MESSAGE_BYTES, PEER_QUEUE, QueueLimits, fits_peer_budget, throttle_time,
};
pub use resend::{ResendRule, ResendTimer, SendWindow, TRANSFER_PATIENCE};
pub use subject::{SUBJECT_DOMAIN, Subject};

pub use crate::protocol::link::{Lane, LinkEvent, RoundTrip};
