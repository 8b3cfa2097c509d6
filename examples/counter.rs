//! Replicates a counter on Raft and on PBFT, with real sockets and disks. The counter survives a killed leader, and a
//! restart of all nodes.
//!
//! ```console
//! $ cargo run --example counter
//! ```
//!
//! All nodes run in this process. On several hosts, each would start one node with its own `NodeConfig`.

#![expect(clippy::print_stdout, reason = "an example tells what it does")]

use std::error::Error;
use std::net::TcpListener;
use std::time::Duration;

use consensusctl_core::simulation::Rng;
use consensusctl_core::transport::Wire;
use consensusctl_core::{Decode, Encode, NodeId, SimpleStateMachine};
use consensusctl_node::{Node, NodeConfig};
use consensusctl_pbft::Pbft;
use consensusctl_raft::Raft;
use consensusctl_sim::{RunOptions, SimulatedMachine, Simulator};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The replicated state. `Default` is its first value, and its encoding is its snapshot. `u64`, `i64`, `bool`, `String`, `Vec`,
/// `VecDeque`, `Option`, `BTreeMap`, `BTreeSet` and more can be encoded, and so can structs and enums of them.
#[derive(Clone, Debug, Default, Encode, Decode)]
struct Counter {
    value: u64,
}

#[derive(Debug, Encode, Decode)]
enum Command {
    Add(u64),
    Reset,
}

/// Both methods must be deterministic: no clocks, no random numbers, no `HashMap`. `apply` must not panic: every
/// replica would, and again after each restart. Reply with an error instead.
impl SimpleStateMachine for Counter {
    type Command = Command;
    /// The counter has only one query, which asks for its value.
    type Query = ();
    /// Commands and queries share this type, which needs `Clone`, `Debug`, `Default` and an encoding.
    type Reply = u64;

    fn apply(&mut self, command: Command) -> u64 {
        self.value = match command {
            Command::Add(amount) => self.value.saturating_add(amount),
            Command::Reset => 0,
        };
        self.value
    }

    fn query(&self, (): &()) -> u64 {
        self.value
    }
}

/// Optional: lets the simulator test the counter under crashes, partitions and disk faults.
impl SimulatedMachine for Counter {
    fn draw_command(rng: &mut Rng) -> Command {
        if rng.chance(20) { Command::Reset } else { Command::Add(rng.below(100)) }
    }

    fn draw_query(_: &mut Rng) {}
}

/// Recovers a node from its data directory, or creates the directory, and serves the node's peers.
fn start<P: Wire>(config: &NodeConfig, port: &TcpListener) -> Result<Node<Counter>> {
    // Requests wait this long for a leader and a quorum.
    let config = NodeConfig { request_timeout: Duration::from_mins(1), ..config.clone() };
    let mut node = Node::start::<P>(config)?;
    port.set_nonblocking(true)?;
    node.listen(port.try_clone()?.try_into()?);
    Ok(node)
}

async fn demonstrate<P: Wire>(size: usize) -> Result<()> {
    let data = tempfile::tempdir()?;
    let ports = (0..size).map(|_| Ok(TcpListener::bind("127.0.0.1:0")?)).collect::<Result<Vec<_>>>()?;
    let addresses =
        ports.iter().map(|port| Ok(port.local_addr()?.to_string())).collect::<Result<Vec<_>>>()?;
    // Generates the cluster's id, certificates and keys, but does not save them. A node needs the same ones at every
    // start, so a program that outlives its process stores its own: see docs/tutorials/state-machine.md.
    let configs = NodeConfig::bootstrap::<P>(&addresses, data.path())?;
    let start_all = || configs.iter().zip(&ports).map(|(config, port)| start::<P>(config, port)).collect();

    // Any node takes commands, and each command is applied once, even if the leader changes in the meantime.
    let started: Result<Vec<_>> = start_all();
    let mut nodes = started?;
    let value = nodes[0].handle().execute(&Command::Add(40)).await?.reply?;
    println!("{}: {size} nodes count to {value}", P::NAME);

    let leader = nodes[0].handle().status(false).await?.replica.leader.unwrap_or(NodeId(1));
    nodes.remove(leader.position()).kill().await;
    let value = nodes[0].handle().execute(&Command::Add(2)).await?.reply?;
    println!("{}: node {leader} led and was killed; the others count to {value}", P::NAME);

    for node in nodes {
        node.kill().await;
    }
    nodes = start_all()?;
    for node in &nodes {
        // Reads are linearizable, so the former leader also knows of the command that it missed.
        assert_eq!(node.handle().read(()).await?.reply?, 42);
    }
    println!("{}: all nodes were killed and restarted, and each still reads 42", P::NAME);
    for node in nodes {
        node.stop().await;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    demonstrate::<Raft>(3).await?;
    demonstrate::<Pbft>(4).await?;

    let report = Simulator::with_machine::<Raft, Counter>().run(&RunOptions::default());
    assert_eq!(report.failure, None);
    println!("simulated: {} calls answered during {} crashes", report.stats.answered, report.stats.crashes);
    Ok(())
}

#[test]
fn the_example_works() -> Result<()> {
    main()
}
