//! The requests that wait to be executed (TOCS §4.2), and the turns that their clients take.

mod executed;
mod fair_queue;
mod pool;

pub(crate) use pool::{Admission, Pool, Results, Settled};
