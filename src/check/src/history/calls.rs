//! [`Calls`]: how many calls of a history went to each node. A verdict says little about a node that was never asked.

use std::collections::BTreeMap;

use consensusctl_core::NodeId;
use serde::Serialize;

use super::{CallOutcome, Consistency, History};

/// The calls that went to one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Calls {
    /// `None` stands for all calls whose node the history does not name.
    pub node: Option<NodeId>,
    /// The calls that may change the store.
    pub writes: u64,
    /// The reads that must see everything that was acknowledged before them.
    pub linearizable_reads: u64,
    /// The reads that may return old data.
    pub serializable_reads: u64,
    /// How many of all these calls got a reply from the store.
    pub answered: u64,
}

impl Calls {
    /// The number of writes and reads.
    pub const fn total(&self) -> u64 {
        self.writes + self.linearizable_reads + self.serializable_reads
    }
}

impl History {
    /// Counts the calls by node, in the order of the nodes' ids. The calls without a node come first.
    pub fn calls(&self) -> Vec<Calls> {
        let mut by_node = BTreeMap::new();
        for operation in &self.operations {
            let node = operation.node;
            let calls = by_node.entry(node).or_insert(Calls { node, ..Calls::default() });
            match operation.consistency {
                _ if !operation.op.is_read_only() => calls.writes += 1,
                Consistency::Linearizable => calls.linearizable_reads += 1,
                Consistency::Serializable => calls.serializable_reads += 1,
            }
            if let CallOutcome::Ok(_) | CallOutcome::Error(_) = operation.outcome {
                calls.answered += 1;
            }
        }
        by_node.into_values().collect()
    }
}
