//! The decisions of clients and of a node's tasks, as state machines without I/O.
//!
//! What decides is pure, and what does I/O decides nothing. A caller tells one of these types what time it is and what
//! has happened, and does what it is told in return. In production, the callers are tokio tasks. The simulator calls the
//! same types, so its verdict covers them.
//!
//! ```
//! use consensusctl_coordination::{Turn, WaitQueue, Waiter};
//! use consensusctl_kv::{LeaseOp, Op, Response, Store};
//!
//! let (mut store, queue) = (Store::new(), WaitQueue::new(b"lock"));
//! let mut turns = Vec::new();
//! for lease in [1, 2] {
//!     store.execute(&Op::Lease(LeaseOp::Grant { id: lease, ttl: 60 }))?;
//!     let Response::Txn(entered) = store.execute(&Op::Txn(queue.enter(lease, "".into())))? else { panic!() };
//!     let mut waiter = Waiter::new(&queue, &queue.entry(lease, &entered));
//!     turns.push(loop {
//!         match waiter.on_read(store.range(&waiter.read())?)? {
//!             Turn::Read => {}
//!             turn => break turn,
//!         }
//!     });
//! }
//! assert!(matches!(turns[..], [Turn::First, Turn::Wait(_)]));
//! # Ok::<(), consensusctl_kv::KvError>(())
//! ```
//!
//! | type | decides |
//! |---|---|
//! | [`Attempts`] | whether a client repeats a call, when and where, and what it knows about the outcome |
//! | [`SequenceNumbers`] | which numbers of a session a client may use |
//! | [`WaitQueue`], [`Waiter`] | who holds a lock, or wins an election |
//! | [`LeaseKeeper`] | when a member votes to end a lease |
//! | [`Maintainer`] | when a member votes on compactions, the quota and the time |

mod attempts;
mod keepers;
mod sequence_numbers;
mod wait_queue;

pub use attempts::{AfterFailure, AttemptFailure, Attempts, Retry, next_endpoint};
pub use keepers::{CHECK_INTERVAL, Leadership, LeaseKeeper, Maintainer};
pub use sequence_numbers::SequenceNumbers;
pub use wait_queue::{QueueEntry, Turn, WaitQueue, Waiter, Wakeup};
