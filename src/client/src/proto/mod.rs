//! The messages that clients and nodes exchange: the generated types, and the conversions between them and the store's
//! own types.
//!
//! Both ends use this module: the clients turn requests into messages and messages into responses, and the
//! nodes' services do the reverse. Generated types are used only here and in those two places.
//!
//! # Invariants
//!
//! 1. Conversions are total: every message gives a value or a [`Malformed`] error that says what is wrong, with etcd's
//!    text where etcd has one.
//! 2. Converting a value to a message and back gives the same value.
//! 3. Byte strings are shared, never copied.
//!
//! # Metadata
//!
//! | key | on | meaning |
//! |---|---|---|
//! | [`SESSION`] | writes | the command's session and number, so that it is executed only once: see `protos/session.proto` |
//! | [`TOKEN`] | calls | who makes the call, as returned by `Authenticate` |
//! | [`REQUIRE_LEADER`] | watches | `true`: end the stream if the node has no leader |
//! | [`OUTCOME`] | errors | whether the command may have been executed: `never-executed` or `unknown` |
//! | [`REASON`] | errors | the [`Reason`], if there is one, such as `no-leader` or `compacted` |
//! | [`LEADER`] | errors | the leader's id, if the node that responds knows it |

mod codec;
mod control;
pub(crate) mod etcd_texts;
mod faults;
mod metadata;
mod names;
pub mod pb;
mod reason;
mod requests;
mod responses;
#[cfg(test)]
mod tests;
mod users;

pub(crate) use codec::{BoundedCodec, check_items};
pub use control::status_of;
pub use metadata::{
    Execution, leader_of, max_result_of, outcome_of, session_of, set_leader, set_outcome, set_state, state_of,
};
pub(crate) use metadata::{ResultLimit, limit_result, set_session};
pub use names::{
    ANONYMOUS, CLUSTER, LARGE_RESULT, LEADER, ONE_PAGE, OUTCOME, REASON, REQUIRE_LEADER, SESSION, STATE,
    TOKEN,
};
pub use reason::{Reason, reason_of, set_reason};
pub use requests::Malformed;
pub use responses::{Header, UnexpectedResponse, to_event};
pub(crate) use users::key_of_bcrypt_password;
pub use users::{Bearer, MAX_NAME_BYTES, key_of_bcrypt_hash, key_of_password};

/// How many commands a batch may contain: see `protos/session.proto`.
pub const MAX_BATCH_COMMANDS: usize = 128;
