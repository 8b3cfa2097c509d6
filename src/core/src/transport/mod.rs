//! What a protocol implements so that its messages can be sent, and who may open a link.

mod introduction;
mod lanes;
mod subject;

pub use introduction::{Identity, Introduction};
pub use lanes::{CanonicalWire, Lane, Malformed, Wire};
pub use subject::{SUBJECT_DOMAIN, Subject};
