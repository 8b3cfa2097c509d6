//! [`assemble`]: builds all parts of a node that make decisions, from the node's disk and settings.

use std::collections::BTreeSet;
use std::sync::Arc;

use consensusctl_core::{DataId, FaultModel, FullProtocol, NodeId, Protocol, StateMachine};
use consensusctl_wal::{Disk, IncarnationStart, OwnMarker, PeerMarkers, restored_from};

use super::founding::{Evidence, FoundersChanged, Founding, Launch};
use super::handshake::{Handshake, HandshakeSetup};
use super::marker_keeper::MarkerKeeper;
use super::markers::{Commits, Markers};
use super::member_tracker::MemberTracker;
use crate::{EngineConfig, LogLoop, OpenError, Opened, RequestIds, open};

/// What a starting node knows about its host and its cluster file, in addition to its [`EngineConfig`].
pub struct HostSetup {
    /// The disk with the data directory.
    pub disk: Arc<dyn Disk>,
    /// The disk for the rollback markers. A real node bypasses injected disk faults here.
    pub marker_disk: Arc<dyn Disk>,
    /// The rollback marker that was found outside the data directory, if any.
    pub own_marker: Option<OwnMarker>,
    /// The lowest id that the data directory gets if the directory turns out to be an older copy.
    pub new_data_id: DataId,
    /// The members according to the cluster file.
    pub listed: BTreeSet<NodeId>,
    /// Where the settings of the node come from.
    pub launch: Launch,
    /// The address that the node advertises.
    pub address: String,
    /// A number that distinguishes this process from all others that run, or ran, as the same node.
    pub instance: u64,
    /// The id of the node's process.
    pub process_id: u32,
}

/// A node that has recovered from its disk, and only lacks a driver.
pub struct AssembledNode<P: Protocol, M: StateMachine> {
    /// The stages of the engine.
    pub opened: Opened<P, M>,
    /// The source of the ids of the node's requests.
    pub ids: RequestIds,
    /// The loop around the logger.
    pub log_loop: LogLoop,
    /// The parts that deal with peers.
    pub peering: Peering,
}

/// The parts of a node that decide whom the node talks to, and what the node remembers about its peers.
pub struct Peering {
    /// Creates and verifies greetings. Must not be used before [`MarkerKeeper::save_start`] has succeeded.
    pub handshake: Handshake,
    /// Tracks what the node has committed.
    pub commits: Commits,
    /// Saves the rollback markers.
    pub markers: MarkerKeeper,
    /// Follows the configuration and the removals.
    pub members: MemberTracker,
}

/// Why a node cannot be assembled.
#[derive(Debug, thiserror::Error)]
pub enum AssemblyError {
    /// The data cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The settings do not fit the data.
    #[error(transparent)]
    Founders(#[from] FoundersChanged),
}

/// Recovers a node from its disk. The rollback markers supply the fields of `config` that describe earlier starts.
/// `empty` is the state machine before its first command.
pub fn assemble<P: FullProtocol, M: StateMachine>(
    host: HostSetup,
    config: EngineConfig<P>,
    empty: M,
) -> Result<AssembledNode<P, M>, AssemblyError> {
    let me = config.id;
    let cluster_id = config.cluster_id;
    let dir = config.data_dir.clone();
    let key = config.keys.secret().filter(|_| P::FAULT_MODEL == FaultModel::Byzantine).cloned();
    let shared_options = P::shared_options(&config.options);
    let log_loop = LogLoop::new(P::leader_timeout(&config.options));

    // If this file is damaged or has another owner, the directory cannot be opened.
    let of_peers = PeerMarkers::read(&*host.marker_disk, &dir).unwrap_or_default();
    let mut found = Markers { own: host.own_marker, of_peers };
    let opened = open(host.disk, found.inform(config, host.new_data_id), empty)?;

    let replica = opened.sequencer.protocol();
    let run = IncarnationStart::new(&opened.data_dir, opened.recovery.last_lsn);
    let is_bootstrap_member = run.found.data_id == DataId::BOOTSTRAP;
    let restored = restored_from(&*host.marker_disk, &dir).map_err(OpenError::from)?;
    found.of_peers.runs.begin(&run);
    let founding = Founding::decide(&Evidence {
        me,
        launch: host.launch,
        members: replica.configuration(),
        run: &run,
        is_restored: restored.is_some(),
        markers: &found.of_peers,
        own_marker: found.own.as_ref(),
    })?;
    found.of_peers.founders = founding.proven_founders();
    let earlier_witnesses = found.own.and_then(|own| own.witnesses).filter(|_| !is_bootstrap_member);
    let setup = HandshakeSetup {
        cluster_id,
        key,
        run,
        key_is_spent: opened.recovery.key_is_spent,
        first_state: restored.or(is_bootstrap_member.then(String::new)),
        instance: host.instance,
        process_id: host.process_id,
        address: host.address,
        shared_options: shared_options.into_iter().map(|(name, value)| (name.to_owned(), value)).collect(),
        founding,
        earlier_witnesses: earlier_witnesses.unwrap_or_default(),
    };
    let handshake = Handshake::new(setup, found.of_peers.clone());
    let commits = Commits::resume(&found.of_peers, replica.commit_history());
    let markers = MarkerKeeper {
        disk: host.marker_disk,
        dir,
        owner: opened.data_dir.owner().clone(),
        incarnation: run.incarnation,
        reached_before: found.of_peers.reached,
        saved: found.of_peers,
    };
    let members = MemberTracker::new(me, host.listed, replica);
    let peering = Peering { handshake, commits, markers, members };
    Ok(AssembledNode { opened, ids: RequestIds::new(me, run.incarnation), log_loop, peering })
}
