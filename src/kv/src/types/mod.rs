//! Requests, responses and errors, and the checks that need no state.
//!
//! `request`, `response`, `error` and `json` import each other: an error names the limit that was exceeded, and the
//! JSON helpers serve the types of both directions.

pub(crate) mod auth;
pub(crate) mod changes;
mod display;
pub(crate) mod error;
pub(crate) mod interval;
mod json;
pub(crate) mod key;
pub(crate) mod payload;
pub(crate) mod request;
pub(crate) mod response;
pub(crate) mod settings;
pub(crate) mod token;
pub(crate) mod validate;

#[cfg(test)]
mod tests;
