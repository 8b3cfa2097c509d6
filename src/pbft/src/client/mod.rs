//! The client (TOCS §4.2): signs requests and sends them to the primary, or to all replicas if there is no answer.
//! Accepts an answer once f + 1 replicas have given it, because one of them is honest.
//!
//! The same state machine is used in programs that connect to all replicas, and in each replica for its own callers. In
//! a replica, the caller must deliver the messages from the replica to itself. A replica's callers trust that replica,
//! so its client also accepts the replica's own results, and follows the replica's view.
//!
//! # Invariants
//!
//! 1. No single replica is trusted, except for the client's own: neither its answer nor its view.
//! 2. The counters of outstanding commands lie within `REQUEST_SPAN`, because the store keeps this many answers for
//!    each incarnation of a client. So nothing is executed twice, and the answer to an outstanding command is never
//!    dropped.
//! 3. A request that is sent again is identical, byte for byte.
//! 4. Each command ends exactly once: it is answered, rejected, or its answer is lost.
//! 5. Replies count only from the newest known configuration, and only if the
//!    [trusted checkpoint](consensusctl_core::TrustedCheckpoint) admits it. All incarnations share the configurations.
//!
//! # Deviations from the paper
//!
//! - A client can have many outstanding requests; in the paper it has one. A request contains all commands that were
//!   waiting. Replies are compared command by command, because replicas may group the results differently.
//! - The client sends a request to all replicas if it does not know the view yet, and once in a while, so that the
//!   backups can judge the primary. So does a client that the primary ignores (see `audience`).
//! - A large request goes only to the primary (unlike TOCS §5.1.5).
//! - Retries that would congest a narrow link wait while a transfer is under way.
//! - The client's timer follows the latency, and the bytes that it repeats are limited (see `congestion`).
//! - Values that the cluster cannot order in time wait in the client, and short commands overtake them (see `window`).
//! - If f + 1 replicas contradict an answer, the client sends it to the replicas, which would not learn of it otherwise
//!   (see `observers::dispute`).
//! - The client orders reads like writes (unlike §5.1.3). Optimised reads need a larger quorum, which a Byzantine
//!   primary could block forever. A replica's own callers do not need the client for their reads (see `state::reads`).

mod audience;
mod congestion;
mod queue;
mod state;
mod votes;
mod window;

pub use state::Client;

#[cfg(test)]
mod tests;
