//! The numbers of the RPCs that carry the messages: their positions in `Wire::LANES`.

pub(crate) const REQUEST_VOTE: usize = 0;
pub(crate) const APPEND_ENTRIES: usize = 1;
pub(crate) const INSTALL_SNAPSHOT: usize = 2;
pub(crate) const TIMEOUT_NOW: usize = 3;
pub(crate) const FORWARD: usize = 4;
pub(crate) const READ_INDEX: usize = 5;
