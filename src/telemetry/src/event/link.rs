//! [`LinkFact`]: what a link tells its node's protocol about a slow message.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::place::Place;

/// A link's report of a message that is still under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum LinkFact {
    /// More bytes of an incomplete message have arrived.
    Arriving {
        /// The sender of the message.
        peer: Place,
        /// The RPC that carries the message.
        rpc: String,
        /// How many bytes have arrived since the previous report.
        bytes: usize,
    },
    /// A message still waits on the node's own host.
    Queued {
        /// The receiver of the message.
        peer: Place,
        /// The RPC that carries the message.
        rpc: String,
    },
}

impl fmt::Display for LinkFact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Arriving { peer, rpc, bytes } => {
                write!(f, "a message from {peer} is arriving on {rpc}: {bytes} B more")
            }
            Self::Queued { peer, rpc } => write!(f, "a message for {peer} is queued on {rpc}"),
        }
    }
}
