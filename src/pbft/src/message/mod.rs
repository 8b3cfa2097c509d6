//! The messages between replicas and clients (TOCS §4; the public-key variant of OSDI'99).
//!
//! A replica signs the complete canonical content of each message (see [`Signed`]), so a message convinces anyone who
//! has it, no matter who passed it on. That is why a message names its signer itself. The link over which it arrived
//! only shows where to send an answer.
//!
//! The canonical encoding of a message is what gets signed and hashed, and what the log on disk contains. Each value
//! has exactly one encoding. So a decoded message, encoded again, has the bytes that its signer signed.

mod content;
mod evidence;
mod kinds;
pub(crate) mod lanes;
mod limits;
mod numbers;
mod outline;
#[cfg(test)]
pub(crate) mod samples;
mod sizes;
#[cfg(test)]
mod tests;

pub use content::*;
pub(crate) use evidence::SlotVote;
pub use evidence::{Evidence, SignedStatement};
pub(crate) use kinds::Message;
pub(crate) use limits::{MAX_COMMANDS, REQUEST_BYTES, REQUEST_SPAN, is_spot_checked};
pub(crate) use numbers::NUMBERS_END;
pub(crate) use sizes::{
    config_certificate_size, largest_record, new_view_size, reply_size, statement_size, view_change_size,
};
