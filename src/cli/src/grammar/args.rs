//! The subcommands and the global options.

use std::path::PathBuf;

use clap::{Parser, Subcommand};
use consensusctl_cluster::{Boot, SupervisedNode};

use crate::cluster::migrate::{export, import};
use crate::cluster::{backup, gateway, member, node};
use crate::fault::{byzantine, link};
use crate::inspect::{doctor, evidence, logs, status, top, trace, ui, wal};
use crate::lab::{bench, check, learn, sim, test};
use crate::security::{keys, users};
use crate::shell::context::GlobalArgs;
use crate::shell::refusal::Refusal;
use crate::shell::select::Reach;
use crate::shell::{candidates, complete, parse};
use crate::{cluster, fault, kv};

/// What the program prints without arguments.
pub(crate) const TOUR: &str = "\
consensusctl runs Raft and PBFT clusters, breaks them, and shows what happens.
  consensusctl cluster up            start five Raft nodes on ports 5001-5005
  consensusctl kv put colour blue    write a key; `kv get colour` reads it
  consensusctl status                see who leads; `ui` shows it in a browser
  consensusctl kill leader           crash the leader; undo: `cluster restart`
  consensusctl partition 1,2 3,4,5   split the network; undo: `partition heal`
  consensusctl cluster down          stop all nodes; `wal clean` removes data
  consensusctl cluster up --protocol pbft --malicious 4      PBFT, with a liar
  consensusctl test classic          run ten scenarios; `learn` has lessons
All commands: consensusctl --help";

const EXIT_CODES: &str = "\
Run `consensusctl` without arguments for a tour.

Exit codes: 0 done, 1 failed, 2 wrong usage, 3 a check found a violation, 4 outcome or verdict unknown, 5 cluster \
not reachable, 6 partly done: some nodes could not be started or reached, 7 this node was removed from its cluster.";

/// Run Raft and PBFT clusters of a replicated key-value store, break them on purpose, and see why they behave as they
/// do.
#[derive(Debug, Parser)]
#[command(name = "consensusctl", version, after_help = EXIT_CODES, max_term_width = 100)]
pub struct Cli {
    #[command(flatten)]
    pub(crate) global: GlobalArgs,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start, stop and list clusters
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Change the membership of a running cluster: add, remove, replace and recover nodes
    Member(member::MemberArgs),
    /// Show the settings of a cluster, and change the cluster-wide ones
    Config(users::AuthArgs<cluster::config::ConfigCommand>),
    /// Save the whole store to a file, and start a cluster from it
    #[command(subcommand)]
    Backup(backup::BackupCommand),
    /// Start a new cluster with the data of an etcd cluster
    Import(import::ImportArgs),
    /// Copy the keys and leases to an empty etcd cluster
    Export(export::ExportArgs),
    /// Run one node, or install it as a service, for a cluster that spans several hosts
    Node(node::NodeArgs),
    /// Run a node with etcd's flags, in place of etcd
    Etcd(node::etcd::EtcdArgs),
    /// Run a cluster's supervisor; `cluster up` starts it
    #[command(hide = true)]
    Supervisor {
        #[arg(value_name = "JSON", value_parser = parse::json::<Boot>)]
        boot: Boot,
    },
    /// Run a node for a supervisor, which starts it
    #[command(hide = true)]
    SupervisedNode {
        #[arg(value_name = "JSON", value_parser = parse::json::<SupervisedNode>)]
        node: SupervisedNode,
    },
    /// Run the program of `kv lock`, which starts this command
    #[command(hide = true)]
    LockGuard(kv::lock::guard::GuardArgs),
    /// Create, renew, replace and revoke certificates and keys
    #[command(subcommand)]
    Keys(keys::KeysCommand),
    /// Read and write the store
    Kv(kv::KvArgs),
    /// Manage the store's users, who log in with a password or a certificate
    User(users::AuthArgs<users::UserCommand>),
    /// Manage roles and their permissions
    Role(users::AuthArgs<users::RoleCommand>),
    /// Enable or disable authentication
    Auth(users::AuthArgs<users::AuthCommand>),
    /// Serve the etcd API next to an application, which then need not trust any single node
    Gateway(gateway::GatewayArgs),
    /// Show the state of a cluster, and why nodes are unhealthy
    Status(status::StatusArgs),
    /// Find what is wrong with a cluster or a data directory, and how to fix it
    Doctor(doctor::DoctorArgs),
    /// Open the web UI, a live view of nodes, messages and logs
    Ui(ui::UiArgs),
    /// Show a cluster in the terminal, live, and inject faults with single keys
    #[command(after_help = top::HELP)]
    Top,
    /// Learn how consensus works, step by step on a simulated cluster
    Learn(learn::LearnArgs),
    /// Record the messages and decisions of a cluster, and turn them into diagrams
    #[command(subcommand)]
    Trace(trace::TraceCommand),
    /// List, show and verify evidence against Byzantine replicas
    #[command(subcommand)]
    Evidence(evidence::EvidenceCommand),
    /// Wait until a condition holds
    Wait(status::WaitArgs),
    /// Show the logs of nodes
    Logs(logs::LogsArgs),
    /// Kill nodes and leave them down
    #[command(mut_args = candidates::of_faults)]
    Kill(fault::KillArgs),
    /// Freeze nodes; `resume` lets them continue
    #[command(mut_args = candidates::of_faults)]
    Pause(fault::TargetArgs),
    /// Resume paused nodes
    #[command(mut_args = candidates::of_faults)]
    Resume(fault::TargetArgs),
    /// Split the network between nodes
    Partition(fault::PartitionArgs),
    /// Make links between nodes lose, delay, duplicate or reorder messages, in one direction
    #[command(subcommand)]
    Link(link::LinkCommand),
    /// Make the disks of nodes slow, stuck, faulty or full
    #[command(mut_args = candidates::of_faults)]
    Disk(fault::DiskArgs),
    /// Make replicas Byzantine, or honest again
    #[command(subcommand)]
    Byzantine(byzantine::ByzantineCommand),
    /// Undo all injected faults and attacks; under a supervisor, also bring nodes back
    Heal,
    /// Inspect, verify, repair and remove the write-ahead logs on disk
    #[command(subcommand)]
    Wal(wal::WalCommand),
    /// Check recorded histories for linearizability and exactly-once execution
    Check(check::CheckArgs),
    /// Run test scenarios on temporary clusters: elections, crashes, partitions, bad disks
    Test(test::TestArgs),
    /// Run simulated clusters and check their guarantees
    Sim(sim::SimArgs),
    /// Measure the throughput, latency and costs of clusters; compare protocols
    #[command(subcommand)]
    Bench(bench::BenchCommand),
    /// Print the release, and the wire protocol and file format versions that it supports
    Version,
    /// Print completions for a shell
    Completions(complete::CompletionsArgs),
    /// Write a man page for each command, for packages
    #[command(hide = true)]
    Man {
        /// The directory for the pages; created if it does not exist
        #[arg(value_name = "DIR")]
        dir: PathBuf,
    },
}

impl Command {
    /// Which clusters this command can act on, and so could mean if the user names none.
    pub(crate) fn reach(&self) -> Reach {
        use cluster::ClusterCommand::{Down, Recover, Restart};
        match self {
            Self::Cluster(Down { .. } | Recover(_) | Restart(_)) | Self::Wal(_) | Self::Logs(_) => {
                Reach::AlsoStopped
            }
            _ => Reach::Running,
        }
    }

    /// Returns the reasons for which this command refuses cluster selection flags, such as `--endpoints`.
    pub(crate) fn refusals(&self) -> &'static [Refusal] {
        use cluster::ClusterCommand::{List, New, Recover, Up};
        use keys::KeysCommand::{Certify, Generate, Renew, Revoke, Rotate};
        match self {
            Self::Cluster(List | New(_))
            | Self::Trace(trace::TraceCommand::Export(_))
            | Self::Byzantine(byzantine::ByzantineCommand::List { .. })
            | Self::Learn(_)
            | Self::Check(_)
            | Self::Sim(_)
            | Self::Version
            | Self::Completions(_) => &[Refusal::NoCluster],
            Self::Test(_) => &[Refusal::OnlyEndpoints],
            Self::Cluster(Up(_))
            | Self::Node(_)
            | Self::Keys(Generate(_))
            | Self::Backup(backup::BackupCommand::Restore { .. } | backup::BackupCommand::Verify { .. }) => {
                &[Refusal::NoClient]
            }
            Self::Etcd(_) => &[Refusal::EtcdFlags],
            Self::Import(_) => &[Refusal::NewCluster],
            Self::Keys(Certify(_) | Renew(_) | Rotate(_) | Revoke { owner: None, .. }) => {
                &[Refusal::OwnKeys, Refusal::NeedsConfiguration]
            }
            Self::Cluster(Recover(_)) | Self::Evidence(evidence::EvidenceCommand::List(_)) => {
                &[Refusal::NeedsConfiguration]
            }
            _ => &[],
        }
    }
}
