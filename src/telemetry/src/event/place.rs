//! [`Place`]: where an event happens.

use std::fmt;

use consensusctl_core::NodeId;
use serde::{Deserialize, Serialize};

/// Where an event happens. JSON has the place's name, such as `n1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub enum Place {
    /// A node: `n1`.
    Node(NodeId),
    /// A simulated adversary that has the same id and key as a node: `n1'`.
    Twin(NodeId),
    /// A client, by the id of its key or by its number in the simulator: `client 1001`.
    Client(u64),
    /// A simulated process that signs the requests of clients, by its number: `process 0`.
    Process(u32),
    /// The cluster as a whole: `world`.
    World,
}

impl Place {
    /// The place of a node, or of a client that signs its requests.
    pub fn of(id: NodeId) -> Self {
        if id < NodeId::FIRST_CLIENT { Self::Node(id) } else { Self::Client(id.0) }
    }

    /// The node's id, if the place is a node or a twin.
    pub const fn node(self) -> Option<NodeId> {
        match self {
            Self::Node(id) | Self::Twin(id) => Some(id),
            Self::Client(_) | Self::Process(_) | Self::World => None,
        }
    }

    /// Returns the name to show in a trace, followed by "(lies)" if `lies` is set.
    pub(super) fn marked(self, lies: bool) -> String {
        if lies { format!("{self} (lies)") } else { self.to_string() }
    }

    fn parse(name: &str) -> Option<Self> {
        match name.split_once(' ') {
            Some(("client", number)) => number.parse().ok().map(Self::Client),
            Some(("process", number)) => number.parse().ok().map(Self::Process),
            Some(_) => None,
            None if name == "world" => Some(Self::World),
            None => {
                let id = name.strip_prefix('n')?;
                match id.strip_suffix('\'') {
                    Some(id) => id.parse().ok().map(Self::Twin),
                    None => id.parse().ok().map(Self::Node),
                }
            }
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => write!(f, "n{id}"),
            Self::Twin(id) => write!(f, "n{id}'"),
            Self::Client(number) => write!(f, "client {number}"),
            Self::Process(number) => write!(f, "process {number}"),
            Self::World => f.write_str("world"),
        }
    }
}

impl From<Place> for String {
    fn from(place: Place) -> Self {
        place.to_string()
    }
}

impl TryFrom<String> for Place {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        Self::parse(&name).ok_or_else(|| format!("invalid place `{name}`"))
    }
}
