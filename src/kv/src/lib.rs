//! The deterministic store that the cluster replicates: keys with revisions, transactions, sessions, snapshots, and a
//! digest that lets replicas compare their states.
//!
//! ```
//! use consensusctl_kv::{Op, PutRequest, RangeRequest, Store};
//!
//! let mut store = Store::new();
//! for value in ["red", "blue"] {
//!     store.execute(&Op::Put(PutRequest { key: "color".into(), value: value.into(), ..Default::default() }))?;
//! }
//! let get = |revision| store.range(&RangeRequest { key: "color".into(), revision, ..Default::default() });
//! assert_eq!(get(3)?.kvs[0].value, "blue");
//! assert_eq!(get(2)?.kvs[0].value, "red"); // Old revisions stay readable until they are compacted.
//! # Ok::<(), consensusctl_kv::KvError>(())
//! ```
//!
//! # The path of a put
//!
//! `Store::apply_command` in `store.rs` takes each committed command through these steps, on every replica:
//!
//! 1. Authentication: `Store::authenticate_and_authorize` finds the user of the command's [`Credential`].
//! 2. Authorization: `authorize` in `auth/authorize.rs` decides for every operation, `Permissions::put` for a put.
//! 3. Deduplication: a retry gets its reply from the session's reply cache (`session.rs`).
//! 4. Validation (`types/validate.rs`), then execution (`apply::put`), which writes to `mvcc`.
//!
//! # The idea
//!
//! A [`Store`] is a value. As a [`StateMachine`](consensusctl_core::StateMachine), it executes the commands that a
//! protocol has ordered, and returns their replies. It uses no clock, disk or random numbers, so equal slots produce
//! equal stores. It behaves like etcd (revisions, ranges, transactions, compaction, error texts), with its own types
//! that map one to one to etcd's messages: [`Op`], [`Response`], [`KvError`].
//!
//! All large data is in persistent structures whose nodes are shared between clones. So a snapshot is a clone
//! that another thread can write out while the store continues, and a model checker can keep
//! thousands of stores that differ only slightly.
//!
//! ```text
//! state digest ─┬─ applied index, revision, compacted, progress of the compaction, counters of sessions and leases, alarms
//!               ├─ users, roles and permissions, the validity of tokens, the votes of the members
//!               ├─ client table: a section for each origin ── its ids, or its incarnations ── replies
//!               ├─ sections of 64 sessions ── session ── replies
//!               ├─ 64 sections of leases
//!               └─ root ── 64 groups ── 64 buckets each: hash chain over blocks of 64 histories
//!                                       └─ history of a key: hash chain over its versions
//! ```
//!
//! # Exactly once
//!
//! The engine applies each *proposal* at most once. But a client that retries, perhaps at another node, causes a new
//! proposal for the same command. Both carry the same [`SessionTag`]. For each session, the store remembers which
//! sequence numbers within [`SESSION_WINDOW`] were executed and what the replies were, so a retry gets the same reply.
//!
//! A session is opened by a command of its own, [`Op::OpenSession`], and its id is never used again. If a session began
//! implicitly with its first command, this would save a command. But then a late retry of the first command of an
//! expired session would look like a new session, and be executed again. With explicit sessions, the id shows that the
//! session is gone, and the store refuses the command ([`KvError::SessionExpired`]). A client that opens a session
//! twice because an answer was lost leaves an unused session behind, which eventually expires.
//!
//! Sessions expire in log order: if there are more than [`MAX_SESSIONS`], the user who has the most loses the least
//! recently used one. If a reply is no longer kept (see [`SESSION_REPLY_BYTES`]), a retry gets
//! [`KvError::SessionReplyLost`]: the command was executed, but its reply is gone.
//!
//! # Leases
//!
//! Time is not part of the state. The replicas measure time, and use commands to [report](Maintenance::ExpireLeases)
//! expired leases. A lease ends when [enough](StoreConfig::expiry_votes) replicas agree; see [`Leases`].
//!
//! # Authentication and authorization
//!
//! A proposal carries a [`Payload`]: the command of a client with its [`Credential`], or the [`Maintenance`] that a
//! member asks for. The store authenticates and authorizes each command at execution, before looking at the command's
//! session. A session belongs to the user who opened it. See also [`Token`].
//!
//! # Decisions around the store
//!
//! Clients and a node's tasks pass the time and each event to one of these types, and carry out the actions that it returns.
//! The simulator calls the same types.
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
//! | [`Maintainer`] | when a member votes on compactions, the quota, disk space and the time |
//! | [`ReadAgreement`], [`WatchAgreement`] | which ranges and changes such a client accepts |
//!
//! # Invariants
//!
//! 1. Slots are executed in order, each once. [`Store::applied`] is the last one.
//! 2. Any bytes have a defined effect: a command is executed or refused, and never causes a panic. A refused command
//!    changes no key and no revision.
//! 3. A revision identifies one state. All writes of a command share a revision. Anything that changes no key (reads,
//!    no-ops, sessions, duplicates, refusals, compactions) does not change the revision.
//! 4. A transaction that has passed its checks cannot fail halfway, unless its result is too large: no put follows a
//!    delete of its key, so a value that a put should keep still exists when the put is executed.
//! 5. Equal states have equal digests, whether they were reached by commands or from a snapshot, and no matter when
//!    digests were computed. Different states have different digests, even if an attacker chooses the keys and values:
//!    hashes are chained and listed, never summed.
//! 6. Parts that match a manifest, and a manifest that matches the digest of a state, form that state. A digest from
//!    outside may be of no state, and then the restoration fails.
//! 7. No piece of a snapshot is larger than [`MAX_PIECE_BYTES`](consensusctl_core::machine::MAX_PIECE_BYTES), whatever
//!    the state, as long as no request exceeds the API's size limit.
//! 8. The writes from the compacted revision on are in an index, each with its version in the history of its key. So a
//!    watch can start at any revision that can be read, on every replica alike, even on one that installed a snapshot.
//!
//! # Deviations from etcd
//!
//! - A put of a key that is covered by a delete *from a key on* (the range end is one zero byte) in the same branch is
//!   refused as a duplicate key, as with any other delete. etcd accepts it, because it looks up the key in an interval
//!   that ends before it starts.
//! - Entries that compare equal in a sort stay in key order, even if the sort is descending. etcd does not define their
//!   order.
//! - A command whose result exceeds [`MAX_RESULT_BYTES`] is refused, and changes nothing ([`KvError::ResultTooLarge`]).
//!   A smaller result that exceeds the quota is [withheld](KvError::ResultWithheld). Under BFT, the commands of a slot
//!   share both limits.
//! - A transaction is refused if it examines more than 384 ranges, or more than a million keys apart from its largest
//!   range. etcd has no such limit.

mod apply;
mod auth;
mod budget;
mod client;
mod codec;
mod config;
mod hash;
mod locks;
mod machine;
mod maintenance;
mod model;
mod mvcc;
mod paged_read;
mod pages;
mod session;
mod snapshot;
mod store;
mod types;
mod watch;
mod work;

pub use auth::{Auth, UserAccount};
pub use client::attempts::{AfterFailure, AttemptFailure, Attempts, Retry, next_endpoint};
pub use client::range_agreement::{ReadAgreement, ReadStep, ReadSummary, opening_read};
pub use client::sequence_numbers::SequenceNumbers;
pub use client::watch_agreement::{ReportEnd, WatchAgreement, WatchProgress};
pub use codec::MAX_TXN_DEPTH;
pub use config::{COMPACTION_STEP, StoreConfig};
pub use locks::queue_call::{QueueCall, QueueReply, QueueStep, Withdrawal};
pub use locks::wait_queue::{WaitQueue, Wakeup};
pub use maintenance::auto_compaction::HistoryLimits;
pub use maintenance::expiry::Expiry;
pub use maintenance::keepers::{
    CHECK_INTERVAL, Leadership, LeaseKeeper, Maintainer, MaintenanceStep, MemberConditions, StoreLimits,
};
pub use maintenance::lease_time::LeaseTimePoll;
pub use maintenance::space::DiskSpace;
pub use maintenance::voter::{MaintenanceVoter, WantedQuota};
pub use maintenance::votes::Vote;
pub use model::Model;
pub use model::generator::Generator;
pub use mvcc::lease::{Leases, MAX_LEASE_TTL, MIN_LEASE_TTL, Renewal};
pub use paged_read::{AfterPageError, PagedRead};
pub use pages::Pages;
pub use session::{MAX_SESSIONS, SESSION_REPLY_BYTES, SESSION_WINDOW};
pub use snapshot::portable::{BuildError, StoreBuilder, StoredWrite, StoredWrites};
pub use snapshot::restoration::Restoration;
pub use snapshot::restore::SnapshotCheck;
pub use snapshot::version_0_2;
pub use store::Store;
pub use types::auth::{
    Access, Action, AuthOp, AuthResult, AuthStatus, BACKUP_ROLE, Challenge, KeyDerivation, MAX_AUTH_BYTES,
    Password, Permission, ROOT, StoredPassword, Validity,
};
pub use types::changes::{Change, Changes, Compacted, MissedChanges, RevisionPart};
pub use types::error::{ErrorClass, KvError};
pub use types::interval::KeyRange;
pub use types::payload::{Credential, Maintenance, Payload, Read};
pub use types::request::*;
pub use types::response::*;
pub use types::settings::{Setting, SettingChange, Settings};
pub use types::token::{Delegation, TOKEN_LIFETIME, Token};
pub use types::validate::{Limits, validate};
pub use watch::access::{Freshness, WatchAccess, WatchCheck};
pub use watch::event_buffer::{EventBuffer, Update};
pub use watch::feed::ChangeFeed;
pub use watch::response::{CatchUpRead, WatchError, WatchRequest, WatchResponse, WatchResponseKind};
pub use watch::stream::{WATCH_RESPONSE_BYTES, WatchLimits, Watches};
pub use watch::subscribers::{QuietRevisions, SubscriberId, Subscribers};
pub use watch::watch_loop::{WatchLoop, WatchStep};
pub use work::{MAX_RENEWALS, SCAN_UNITS, UNCOUNTED, count_request, expensive_work, returned_values};

#[cfg(test)]
mod tests;
