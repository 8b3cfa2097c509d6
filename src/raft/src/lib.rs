//! Raft as in Diego Ongaro's dissertation ("Consensus: Bridging Theory and Practice", 2014), with the same names.
//!
//! A cluster of one server elects itself and commits a command. The caller plays the clock and the disk:
//!
//! ```
//! use consensusctl_core::*;
//! use consensusctl_raft::{Options, Raft};
//!
//! let id = NodeId(1);
//! let mut raft = Raft::recover(Setup::new(id, [id], Options::default()), Recovered::default())?;
//! let election_timeout = raft.deadline().unwrap();
//! let proposal = Proposal {
//!     id: RequestId { origin: id, incarnation: 1, counter: 1 },
//!     time: WallTime(0),
//!     command: "hello".into(),
//! };
//! let mut out = Output::default();
//! for input in [Input::Timeout, Input::Propose(vec![proposal])] {
//!     raft.handle(election_timeout, input, &mut out);
//!     // Votes and entries count only once they are durable.
//!     while let Some((lsn, _)) = std::mem::take(&mut out.records).pop() {
//!         raft.handle(election_timeout, Input::Durable(lsn), &mut out);
//!     }
//! }
//! assert_eq!(raft.role(), Role::Leader);
//! assert_eq!(out.committed.last().unwrap().proposals[0].command, "hello");
//! # Ok::<(), RecoverError>(())
//! ```
//!
//! # The idea
//!
//! Time is divided into *terms*, each with at most one *leader*. Only the leader appends clients' commands to its log,
//! which it replicates to the other servers. An entry that a majority has stored is *committed*. It will be in the log
//! of every later leader, because a server votes only for candidates whose log is at least as up to date as its own. So
//! all servers execute the same commands in the same order. References like "§5.3" are to the paper ("In Search of an
//! Understandable Consensus Algorithm", extended version), references like "Diss. §6.4" to the dissertation.
//!
//! [`Raft`] is a server together with its role. The functions that only a leader may run are on `Leading`, a view that
//! exists only while the server leads.
//!
//! # Where to look
//!
//! | what | where, in `src` | source |
//! |---|---|---|
//! | the dispatch of inputs; roles | `protocol.rs`, `server/mod.rs` | §5.1, Figure 2 |
//! | **a vote is granted** | `on_request_vote` in `server/election.rs` | §5.2, §5.4.1 |
//! | elections, pre-vote, leader stickiness | `server/election.rs` | §5.2, Diss. §4.2.3, §9.6 |
//! | the leader's state and periodic work, check-quorum | `server/leader.rs` | §5.2, Diss. §6.2 |
//! | the leader's side of replication, commitment | `server/replication.rs`, `progress.rs` | §5.3, §5.4.2, Diss. §10.2 |
//! | the follower's side | `server/follower.rs` | §5.3 |
//! | clients' commands | `server/proposals.rs` | §8, Diss. §6.3 |
//! | slow links and late timers | `server/silence.rs`, `stalls.rs`, `resend.rs`, `backlog.rs` | |
//! | linearizable reads | `server/reads.rs` | Diss. §6.4 |
//! | **a snapshot is triggered** | `trigger_snapshot_if_due` in `server/snapshot.rs` | §7 |
//! | log compaction, sending and installing snapshots | `server/snapshot.rs` | §7, Diss. §5 |
//! | leadership transfer | `server/transfer.rs` | Diss. §3.10 |
//! | membership changes | `server/membership.rs`, [`consensusctl_core::Configuration`] | §6, Diss. §4 |
//! | the log, in memory and on disk | `storage/log` | Diss. §5.1.2 |
//! | crash recovery | `recover`, `storage/disk.rs` | §5.1, Diss. §3.8 |
//! | detecting lost committed entries | `server/loss.rs` | §5.4.3 |
//!
//! # Invariants
//!
//! Between servers (§5, Figure 3), checked by the simulator:
//!
//! - A. Election safety: a term has at most one leader.
//! - B. Leader append-only: a leader never replaces or removes an entry of its log.
//! - C. Log matching: entries with the same index and term are equal, and so are all entries before them.
//! - D. Leader completeness: a new leader has every committed entry.
//! - E. State machine safety: all servers execute the same entry at an index.
//!
//! Within one server, asserted after every input (`invariants`):
//!
//! 1. A promise is durable before it leaves the server or counts on the server itself: term and vote before any message
//!    of that term, entries before their acknowledgement, the server's own vote and own entries before they count.
//! 2. Term and vote are one record. The term never goes back, and the vote in a term never changes.
//! 3. The record numbers of log entries increase with their indices, so the durable entries are a prefix of the log. A
//!    leader's log is durable up to the start of its term, because its vote was written afterwards.
//! 4. The commit index is never beyond the log, and never goes back.
//! 5. Only entries that a durable snapshot covers are removed, and only uncommitted entries are replaced. Only
//!    committed and durable entries are evicted from memory.
//! 6. No entry has a higher term than the server.
//! 7. A server considers itself the leader if and only if it is in the leader role.
//! 8. While a received snapshot is about to replace the replicated state, no entries are handed to the state machine.
//! 9. A leader appends a configuration only when the one before it is committed, and their quorums have a member in
//!    common.
//! 10. A server whose data directory the configuration does not name grants no vote and does not campaign, and neither
//!     candidates nor leaders count it.
//!
//! # Deviations from the paper
//!
//! - RPCs are one-way messages, so a lost response has the same effect as a lost request. Every message carries its
//!   sender's *current* term, even a pre-vote, and a request from an earlier term is always answered. So any traffic
//!   spreads the highest term, and two servers cannot refuse each other forever, one because of its old term and the
//!   other because of its old log.
//! - Both sides limit the commit index in an `AppendEntries` to the entries that this message proves to match. In the
//!   paper only the follower does.
//! - The leader sends entries while its own disk is still writing them (Diss. §10.2.1), and counts itself when the
//!   write is done.
//! - The response to a conflict contains a hint, so that each exchange skips a whole term on one side (§5.3, end).
//! - An `AppendEntries` without entries is answered immediately with the last durable index, so that heartbeats and
//!   reads never wait for a disk.
//! - A leader whose disk stalls for an election timeout transfers its leadership or steps down. Otherwise the followers
//!   would wait forever for a server that is reachable but can promise nothing. While there is nothing to write, the
//!   leader probes its disk from time to time.
//! - A server whose disk has not stored its term for an election timeout adopts no later term and sends nothing. Its
//!   messages would have to wait for the disk, and would pile up until then.
//! - The bytes of an incomplete message count as a heartbeat, and get an answer that confirms nothing.
//! - A server records its commit index from time to time, and after a restart executes its log up to there.
//! - A follower whose state machine is far behind acknowledges fewer entries than it has.
//! - Membership changes always use joint consensus, even if only one member changes. A member that has lost its data
//!   returns by the same steps as a new one.
//! - A server that was removed and does not know it is told so when it asks for votes.
//!
//! # Left out
//!
//! - Leases (Diss. §6.4.1): they rely on clocks, and a round of heartbeats needs no disk.
//! - A separate limit for a follower's uncommitted entries: the leader's limit also bounds the followers.

mod describe;
mod message;
mod options;
mod protocol;
mod recover;
mod server;
mod simulated;
mod storage;
mod wire;

pub use message::Message;
pub use message::check::Checker;
pub use options::Options;
pub use server::Raft;
pub use storage::record::{Entry, Record, Term};

#[cfg(test)]
use crate::{message::*, storage::record::Payload};

#[cfg(test)]
mod tests;
