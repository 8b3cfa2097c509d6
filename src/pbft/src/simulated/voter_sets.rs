//! The voters of each configuration, as observed from what the replicas execute.

use std::collections::BTreeMap;

use consensusctl_core::{Configuration, NodeId};

use crate::message::{Sequence, View};

/// The fault tolerance and quorum size of a configuration, computed independently of the code under test.
#[derive(Clone, Copy, Debug)]
pub(super) struct Thresholds {
    /// The number of replicas that may be faulty.
    pub(super) f: usize,
    /// The size of a quorum.
    pub(super) quorum: usize,
}

impl Thresholds {
    pub(super) fn of(members: usize) -> Self {
        let f = members.saturating_sub(1) / 3;
        Self { f, quorum: (members + f + 1).div_ceil(2) }
    }

    /// The minimum number of honest replicas in a quorum.
    pub(super) fn honest(self) -> usize {
        self.quorum - self.f
    }
}

/// The voters of each membership configuration, keyed by the sequence number after which the configuration takes
/// effect.
#[derive(Clone, Debug)]
pub(super) struct VoterSets(BTreeMap<Sequence, Vec<NodeId>>);

impl VoterSets {
    pub(super) fn new(bootstrap: &[NodeId]) -> Self {
        Self(BTreeMap::from([(Sequence::ZERO, bootstrap.to_vec())]))
    }

    /// Adds a configuration. Returns whether it is new.
    pub(super) fn begin(&mut self, configuration: &Configuration) -> bool {
        let voters = configuration.members().filter(|(_, member)| member.votes()).map(|(id, _)| id);
        self.0.insert(configuration.index.into(), voters.collect()).is_none()
    }

    /// The voters in this view.
    pub(super) fn of_view(&self, view: View) -> &[NodeId] {
        self.0.get(&view.config_index()).map_or(&[], Vec::as_slice)
    }

    pub(super) fn thresholds(&self, view: View) -> Thresholds {
        Thresholds::of(self.of_view(view).len())
    }

    pub(super) fn primary(&self, view: View) -> Option<NodeId> {
        let voters = self.of_view(view);
        voters.get(view.number() as usize % voters.len().max(1)).copied()
    }

    /// Finds the membership configuration that is responsible for slot `sequence`, and returns the slot after which
    /// that configuration begins.
    pub(super) fn ordering(&self, sequence: Sequence) -> Sequence {
        self.0.range(..sequence).next_back().map_or(Sequence::ZERO, |(after, _)| *after)
    }
}
