//! Checks quorums and certificates against the disks of the honest replicas, not against what a replica believes.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::text::joined;
use consensusctl_core::{Configuration, Digest, NodeId, VecMap};

use super::promises::{Promise, Promises, fingerprint};
use super::voter_sets::VoterSets;
use crate::message::{
    Commit, ConfigurationCertificate, NewView, Prepared, Sequence, Signed, Stable, View, ViewChange,
};

/// Checks the certificates seen in a simulation, and tracks which batches must survive view changes.
#[derive(Debug)]
pub(super) struct Certificates {
    voter_sets: VoterSets,
    adversaries: BTreeSet<NodeId>,
    /// The digest of the batch that has a prepared certificate, for each view and sequence number.
    prepared: VecMap<(View, Sequence), Digest>,
    /// For each certificate, the honest replicas that have it on disk.
    holders: BTreeMap<(Sequence, Digest), BTreeMap<View, BTreeSet<NodeId>>>,
    /// By slot, the view and digest of the batch that all later views must keep. A batch is locked once every possible
    /// quorum includes an honest replica with its prepared certificate on disk.
    locked: VecMap<Sequence, (View, Digest)>,
    /// The fingerprints of the configuration certificates that honest replicas have logged.
    adopted: BTreeSet<u64>,
}

impl Certificates {
    pub(super) fn new(members: &[NodeId], adversaries: &[NodeId]) -> Self {
        Self {
            voter_sets: VoterSets::new(members),
            adversaries: adversaries.iter().copied().collect(),
            prepared: VecMap::new(),
            holders: BTreeMap::new(),
            locked: VecMap::new(),
            adopted: BTreeSet::new(),
        }
    }

    /// Records a membership change. Batches that the former members ordered after the change no longer have to survive.
    pub(super) fn reconfigure(&mut self, configuration: &Configuration) {
        if self.voter_sets.begin(configuration) {
            drop(self.locked.split_off(&Sequence::from(configuration.index).next()));
        }
    }

    /// Records that a replica has turned Byzantine. It may now hide its prepared certificates, so they no longer
    /// guarantee that a batch survives a view change.
    pub(super) fn corrupted(&mut self, node: NodeId) {
        self.adversaries.insert(node);
        for holders in self.holders.values_mut().flat_map(BTreeMap::values_mut) {
            holders.remove(&node);
        }
        self.locked.retain(|sequence, (view, digest)| {
            self.holders[&(*sequence, *digest)][view].len() >= self.voter_sets.thresholds(*view).honest()
        });
    }

    fn is_honest(&self, node: NodeId) -> bool {
        !self.adversaries.contains(&node)
    }

    /// Checks that there are no two different certificates for one view and sequence number, and that the honest
    /// replicas in a certificate did send these votes.
    pub(super) fn certificate(
        &mut self,
        node: NodeId,
        certificate: &Prepared,
        promises: &Promises,
    ) -> CheckResult {
        let pre_prepare = certificate.pre_prepare.body;
        let view = pre_prepare.view;
        let sequence = pre_prepare.sequence;
        let digest = pre_prepare.digest;
        let first = *self.prepared.entry((view, sequence)).or_insert(digest);
        if first != digest {
            let detail = format!(
                "node {node} has a certificate for {} at {sequence} in view {view}, but there is one for {}",
                digest.short(),
                first.short()
            );
            return Err(Violation::new("one-certificate", detail));
        }
        let matches = |vote: &Signed<_>| {
            let body: &crate::message::Prepare = &vote.body;
            (body.view, body.sequence, body.digest) == (view, sequence, digest)
        };
        let thresholds = self.voter_sets.thresholds(view);
        let Some(primary) = self.voter_sets.primary(view) else {
            let what = format!("has a certificate in view {view}, which nobody can have");
            return Err(not_a_quorum(node, &what));
        };
        let voters: BTreeSet<NodeId> =
            certificate.prepares.iter().filter(|vote| matches(vote)).map(|vote| vote.body.replica).collect();
        let enough = voters.len() + 1 >= thresholds.quorum
            && voters.len() == certificate.prepares.len()
            && !voters.contains(&primary)
            && pre_prepare.replica == primary;
        let promise = Promise::Accepted(view, sequence, digest);
        let made_up = voters
            .iter()
            .chain([&primary])
            .find(|voter| self.is_honest(**voter) && !promises.holds(**voter, &promise));
        match made_up {
            None if enough => Ok(()),
            None => Err(not_a_quorum(
                node,
                &format!(
                    "counts [{}] and the primary as a quorum at {sequence} in view {view}",
                    joined(&voters)
                ),
            )),
            Some(voter) => Err(not_a_quorum(
                node,
                &format!(
                    "counts a vote of node {voter} for {} at {sequence} in view {view}, but it is not on that node's \
                     disk",
                    digest.short()
                ),
            )),
        }
    }

    /// Records that a replica has logged the certificate of a new configuration.
    pub(super) fn adopted(&mut self, certificate: &ConfigurationCertificate) {
        self.adopted.insert(fingerprint(certificate));
    }

    /// Checks that `chain`, the certificates that a replica has recovered at a restart, is unaltered and has no gaps.
    ///
    /// The replica needs the unbroken sequence to prove its configuration to others.
    pub(super) fn restarted(&self, node: NodeId, chain: &[ConfigurationCertificate]) -> CheckResult {
        if let Some(altered) = chain.iter().find(|next| !self.adopted.contains(&fingerprint(*next))) {
            let at = altered.configuration.index;
            let detail =
                format!("node {node} restarts with a membership change at {at} that no replica has logged");
            return Err(Violation::new("generations-survive", detail));
        }
        let changes: Vec<Sequence> = chain.iter().map(|next| next.stable.sequence()).collect();
        let mut earlier = changes.iter().map(|change| self.voter_sets.ordering(*change));
        let Some(lost) = earlier.find(|change| *change > Sequence::ZERO && !changes.contains(change)) else {
            return Ok(());
        };
        let detail =
            format!("node {node} restarts without the membership change at {lost}, but knows a later one");
        Err(Violation::new("generations-survive", detail))
    }

    /// Records that a prepared certificate has become durable at an honest replica.
    pub(super) fn durable(
        &mut self,
        node: NodeId,
        view: View,
        sequence: Sequence,
        digest: Digest,
    ) -> CheckResult {
        let holders = self.holders.entry((sequence, digest)).or_default().entry(view).or_default();
        holders.insert(node);
        let is_void = self.voter_sets.ordering(sequence) != view.config_index();
        if is_void || holders.len() < self.voter_sets.thresholds(view).honest() {
            return Ok(());
        }
        let (earlier, locked) = *self.locked.entry(sequence).or_insert((view, digest));
        if locked == digest {
            return Ok(());
        }
        let detail = format!(
            "{} prepared at a quorum at {sequence} in view {view}, but {} had in view {earlier}",
            digest.short(),
            locked.short()
        );
        Err(Violation::new("committed-survives", detail))
    }

    /// Checks that a quorum had prepared the batch `digest` at `sequence` when `node` considered it committed.
    ///
    /// An honest replica counts towards the quorum only if it has the prepared certificate on disk. Byzantine replicas
    /// always count.
    pub(super) fn committed(&self, node: NodeId, sequence: Sequence, digest: Digest) -> CheckResult {
        let ordering = self.voter_sets.ordering(sequence);
        let views = self.holders.get(&(sequence, digest)).into_iter().flatten();
        let (valid, void): (Vec<_>, Vec<_>) = views.partition(|(view, _)| view.config_index() == ordering);
        if valid.is_empty() && !void.is_empty() {
            let detail = format!(
                "node {node} considers {} at {sequence} committed, which only former members have ordered",
                digest.short()
            );
            return Err(Violation::new("former-orders-are-void", detail));
        }
        let most = valid.into_iter().map(|(_, holders)| holders.len()).max().unwrap_or(0);
        let first = View::first_after(ordering);
        let voters = self.voter_sets.of_view(first);
        let adversaries = voters.iter().filter(|id| self.adversaries.contains(id)).count();
        if most + adversaries >= self.voter_sets.thresholds(first).quorum {
            return Ok(());
        }
        let what = format!(
            "considers {} at {sequence} committed, but only {most} honest replicas have its certificate on disk",
            digest.short()
        );
        Err(not_a_quorum(node, &what))
    }

    /// Checks that the `commits` by which `node` has decided a slot are the matching votes of a quorum.
    pub(super) fn decision(&self, node: NodeId, commits: &[Signed<Commit>]) -> CheckResult {
        let Some(first) = commits.first() else {
            return Err(not_a_quorum(node, "decides a slot without COMMITs"));
        };
        let Commit { view, sequence, digest, .. } = first.body;
        let matching = commits.iter().filter(|vote| (vote.body.view, vote.body.digest) == (view, digest));
        let voters: BTreeSet<NodeId> = matching.map(|vote| vote.body.replica).collect();
        if voters.len() >= self.voter_sets.thresholds(view).quorum {
            return Ok(());
        }
        let what =
            format!("decides {sequence} in view {view} with the COMMITs of only [{}]", joined(&voters));
        Err(not_a_quorum(node, &what))
    }

    /// Checks that a stable checkpoint has the CHECKPOINTs of a quorum, and that the honest signers did send their
    /// CHECKPOINTs.
    pub(super) fn stable(&self, node: NodeId, stable: &Stable, promises: &Promises) -> CheckResult {
        let Some(digest) = stable.digest() else { return Ok(()) };
        let promise = Promise::Checkpoint(stable.sequence(), digest);
        let voters: BTreeSet<NodeId> = stable
            .checkpoints
            .iter()
            .filter(|vote| (vote.body.sequence, vote.body.digest) == (stable.sequence(), digest))
            .map(|vote| vote.body.replica)
            .collect();
        let made_up = voters.iter().find(|voter| {
            self.is_honest(**voter)
                && !promises.had_memory_error(**voter)
                && !promises.holds(**voter, &promise)
        });
        let ordering = View::first_after(self.voter_sets.ordering(stable.sequence()));
        if voters.len() >= self.voter_sets.thresholds(ordering).quorum && made_up.is_none() {
            return Ok(());
        }
        let detail = format!(
            "node {node} considers the state {} at {} stable because of CHECKPOINTs from [{}]; not sent: [{}]",
            digest.short(),
            stable.sequence(),
            joined(&voters),
            joined(made_up)
        );
        Err(Violation::new("stable-is-backed", detail))
    }

    /// Checks that a VIEW-CHANGE of an honest replica contains the certificate of every slot that prepared there, or a
    /// newer one.
    pub(super) fn complete_view_change(
        node: NodeId,
        view_change: &ViewChange,
        promises: &Promises,
    ) -> CheckResult {
        let stable = view_change.stable.sequence();
        let included: BTreeMap<Sequence, View> =
            view_change.prepared.iter().map(|prepared| (prepared.sequence(), prepared.view())).collect();
        let config_index = view_change.view.config_index();
        let held = promises.certificates_above(node, stable);
        let mut held = held.filter(|(view, ..)| view.config_index() == config_index);
        let missing =
            held.find(|(view, sequence, _)| included.get(sequence).is_none_or(|in_view| in_view < view));
        let Some((view, sequence, digest)) = missing else { return Ok(()) };
        let detail = format!(
            "node {node} changes to view {} without the certificate for {} at {sequence} in view {view}",
            view_change.view,
            digest.short()
        );
        Err(Violation::new("committed-survives", detail))
    }

    /// Checks the NEW-VIEW with which an honest replica enters a view. For each slot, it must keep the batch with the
    /// newest prepared certificate, so that no committed batch is lost.
    pub(super) fn new_view(&mut self, node: NodeId, new_view: &NewView, promises: &Promises) -> CheckResult {
        let kept: BTreeMap<Sequence, Digest> =
            new_view.pre_prepares.iter().map(|signed| (signed.body.sequence, signed.body.digest)).collect();
        let stable = new_view.view_changes.iter().map(|signed| signed.body.stable.sequence()).max();
        let stable = stable.unwrap_or_default();
        let mut newest: BTreeMap<Sequence, &Prepared> = BTreeMap::new();
        for prepared in new_view.view_changes.iter().flat_map(|signed| &signed.body.prepared) {
            self.certificate(node, prepared, promises)?;
            let of_slot = newest.entry(prepared.sequence()).or_insert(prepared);
            if of_slot.view() < prepared.view() {
                *of_slot = prepared;
            }
        }
        let mut above = newest.range(stable.next()..).map(|(_, prepared)| *prepared);
        if let Some(old) = above.find(|prepared| kept.get(&prepared.sequence()) != Some(&prepared.digest())) {
            let detail = format!(
                "node {node} enters view {} with {:?} at {}, but {} prepared in view {}",
                new_view.view,
                kept.get(&old.sequence()),
                old.sequence(),
                old.digest().short(),
                old.view()
            );
            return Err(Violation::new("newest-prepared-kept", detail));
        }
        let mut locked = self.locked.range(stable.next()..).filter(|(_, (view, _))| *view < new_view.view);
        let lost = locked.find(|(sequence, (_, digest))| kept.get(sequence) != Some(digest));
        let Some((sequence, (view, digest))) = lost else { return Ok(()) };
        let detail = format!(
            "node {node} enters view {} with {:?} at {sequence}, but {} prepared at a quorum in view {view}",
            new_view.view,
            kept.get(sequence),
            digest.short()
        );
        Err(Violation::new("committed-survives", detail))
    }
}

fn not_a_quorum(node: NodeId, what: &str) -> Violation {
    Violation::new("quorums-are-real", format!("node {node} {what}"))
}
