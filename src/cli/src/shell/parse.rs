//! Parsers for the values of arguments.

use std::num::NonZeroU16;

use consensusctl_cluster::config::{check_address, check_listen_address};
use consensusctl_core::NodeId;
pub(crate) use consensusctl_scenario::args::{duration, positive_duration};
use serde::de::DeserializeOwned;

/// Parses `host:port`.
pub(crate) fn address(text: &str) -> Result<String, String> {
    check_address(text).map(|()| text.to_owned())
}

/// Parses a `host:port` to listen on. The host may stand for all interfaces.
pub(crate) fn listen_address(text: &str) -> Result<String, String> {
    check_listen_address(text).map(|()| text.to_owned())
}

pub(crate) fn port(text: &str) -> Result<u16, String> {
    let port = text.parse::<NonZeroU16>();
    port.map(NonZeroU16::get).map_err(|_| "a port is a number from 1 to 65535".to_owned())
}

/// Parses the id of a member.
pub(crate) fn member(text: &str) -> Result<NodeId, String> {
    let id = text.parse().ok().filter(|id| (NodeId(1)..NodeId::FIRST_CLIENT).contains(id));
    id.ok_or_else(|| format!("a node's id is a number from 1 to {}", NodeId::FIRST_CLIENT.prev()))
}

/// Parses a command-line argument as JSON. Used only for internal arguments that `consensusctl` passes to its own
/// subprocesses.
pub(crate) fn json<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    serde_json::from_str(text).map_err(|error| error.to_string())
}
