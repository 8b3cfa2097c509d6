//! `consensusctl` runs Raft (crash fault tolerant) and PBFT (Byzantine fault tolerant) clusters of a replicated
//! key-value store. It can break them on purpose, show why they behave as they do, and check that they stayed correct.
//!
//! # Layers
//!
//! A module may use only modules above it in this table. `tests/layers.rs` enforces this by reading the sources.
//!
//! | layer | contents | uses |
//! |---|---|---|
//! | [`text`] | helpers for composing messages | nothing |
//! | [`warnings`] | limits how often a recurring problem is logged | nothing |
//! | [`consensus`] | the interface that every protocol implements, and the protocols as pure state machines | nothing |
//! | [`kv`] | the deterministic store: MVCC, transactions, sessions, snapshots, digest | nothing |
//! | [`telemetry`] | the status of a node, and one stream of events from nodes and from the simulator | the two above |
//! | [`wal`] | the log and the snapshots on disk, recovery, inspection | a [`wal::Disk`] |
//! | [`engine`] | one replica, synchronous: protocol, store, log, waiting clients, recovery | the three above |
//! | [`wire`] | the messages between clients and nodes, and conversions to the store's types | nothing |
//! | [`spans`] | OpenTelemetry spans of requests, if a collector is configured | sockets |
//! | [`tls`] | the certificates of a cluster's nodes, and TLS connections | sockets |
//! | [`transport`] | gRPC links between replicas, and link faults | sockets |
//! | [`client`] | a client that finds a working node and retries safely | sockets |
//! | [`node`] | the shell around an engine: threads, links, timers | engine, transport |
//! | [`api`] | the services on a node's port: etcd v3 for clients, control | node, client |
//! | [`check`] | checks client histories for linearizability and exactly-once execution | nothing |
//! | [`sim`] | a simulated clock, network and disks around the same engine, with faults | engine |
//! | [`registry`] | the table of protocols | all above |
//! | [`config`] | `cluster.toml` | nothing |
//! | [`cluster`] | the supervisor: nodes as processes or tasks, state directory, fault injection | node, api, client |
//! | [`lessons`] | guided runs on a real cluster | cluster |
//! | [`ui`] | the page: a cluster in the browser | cluster, client, telemetry, lessons |
//! | [`scenario`] | named end-to-end scenarios on a real cluster, judged by the checker | cluster, client, check |
//! | [`bench`](mod@bench) | benchmarks of a cluster, and of protocols side by side | cluster, client |
//! | [`cli`] | the command line | all |
//!
//! There are two exceptions. Protocols implement two traits that are defined in lower layers, next to the code that uses
//! them. The implementations are in the protocols' folders, because they depend on all messages and records there.
//!
//! | files | may also use | to implement |
//! |---|---|---|
//! | `consensus/*/wire` | [`transport`] | [`transport::Wire`]: sending the messages over gRPC |
//! | `consensus/*/simulated` | [`sim`] | [`sim::Simulated`]: checking the invariants, and describing messages in traces |
//!
//! # Vocabulary
//!
//! A protocol's own folder uses the terms of its paper. All other code uses these neutral terms.
//!
//! | shared code | Raft | PBFT |
//! |---|---|---|
//! | epoch | term | view |
//! | leader | leader | primary |
//! | index (slot) | log index | sequence number |
//! | checkpoint | snapshot | checkpoint |
//! | last | last log index | highest accepted sequence number |
//! | committed | `commit_index` | highest committed-local sequence number without a gap |

// The generated code names types of this crate by their full paths, because tests contain it, too.
extern crate self as consensusctl;

pub mod api;
pub mod bench;
pub mod check;
pub mod cli;
pub mod client;
pub mod cluster;
pub mod config;
pub mod consensus;
pub mod engine;
pub mod kv;
pub mod lessons;
pub mod node;
pub mod protocols;
pub mod registry;
pub mod scenario;
pub mod sim;
pub mod spans;
pub mod telemetry;
pub mod text;
pub mod tls;
pub mod transport;
pub mod ui;
pub mod wal;
pub mod warnings;
pub mod wire;
