//! The decisions of clients, of a node's tasks and of the operator's commands, as state machines without I/O.
//!
//! Decision logic is kept apart from I/O. A caller passes the current time and each event to one of these types, and
//! carries out the actions that it returns. In production, the callers are tokio tasks. The simulator calls the same
//! types, so it tests the production logic.
//!
//! ```
//! use consensusctl_coordination::{QueueCall, QueueStep, WaitQueue};
//! use consensusctl_kv::{LeaseOp, Op, Response, Store};
//!
//! let mut store = Store::new();
//! let mut last_steps = Vec::new();
//! for lease in [1, 2] {
//!     store.execute(&Op::Lease(LeaseOp::Grant { id: lease, ttl: 60 }))?;
//!     let mut lock = QueueCall::acquire(&WaitQueue::new(b"lock"), lease, "".into());
//!     last_steps.push(loop {
//!         match lock.step() {
//!             QueueStep::Enter(txn) | QueueStep::Write(txn) => {
//!                 let Response::Txn(response) = store.execute(&Op::Txn(txn))? else { panic!() };
//!                 lock.on_executed(&response);
//!             }
//!             QueueStep::Read(range) => lock.on_read(&store.range(&range)?),
//!             step => break step,
//!         }
//!     });
//! }
//! assert!(matches!(last_steps[..], [QueueStep::Reply(_), QueueStep::Wait(_)]));
//! # Ok::<(), consensusctl_kv::KvError>(())
//! ```
//!
//! The types that concern the key-value store need the feature `kv`.
//!
//! | type | decides |
//! |---|---|
//! | [`Attempts`] | whether a client repeats a call, when and where, and what it knows about the outcome |
//! | [`SequenceNumbers`] | which numbers of a session a client may use |
//! | [`WaitQueue`], [`QueueCall`] | who holds a lock or wins an election, and what a cancelled call undoes |
//! | [`Freshness`], [`WatchAccess`] | which state may decide what a caller can do, and when a stream is checked again |
//! | [`Restoration`] | with which state and revision a restored cluster begins |
//! | [`PagedRead`] | how the pages of a large range are read, and which failed page is read again |
//! | [`WatchLoop`] | when a stream of watches sends, waits, advances and ends |
//! | [`LeaseKeeper`] | when a member votes to end a lease |
//! | [`LeaseTimePoll`] | how much time a lease has left |
//! | [`AvailabilityJudge`], [`Availability`] | whether a server keeps up, and which calls it refuses or ends; the simulator does not run them |
//! | [`Maintainer`] | when a member votes on compactions, the quota, disk space and the time |
//! | [`QuorumCalls`], [`Incarnations`] | what a client with a key sends, in which incarnation, and which members it trusts |
//! | [`ReadAgreement`], [`WatchAgreement`] | which ranges and changes such a client accepts |
//! | [`AssembledNode`] | how a node starts, from its disk and its settings |
//! | [`Founding`] | whether an empty node may found a cluster, and an older copy go on |
//! | [`AddressBook`], [`MemberTracker`], [`Removals`] | whom a node calls, whom it cuts off, and when it ends because it was removed |
//! | [`LinkMonitor`] | how well a node hears a peer; it only reports, and the simulator does not run it |
//! | [`Handshake`], [`Markers`], [`MarkerKeeper`], [`Commits`] | whom a node accepts, and whether its own data is an older copy |
//! | [`DesiredMembers`], [`RequestedChange`] | under crash faults, which membership change the operator requests, and when it is complete |
//! | [`MemberSearch`], [`CurrentMembers`] | under BFT, whom the operator takes for the members, and which change to sign |

#[cfg(feature = "kv")]
mod access;
#[cfg(feature = "kv")]
mod attempts;
mod availability;
#[cfg(feature = "kv")]
mod keepers;
mod lease_time;
mod links;
#[cfg(feature = "kv")]
mod locks;
mod membership;
#[cfg(feature = "kv")]
mod paged_read;
mod quorum;
#[cfg(feature = "kv")]
mod restoration;
mod sequence_numbers;
#[cfg(feature = "kv")]
mod watch_loop;

#[cfg(feature = "kv")]
pub use access::{Freshness, WatchAccess, WatchCheck};
#[cfg(feature = "kv")]
pub use attempts::{AfterFailure, AttemptFailure, Attempts, Retry, next_endpoint};
pub use availability::{Availability, AvailabilityJudge, CallKind, CallNeeds, GatewayObservation, Obstacle};
#[cfg(feature = "kv")]
pub use keepers::{
    CHECK_INTERVAL, Leadership, LeaseKeeper, Maintainer, MaintenanceStep, MemberConditions, StoreLimits,
};
pub use lease_time::LeaseTimePoll;
pub use links::address_book::AddressBook;
pub use links::assembly::{AssembledNode, AssemblyError, HostSetup, Peering, assemble};
pub use links::founding::{FoundersChanged, Founding, Launch, Objection};
pub use links::handshake::{Greeting, Handshake, HandshakeError, HandshakeSetup};
pub use links::marker_keeper::MarkerKeeper;
pub use links::markers::{Commits, Markers};
pub use links::member_tracker::{LinkChanges, MemberTracker};
pub use links::monitor::{Heartbeat, LinkMonitor};
pub use links::removals::Removals;
#[cfg(feature = "kv")]
pub use locks::queue_call::{QueueCall, QueueReply, QueueStep, Withdrawal};
#[cfg(feature = "kv")]
pub use locks::wait_queue::{WaitQueue, Wakeup};
pub use membership::desired::{DesiredMembers, InvalidEdit};
pub use membership::requested_change::{RequestStep, RequestedChange};
pub use membership::signed_change::{
    ChangeStep, CurrentMembers, ListedNodes, MemberSearch, NodeClaim, vouched,
};
#[cfg(feature = "kv")]
pub use paged_read::{AfterPageError, PagedRead};
pub use quorum::calls::{ClientHost, QuorumCalls, QuorumError, QuorumOutput, Witnesses};
pub use quorum::incarnations::Incarnations;
#[cfg(feature = "kv")]
pub use quorum::read::{ReadAgreement, ReadStep, ReadSummary, opening_read};
#[cfg(feature = "kv")]
pub use quorum::watch::{ReportEnd, WatchAgreement, WatchProgress};
#[cfg(feature = "kv")]
pub use restoration::Restoration;
pub use sequence_numbers::SequenceNumbers;
#[cfg(feature = "kv")]
pub use watch_loop::{WatchLoop, WatchStep};
