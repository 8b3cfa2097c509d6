//! The [status](NodeStatus) of a node, and the stream of [events](Event) in a cluster.
//!
//! Real nodes and the simulator produce the same events: messages with an id that pairs sending with arrival, decisions
//! of the protocol, durable writes, commits, requests of clients, faults. Everything that shows a run is made from
//! these events: the web UI, the diagram of a simulated failure, and files for other programs.
//!
//! ```text
//!  core, links, handle ── record ──► Recorder (a ring in each node) ──► Event ──┐
//!                                                                               ├─► Clocks ──► web UI, picture, export
//!  simulator ───────────────────────────────────────────────────────► Event ────┘
//! ```
//!
//! A node records its events all the time, so that recent ones are always available. That must cost next to nothing:
//! recording copies a few numbers into a [`Recorder`], without a lock. The numbers become text only when someone reads
//! them.
//!
//! An event's [`Fact`] is an enum with fields, and its text is its `Display`. No code looks into that text.
//!
//! Events say what happened. A [`scene`] says how things are, and real clusters and the simulator share scenes, too.
//!
//! Each node has its own clock. [`Clocks`] moves the nodes' events until no message arrives before it was sent.
//!
//! # Invariants
//!
//! 1. A message has the same [id](MessageId) where it is sent and where it arrives, and no other message on that link
//!    has it.
//! 2. A recorder never waits, and its size is fixed: the newest events replace the oldest.
//! 3. After [`Clocks`], no arrow runs backwards in time.

mod clocks;
mod dial_error;
mod event;
mod export;
mod health;
mod histogram;
mod limits;
mod raw_event;
mod recent;
mod recorder;
pub mod scene;
mod status;
mod version;

pub use clocks::Clocks;
pub use dial_error::{DialError, TlsProblem};
pub use event::{
    ClientFact, DecisionCause, DiskFact, Event, EventKind, EventQuorum, Fact, FaultFact, FoundOnDisk,
    HealFact, LifecycleFact, LinkFact, Loss, MessageId, MessageKey, Place, ProtocolFact, RequestFact,
    RequestName, SnapshotFact, StoreFact, TracedMessage,
};
pub use export::{jsonl, mermaid, perfetto, read_jsonl};
pub use health::{
    ActivityReport, Advertised, AlarmReport, DiskReport, Latency, LinkReport, LongCommand, Measurements,
    Problem, ProblemKind, SILENCE_TIMEOUT, Slowness, StorageFault, StorageFaultKind,
};
pub use histogram::Histogram;
pub use limits::{Limit, LimitRow, Usage};
pub use raw_event::{MessageRecord, RawEvent, Terms};
pub use recent::{Gaps, Journal, Recent, RunEnd, StalledStreams};
pub use recorder::{Position, Recorded, Recorder};
pub use status::{ConfigurationReport, LinkCounters, MemberReport, NodeStatus, Sockets, Standing, Totals};
pub use version::{Version, WireVersions};
