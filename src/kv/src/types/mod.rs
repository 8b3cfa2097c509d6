//! Requests, responses and errors, and the checks that need no state.

pub(crate) mod changes;
mod display;
pub(crate) mod error;
pub(crate) mod interval;
mod json;
pub(crate) mod key;
pub(crate) mod payload;
pub(crate) mod request;
pub(crate) mod response;
pub(crate) mod validate;
