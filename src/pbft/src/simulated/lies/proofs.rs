//! Invalid prepared certificates, proofs of stable checkpoints, and configuration certificates.

use consensusctl_core::{Configuration, Digest, Index, MemberSpec, MembershipChange, NodeId};

use super::{Forger, Lies, OTHER, nested};
use crate::message::{
    Checkpoint, ConfigurationCertificate, PrePrepare, Prepare, Prepared, Sequence, Signed, Stable, Statement,
    View,
};
use crate::proof::digest_of;

impl Forger<'_> {
    /// Returns invalid variants of the list of votes in a certificate. `signer` selects the field that names a vote's
    /// signer.
    pub(super) fn votes<T: Statement + Clone>(
        &self,
        votes: &[Signed<T>],
        signer: fn(&mut T) -> &mut NodeId,
    ) -> Lies<Vec<Signed<T>>> {
        let Some((last, others)) = votes.split_last() else { return Vec::new() };
        let mut lies = nested(self.statement(last, signer), |last| sorted(others, last));
        if let Some(first) = others.first() {
            lies.push(("a vote too few", others.to_vec()));
            lies.push(("a vote twice", sorted(others, first.clone())));
            lies.extend(nested(self.wrong_signatures(first), |first| sorted(&votes[1..], first)));
        }
        let mut absent = self
            .members
            .quorum
            .members()
            .iter()
            .filter(|id| votes.iter().all(|vote| vote.body.signer() != **id));
        let extra = absent.next_back().map(|id| self.changed(last, |body| *signer(body) = *id));
        lies.extend(extra.map(|extra| ("a vote too many", sorted(votes, extra))));
        lies
    }

    /// Builds a valid prepared certificate for `digest`, signed by the primary of `view` and enough backups for a
    /// quorum.
    pub(super) fn certificate(&self, view: View, sequence: Sequence, digest: Digest) -> Prepared {
        let quorum = &self.members.quorum;
        let primary = self.members.quorum.primary(view);
        let backups = quorum.members().iter().filter(|id| **id != primary).take(quorum.quorum() - 1);
        Prepared {
            pre_prepare: self.sign(PrePrepare { view, sequence, digest, replica: primary }),
            prepares: backups
                .map(|&replica| self.sign(Prepare { view, sequence, digest, replica }))
                .collect(),
        }
    }

    pub(super) fn prepared(&self, Prepared { pre_prepare, prepares }: &Prepared) -> Lies<Prepared> {
        let mut votes = self.votes(prepares, |it| &mut it.replica);
        if let Some((last, others)) = prepares.split_last() {
            let with = |change: &dyn Fn(&mut Prepare)| sorted(others, self.changed(last, change));
            votes.extend([
                ("a PREPARE of the primary", with(&|it| it.replica = pre_prepare.body.replica)),
                ("a PREPARE of another view", with(&|it| it.view = it.view.next())),
                ("a PREPARE for another slot", with(&|it| it.sequence = it.sequence.next())),
                ("a PREPARE for another batch", with(&|it| it.digest.0[0] ^= 1)),
            ]);
        }
        let mut proposals = self.wrong_signatures(pre_prepare);
        let has_prepared = |id: &NodeId| prepares.iter().any(|prepare| prepare.body.replica == *id);
        let mut backups = self.members.quorum.members().iter().filter(|id| **id != pre_prepare.body.replica);
        let by =
            |id: &NodeId| ("a PRE-PREPARE of a backup", self.changed(pre_prepare, |it| it.replica = *id));
        proposals.extend(backups.find(|id| !has_prepared(id)).map(by));
        let proposals = nested(proposals, |pre_prepare| Prepared { pre_prepare, prepares: prepares.clone() });
        [proposals, nested(votes, |prepares| Prepared { pre_prepare: *pre_prepare, prepares })].concat()
    }

    /// A valid proof of a stable checkpoint.
    pub(super) fn proof(&self, sequence: Sequence, configuration: Digest) -> Stable {
        let voters = self.members.quorum.members().iter().take(self.members.quorum.quorum());
        let vote = |&replica| self.sign(Checkpoint { sequence, digest: OTHER, configuration, replica });
        Stable { checkpoints: voters.map(vote).collect() }
    }

    pub(super) fn stable(&self, Stable { checkpoints }: &Stable) -> Lies<Stable> {
        let mut lies = self.votes(checkpoints, |it| &mut it.replica);
        if let [others @ .., _, last] = &checkpoints[..] {
            let with = |change: fn(&mut Checkpoint)| {
                sorted(&checkpoints[..=others.len()], self.changed(last, change))
            };
            lies.extend([
                ("a CHECKPOINT for another slot", with(|it| it.sequence = it.sequence.next())),
                ("a CHECKPOINT for another state", with(|it| it.digest.0[0] ^= 1)),
                ("a CHECKPOINT for other members", with(|it| it.configuration.0[0] ^= 1)),
            ]);
        }
        nested(lies, |checkpoints| Stable { checkpoints })
    }

    /// Returns invalid certificates for configurations that claim to follow the receiver's newest configuration.
    pub(super) fn successors(&self) -> Lies<Vec<ConfigurationCertificate>> {
        let current = &self.members.configuration;
        let with_voters = |index, votes: &dyn Fn(NodeId) -> bool| {
            let key = |id| self.members.verifier.key(id).copied();
            let spec = |id| (id, MemberSpec { key: key(id), ..MemberSpec::new(String::new(), votes(id)) });
            current.after(&MembershipChange::new(current.index, current.ids().map(spec).collect()), index)
        };
        let certified = |configuration: Configuration| ConfigurationCertificate {
            stable: self.proof(configuration.index.into(), digest_of(&configuration)),
            configuration: configuration.into(),
        };
        let valid_at = |index| certified(with_voters(index, &|_| true));
        let trusted = self.setup.checker.configurations().trusted().index;
        let mut lies = Vec::new();
        if current.index < trusted {
            lies.push(("another configuration than the trusted one", valid_at(trusted)));
            lies.push(("a chain that skips the trusted configuration", valid_at(trusted.next())));
            if current.index < trusted.prev() {
                lies.push(("a chain that ends before the trusted configuration", valid_at(trusted.prev())));
            }
            return nested(lies, |next| vec![next]);
        }
        let index = Index(current.index.0 + 10);
        let valid = valid_at(index);
        let mut proofs = self.stable(&valid.stable);
        proofs.extend([
            ("no proof", Stable::default()),
            ("a proof for another slot", self.proof(index.next().into(), digest_of(&valid.configuration))),
            ("a proof for another configuration", self.proof(index.into(), OTHER)),
        ]);
        let mut after_gap = Configuration::clone(&valid.configuration);
        after_gap.previous = current.index.next();
        lies = nested(proofs, |stable| ConfigurationCertificate { stable, ..valid.clone() });
        lies.push(("a gap in the chain", certified(after_gap)));
        lies.push(("no voters", certified(with_voters(index, &|_| false))));
        let [later, mut earlier] =
            [index, index.prev()].map(|at| with_voters(at, &|id| current.is_voter(id)));
        earlier.previous = index;
        let back = ("a chain that goes back", vec![certified(later), certified(earlier)]);
        [nested(lies, |next| vec![next]), vec![back]].concat()
    }
}

/// These votes and one more, in the order of their signers.
fn sorted<T: Statement + Clone>(votes: &[Signed<T>], more: Signed<T>) -> Vec<Signed<T>> {
    let mut votes = [votes, &[more]].concat();
    votes.sort_by_key(|vote| vote.body.signer());
    votes
}
