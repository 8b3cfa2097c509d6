//! [`Founding`]: decides whether a node may begin a history, or take up an older one.
//!
//! A founder votes from its first start on. A member that has lost its disk looks just like one, but has forgotten its
//! votes and its log, and a quorum of such members would begin a second history. Neither an empty directory nor a silent
//! peer tells the two apart. So every node, however it was [launched](Launch), follows these rules:
//!
//! 1. **A founder takes no part in the protocol without proof that the cluster is new.** The proof is the word of all
//!    other founders that they do not remember the node, and that they name the same founders. A supervisor can replace
//!    that word, because it sees all directories.
//! 2. **Members that joined later can object.** All founders may have lost their disks, and a sole founder has nobody to
//!    ask. Running members keep calling the node, so it listens to them for an [`OBJECTION_PERIOD`]. A founder with a
//!    backup listens, too. A new cluster id may replace a cluster that has lost its quorum, so members with another id
//!    count only if they have a leader, unless the id is [the node's own choice](Launch::EtcdFlags).
//! 3. **The founders never change.** A node saves them with its proof, and does not start with a configuration that would
//!    give its log other voters.
//! 4. **An older copy needs proof, too.** A directory that is behind the node's rollback marker has forgotten promises, as
//!    an empty one has. Its proof is the word of all [witnesses](OwnMarker::witnesses) that they remember the node, but
//!    no more of it than the copy has. All members have then gone back together, which is no accident.
//!
//! The [handshake](super::handshake) carries the questions and the answers. If a peer remembers more, the node starts
//! again as a member that has lost its data.
//!
//! Left out: if all founders lose their disks while all later members are unreachable, nobody is left to object in time.
//! Only a launcher that finds a founder's marker can then turn to its witnesses.

use std::collections::BTreeSet;
use std::time::Duration;

use consensusctl_core::text::joined;
use consensusctl_core::{Configuration, DataId, Index, Lsn, NodeId, Time};
use consensusctl_wal::{IncarnationStart, OwnMarker, PeerMarkers};

/// How long a founder listens to other members before it believes that the cluster is new. An attempt to call a node ends
/// within a second, and a running member then calls again.
pub(super) const OBJECTION_PERIOD: Duration = Duration::from_secs(2);

/// Where the settings of a node come from, which decides what the settings prove.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Launch {
    /// A configuration, which may be a copy from before the cluster ran. It proves nothing.
    Configured,
    /// etcd's flags, which stay the same whatever has happened since. They prove nothing, and name no cluster id, so a sole
    /// founder cannot tell its own cluster by the id. It heeds objections until it has peers.
    EtcdFlags,
    /// A program that starts all members, and lets a node create its data only if no member has any.
    Supervised,
}

/// What a starting node has found.
pub(super) struct Evidence<'a> {
    pub(super) me: NodeId,
    pub(super) launch: Launch,
    /// The members of the recovered replica.
    pub(super) members: &'a Configuration,
    pub(super) run: &'a IncarnationStart,
    /// Whether the first data came from a backup.
    pub(super) is_restored: bool,
    /// The file `peers`, whose list of incarnations already ends with this one.
    pub(super) markers: &'a PeerMarkers,
    pub(super) own_marker: Option<&'a OwnMarker>,
}

impl Evidence<'_> {
    /// The stage of a node that is no new founder.
    fn stage_with_data(&self) -> Stage {
        let Some(OwnMarker { reached, witnesses: Some(witnesses) }) = self.own_marker else {
            return Stage::Proven;
        };
        // With a new directory, an operator has started over.
        if self.run.is_first() || !self.markers.runs.misses(self.run, reached) {
            return Stage::Proven;
        }
        Stage::OlderCopy { awaited: witnesses.keys().copied().collect() }
    }
}

/// A node's settings name other founders than those with which its data began.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster was founded with the members {}, but the configuration lists {}: undo that edit, and change the members \
     with `consensusctl member`",
    joined(.saved),
    joined(.listed)
)]
pub struct FoundersChanged {
    saved: BTreeSet<NodeId>,
    listed: BTreeSet<NodeId>,
}

/// A member of a cluster with another id remembers an earlier node at the address of a founder.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Objection {
    /// The address of that member, as `host:port`.
    pub address: String,
    /// Whether the node may have data of its own: a backup, or writes that it has acknowledged.
    pub has_data: bool,
}

/// How far a node has come with the proof that it has forgotten no promise.
#[derive(Clone, Debug)]
pub struct Founding {
    /// Empty if the node is no founder, or is one that has lost its data.
    founders: BTreeSet<NodeId>,
    launch: Launch,
    /// Whether other voters are needed for any decision of the node.
    has_other_voters: bool,
    is_restored: bool,
    stage: Stage,
    objection: Option<Objection>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    /// The node waits for these founders, and then for the end of the period for objections.
    Asking {
        awaited: BTreeSet<NodeId>,
        until: Option<Time>,
    },
    /// The node has its proof, but has not saved it.
    Saving,
    /// The data directory is behind the node's marker. The node has its proof once it waits for no more witnesses.
    OlderCopy {
        awaited: BTreeSet<NodeId>,
    },
    Proven,
}

impl Default for Founding {
    /// A node that needs no proof.
    fn default() -> Self {
        Self {
            founders: BTreeSet::new(),
            launch: Launch::Supervised,
            has_other_voters: false,
            is_restored: false,
            stage: Stage::Proven,
            objection: None,
        }
    }
}

impl Founding {
    /// Decides what a starting node still has to prove.
    pub(super) fn decide(evidence: &Evidence<'_>) -> Result<Self, FoundersChanged> {
        let Evidence { me, launch, members, run, is_restored, markers, .. } = *evidence;
        let has_other_voters = members.ids().any(|id| id != me && members.is_voter(id));
        if run.found.data_id != DataId::BOOTSTRAP {
            let stage = evidence.stage_with_data();
            return Ok(Self { launch, has_other_voters, stage, ..Self::default() });
        }
        // The members come from the settings until the log or a snapshot names them.
        let current: BTreeSet<NodeId> = members.ids().collect();
        let saved = Some(markers.founders.clone()).filter(|saved| !saved.is_empty());
        if let Some(saved) = &saved
            && members.index == Index::ZERO
            && *saved != current
        {
            return Err(FoundersChanged { saved: saved.clone(), listed: current });
        }
        let is_alone = saved.as_ref().unwrap_or(&current).len() == 1;
        // A restore can write records, too.
        let has_run_alone = is_alone && !is_restored && run.found.last_lsn > Lsn::ZERO;
        let has_run = saved.is_some() || !markers.of.is_empty() || has_run_alone;
        let founders = saved.unwrap_or(current);
        let stage = if has_run || launch == Launch::Supervised {
            evidence.stage_with_data()
        } else {
            Stage::Asking { awaited: &founders - &BTreeSet::from([me]), until: None }
        };
        Ok(Self { founders, launch, has_other_voters, is_restored, stage, objection: None })
    }

    /// Whether the node still lacks the proof that its cluster is new.
    pub fn is_asking(&self) -> bool {
        matches!(self.stage, Stage::Asking { .. })
    }

    /// Whether the node's data directory is behind a marker that has witnesses.
    pub fn is_older_copy(&self) -> bool {
        matches!(self.stage, Stage::OlderCopy { .. })
    }

    /// Whether the node must open no link yet, and report no position.
    pub fn lacks_proof(&self) -> bool {
        match &self.stage {
            Stage::Asking { .. } => true,
            Stage::OlderCopy { awaited } => !awaited.is_empty(),
            Stage::Saving | Stage::Proven => false,
        }
    }

    /// Says whose word the node is waiting for, if it is.
    pub fn wait_reason(&self) -> Option<String> {
        let (reason, awaited) = match &self.stage {
            Stage::Asking { awaited, .. } => ("a new cluster waits for all its founders", awaited),
            Stage::OlderCopy { awaited } => {
                ("an older copy of a node's data waits for all peers that the node has met", awaited)
            }
            Stage::Saving | Stage::Proven => return None,
        };
        (!awaited.is_empty()).then(|| format!("{reason}, and these are missing: {}", joined(awaited)))
    }

    /// Whether the node may run its protocol. Among several voters, it may at once: without links, it decides nothing.
    pub fn may_run(&self) -> bool {
        self.has_other_voters || self.has_saved_proof()
    }

    fn has_saved_proof(&self) -> bool {
        !self.lacks_proof() && self.stage != Stage::Saving
    }

    /// The reason why the node must end, if a member of another cluster has given one.
    pub fn objection(&self) -> Option<&Objection> {
        self.objection.as_ref()
    }

    /// The founders that the node names to its peers.
    pub(super) fn founders(&self) -> &BTreeSet<NodeId> {
        &self.founders
    }

    /// The founders that the node must save: none as long as it has no proof.
    pub(super) fn proven_founders(&self) -> BTreeSet<NodeId> {
        if self.is_asking() { BTreeSet::new() } else { self.founders.clone() }
    }

    /// Whether the node must store a peer's marker before their first link: after a lost disk, either may need the other's
    /// word.
    pub(super) fn relies_on_peers(&self) -> bool {
        self.launch != Launch::Supervised
    }

    /// Whether other founders have confirmed that this node is new.
    pub(super) fn has_consent(&self) -> bool {
        self.founders.len() > 1 && self.relies_on_peers() && !self.is_asking()
    }

    /// Lets the period for objections begin and end. It begins with the last answer, so that all founders finish together.
    pub(super) fn on_time(&mut self, now: Time) {
        if let Stage::Asking { awaited, until } = &mut self.stage
            && awaited.is_empty()
            && self.objection.is_none()
            && now >= *until.get_or_insert(now + OBJECTION_PERIOD)
        {
            self.stage = Stage::Saving;
        }
    }

    /// Notes that the file `peers` has these `founders`.
    pub(super) fn on_saved(&mut self, founders: &BTreeSet<NodeId>) {
        if self.stage == Stage::Saving && *founders == self.founders && self.objection.is_none() {
            self.stage = Stage::Proven;
        }
    }

    /// Takes the word of a `peer` that does not remember this node. `theirs` are the founders that the peer names, if any.
    pub(super) fn on_unknown_to(
        &mut self,
        peer: NodeId,
        theirs: &BTreeSet<NodeId>,
        now: Time,
    ) -> Result<(), String> {
        let Stage::Asking { awaited, .. } = &mut self.stage else { return Ok(()) };
        if !theirs.is_empty() && *theirs != self.founders {
            return Err(format!(
                "node {peer} has the founders {}, but this replica has {}: to extend a cluster, run `member add`, and start \
                 the new node with an empty directory and --join",
                joined(theirs),
                joined(&self.founders)
            ));
        }
        awaited.remove(&peer);
        self.on_time(now);
        Ok(())
    }

    /// Takes the word of a `peer` that remembers this node, but no more of it than its data directory has.
    pub(super) fn on_remembered_as_found(&mut self, peer: NodeId) {
        if let Stage::OlderCopy { awaited } = &mut self.stage {
            awaited.remove(&peer);
        }
    }

    /// Hears a member of another cluster, at `address`, that remembers an earlier node in this node's place. Returns whether
    /// this node must end.
    pub(super) fn on_remembered_elsewhere(&mut self, address: &str, has_leader: bool) -> bool {
        let has_own_id = self.launch == Launch::EtcdFlags && self.founders.len() == 1;
        let is_listening = has_own_id || matches!(self.stage, Stage::Asking { until: Some(_), .. });
        let is_meant_to_be_new = self.is_restored || !has_own_id;
        if is_listening && (has_leader || !is_meant_to_be_new) && self.objection.is_none() {
            let has_data = self.is_restored || self.has_saved_proof();
            self.objection = Some(Objection { address: address.to_owned(), has_data });
        }
        self.objection.is_some()
    }
}

#[cfg(test)]
mod tests;
