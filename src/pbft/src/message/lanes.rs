//! The numbers of the RPCs that carry the messages: their positions in `Wire::LANES`.

pub(crate) const REQUEST: usize = 0;
pub(crate) const PRE_PREPARE: usize = 1;
pub(crate) const PREPARE: usize = 2;
pub(crate) const COMMIT: usize = 3;
pub(crate) const REPLY: usize = 4;
pub(crate) const CHECKPOINT: usize = 5;
pub(crate) const VIEW_CHANGE: usize = 6;
pub(crate) const NEW_VIEW: usize = 7;
pub(crate) const STATUS: usize = 8;
pub(crate) const FETCH_BATCH: usize = 9;
pub(crate) const FETCH_STATE: usize = 10;
pub(crate) const EVIDENCE: usize = 11;
pub(crate) const MEMBERS: usize = 12;
pub(crate) const READ: usize = 13;
