//! Configures clusters, runs their nodes under a supervisor, as processes or as tasks, and injects faults into them.
//!
//! ```
//! use std::path::Path;
//!
//! use consensusctl_cluster::Partition;
//! use consensusctl_cluster::config::Draft;
//!
//! consensusctl_protocols::register();
//! let config = Draft::parse("nodes = 3\nbase_port = 7001", Path::new("cluster.toml"), None)?.into_new();
//! assert_eq!((config.protocol, config.members[2].address.as_str()), ("raft", "127.0.0.1:7003"));
//!
//! // `SupervisedCluster::partition` injects such a fault into a running cluster.
//! let ids = config.members.iter().map(|member| member.id).collect();
//! let partition = Partition::isolate(&ids, &[config.members[0].id].into())?;
//! assert_eq!(partition.to_string(), "1 | 2, 3");
//! # Ok::<(), consensusctl_cluster::Error>(())
//! ```
//!
//! # The idea
//!
//! `cluster up` starts a [supervisor](run) process, which runs until the cluster is taken down. It holds the
//! cluster's lock, starts the nodes and listens on a Unix socket. Everything else (the command line, scenarios) is a
//! client. [`SupervisedCluster`] gets pids, intended node states and active faults from the supervisor, gets roles, indices and
//! digests from the nodes themselves, and combines them into a [`status`].
//!
//! The supervisor treats a node the same whether it is a child process or a task in its own runtime
//! (`supervisor/node_handle`): it can start, pause, resume and stop the node, and learns why a node exited.
//!
//! # Layers
//!
//! Each module imports only the modules that come before it in this table.
//!
//! | modules | contents |
//! |---|---|
//! | `error`, `os`, `config`, `pki` | this machine, and the files that describe a cluster |
//! | `roster`, `faults` | the nodes of a cluster, and their injected faults |
//! | `observe`, `connector`, `backup` | clients of the nodes |
//! | `node_server`, `gateway`, `etcd_flags` | running one node or gateway |
//! | `supervisor` | running all nodes of a cluster on this machine |
//! | `handle` | [`Cluster`], which hides from commands whether a cluster has a supervisor |
//! | `membership` | changes of the members and keys of any [`Cluster`] |
//!
//! # Files in a cluster's directory
//!
//! | name | content |
//! |---|---|
//! | `cluster.toml` | the effective configuration, with all defaults spelled out |
//! | `supervisor.lock` | locked while the supervisor runs; contains its pid and start time, for people |
//! | `supervisor.sock` | the supervisor's socket (elsewhere if the path is too long for a socket) |
//! | `supervisor.log`, `node-N.log` | logs |
//! | `children.json` | the processes started by the supervisor, by pid and start time |
//! | `served` | exists once the cluster has served; after that, an empty node directory means lost data |
//! | `node-N/` | a node's data |
//! | `keys/` | the nodes' [certificates](certify); private keys of nodes and clients, if the protocol [signs](keys) |
//! | `malicious.json` | the [adversaries](Adversaries), if any |
//!
//! # Invariants
//!
//! 1. A cluster has at most one supervisor, enforced by a kernel lock on `supervisor.lock`.
//! 2. No node outlives its supervisor. A supervisor that exits normally waits for its nodes. If it is killed, the nodes
//!    notice that their standard input closes. A stopped process notices nothing: the next supervisor, or `down`, finds
//!    it in `children.json` and kills it.
//! 3. A process is never signalled by pid alone: pids are reused, but pairs of pid and start time are not.
//! 4. Faults outlive a node: a node that starts has its faults before its links open.
//! 5. [`Reply::Done`] is sent only after the request has taken effect.
//!
//! # Left out
//!
//! A failed node is not restarted automatically: anyone who breaks a node on purpose wants to see it broken.

mod backup;
pub mod config;
mod connector;
mod error;
mod etcd_flags;
mod faults;
mod gateway;
mod handle;
mod membership;
mod node_server;
mod observe;
mod os;
mod pki;
mod roster;
mod run_log;
mod supervisor;

pub use backup::attestation::{check_attestation, collect_attestation};
pub use backup::bump::RevisionBump;
pub use backup::first_starts::FirstStarts;
pub use backup::intent::RestoreIntent;
pub use backup::{RestoreTarget, read_backup, read_unverified_backup, restore, salvage};
pub use connector::Connector;
pub use consensusctl_engine::DesiredMembers;
pub use consensusctl_scenario::{
    AttackSpec, DiskFault, Fault, KillSignal, LinkEffect, LinkFault, Partition, Target,
};
pub use consensusctl_server::usable_memory;
pub use error::{Error, ErrorKind, Result, needs_supervisor};
pub use etcd_flags::{EtcdFlags, EtcdNode, has_objection, is_from_etcd_flags, node_data_in};
pub use faults::assignment::{Adversaries, AdversaryChoice, outside_fault_model};
pub use faults::attack::attack_for;
pub use faults::node_list;
pub use gateway::{gateway_connector, serve_gateway};
pub use handle::evidence::{HeldEvidence, collect_evidence};
pub use handle::hosts::{host_files, host_folder, link_host_folders};
pub use handle::progress::ChangeProgress;
pub use handle::supervised::SupervisedCluster;
pub use handle::temporary::{TemporaryCluster, wait_for_interrupt};
pub use handle::up::{UpOutcome, up};
pub use handle::{Cluster, WebUi};
pub use membership::desired::PendingChange;
pub use membership::edit::{MemberEdit, NewMember};
pub use node_server::{NodeServer, NodeStart, ServerConfig, SupervisedNode, node_config};
pub use observe::events::{EventCollector, EventLimits};
pub use observe::evidence_file::{MAX_EVIDENCE_BYTES, VerifiedEvidence};
pub use observe::live_members::follow_live_members;
pub use observe::status;
pub use observe::status::{ClusterStatus, Condition, ObservedNode, StatusCollector, SuspectedNode};
pub use os::files::open_log;
pub use os::lock::{Lock, LockAttempt};
pub use os::paths::{ClusterDir, KEYS, StateDir};
pub use os::ports::{FreePorts, free_ports, holder, is_loopback, listen, tcp_sockets};
pub use os::process::{ProcessId, this_program};
pub use pki::access::Access;
pub use pki::certificates::{
    CA_KEY, CertificateTerms, CredentialSource, Rotation, ca_certificate_file, certificate_file, certify,
    certify_client, is_rotating, operator_file, refuse_foreign_ca, revoke_client, rotate,
};
pub use pki::gateway::{GatewayTls, GatewayTlsSource};
pub use pki::keys;
pub use pki::renewal::hand_out_certificates;
pub use roster::{NodeInfo, NodeState, Roster, WrongNode};
pub use run_log::last_run_end;
pub use supervisor::boot::{Boot, run};
pub use supervisor::plan::ownership::foreign_file;
pub use supervisor::plan::{LaunchOptions, reap, remove, wipe};
pub use supervisor::rpc::{Info, Phase, Reply, Request};
use supervisor::{Supervisor, SupervisorSetup};
pub use supervisor::{WebUiServer, rpc};
