//! Injected faults as nodes get them: link faults in `links`, and attacks in `attack` and `assignment`.
//! [`consensusctl_scenario`] has them as users write them. `plan` decides what a new fault changes, and `delivery` sends
//! the result to a node.

pub(crate) mod assignment;
pub(crate) mod attack;
pub(crate) mod delivery;
pub(crate) mod links;
pub(crate) mod plan;

use consensusctl_core::NodeId;
use consensusctl_core::text::joined;

/// Ids as a list with a noun, for example `node 1` or `nodes 1, 2, 3`.
pub fn node_list<'a>(ids: impl IntoIterator<Item = &'a NodeId>) -> String {
    let ids: Vec<_> = ids.into_iter().collect();
    let noun = if ids.len() > 1 { "nodes" } else { "node" };
    format!("{noun} {}", joined(ids))
}
