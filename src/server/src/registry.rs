//! The protocols that a program offers, for code that chooses one by name at run time.
//!
//! An [`Entry`] holds everything that differs between protocols: how to start a node, which options its section of the
//! configuration has, how to print its log records, which terms it uses, which faults it tolerates, and the defaults
//! for the command line.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::{self as client, Client, EquivocatingClient, QuorumConfig};
use consensusctl_core::text::{counted, joined};
use consensusctl_core::transport::Wire;
use consensusctl_core::{
    Attack, AttackKind, BootstrapMember, Configuration, Decode, FaultModel, InvalidOption, JudgeEvidence,
    Lsn, Message, MessageKind, OptionRules, Presentation, Protocol, ProvenMembers, StateMachine as _,
    TrustedCluster, Vocabulary, VotingClient,
};
use consensusctl_engine as engine;
use consensusctl_engine::{Backup, Salvage, SalvageReport, Survivor};
use consensusctl_kv::Store;
use consensusctl_node::{NodeConfig, StartError};
use consensusctl_telemetry::Event;
use consensusctl_wal::{DirectoryReport, Identity, RealDisk, WalError, WalOptions, verify_files};

use crate::StoreLimits;
use crate::node::Node;

/// Describes one consensus protocol, such as Raft, for code that selects the protocol by name at run time.
#[derive(Debug)]
pub struct Entry {
    /// The protocol's name on the command line, in the configuration and in data directories.
    pub name: &'static str,
    /// The faults that the protocol tolerates.
    pub fault_model: FaultModel,
    /// The default number of nodes in a cluster.
    pub default_nodes: u64,
    /// The default port of node 1. Node 2 has the next port, and so on.
    pub default_port: u16,
    /// The protocol's own words for generic concepts. For example, an epoch is a "term" in Raft and a "view" in PBFT.
    pub vocabulary: Vocabulary,
    /// Whether the protocol's members and clients sign their messages, and so need keys.
    pub signs: bool,
    /// Whether nodes can join and leave a running cluster.
    pub reconfigurable: bool,
    /// Whether a leader can hand over to a node of the operator's choice.
    pub chooses_successor: bool,
    /// Formats an epoch in the protocol's terms.
    pub show_epoch: fn(u64) -> String,
    /// The names and phases of the protocol's messages, for traces and diagrams.
    pub message_kinds: &'static [MessageKind],
    /// The attacks that a node can be made to run. The first is the default. Empty if the protocol tolerates only
    /// crashes.
    pub attacks: &'static [AttackKind],
    /// Checks that the protocol supports an attack with these parameters.
    pub check_attack: fn(&Attack) -> Result<(), String>,
    /// Creates a quorum client. `None` if clients trust a single node.
    pub connect: Option<Connect>,
    /// Creates a client that sends two different requests with the same id, for scenarios. See [`EquivocatingClient`].
    pub connect_equivocating: Option<Connect>,
    /// Reads the data of stopped nodes. See [`engine::salvage`].
    pub salvage: ReadSurvivors,
    /// Checks the snapshot and the records of a data directory. See [`engine::verify_contents`].
    verify_contents: VerifyContents,
    /// Reads what an earlier version has stored. `None` if the protocol's files have never had another format.
    pub earlier_version: Option<EarlierVersion>,
    /// Writes the data directory of a bootstrap member of a new cluster. See [`Backup::restore_to`].
    pub write_bootstrap: WriteBootstrap,
    /// Starts a node. Must be called within a tokio runtime.
    pub start: fn(NodeConfig, StoreLimits) -> Result<Node, StartError>,
    /// Checks the protocol's section of the configuration.
    pub check_options: fn(&toml::Table) -> Result<(), InvalidOption>,
    /// The protocol's section of the configuration, with all defaults.
    pub default_options: fn() -> toml::Table,
    /// Computes [`consensusctl_core::FailureDetection::leader_timeout`] from the protocol's section of the
    /// configuration.
    pub leader_timeout: fn(&toml::Table) -> Duration,
    /// Formats a log record for people.
    pub render_record: fn(&[u8]) -> String,
    /// Verifies a piece of evidence that a participant has misbehaved, and explains it.
    pub judge_evidence: JudgeEvidence,
    /// Checks the proofs of membership changes, and returns the last configuration.
    pub proven_members: fn(&TrustedCluster, &Bytes) -> Result<ProvenMembers, String>,
}

/// Creates a quorum client. Must be called within a tokio runtime.
pub type Connect = fn(&QuorumConfig, client::Options) -> Result<Client, client::Error>;

/// Writes the data directory of one of the bootstrap members of a new cluster.
pub type WriteBootstrap =
    fn(&mut Backup<Store>, &Path, (&BootstrapMember, &Configuration), WalOptions) -> Result<(), WalError>;

type ReadSurvivors = fn(&[Survivor], &TrustedCluster, SalvageReport<'_, Store>) -> Option<Salvage<Store>>;

type VerifyContents = fn(&DirectoryReport, Vec<(Lsn, Bytes)>) -> Result<(), WalError>;

/// How `cluster recover` reads the files of an earlier version.
#[derive(Clone, Copy, Debug)]
pub struct EarlierVersion {
    /// Converts the text of a configuration file. Returns `None` if the file has no setting of that version.
    pub convert_settings: fn(&str) -> Option<String>,
    /// Like [`Entry::salvage`]. The trusted members are the latest ones, and the last argument has the bootstrap members.
    pub salvage: ConvertSurvivors,
}

type ConvertSurvivors =
    fn(&[Survivor], &TrustedCluster, SalvageReport<'_, Store>, &Configuration) -> Option<Salvage<Store>>;

/// The protocols of this process.
static REGISTERED: OnceLock<Vec<&'static Entry>> = OnceLock::new();

/// Sets the protocols that this process knows. The first is the default. Only the first call has an effect.
///
/// The list belongs to the process, not to a handle, because protocols are looked up by name wherever a configuration
/// file, a backup or a supervisor's reply is read, and in shell completions.
pub fn register(protocols: impl IntoIterator<Item = &'static Entry>) {
    REGISTERED.get_or_init(|| protocols.into_iter().collect());
}

/// All protocols. Panics if none were [registered](register).
pub fn protocols() -> impl Iterator<Item = &'static Entry> + Clone {
    REGISTERED.get().expect("a program registers its protocols first").iter().copied()
}

impl Entry {
    /// Creates the registry entry for the protocol `P`.
    ///
    /// The default cluster size is the smallest that tolerates one fault. The default port of the first node is 7001.
    pub const fn of<P: Wire>() -> Self {
        Self {
            name: P::NAME,
            fault_model: P::FAULT_MODEL,
            default_nodes: P::FAULT_MODEL.nodes_per_fault() as u64 + 1,
            default_port: 7001,
            vocabulary: P::VOCABULARY,
            signs: matches!(P::FAULT_MODEL, FaultModel::Byzantine),
            reconfigurable: P::RECONFIGURABLE,
            chooses_successor: P::CHOOSES_SUCCESSOR,
            show_epoch: P::show_epoch,
            message_kinds: <P::Message as Message>::KINDS,
            attacks: P::ATTACKS,
            check_attack: P::check_attack,
            connect: None,
            connect_equivocating: None,
            salvage: |nodes, trusted, report| {
                engine::salvage::<P, Store>(&RealDisk, nodes, (trusted, &Store::new()), report)
            },
            verify_contents: |report, records| {
                engine::verify_contents::<P, Store>(&RealDisk, report, records, Store::new())
            },
            earlier_version: None,
            write_bootstrap: |backup, dir, member, options| {
                backup.restore_to::<P>(Arc::new(RealDisk), dir, member, options).map(drop)
            },
            start: Node::start::<P>,
            check_options: check_options::<P>,
            default_options: default_options::<P>,
            leader_timeout: |section| P::leader_timeout(&section.clone().try_into().unwrap_or_default()),
            render_record: render_record::<P>,
            judge_evidence: P::judge_evidence,
            proven_members: P::proven_members,
        }
    }

    /// Sets the default number of nodes in a cluster.
    #[must_use]
    pub const fn with_nodes(self, default_nodes: u64) -> Self {
        Self { default_nodes, ..self }
    }

    /// Sets the default port of node 1.
    #[must_use]
    pub const fn with_port(self, default_port: u16) -> Self {
        Self { default_port, ..self }
    }

    /// Sets how to read the files of an earlier version.
    #[must_use]
    pub const fn with_earlier_version(self, version: EarlierVersion) -> Self {
        Self { earlier_version: Some(version), ..self }
    }

    /// Sets the client of a protocol that tolerates Byzantine faults.
    #[must_use]
    pub const fn with_voting_client<C: VotingClient<Protocol: Wire>>(self) -> Self {
        Self {
            connect: Some(Client::connect_as::<C>),
            connect_equivocating: Some(Client::connect_as::<EquivocatingClient<C>>),
            ..self
        }
    }

    /// Looks up one of the protocol's attacks by its label. If `label` is `None`, returns the default attack.
    pub fn attack_kind(&self, label: Option<&str>) -> Option<&'static AttackKind> {
        let Some(label) = label else { return self.attacks.first() };
        let name = Attack::from_label(label, 0).attack_kind;
        self.attacks.iter().find(|attack_kind| attack_kind.name == name)
    }

    /// The size of the smallest cluster that tolerates this number of faults.
    pub const fn nodes_for(&self, faults: u64) -> u64 {
        self.fault_model.nodes_per_fault() as u64 * faults + 1
    }

    /// How many faults a cluster of this size tolerates.
    pub const fn max_faults(&self, nodes: u64) -> u64 {
        self.fault_model.max_faulty(nodes as usize) as u64
    }

    /// How many Byzantine replicas a cluster of this size tolerates.
    pub const fn adversaries(&self, nodes: usize) -> usize {
        self.fault_model.max_byzantine(nodes)
    }

    /// The size of a quorum in a cluster of this size. Any two quorums share a node, and under BFT an honest
    /// one.
    pub const fn quorum(&self, nodes: u64) -> u64 {
        self.fault_model.quorum(nodes as usize) as u64
    }

    /// How many faults a cluster of this size tolerates, as a sentence.
    pub fn tolerance(&self, nodes: u64) -> String {
        let size = format!("a cluster of {} tolerates", counted(nodes, "node", "nodes"));
        match self.max_faults(nodes) {
            0 => format!("{size} no faults; it takes {} nodes to tolerate one", self.nodes_for(1)),
            faults => format!("{size} {}", counted(faults, "fault", "faults")),
        }
    }
}

/// The default protocol.
pub fn default_protocol() -> &'static Entry {
    protocols().next().expect("a program has at least one protocol")
}

/// Finds a protocol by its name.
pub fn find(name: &str) -> Option<&'static Entry> {
    protocols().find(|entry| entry.name == name)
}

/// Finds a protocol by its name. The error message lists the known ones.
pub fn named(name: &str) -> Result<&'static Entry, String> {
    let known = || joined(protocols().map(|entry| entry.name));
    find(name).ok_or_else(|| format!("unknown protocol {name}; known protocols: {}", known()))
}

/// Checks a data directory for everything that keeps its node from starting, or from voting. Changes nothing.
///
/// If `owner` is given, the directory must belong to that node. The rollback marker is expected next to the directory,
/// where a supervisor keeps it. Returns an error only if the directory cannot be read at all.
pub fn verify_data_dir(dir: &Path, owner: Option<&Identity>) -> Result<DirectoryReport, WalError> {
    let marker = dir.file_name().map(|_| dir.with_added_extension("marker"));
    let mut records = Vec::new();
    let mut report = verify_files(&RealDisk, dir, owner, marker.as_deref(), &mut |lsn, record| {
        records.push((lsn, record));
    })?;
    if report.problems.is_empty()
        && let Some(entry) = report.identity.as_ref().and_then(|owner| find(&owner.protocol))
        && let Err(problem) = (entry.verify_contents)(&report, records)
    {
        report.problems.push(problem);
    }
    Ok(report)
}

/// Converts the text of a configuration file that an earlier version has written. `None` for any other file.
pub fn convert_settings(text: &str) -> Option<String> {
    protocols().filter_map(|entry| entry.earlier_version).find_map(|version| (version.convert_settings)(text))
}

/// Returns the message kinds of the protocol that produced these recorded events.
///
/// Events do not name their protocol, so this picks the first protocol that knows all of their messages. Empty if no
/// protocol fits.
pub fn message_kinds_of(events: &[Event]) -> &'static [MessageKind] {
    let messages = events.iter().filter_map(|event| event.fact.message());
    let names: BTreeSet<&str> = messages.map(|message| &*message.name).collect();
    let has_all =
        |entry: &&Entry| names.iter().all(|name| entry.message_kinds.iter().any(|kind| kind.name == *name));
    protocols().find(has_all).map_or(&[], |entry| entry.message_kinds)
}

/// The names of the protocols that support attacks.
pub fn byzantine_protocols() -> Vec<&'static str> {
    protocols().filter(|entry| !entry.attacks.is_empty()).map(|entry| entry.name).collect()
}

/// Checks that a setting is a whole number that is not negative.
pub fn check_whole_number(name: &str, value: &toml::Value) -> Result<(), InvalidOption> {
    match value {
        toml::Value::Integer(0..) => Ok(()),
        toml::Value::Integer(_) => Err(InvalidOption::new(name, "must not be negative")),
        _ => Err(InvalidOption::new(name, format!("must be a whole number, not {value}"))),
    }
}

fn check_options<P: OptionRules>(section: &toml::Table) -> Result<(), InvalidOption> {
    let defaults = default_options::<P>();
    for (name, value) in section {
        match defaults.get(name) {
            Some(toml::Value::Integer(_)) => check_whole_number(name, value)?,
            Some(_) => {}
            None => {
                let why = format!("is unknown, expected one of {}", joined(defaults.keys()));
                return Err(InvalidOption::new(name, why));
            }
        }
        // Alone, because an error of the whole section would not name the setting.
        let alone: Result<P::Options, toml::de::Error> =
            toml::Table::from_iter([(name.clone(), value.clone())]).try_into();
        alone.map_err(|error| InvalidOption::new(name, format!("is invalid: {}", error.message())))?;
    }
    let options = section
        .clone()
        .try_into()
        .map_err(|error: toml::de::Error| InvalidOption::new(P::NAME, error.message()))?;
    P::check_options(&options)
}

fn default_options<P: Protocol>() -> toml::Table {
    // This cannot fail: options are plain numbers and flags.
    toml::Table::try_from(P::Options::default()).unwrap_or_default()
}

fn render_record<P: Presentation>(bytes: &[u8]) -> String {
    match P::Record::from_bytes(Bytes::copy_from_slice(bytes)) {
        Ok(record) => P::show_record(&record, |command| {
            Store::describe_command(command.clone())
                .map_or_else(|| format!("no command ({} bytes)", command.len()), |summary| summary.text)
        }),
        Err(error) => format!("not a {} record: {error}", P::NAME),
    }
}
