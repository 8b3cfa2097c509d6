//! [`Divergence`]: a replica's finding that its state cannot be trusted.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Index;

/// A replica has computed something else than its peers. It serves no client until a quorum has confirmed its state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    /// The slot at which the difference was noticed. Its cause is in this slot or an earlier one.
    pub index: Index,
    /// Whether the replica knows that no quorum shares its state. Otherwise, too few voters have been compared to tell.
    pub is_certain: bool,
}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { index, is_certain } = self;
        if *is_certain {
            write!(f, "its state or its replies at index {index} are not those of a quorum")
        } else {
            write!(
                f,
                "the nodes' states differed at index {index}, and no quorum has confirmed its state yet"
            )
        }
    }
}
