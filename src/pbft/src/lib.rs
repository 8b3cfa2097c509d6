//! PBFT as in Castro and Liskov, "Practical Byzantine Fault Tolerance" (OSDI'99) and "Practical Byzantine Fault
//! Tolerance and Proactive Recovery" (TOCS 2002), in the variant with public-key signatures, with the same names.
//! `docs/explanation/pbft.md` describes the protocol for users and shows it on a running cluster.
//!
//! A cluster of one replica takes a command through the three phases. The caller plays the clock, the store and the
//! disk:
//!
//! ```
//! use consensusctl_core::*;
//! use consensusctl_pbft::{Options, Pbft};
//!
//! let (id, secret) = (NodeId(1), SecretKey::from_seed(Scheme::Ed25519, [7; 32]));
//! let public = [(id, secret.public())].into();
//! let setup = Setup { keys: Keys::new(secret, public), ..Setup::new(id, [id], Options::default()) };
//! let mut pbft = Pbft::recover(setup, Recovered::default())?;
//! let proposal = Proposal {
//!     id: RequestId { origin: id, incarnation: 1, counter: 1 },
//!     time: WallTime(0),
//!     command: "hello".into(),
//! };
//! let mut out = Output::default();
//! pbft.handle(Time::ZERO, Input::Propose(vec![proposal]), &mut out);
//! // It asks the store whether the request was executed before.
//! let request_statuses = out.request_status.drain(..).map(|id| (id, RequestStatus::NotExecuted)).collect();
//! pbft.handle(Time::ZERO, Input::RequestStatuses(request_statuses), &mut out);
//! // Its own votes count only once they are durable.
//! while let Some((lsn, _)) = std::mem::take(&mut out.records).pop() {
//!     pbft.handle(Time::ZERO, Input::Durable(lsn), &mut out);
//! }
//! assert!(pbft.is_primary());
//! assert_eq!(out.committed[0].proposals[0].command, "hello");
//! # Ok::<(), RecoverError>(())
//! ```
//!
//! # The idea
//!
//! n replicas execute the same requests in the same order, although up to f = (n - 1) / 3 of them may behave
//! arbitrarily. Time is divided into *views*. In each view one replica, the *primary*, assigns sequence numbers to the
//! requests. The *backups* ensure that it assigns each number only once: any two *quorums* of Q = ⌈(n + f + 1) / 2⌉
//! replicas share an honest one. A replica that suspects the primary asks for the next view. The messages of the Q
//! replicas that ask for it carry over everything that may have been executed.
//!
//! | phase | guarantee | condition |
//! |---|---|---|
//! | pre-prepared | this replica signs nothing else for the number in this view | the primary's PRE-PREPARE, and the batch |
//! | prepared | no replica can prepare anything else for the number in this view | PREPAREs from Q - 1 backups |
//! | committed | no later view can have anything else under the number | COMMITs from Q replicas |
//! | stable | the state up to the number can be proved, and its messages can be discarded | CHECKPOINTs from Q replicas |
//! | new view | it starts with everything that may have been committed before | VIEW-CHANGEs from Q replicas |
//! | answered | an honest replica executed the request and got this answer | REPLYs from f + 1 replicas |
//!
//! A replica also joins a view change when f + 1 others have sent VIEW-CHANGEs for later views: one of them is honest.
//!
//! # The parts
//!
//! `replica` consists of parts, which are in `state`, except for `evidence`. Each owns its state, and sees of the
//! others only what the replica passes to it.
//!
//! | part | state | source |
//! |---|---|---|
//! | `ordering` | the slots, from the PRE-PREPARE to the store; missing batches | TOCS §4.3 |
//! | `checkpoints` | checkpoints, the low water mark, wrong states | TOCS §4.4 |
//! | `views` | the view, view changes and their timer; the turns of the primaries | OSDI'99 §4.4, TOCS §4.5, Aardvark §4.3 |
//! | `patience` | how slow the machines and links are, and which time does not count against the primary | |
//! | `transfer` | the state that is being fetched | TOCS §4.6 |
//! | `requests` | the requests that wait here, in a fair queue | TOCS §4.2 |
//! | `peers` | the other replicas: their last STATUS, and what they may still be sent | TOCS §5.2 |
//! | `observers` | signs that a replica is faulty, without proof; the minimum speed of a primary | Aardvark §4, Prime §V |
//! | `evidence` | proof of Byzantine faults | |
//! | `context` | what all parts share: identity, settings, time, disk, members | TOCS §4.1 |
//!
//! The other files:
//!
//! | what | where | source |
//! |---|---|---|
//! | the dispatch of a replica's inputs, and the connections between its parts | `replica` | TOCS §4.1 |
//! | the client's side, for programs and for a node's own callers | `client` | TOCS §4.2 |
//! | messages, their canonical encoding, and their protobuf form | `message`, `wire` | OSDI'99 §4 |
//! | thresholds, certificates and signatures, and the check of everything that arrives | `proof`, `check` | TOCS §4.1 |
//! | reconfiguration | `replica::membership`, `proof::configuration` | |
//! | the records on disk | `state::record`, `state::disk`, `state::archive` | TOCS §4.1 |
//! | settings | `options` | |
//! | attacks for test clusters, wrapped around the honest replica | `protocol`, `adversary` | TOCS §2 |
//! | the invariants that the simulator checks | `simulated` | |
//!
//! The layers are, from the bottom: `message`, `proof`, `state`, `evidence`, `check`, `client`, `replica`, `protocol`.
//! The only import from a higher layer is in `client`, which must name [`Pbft`] as its protocol.
//!
//! # Invariants
//!
//! Between honest replicas, with at most f Byzantine replicas, checked by the simulator and the tests (`simulated` has
//! their names):
//!
//! - A. No two replicas execute different batches under one number.
//! - B. Only requests that a client signed are executed, and none of them twice.
//! - C. No two certificates for the same view and number are for different batches.
//! - D. Whatever prepared at Q replicas is in any Q VIEW-CHANGEs for later views, so every NEW-VIEW keeps it.
//! - E. Each configuration ends at one slot, with one state and one successor. No slot above it is executed unless the
//!   successor has ordered it.
//!
//! Within one honest replica:
//!
//! 1. A statement is durable before it leaves the replica or counts on the replica itself: the PRE-PREPARE and its
//!    batch before the PREPARE, the certificate before the COMMIT, everything up to a checkpoint before its CHECKPOINT,
//!    and VIEW-CHANGE and NEW-VIEW themselves.
//! 2. The replica signs only one statement for each number in a view, each checkpoint and each view change, even after
//!    restarts. What it resends is the same byte for byte, because signing is deterministic.
//! 3. The replica's view never goes back, and it votes in a view only while that view is installed.
//! 4. The store gets the slots in order, without a gap. It gets none while a fetched state is about to replace its own,
//!    and none while its own state is known to be wrong.
//! 5. The replica supports proposals only above the last stable checkpoint h, and up to h + L. Everything up to h is
//!    settled, and another vote there could help to settle something else.
//! 6. In each slot, the replica counts one vote per sender, for the digest that the vote names.
//! 7. Everything that the replica keeps is bounded: slots by the window, votes by the number of replicas, batches by
//!    the statements that name them, requests by the options, and answers to other replicas by the status interval.
//!
//! # Deviations from the papers
//!
//! Order and votes:
//!
//! - A slot is committed at a replica once Q replicas have sent COMMITs for one digest in one view, whether or not the
//!   slot prepared there, and whatever view the replica is in: f + 1 honest replicas hold the certificate. So a replica
//!   that left a view on its own, or whose primary equivocated, still executes what the others do. It can fetch
//!   the batch from any replica, by its digest.
//! - A certificate has exactly Q signatures: those of Q CHECKPOINTs, or of a PRE-PREPARE and Q - 1 PREPAREs, in
//!   ascending order of replicas. More would not prove more, and this bounds the size of messages.
//! - A batch does not belong to a view, because replicas may learn in different views that it is committed. So the
//!   epoch of a slot, as `Protocol` calls it, is always zero.
//! - Slots are kept until the *next* checkpoint is stable, for replicas that are slightly behind. Earlier ones
//!   are read from the log, which has the COMMITs that decided them.
//!
//! Views:
//!
//! - The view change timer starts when Q replicas want the view *or a later one*. If only those for the same view
//!   counted, replicas that lost each other's messages could wait for them forever.
//! - A replica does not hold delays against the primary while it cannot judge them: while it does not hear a quorum,
//!   and while it is catching up. So a replica that was stopped or cut off does not leave the view because of that.
//! - If a single replica has left the view on its own, the others follow it after a while: see
//!   `views::lone_view_changes`.
//! - Each request has its own timer, which starts when this replica starts to wait for the request (TOCS has one timer
//!   for all). So a primary cannot make up for ignoring some requests by ordering others. Like the view change timer,
//!   this timer doubles with each view change.
//! - After an execution, the timers shrink only as far as the recent waits of requests allow. The papers reset them. With
//!   disks or links that are too slow for them, the view changes would then never end, with a little progress in each view.
//! - The timers follow the measured speed of the machines and links, and stop for large messages: see `patience`.
//! - Under load, the replicas take turns as primary: see `views::turn`.
//! - Replicas leave a primary as soon as there is proof against it, and skip its later views: see
//!   `replica::conviction`.
//! - A NEW-VIEW contains complete VIEW-CHANGEs, so it proves itself, and any replica in an earlier view can follow it.
//!
//! Requests and answers:
//!
//! - A request can contain several commands. Each has an id, under which it is executed only once: the store remembers
//!   which commands it has executed, and what it answered. A client can have many outstanding requests.
//! - A replica serves the reads of its own callers once a quorum has reported that nothing later has prepared
//!   (`state::reads`). Clients order their reads, or a barrier for them, so they need no larger quorum than for writes.
//! - Replies are compared command by command, without the view and the replica that they name.
//!
//! Lost messages and stored state:
//!
//! - STATUS contains four numbers, but no list of messages. It is sent at regular intervals, so it is also the
//!   heartbeat that tells a replica which others it can hear. The receiver answers it with what the sender seems to
//!   lack. It sends slots only if the sender makes no progress without them, and fewer each time if it makes no
//!   progress with them.
//! - The states at checkpoints are kept in memory. A state is saved to disk only when enough has been written since the
//!   last save. Until then, the executed batches stay in the log, and a restarted replica executes them again.
//! - A state is transferred in pieces of bounded size, without those that the receiver already has. Each
//!   piece is checked on arrival, against the pieces before it and the manifest, whose digest is in the certificate. A
//!   transfer continues while newer checkpoints become stable, within limits.
//!
//! # Left out
//!
//! - MACs, digest replies, tentative execution and the read-only optimisation (TOCS §4, §5.1). The last two need larger
//!   quorums, which a Byzantine primary could hold up.
//! - Proactive recovery. A replica that has lost its log returns with a new key.
//! - Evidence against clients, and of wrong results: `evidence` describes what convicts a replica and what does not.
//! - Replacing a faulty primary while no request is waiting, unless there is proof against it.
//! - Detecting a primary that is slow only with requests that no backup knows yet, or that puts few requests into each
//!   slot: `observers::pace` describes what a backup cannot see. Such a primary stays until its turn ends.

mod adversary;
mod check;
mod client;
mod describe;
mod evidence;
mod message;
mod options;
mod proof;
mod protocol;
mod replica;
mod simulated;
mod state;
mod wire;

pub use client::Client;
pub use message::{Evidence, Prepare, Sequence, SignedStatement, View};
pub use options::Options;
pub use proof::Signer;
pub use protocol::Pbft;

/// The epoch that PBFT reports to the engine for every slot. The view cannot serve as the epoch, because replicas may
/// decide the same slot in different views.
const EPOCH: consensusctl_core::Epoch = consensusctl_core::Epoch::ZERO;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
