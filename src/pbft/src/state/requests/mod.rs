//! The requests that wait to be executed (TOCS §4.2), in a queue that is fair to all clients.

mod executed;
mod fair_queue;
mod pool;
mod route;

pub(crate) use pool::{Admission, Pool, Results, Settled};
pub(crate) use route::Route;
