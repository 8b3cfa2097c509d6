//! [`Remedy`]: the solutions that `doctor` suggests, each with its advice and commands.

use consensusctl_cluster::{ca_certificate_file, operator_file};
use consensusctl_core::{NodeId, SuggestedCommand};

use super::fix::Fix;
use super::site::{ClusterLayout, Site};

/// A way to solve a problem that `doctor` has found. Every command that `doctor` suggests belongs to a remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(strum::EnumIter))]
pub(super) enum Remedy {
    // Injected faults.
    HealAll,
    HealDisk,
    HealPartition,
    HealLinks,
    Resume,
    EndAttack,

    // The caller's access.
    CheckAccess,
    UseOperatorCertificate,
    UseClusterCa,
    OpenClientPort,
    CheckClient,
    ReduceLoad,

    // Certificates.
    RenewCertificates,
    RenewOwnCertificate,
    RenewExpiredCertificates,
    ReissueCertificates,
    ReplacePkiFiles,
    CertifyPeers,

    // Limits.
    /// The limit's own [advice](consensusctl_telemetry::LimitRow::remedy).
    RaiseLimit(&'static str),

    // A lost quorum.
    Initialize,
    RegainQuorum,
    RegainQuorumOrSalvage,
    SaveMemoryAndRepairDisks,
    RescueMemory,
    RescueDisks,

    // The store.
    SaveLostWrites,
    FreeSpaceAndDisarm,
    Disarm,
    RaiseQuota,
    RaiseQuotaAndDisarm,
    EnableCompaction,
    EnableAuth,

    // Nodes.
    Start,
    Restart,
    RestartUnlessStarved,
    RestartAfterCrash,
    CorrectAndStart,
    Recover,
    RecoverIfQuorum,
    RecoverIfLost,
    RecoverAndDisarm,
    Replace,
    LookForEvidence,
    ReadLog,
    FindCauseOfCrash,
    FindCauseAndStart,
    GiveProcessorTime,
    StabilizeLeader,
    SynchronizeClock,
    MoveMember,
    CorrectSetting,

    // Files and disks.
    ReturnFiles,
    UseOwnConfiguration,
    UseMatchingVersion,
    RestoreFileAccess,
    RemoveMarker,
    ReturnMarker,
    MakeMarkerWritable,
    FreeSpace,
    RepairDisk,
    UseFasterDisk,

    // Links.
    CheckAddresses,
    ListenEverywhere,
    CheckListener,
    CheckPacketSize,
    ResolveRefusal,
    CheckFirewalls,
    TracePath,
    AllowForDistance,
    AddBandwidth,
}

/// The facts about a finding and its cluster that a fix may mention.
#[derive(Debug, Default)]
pub(super) struct Particulars<'a> {
    /// The first of the nodes affected by the diagnosed problem, if any.
    pub(super) node: Option<NodeId>,
    /// The address of the last node that the finding names. For a finding about a link, this is the receiving node.
    pub(super) address: &'a str,
    /// The file or directory that the finding is about.
    pub(super) path: Option<&'a str>,
    /// The name of the cluster's protocol.
    pub(super) protocol: &'a str,
    /// The current quota of the store.
    pub(super) quota_bytes: u64,
    pub(super) layout: ClusterLayout<'a>,
    /// The node with the longest log, among the nodes that answer.
    pub(super) longest_log: Option<NodeId>,
    /// The node whose in-memory state should be saved as a backup, because it may be newer than the data on any disk.
    pub(super) node_to_back_up: Option<NodeId>,
}

impl Remedy {
    /// Turns the remedy into concrete advice and commands. `site` says how the cluster is deployed.
    #[expect(clippy::too_many_lines, reason = "one arm for each remedy")]
    pub(super) fn fix(self, site: &Site, particulars: &Particulars<'_>) -> Fix {
        let Particulars { address, path, protocol, quota_bytes, layout, longest_log, .. } = particulars;
        let id = &id_or_placeholder(particulars.node);
        let node_to_back_up = &id_or_placeholder(particulars.node_to_back_up);
        let raise_timeouts = format!("raise the timeouts in [{protocol}] to ten times as long");
        let operator = operator_file(site.config_dir()).display().to_string();
        let disarm = site.command("kv alarm disarm").option("--node", 0);
        match self {
            Self::HealAll => site.command("heal").into(),
            Self::HealDisk => site.command(&format!("disk {id} --heal")).into(),
            Self::HealPartition => site.command("partition heal").into(),
            Self::HealLinks => site.command("link heal").into(),
            Self::Resume => site.command("resume").arg(id).into(),
            Self::EndAttack => site.command("byzantine clear").arg(id).into(),

            Self::CheckAccess => {
                Fix::advise("check the network from here to the nodes, and use the operator's certificate")
                    .then(site.command("status"))
            }
            Self::UseOperatorCertificate => {
                Fix::advise("check the network from here to the nodes, and use the operator's certificate")
                    .then(site.command("status").option("--cert", operator))
            }
            Self::UseClusterCa => {
                let status = site.command("status").inherit([("--cert", operator)]);
                Fix::advise("check the addresses, and use the CA certificate of this cluster")
                    .then(status.option("--cacert", ca_certificate_file(site.config_dir()).display()))
            }
            Self::OpenClientPort => Fix::advise(
                "unless this host is not meant to reach it, check the firewalls, and `client_listen` in",
            )
            .then(site.command("config show")),

            Self::CheckClient => Fix::advise(
                "resume or restart the client at that address; its watches continue where they have stopped",
            ),

            Self::ReduceLoad => {
                Fix::advise("spread or reduce the load, and read large ranges in pages; see the slowest requests in")
                    .then(site.command("top"))
            }

            Self::RenewCertificates => site.renew_keys().into(),
            Self::RenewOwnCertificate => {
                Fix::advise("get a new one from your CA; with the cluster's own").then(site.renew_keys())
            }
            Self::RenewExpiredCertificates => {
                Fix::advise("check the clocks; or issue new certificates. With the cluster's own CA")
                    .then(site.reissue(particulars.node, address))
            }
            Self::ReissueCertificates => Fix::advise("issue new certificates. With the cluster's own CA")
                .then(site.reissue(particulars.node, address)),
            Self::ReplacePkiFiles => Fix::advise(format!(
                "replace the files in [pki] on the host of node {id}, which reads them by itself"
            )),
            Self::CertifyPeers => Fix::advise(
                "unless only members can reach the port: restart each member with --peer-cert-file and --peer-key-file, \
                 and then each with --peer-trusted-ca-file and https in its peer URLs",
            ),

            Self::RaiseLimit(advice) => Fix::advise(advice),

            Self::Initialize => Fix::advise(
                "no node has data: stop them and empty their directories; then restore a backup, or \
                 for a new cluster, run on each host",
            )
            .then(SuggestedCommand::new("node init")),
            Self::RegainQuorum => Fix::advise("fix the other findings, and what `status` says of each node"),
            Self::RegainQuorumOrSalvage => {
                let best = longest_log
                    .map_or_default(|id| format!(" (of those that answer, node {id} has the most data)"));
                Fix::advise(format!(
                    "fix the other findings; if too many disks are lost for good, and not just out of \
                 reach{best}"
                ))
                .then(site.salvage())
            }
            Self::SaveMemoryAndRepairDisks => {
                Fix::advise("repair the disks and restart the nodes, but first save the data in memory")
                    .then(site.save_memory(node_to_back_up))
            }
            Self::RescueMemory => site.rescue_memory(node_to_back_up, layout),
            Self::RescueDisks => site.rescue_disks(layout),

            Self::SaveLostWrites => Fix::advise(
                "if `status` names a node that keeps committed entries, save them with `cluster recover` before \
                 you run `member recover` for it; then, to accept the loss",
            )
            .then(site.command("kv alarm disarm --corrupt")),
            Self::FreeSpaceAndDisarm => Fix::advise(
                "the disks are nearly full, so free space on them, or delete keys and run `kv \
                 compact`; then",
            )
            .then(disarm),
            Self::Disarm => Fix::advise("unless writes are as large as the room that is left").then(disarm),
            Self::RaiseQuota => Fix::advise("delete keys and compact, or if the nodes have the memory").then(
                site.command("config set quota_bytes").arg(format!("{}MiB", (quota_bytes >> 20).max(1) * 2)),
            ),
            Self::RaiseQuotaAndDisarm => Self::RaiseQuota.fix(site, particulars).then(disarm),
            Self::EnableCompaction => Fix::advise("unless a client compacts, as Kubernetes does")
                .then(site.command("config set keep_minutes 5")),
            Self::EnableAuth => Fix::from(site.command("user add root")).then(site.command("auth enable")),

            Self::Start => site.start(id),
            Self::Restart => site.restart(id),
            Self::RestartUnlessStarved => {
                Fix::advise("see if other processes take its processor or its memory; otherwise").then(site.restart(id))
            }
            Self::RestartAfterCrash => {
                Fix::advise("look for the cause, such as a memory limit or a liveness probe; then").then(site.restart(id))
            }
            Self::CorrectAndStart => Fix::advise("if that cause lasts, remove it first").then(site.restart(id)),
            Self::RecoverIfLost => Fix::advise(
                "if the data is elsewhere, examine it with `doctor --data-dir`; if it is lost, run while the other nodes do",
            )
            .then(site.recover(id)),
            Self::Recover => site.recover(id),
            Self::RecoverIfQuorum => Fix::advise(
                "if the other nodes are too few for a quorum, use `cluster recover`; otherwise, while \
                 they run",
            )
            .then(site.recover(id)),
            Self::RecoverAndDisarm => Fix::advise(
                "if a node has run on an older copy of its data, this one may have the last copy of some writes, so save them \
                 first with `cluster recover`; then",
            )
            .then(site.recover(id))
            .then(site.command("kv alarm disarm --corrupt").option("--node", id)),
            Self::Replace => {
                Fix::advise("check the proof with `evidence list`, and then").then(site.replace(id))
            }
            Self::LookForEvidence => Fix::advise(
                "a slow node can look the same; if it persists, replace the node. Look for proof with",
            )
            .then(site.list_evidence()),
            Self::ReadLog => {
                let advice = Fix::advise("if it does not catch up by itself, read its log");
                if site.has_etcd_flags() { advice } else { advice.then(site.log(id)) }
            }
            Self::FindCauseOfCrash => {
                let advice = Fix::advise(format!(
                    "look for what kills node {id}, such as a memory limit or a liveness probe, and read its log"
                ));
                if site.has_etcd_flags() { advice } else { advice.then(site.log(id)) }
            }
            Self::FindCauseAndStart => {
                Fix::advise("unless the restarts were planned, look for a memory limit or a liveness probe that kills it; then")
                    .then(site.start(id))
            }
            Self::GiveProcessorTime => Fix::advise(format!(
                "raise the processor limit or the priority of node {id}, or stop what pauses it; on its host, see"
            ))
            .then(SuggestedCommand::external("top -b -n 1")),
            Self::ListenEverywhere if site.has_etcd_flags() => {
                Fix::advise("name an address that peers can reach in --listen-peer-urls").then(site.restart(id))
            }
            Self::ListenEverywhere => Fix::advise(format!(
                "set `listen` in the section of member {id}, or `node --listen`, to 0.0.0.0 and the member's port; then"
            ))
            .then(site.restart(id)),
            Self::StabilizeLeader => Fix::advise(format!(
                "look for busy processors, slow disks and slow links, or raise the timeouts in [{protocol}]; see"
            ))
            .then(site.command("status")),
            Self::SynchronizeClock => Fix::advise(format!("on the host of node {id}"))
                .then(SuggestedCommand::external("timedatectl set-ntp true")),
            Self::MoveMember => Fix::advise("correct the file, or if the node has moved")
                .then(site.command("member move").arg(id).arg(address)),
            Self::CorrectSetting => Fix::advise(format!(
                "correct the setting in the file of node {id}, or remove it if the cluster has it; \
                 then"
            ))
            .then(site.restart(id)),

            Self::ReturnFiles => {
                Fix::advise("give the other owner its files back, and then").then(site.recover(id))
            }
            Self::UseOwnConfiguration => {
                Fix::advise("use the configuration of that cluster, or move the directory aside")
            }
            Self::UseMatchingVersion => Fix::advise(
                "files of a later release need that release; convert those of an earlier one with",
            )
            .then(site.salvage()),
            Self::RestoreFileAccess => {
                Fix::advise("repair the disk or the file's permissions, and then").then(site.restart(id))
            }
            Self::RemoveMarker => {
                Fix::advise("if the data directory may be an older copy, use `member recover`; otherwise")
                    .then(SuggestedCommand::external("rm").args(path))
                    .then(site.restart(id))
            }
            Self::ReturnMarker => {
                Fix::advise("move the other node's rollback marker away, and then").then(site.restart(id))
            }
            Self::MakeMarkerWritable => Fix::advise(format!(
                "let node {id} write a file of its own there, which it then does by itself; check \
                 with"
            ))
            .then(site.command("doctor")),
            Self::FreeSpace => Fix::advise(format!(
                "free some space on the host of node {id}; a running node then continues by itself. \
                 See"
            ))
            .then(SuggestedCommand::external("df -h").args(path))
            .then(SuggestedCommand::external("df -i").args(path)),
            Self::RepairDisk => {
                Fix::advise(format!("repair or replace the disk on the host of node {id}; see"))
                    .then(SuggestedCommand::external("dmesg --level=err,warn"))
            }
            Self::UseFasterDisk => Fix::advise(format!(
                "give node {id} a faster disk of its own, or {raise_timeouts}; see what else uses it"
            ))
            .then(SuggestedCommand::external("iostat -x 1")),

            Self::CheckAddresses => Fix::advise(
                "check that each member has the right address, and a certificate for that address",
            )
            .then(site.command("member list")),
            Self::CheckListener => {
                Fix::advise(format!("on the host of node {id}, check the firewall, and `listen` or --listen against"))
                    .then(SuggestedCommand::external("ss -ltnp"))
            }
            Self::CheckPacketSize => Fix::advise("give all hosts, switches and tunnels on the path the same MTU; test with")
                .then(SuggestedCommand::external("ping -c 3 -M do -s 1472").arg(host_and_port(address).0)),
            Self::ResolveRefusal => {
                Fix::advise("the nodes refuse each other's links; correct what they object to in")
                    .then(site.command("status"))
            }
            Self::CheckFirewalls => {
                Fix::advise("check the firewalls, the routes and the MTU").then(trace_path(address))
            }
            Self::AddBandwidth => {
                Fix::advise("unless a node is catching up, add bandwidth or write less; see who writes in")
                    .then(site.command("top"))
            }
            Self::TracePath => trace_path(address),
            Self::AllowForDistance => {
                Fix::advise(format!("if the distance explains it, {raise_timeouts}; otherwise"))
                    .then(trace_path(address))
            }
        }
    }
}

fn id_or_placeholder(node: Option<NodeId>) -> String {
    node.map_or_else(|| "ID".to_owned(), |id| id.to_string())
}

fn host_and_port(address: &str) -> (&str, &str) {
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    (host.trim_matches(['[', ']']), port)
}

fn trace_path(address: &str) -> Fix {
    let (host, port) = host_and_port(address);
    let mtr = SuggestedCommand::external("mtr --tcp").option("--port", port).arg(host);
    Fix::advise("trace the path from the other end").then(mtr)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use consensusctl_cluster::StateDir;
    use strum::IntoEnumIterator as _;

    use super::*;
    use crate::Cli;
    use crate::shell::output::fold;

    /// Returns sample deployments: every variant of `Site`, with and without connection options.
    fn sites() -> Vec<Site> {
        let dir = StateDir::new(Some("/srv/my clusters".into())).unwrap().cluster("lab").unwrap();
        let mut sites = vec![Site::Supervised(dir.clone()), Site::Down(dir), Site::Hosts(Vec::new())];
        for (name, value) in [("--config", "it's here.toml"), ("--endpoints", "a:1,[::1]:2")] {
            let mut options = vec![(name, value.to_owned())];
            sites.push(Site::Hosts(options.clone()));
            options.extend([("--cacert", "ca.crt".to_owned()), ("--cert", "-own.pem".to_owned())]);
            sites.push(Site::Hosts(options));
        }
        sites
    }

    #[track_caller]
    fn assert_accepted(command: &SuggestedCommand) {
        let words: Vec<_> =
            command.words().iter().map(|word| word.replace("HOST:PORT", "host:5001")).collect();
        if words[0] != "consensusctl" {
            return;
        }
        let cli = Cli::try_parse_from(&words).unwrap_or_else(|error| panic!("{command}: {error}"));
        for refusal in cli.command.refusals() {
            let mut names = words.iter().filter_map(|word| word.split('=').next());
            assert!(!names.any(|name| refusal.covers(name)), "{command}: {refusal:?}");
        }
    }

    #[test]
    fn the_command_line_accepts_the_commands_of_every_remedy() {
        consensusctl_protocols::register();
        let particulars = Particulars {
            node: Some(NodeId(2)),
            address: "[::1]:5002",
            path: Some("/srv/my data"),
            protocol: "raft",
            quota_bytes: 1 << 30,
            layout: ClusterLayout { nodes: 3, first_address: "[::1]:5001" },
            longest_log: Some(NodeId(1)),
            node_to_back_up: Some(NodeId(3)),
        };
        for site in sites() {
            for remedy in Remedy::iter() {
                let fix = remedy.fix(&site, &particulars);
                let lines = fold(&format!("fix: {fix}"), Some(20));
                for command in &fix.commands {
                    assert_accepted(command);
                    assert!(lines.iter().any(|line| line.contains(&command.to_string())), "{lines:#?}");
                }
            }
        }
    }

    /// Returns the first command of `remedy` for a user who has passed `options` to `doctor`.
    fn suggested(remedy: Remedy, options: &[(&'static str, &str)]) -> String {
        let site = Site::Hosts(options.iter().map(|&(name, value)| (name, value.to_owned())).collect());
        remedy.fix(&site, &Particulars::default()).commands[0].to_string()
    }

    #[test]
    fn refused_options_are_dropped_or_replaced() {
        let options = [("--endpoints", "a:1"), ("--cert", "own.pem")];
        assert_eq!(suggested(Remedy::RenewCertificates, &options), "consensusctl keys renew --config FILE");
        assert_eq!(
            suggested(Remedy::LookForEvidence, &options),
            "consensusctl evidence list --config FILE --cert own.pem"
        );
    }

    #[test]
    fn suggested_keys_are_next_to_the_configuration() {
        let config = ("--config", "ask/cluster.toml");
        for remedy in [Remedy::UseOperatorCertificate, Remedy::UseClusterCa] {
            assert!(suggested(remedy, &[config]).contains("--cert ask/keys/operator.pem"), "{remedy:?}");
        }
        assert_eq!(
            suggested(Remedy::UseClusterCa, &[config, ("--cacert", "other.crt"), ("--cert", "own.pem")]),
            "consensusctl status --cacert ask/keys/authority.crt --config ask/cluster.toml --cert own.pem"
        );
    }
}
