//! Nodes that start and stop, and faults that begin and end.

use std::fmt;

use consensusctl_core::text::{counted, joined};
use consensusctl_core::{Index, Lsn, NodeId, Role};
use serde::{Deserialize, Serialize};

/// A change in whether a node runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum LifecycleFact {
    /// The node starts. Only a simulated node reports what it has found on its disk, and its first role.
    Started { found: Option<FoundOnDisk>, role: Option<Role> },
    /// A simulated node refuses to start, because its disk is damaged.
    StartFailed { reason: String },
    /// A simulated node gets its data from a backup.
    Restored,
    /// The node is suspended, and keeps its memory.
    Paused,
    /// The node runs again after a pause.
    Resumed,
    /// A simulated node is about to stop, because its disk has returned an error.
    Stopping { reason: String },
    /// A simulated node loses everything that is not on its disk.
    Crashed { reason: String },
    /// The supervisor reports that a real node has stopped or failed.
    Down { reason: String },
}

impl fmt::Display for LifecycleFact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Started { found: Some(found), .. } => write!(f, "starts: {found}"),
            Self::Started { found: None, .. } => f.write_str("starts"),
            Self::StartFailed { reason } => write!(f, "does not start: {reason}"),
            Self::Restored => f.write_str("is restored from a backup"),
            Self::Paused => f.write_str("is paused"),
            Self::Resumed => f.write_str("resumes"),
            Self::Stopping { reason } => write!(f, "stops: {reason}"),
            Self::Crashed { reason } => write!(f, "✗ crash: {reason}"),
            Self::Down { reason } => write!(f, "is down: {reason}"),
        }
    }
}

/// What a starting node has found on its disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FoundOnDisk {
    /// The index of the node's snapshot, or zero if the node has no snapshot.
    pub snapshot: Index,
    /// The number of records in the log.
    pub records: u64,
    /// The last record in the log.
    pub last: Lsn,
    /// Whether the log ended in a batch that was only partly written.
    pub is_torn: bool,
}

impl fmt::Display for FoundOnDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let records = counted(self.records, "record", "records");
        let torn = if self.is_torn { ", after a torn batch" } else { "" };
        write!(f, "snapshot {}, {records} up to {}{torn}", self.snapshot, self.last)
    }
}

/// The beginning of an injected fault. A field `fault` describes the fault for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum FaultFact {
    /// The node's links to exactly these peers are cut.
    CutOff { peers: Vec<NodeId> },
    /// Some links of the node have faults.
    LinksFaulty,
    /// The node's disk is slow, stalled, failing or full.
    DiskFaulty { fault: String },
    /// The node begins an attack.
    StartsLying { attack: String },
    /// The user of the playground partitions the network.
    NetworkSplit { fault: String },
    /// The user of the playground adds a fault to a link.
    LinkFaultAdded { fault: String },
    /// The simulator injects a fault of its schedule, or of a scenario.
    Scheduled { fault: String },
    /// The simulator flips a bit in a file of the node.
    BitFlipped { file: String, offset: u64 },
    /// The simulator damages the state in the node's memory.
    StateDamaged { index: Index },
    /// The node is isolated for the rest of the simulated run.
    StaysCutOff,
    /// A fault of the network lasts for the rest of the simulated run.
    NetworkStaysFaulty { fault: String },
    /// The node's disk is slow for the rest of the simulated run.
    DiskStaysSlow,
}

impl fmt::Display for FaultFact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CutOff { peers } => write!(f, "is cut off from {}", joined(peers)),
            Self::LinksFaulty => f.write_str("its links lose, delay or change messages"),
            Self::DiskFaulty { fault } => write!(f, "its disk is faulty: {fault}"),
            Self::StartsLying { attack } => write!(f, "starts lying: {attack}"),
            Self::NetworkSplit { fault } => write!(f, "the network is split: {fault}"),
            Self::LinkFaultAdded { fault } => write!(f, "a link is faulty {fault}"),
            Self::Scheduled { fault } => write!(f, "✗ {fault}"),
            Self::BitFlipped { file, offset } => write!(f, "✗ byte {offset} of {file} changes"),
            Self::StateDamaged { index } => write!(f, "✗ its state at index {index} is damaged"),
            Self::StaysCutOff => f.write_str("✗ stays cut off"),
            Self::NetworkStaysFaulty { fault } => write!(f, "✗ {fault} stays"),
            Self::DiskStaysSlow => f.write_str("✗ its disk stays slow"),
        }
    }
}

/// The end of an injected fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum HealFact {
    /// The node is no longer cut off from any peer.
    Reconnected,
    /// The node's links have no more faults.
    LinksWork,
    /// The node's disk has no more fault.
    DiskWorks,
    /// The node ends its attack.
    StopsLying,
    /// The user of the playground ends the partition.
    NetworkWhole,
    /// The user of the playground ends the faults of all links.
    AllLinksWork,
    /// The simulator stops injecting faults, so that the cluster can recover.
    FaultsEnd,
}

impl fmt::Display for HealFact {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reconnected => f.write_str("is no longer cut off"),
            Self::LinksWork => f.write_str("its links work again"),
            Self::DiskWorks => f.write_str("its disk works again"),
            Self::StopsLying => f.write_str("stops lying"),
            Self::NetworkWhole => f.write_str("the network is whole again"),
            Self::AllLinksWork => f.write_str("all links work again"),
            Self::FaultsEnd => f.write_str("the faults end"),
        }
    }
}
