//! The deterministic simulator: a whole cluster in one thread, under a virtual clock. One seed determines all faults.
//!
//! # The idea
//!
//! The engine's four stages ([`consensusctl_engine`]) are plain structs, and so are the protocols. In production, a
//! task and three threads carry the results of one stage to the next. Here, an event queue does so. Every hand-over,
//! message, sync and request is an event at a random time, and a node may crash between any two effects of a stage. So
//! the simulated code is the code of real nodes. The disk ([`consensusctl_wal::FaultyDisk`]) loses and tears data and
//! fails, and the network and the clocks do everything that they may do.
//!
//! Equal [`RunOptions`] give exactly equal runs, on any machine and with any number of jobs. A [`RunReport`] contains a
//! digest of everything that happened.
//!
//! ```
//! use consensusctl_raft::Raft;
//! use consensusctl_sim::{RunOptions, Simulator};
//!
//! let simulator = Simulator::of::<Raft>();
//! let options = RunOptions { seed: 7, nodes: Some(3), time_us: 3_000_000, ..RunOptions::default() };
//! let report = simulator.run(&options);
//! assert_eq!(report.failure, None);
//! assert_eq!(simulator.run(&options).digest, report.digest);
//! ```
//!
//! [`Simulator::with_machine`] runs any [`SimulatedMachine`] instead of the key-value store.
//!
//! | module | contents |
//! |---|---|
//! | `simulator`, `run`, `stats`, `trace`, `coverage` | a single run, from its options to its report |
//! | `world` | the event loop, the nodes and their stages and links, the network, the resources of hosts, the clients with a key, the phases, the limits on overhead, and the scene for the web UI |
//! | `faults`, `nemesis` | the kinds of faults, a run's schedule or a scenario's steps, and their effects |
//! | `operator` | membership changes, new keys, backups and recovery |
//! | `workload` | the state machine, its clients and its invariants: `kv` for the store, `simple` for any other |
//! | `invariants` | agreement between the nodes, shadows of the engine, and the reference state; each protocol adds its own [`InvariantChecker`] |
//! | `search` | sweeps, coverage guidance, shrinking, saved runs, and causality analysis |
//! | `session` | a run whose faults and requests come from a user, and the link that repeats it |
//! | `exhaustive` | all runs of a few small cases, instead of random ones |
//!
//! `world` and `nemesis` import each other, because they are one event loop: the world holds the faults and dispatches
//! their events, and a fault needs the whole `World` to act. `world` and `operator` import each other, because the
//! operator's steps are events of the same loop.
//!
//! [`InvariantChecker`]: consensusctl_core::simulation::InvariantChecker
//!
//! # Phases
//!
//! 1. *Faults*, for two thirds of the time: the invariants are checked after every step.
//! 2. *Calm*: the faults end, except that a minority of the nodes may stay down or cut off, and that some links, a disk
//!    and the clocks may stay imperfect. Every client must be served within a time limit (`progress`).
//! 3. *Quiet*: the clients stop. All connected replicas must reach the same state (`convergence`), and
//!    [`consensusctl_check`] judges the clients' history (`linearizability`).
//!
//! # Invariants
//!
//! They are checked incrementally: the cost of a check depends only on what the step changed. For any protocol:
//!
//! 1. Agreement: all nodes execute the same slot at an index, and then have the same state. Reads are fresh.
//! 2. Durability: nothing that was durable is missing after a restart, and a node starts after any crash.
//! 3. Bounds: what a node keeps stays within its limits, and without faults, it does little more than the calls need.
//! 4. For the key-value store: all answers, denials and sizes equal those of [`consensusctl_kv::Model`]; watches miss
//!    nothing; leases last, and end; locks exclude; maintenance follows the members' settings.
//! 5. No assertion fails.
//!
//! Each protocol's own invariants are documented in its `simulated` module, and all of them, with their names, in
//! `tests/cli/rules/invariants.md`.
//!
//! # Limits
//!
//! - gRPC, tokio and threads are not simulated. Scenarios on real clusters test these.
//! - Monotonic clocks never go backward, because the contract excludes this. Wall clocks do.

mod coverage;
mod exhaustive;
mod faults;
mod invariants;
mod nemesis;
mod operator;
mod run;
mod search;
mod session;
mod simulator;
mod stats;
mod trace;
mod workload;
mod world;

pub use consensusctl_scenario::FaultKind;
pub use coverage::Coverage;
pub use exhaustive::cluster::{NodeAction, Place, Reaction, SteppedCluster};
pub use exhaustive::{Bounds, Counterexample, Explored};
pub use faults::FaultMix;
pub use nemesis::fault_log::{FaultOrigin, InjectedFault};
pub use nemesis::schedule::{Injection, Target};
pub use run::{Failure, RunOptions, RunReport};
pub use search::causality::{Chance, Chances, MOST_RUNS, analyze_causality};
pub use search::shrink::{Shrunk, shrink};
pub use search::sweep::{Sweep, SweepReport, sweep};
pub use session::link::Link;
pub use session::{InteractiveProtocol, Session, UserAnswer};
pub use simulator::Simulator;
pub use stats::Stats;
pub use trace::Tracing;
pub use workload::simple::SimulatedMachine;
pub use world::participants::{Participants, parse_adversary};
