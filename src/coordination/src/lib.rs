//! The decisions of clients, of a node's tasks and of the operator's commands, as state machines without I/O.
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
//! | [`Freshness`], [`WatchAccess`] | which state may decide what a caller can do, and when a stream is checked again |
//! | [`LeaseKeeper`] | when a member votes to end a lease |
//! | [`Maintainer`] | when a member votes on compactions, the quota and the time |
//! | [`QuorumCalls`], [`Incarnations`] | what a client with a key sends, in which incarnation, and which members it trusts |
//! | [`ReadAgreement`], [`WatchAgreement`] | which ranges and changes such a client accepts |
//! | [`AddressBook`], [`Removals`] | whom a node calls, whom it cuts off, and when it ends because it was removed |
//! | [`LinkMonitor`] | how well a node hears a peer; it only reports, and the simulator does not run it |
//! | [`Handshake`], [`Markers`], [`Commits`] | whom a node accepts, and whether its own data is an older copy |
//! | [`DesiredMembers`], [`RequestedChange`] | under crash faults, which membership change the operator requests, and when it is complete |
//! | [`MemberSearch`], [`CurrentMembers`] | under BFT, whom the operator takes for the members, and which change to sign |

mod access;
mod attempts;
mod keepers;
mod links;
mod membership;
mod quorum;
mod sequence_numbers;
mod wait_queue;

pub use access::{Freshness, WatchAccess, WatchCheck};
pub use attempts::{AfterFailure, AttemptFailure, Attempts, Retry, next_endpoint};
pub use keepers::{CHECK_INTERVAL, Leadership, LeaseKeeper, Maintainer};
pub use links::address_book::AddressBook;
pub use links::handshake::{Greeting, Handshake, HandshakeSetup};
pub use links::markers::{Commits, Markers};
pub use links::monitor::{Heartbeat, LinkMonitor};
pub use links::removals::Removals;
pub use membership::desired::{DesiredMembers, InvalidEdit};
pub use membership::requested_change::{RequestStep, RequestedChange};
pub use membership::signed_change::{ChangeStep, Claim, CurrentMembers, ListedNodes, MemberSearch, vouched};
pub use quorum::calls::{ClientHost, QuorumCalls, QuorumError, QuorumOutput, Witnesses};
pub use quorum::incarnations::Incarnations;
pub use quorum::read::{ReadAgreement, ReadStep, Summary};
pub use quorum::watch::{ReportEnd, WatchAgreement, WatchProgress};
pub use sequence_numbers::SequenceNumbers;
pub use wait_queue::{QueueEntry, Turn, WaitQueue, Waiter, Wakeup};
