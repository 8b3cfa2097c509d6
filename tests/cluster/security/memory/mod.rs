//! Nobody is exempt from limits: a member attacks every gRPC method, as a caller and as a server.
//!
//! The methods and their messages come from the descriptors. The short form attacks all methods of an [`Audience`] at
//! once. The long form attacks each method alone.

#![cfg(target_os = "linux")]
#![expect(clippy::disallowed_methods, reason = "attacks take real time")]

mod adversary;
mod attack;
mod frames;
mod requests;
mod results;

use std::fs;
use std::process::Stdio;
use std::time::Duration;

use adversary::Adversary;
use attack::Attack;
use consensusctl_client::ControlClient;
use consensusctl_client::proto::pb::DESCRIPTORS;
use prost_reflect::{DescriptorPool, MethodDescriptor};

use crate::support::{Gateway, Lab, Mode, Running, eventually};

/// What all attacks together may add to the peak memory of a process, in MiB.
const MAX_ADDED_MIB: u64 = 256;

/// The member that attacks.
const ATTACKER: u64 = 4;

/// Whom a method is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Audience {
    Protocol,
    Handshake,
    Clients,
}

impl Audience {
    const ALL: [Self; 3] = [Self::Protocol, Self::Handshake, Self::Clients];

    fn of(method: &MethodDescriptor) -> Self {
        match method.parent_service().name() {
            "RaftService" | "PbftService" => Self::Protocol,
            "LinkService" => Self::Handshake,
            _ => Self::Clients,
        }
    }

    /// A little less than the largest request that a node accepts, in bytes.
    fn request_size(self) -> usize {
        match self {
            Self::Protocol => 63 << 20,
            Self::Handshake => 1000,
            Self::Clients => 2_000_000,
        }
    }
}

fn path_of(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

/// The methods for an audience that a node with this protocol serves.
fn methods(protocol: &str, audience: Audience) -> Vec<MethodDescriptor> {
    let mut pool = DescriptorPool::new();
    for descriptors in [
        DESCRIPTORS,
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
        tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
    ] {
        pool.decode_file_descriptor_set(descriptors).unwrap();
    }
    let all = pool.services().flat_map(|service| service.methods().collect::<Vec<_>>());
    all.filter(|method| Audience::of(method) == audience)
        .filter(|method| audience != Audience::Protocol || method.full_name().contains(protocol))
        .collect()
}

/// A process whose memory is measured.
struct Victim {
    name: String,
    pid: u32,
    before_mib: u64,
}

impl Victim {
    fn new(name: &str, pid: u32) -> Self {
        Self { name: name.to_owned(), pid, before_mib: mib(pid, "VmRSS:").unwrap_or(0) }
    }

    /// Checks the peak so far, and returns whether the process still runs.
    fn check(&self, attack: &str) -> bool {
        let Some(peak) = mib(self.pid, "VmHWM:") else { return false };
        let added = peak.saturating_sub(self.before_mib);
        assert!(added <= MAX_ADDED_MIB, "{attack} has added {added} MiB to {}", self.name);
        true
    }
}

fn mib(pid: u32, row: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix(row))?.split_whitespace().next()?;
    Some(kib.parse::<u64>().unwrap() >> 10)
}

/// A cluster in which the adversary has taken the place of a member. A write needs all other members.
struct Siege {
    adversary: Adversary,
    /// The factor by which attacks may last longer than in the short form of the test.
    patience: u32,
    victims: [Victim; 2],
    gateway: Gateway,
    lab: Lab,
}

impl Siege {
    fn new(protocol: &'static str) -> Self {
        let lab = Lab::of(protocol, 4, Mode::Processes);
        if protocol == "pbft" {
            // The adversary shares the processors with its victims, which would look like a slow primary.
            lab.write_config("[pbft]\nrequest_timer_ms = 10000\n");
        }
        lab.start().ok();
        lab.run(&["kill", &ATTACKER.to_string()]).ok();
        lab.put("k", "before");
        let ping = async {
            ControlClient::new(&lab.address(1), None)
                .unwrap()
                .with_timeout(crate::support::TIMEOUT)
                .ping()
                .await
        };
        let adversary = Adversary {
            id: ATTACKER,
            address: lab.address(ATTACKER),
            pem: fs::read_to_string(lab.operator().with_file_name(format!("node-{ATTACKER}.pem"))).unwrap(),
            cluster_id: tokio::runtime::Runtime::new().unwrap().block_on(ping).unwrap().cluster_id,
            protocol,
        };
        // A gateway takes a member for a client, and clients may use all the memory that the operator gives them.
        let gateway = Gateway::start(&lab, &["--call-memory-bytes", "134217728", "--timeout", "60s"]);
        let victims = [Victim::new("node 1", lab.pids()[0]), Victim::new("the gateway", gateway.pid())];
        Self { adversary, patience: 1, victims, gateway, lab }
    }

    fn check(&self, attack: &str) {
        for victim in &self.victims {
            assert!(victim.check(attack), "{attack} has ended {}", victim.name);
        }
    }

    /// Makes every attack on these methods of node 1. The cluster must take a write during each attack.
    fn call_node(&self, methods: &[MethodDescriptor], is_removed: bool) {
        for attack in Attack::ALL {
            let call = || self.adversary.call(&format!("https://{}", self.lab.address(1)), methods, attack);
            let mut round = call();
            if Audience::of(&methods[0]) == Audience::Protocol && attack == Attack::Unfinished && !is_removed
            {
                eventually("the node accepts all lanes", || {
                    // The node closes connections while those of the previous attack still fill the member's account.
                    if round.is_cut_off() {
                        round = call();
                    }
                    methods.iter().all(|method| round.has_reached(&path_of(method))).then_some(())
                });
            }
            round.exhaust(attack.max_time(), self.patience);
            self.lab.put("k", "during");
            self.check(&format!("{attack:?} as a caller of {}", describe(methods)));
        }
    }

    fn call_gateway(&self, methods: &[MethodDescriptor]) {
        for attack in Attack::ALL {
            self.adversary
                .call(&format!("http://{}", self.gateway.address), methods, attack)
                .exhaust(attack.max_time(), self.patience);
            self.check(&format!("{attack:?} as a caller of the gateway's {}", describe(methods)));
        }
    }

    /// Runs each attack from a malicious server of `methods` while `commands` run, and checks the victims' memory. Each
    /// gRPC path in `expected` must be called.
    fn serve(&self, methods: &[MethodDescriptor], commands: &[String], expected: &[&str]) {
        for attack in Attack::ALL {
            let name = format!("{attack:?} as the server of {}", describe(methods));
            let round = self.adversary.serve(methods, attack);
            let commands: Vec<_> = commands.iter().map(|command| self.start(command)).collect();
            std::thread::scope(|scope| {
                let attacking = scope.spawn(|| {
                    for path in expected {
                        eventually(&format!("{path} is called"), || round.has_reached(path).then_some(()));
                    }
                    round.exhaust(attack.max_time(), self.patience);
                });
                // The peak of a command cannot be read after its end.
                while !attacking.is_finished() {
                    std::thread::sleep(Duration::from_millis(10));
                    for (_, command) in &commands {
                        command.check(&name);
                    }
                }
            });
            self.check(&name);
        }
    }

    fn start(&self, line: &str) -> (Running, Victim) {
        let mut command = self.lab.command(&line.split(' ').collect::<Vec<_>>());
        let child = command.current_dir(&self.lab.dir).stdout(Stdio::null()).spawn().unwrap();
        let victim = Victim { name: format!("`{line}`"), pid: child.id(), before_mib: 0 };
        (Running(child), victim)
    }

    /// Commands that ask single replicas, or make the gateway do so.
    fn commands(&self) -> Vec<String> {
        let direct = [
            "kv watch k --timeout 60s",
            "kv get k --prefix",
            "kv get k --serializable",
            "status",
            "evidence list",
            "backup save copy",
        ];
        let through_gateway = format!("kv watch k --timeout 60s --endpoints {}", self.gateway.address);
        direct.map(str::to_owned).into_iter().chain([through_gateway]).collect()
    }
}

fn describe(methods: &[MethodDescriptor]) -> String {
    match methods {
        [method] => path_of(method),
        _ => format!("the methods for {:?}", Audience::of(&methods[0])),
    }
}

#[test]
fn a_lying_replica_takes_bounded_memory_as_a_caller() {
    let siege = Siege::new("pbft");
    for audience in Audience::ALL {
        siege.call_node(&methods("pbft", audience), false);
    }
    siege.call_gateway(&methods("pbft", Audience::Clients));
}

#[test]
fn a_lying_replica_takes_bounded_memory_as_a_server() {
    let siege = Siege::new("pbft");
    let methods = |audience| methods("pbft", audience);
    siege.serve(&methods(Audience::Handshake), &[], &["/consensusctl.link.v1.LinkService/Greet"]);
    siege.serve(&methods(Audience::Protocol), &[], &["/consensusctl.pbft.v1.PbftService/PrePrepare"]);
    siege.serve(&methods(Audience::Clients), &siege.commands(), &["/etcdserverpb.Watch/Watch"]);
}

#[test]
fn a_member_of_raft_takes_bounded_memory_before_and_after_its_removal() {
    let siege = Siege::new("raft");
    siege.call_node(&methods("raft", Audience::Protocol), false);
    siege.lab.run(&["member", "remove", &ATTACKER.to_string()]).ok();
    siege.call_node(&methods("raft", Audience::Handshake), true);
}

#[test]
#[ignore = "the long form"]
fn each_method_alone_takes_bounded_memory() {
    let selection = std::env::var("METHOD").unwrap_or_default();
    let wanted: Vec<_> = selection.split_terminator(',').collect();
    let all = Audience::ALL.map(|audience| methods("", audience)).concat();
    for name in &wanted {
        assert!(all.iter().any(|method| method.name() == *name), "there is no method {name}");
    }
    for (protocol, audiences) in [("pbft", &Audience::ALL[..]), ("raft", &[Audience::Protocol])] {
        let siege = Siege { patience: 5, ..Siege::new(protocol) };
        for method in audiences.iter().flat_map(|audience| methods(protocol, *audience)) {
            if !wanted.is_empty() && !wanted.contains(&method.name()) {
                continue;
            }
            let method = [method];
            siege.call_node(&method, false);
            siege.call_gateway(&method);
            siege.serve(&method, &siege.commands(), &[]);
        }
    }
}
