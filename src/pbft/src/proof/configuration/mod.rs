//! [`ConfigurationChain`]: the members over time, and how one generation proves the next.
//!
//! A change of the members ends a *generation* and begins the next one: with other members, keys and views. The old
//! members prove it. The CHECKPOINT of the last slot of a generation names the new configuration, and Q old members sign
//! it. So whoever knows one generation can check all later ones, and need not trust whoever sends them. A
//! [`TrustedCheckpoint`] limits the harm that a weak generation can do to this chain.
//!
//! A generation is identified by the sequence number after which it begins, 0 for the founding members. Each statement
//! belongs to one generation, which follows from its view, or from its sequence number if it has no view. Only the keys of
//! that generation count. So the keys of former members are void for everything that is decided later.

use std::sync::{Arc, PoisonError, RwLock};

use bytes::{Bytes, BytesMut};
use consensusctl_core::{
    Configuration, Decode as _, Digest, Distrust, Encode as _, Index, Keys, MembershipChange, NodeId, Reader,
    TrustedCheckpoint, TrustedCluster,
};
use sha2::{Digest as _, Sha256};

use super::certificate::require;
use super::quorum::Quorum;
use super::signing::Verifier;
use crate::message::{Batch, ConfigurationCertificate, Sequence, Stable, View};

/// The prefix of the digest of a configuration.
const CONFIGURATION_DOMAIN: &[u8] = b"consensusctl pbft configuration 1";

/// The prefix of the digest of a chain of configurations.
const HISTORY_DOMAIN: &[u8] = b"consensusctl pbft history 1";

/// The members of a period, and what it takes to check their statements.
#[derive(Debug)]
pub(crate) struct VerifiedConfiguration {
    /// All members: those that vote, and learners.
    pub(crate) configuration: Arc<Configuration>,
    /// The members that vote.
    pub(crate) quorum: Quorum,
    /// Knows the keys of the members and of all clients.
    pub(crate) verifier: Verifier,
    /// Names the configuration in CHECKPOINTs. Zero for the founding members.
    pub(crate) digest: Digest,
    /// The proof of the state with which it begins. `None` for the founding members.
    start: Option<Stable>,
    /// See [`TrustedCheckpoint::digest`].
    history: Digest,
}

impl VerifiedConfiguration {
    /// `earlier` is the history of the generation before it.
    fn new(configuration: Configuration, verifier: Verifier, start: Option<Stable>, earlier: Digest) -> Self {
        let voters: Vec<_> =
            configuration.members().filter(|(_, member)| member.votes()).map(|(id, _)| id).collect();
        let digest = digest_of(&configuration);
        let history = start.as_ref().map_or(earlier, |start| extend_history(earlier, &configuration, start));
        let (quorum, configuration) = (Quorum::new(&voters), Arc::new(configuration));
        Self { configuration, quorum, verifier, digest, start, history }
    }

    /// The last slot of the generation before it.
    pub(crate) fn after(&self) -> Sequence {
        self.configuration.index.into()
    }

    /// The checkpoint that names this generation, and accepts no weaker one.
    pub(crate) fn checkpoint(&self) -> TrustedCheckpoint {
        TrustedCheckpoint {
            index: self.configuration.index,
            digest: self.history,
            min_faults: self.quorum.f(),
        }
    }

    /// Checks that this generation has named `next` as its successor.
    pub(crate) fn proves(&self, next: &ConfigurationCertificate) -> Result<(), &'static str> {
        let ConfigurationCertificate { configuration, stable } = next;
        require(configuration.index > self.configuration.index, "the generation is known")?;
        let follows = [Index::ZERO, self.configuration.index].contains(&configuration.previous);
        require(follows, "a generation before it is missing")?;
        require(configuration.members().any(|(_, member)| member.votes()), "nobody votes in the generation")?;
        require(stable.sequence() == configuration.index.into(), "the proof is for another checkpoint")?;
        require(
            stable.configuration() == Some(digest_of(configuration)),
            "the proof is for another configuration",
        )?;
        stable.check(&self.quorum)?;
        require(stable.verify(&self.verifier), "a signature is invalid")
    }

    /// Checks the structure of a proof that a member of this generation presents: for one of its own checkpoints, or for
    /// the state with which it begins.
    pub(crate) fn check_stable(&self, stable: &Stable) -> Result<(), &'static str> {
        let start = self.start.as_ref().map_or((Sequence::ZERO, None), |it| (it.sequence(), it.digest()));
        if (stable.sequence(), stable.digest()) == start {
            return Ok(());
        }
        require(stable.sequence() > start.0, "a proof is for a checkpoint of earlier members")?;
        stable.check(&self.quorum)
    }

    /// Whether all signatures in such a proof are valid.
    pub(crate) fn verify_stable(&self, stable: &Stable) -> bool {
        // That of the first state was checked when the generation became known.
        stable.sequence() == self.after() || stable.verify(&self.verifier)
    }
}

/// The name of a configuration in CHECKPOINTs. The founding members need none: their addresses may differ from file to
/// file.
pub(crate) fn digest_of(configuration: &Configuration) -> Digest {
    if configuration.index == Index::ZERO {
        return Digest::default();
    }
    let hash = Sha256::new().chain_update(CONFIGURATION_DOMAIN).chain_update(configuration.to_bytes());
    Digest(hash.finalize().into())
}

/// All generations that a replica or client knows, in order. Cheap to clone. All clones know the same ones.
#[derive(Clone, Debug)]
pub(crate) struct ConfigurationChain {
    cluster_id: u64,
    /// The keys that the cluster started with.
    keys: Keys,
    /// Never empty. Locked only for a look-up, and to add one.
    known: Arc<RwLock<Vec<Arc<VerifiedConfiguration>>>>,
    /// The checkpoint that was given. The newest generation may be later.
    trusted: Arc<RwLock<TrustedCheckpoint>>,
}

impl ConfigurationChain {
    /// Starts with the founding members, and with the checkpoint of their keys.
    pub(crate) fn new(cluster_id: u64, bootstrap: Configuration, keys: Keys) -> Self {
        let verifier = Verifier::new(cluster_id, keys.clone());
        let bootstrap = Arc::new(VerifiedConfiguration::new(bootstrap, verifier, None, Digest::default()));
        let trusted = Arc::new(RwLock::new(keys.checkpoint()));
        Self { cluster_id, keys, known: Arc::new(RwLock::new(vec![bootstrap])), trusted }
    }

    /// The founding members of a cluster, and the encoded later ones if they are proved: each by the trusted checkpoint, or by
    /// a predecessor that is strong enough. They may end before the checkpoint, as those in an old backup do.
    pub(crate) fn proven(trusted: &TrustedCluster, later: &Bytes) -> Result<Self, String> {
        let bootstrap = Configuration::without_addresses(trusted.members.iter().copied());
        let configurations = Self::new(trusted.cluster_id, bootstrap, trusted.keys.clone());
        let TrustedCheckpoint { index: trusted_index, min_faults, .. } = configurations.trusted();
        let (mut reader, mut weak_link) = (Reader::new(later.clone()), None);
        while reader.remaining() > 0 {
            let next = ConfigurationCertificate::decode(&mut reader).map_err(|error| error.to_string())?;
            let before = configurations.latest();
            if before.quorum.f() < min_faults {
                weak_link = weak_link.or(Some(before.configuration.index));
            }
            if configurations.check_and_add(next)?.configuration.index == trusted_index {
                weak_link = None;
            }
        }
        weak_link.map_or(Ok(configurations), |index| Err(Distrust::TooWeak { index, min_faults }.to_string()))
    }

    /// The checkpoint that was given.
    pub(crate) fn trusted(&self) -> TrustedCheckpoint {
        *self.trusted.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether that checkpoint lets these members speak for the cluster.
    pub(crate) fn admits(&self, members: &VerifiedConfiguration) -> bool {
        self.trusted().admits(&members.checkpoint()).is_ok()
    }

    /// Replaces it, for all clones.
    pub(crate) fn trust(&self, checkpoint: TrustedCheckpoint) {
        *self.trusted.write().unwrap_or_else(PoisonError::into_inner) = checkpoint;
    }

    fn find(&self, wanted: impl Fn(&VerifiedConfiguration) -> bool) -> Option<Arc<VerifiedConfiguration>> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        known.iter().rev().find(|verified| wanted(verified)).cloned()
    }

    /// The newest one.
    pub(crate) fn latest(&self) -> Arc<VerifiedConfiguration> {
        self.find(|_| true).expect("the founding members are always known")
    }

    /// The one with this view. `None` if it is not known yet, or does not exist.
    pub(crate) fn of_view(&self, view: View) -> Option<Arc<VerifiedConfiguration>> {
        self.find(|verified| verified.after() == view.config_index())
    }

    /// The one that orders this slot, as far as it is known.
    pub(crate) fn of_slot(&self, sequence: Sequence) -> Arc<VerifiedConfiguration> {
        self.find(|verified| verified.after() < sequence).unwrap_or_else(|| self.latest())
    }

    /// The one that begins after this slot.
    pub(crate) fn beginning_after(&self, sequence: Sequence) -> Option<Arc<VerifiedConfiguration>> {
        self.find(|verified| verified.after() == sequence)
    }

    /// The configuration in the state after this slot.
    pub(crate) fn configuration_at(&self, sequence: Sequence) -> Arc<Configuration> {
        Arc::clone(&self.of_slot(sequence.next()).configuration)
    }

    /// Whether a replica is or was a member, with or without a vote.
    pub(crate) fn has_member(&self, id: NodeId) -> bool {
        self.find(|verified| verified.configuration.get(id).is_some()).is_some()
    }

    /// The same generations, to which others can be added without effect on these.
    #[must_use]
    pub(crate) fn detached(&self) -> Self {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner).clone();
        let trusted = Arc::new(RwLock::new(self.trusted()));
        Self { known: Arc::new(RwLock::new(known)), keys: self.keys.clone(), trusted, ..*self }
    }

    /// The generations that begin after a later slot than this one, with their proofs.
    pub(crate) fn later_than(&self, sequence: Sequence) -> Vec<ConfigurationCertificate> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        let later = known.iter().filter(|verified| verified.after() > sequence);
        let certificate = |verified: &Arc<VerifiedConfiguration>| ConfigurationCertificate {
            configuration: Configuration::clone(&verified.configuration),
            stable: verified.start.clone().unwrap_or_default(),
        };
        later.map(certificate).collect()
    }

    /// All generations but the first, with their proofs, for [`proven`](Self::proven). Empty if there are none.
    pub(crate) fn to_bytes(&self) -> Bytes {
        encode_chain(&self.later_than(Sequence::ZERO))
    }

    /// Checks that each generation in the list is proved by the one before it, and that the list leads through the trusted
    /// checkpoint. Returns those that are not known yet, without adding them.
    pub(crate) fn check_chain(
        &self,
        chain: &[ConfigurationCertificate],
    ) -> Result<Vec<Arc<VerifiedConfiguration>>, &'static str> {
        let apart = self.detached();
        let known = apart.latest().configuration.index;
        let new = chain.iter().filter(|next| next.configuration.index > known);
        let new: Vec<_> = new.map(|next| apart.check_and_add(next.clone())).collect::<Result<_, _>>()?;
        let reaches = |last: &Arc<VerifiedConfiguration>| last.configuration.index >= apart.trusted().index;
        require(new.last().is_none_or(reaches), "the generations end before the trusted checkpoint")?;
        Ok(new)
    }

    /// Adds the next generation if the newest one proves it. After an error, these generations must not be used.
    fn check_and_add(
        &self,
        next: ConfigurationCertificate,
    ) -> Result<Arc<VerifiedConfiguration>, &'static str> {
        let (before, trusted) = (self.latest(), self.trusted());
        before.proves(&next)?;
        let added = self.add(next);
        let arrives =
            before.configuration.index < trusted.index && trusted.index <= added.configuration.index;
        require(
            !arrives || added.history == trusted.digest,
            "the generations contradict the trusted checkpoint",
        )?;
        Ok(added)
    }

    /// Adds the next generation, which must have been checked.
    pub(crate) fn add(&self, next: ConfigurationCertificate) -> Arc<VerifiedConfiguration> {
        let ConfigurationCertificate { configuration, stable } = next;
        let bootstrap = self.find(|verified| verified.after() == Sequence::ZERO);
        let bootstrap =
            bootstrap.iter().flat_map(|bootstrap| bootstrap.configuration.ids()).map(|id| (id, None));
        let members = configuration.members().map(|(id, member)| (id, member.key));
        let changes = bootstrap.chain(members).chain(configuration.keys.clone()).collect();
        let verifier = Verifier::new(self.cluster_id, self.keys.with(&changes));
        let verified = Arc::new(VerifiedConfiguration::new(
            configuration,
            verifier,
            Some(stable),
            self.latest().history,
        ));
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        let before = known.last().map_or(Sequence::ZERO, |latest| latest.after());
        assert!(before < verified.after(), "generations are added in order");
        known.push(Arc::clone(&verified));
        verified
    }
}

/// Membership changes in the order.
impl ConfigurationChain {
    /// The configuration that begins after a slot with this batch, if the members change there.
    pub(crate) fn configuration_after(
        &self,
        sequence: Sequence,
        batch: &Batch,
    ) -> Option<Arc<Configuration>> {
        if let Some(known) = self.beginning_after(sequence) {
            return Some(Arc::clone(&known.configuration));
        }
        let current = self.latest();
        let is_last = sequence > current.after();
        let mut commands = batch.0.iter().flat_map(|request| &request.body.commands).filter(|_| is_last);
        let change = commands.find_map(|(_, command)| {
            MembershipChange::in_command(command).filter(|change| self.accepts(change))
        })?;
        Some(Arc::new(current.configuration.after(&change, Index(sequence.0))))
    }

    /// Whether the present members are changed by this. Each replica comes to the same result.
    fn accepts(&self, change: &MembershipChange) -> bool {
        let current = self.latest();
        let operator = current.verifier.key(NodeId::OPERATOR);
        change.base == current.configuration.index
            && change.members.values().any(|spec| spec.votes)
            && change.members.values().all(|spec| spec.key.is_some())
            && !current.configuration.would_reuse_id(change)
            && change.keys.keys().all(|id| *id >= NodeId::FIRST_CLIENT)
            && change.keys.get(&NodeId::OPERATOR) != Some(&None)
            // The next members may need the data that these have.
            && current.quorum.members().iter().all(|id| change.members.contains_key(id))
            && operator.is_some_and(|operator| change.is_signed(self.cluster_id, operator))
    }
}

/// Encodes generations with their proofs, for [`ConfigurationChain::proven`].
pub(crate) fn encode_chain(chain: &[ConfigurationCertificate]) -> Bytes {
    let mut buf = BytesMut::new();
    for certificate in chain {
        certificate.encode(&mut buf);
    }
    buf.freeze()
}

/// The digest of the generations up to one that follows `earlier`, without the signatures, of which each replica may hold another
/// quorum.
pub(crate) fn extend_history(earlier: Digest, configuration: &Configuration, start: &Stable) -> Digest {
    start.digest().map_or(earlier, |state| {
        Digest(
            Sha256::digest([HISTORY_DOMAIN, &earlier.0, &digest_of(configuration).0, &state.0].concat())
                .into(),
        )
    })
}

#[cfg(test)]
mod tests;
