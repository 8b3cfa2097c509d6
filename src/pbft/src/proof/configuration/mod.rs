//! [`ConfigurationChain`]: all configurations of a cluster, each certified by its predecessor.
//!
//! A membership change ends a *configuration* and begins the next one: with other members, keys and views. The old
//! members prove the change. The CHECKPOINT of the last slot of a configuration names the new configuration, and Q old
//! members sign it. So anyone who knows one configuration can check all later ones without trusting their sender. A
//! [`TrustedCheckpoint`] limits the harm that a weak configuration can do to this chain.
//!
//! A configuration is identified by the sequence number after which it begins, 0 for the bootstrap members. Each
//! statement belongs to one configuration, which follows from its view, or from its sequence number if it has no view.
//! Only the keys of that configuration count. So the keys of former members are void for everything that is decided
//! later.

mod link;

use std::sync::{Arc, PoisonError, RwLock};

use bytes::{Bytes, BytesMut};
use consensusctl_core::{
    Configuration, Decode as _, Digest, Distrust, Encode as _, Index, Keys, MembershipChange, NodeId, Reader,
    Sha256, TrustedCheckpoint, TrustedCluster,
};

pub(crate) use self::link::ChainLink;
use super::certificate::{Validated, require};
use super::quorum::Quorum;
use super::signing::Verifier;
use crate::message::{Batch, ConfigurationCertificate, Sequence, Stable, View};
use crate::options::MAX_DECODED_BYTES;

/// The domain separator that is hashed before a configuration.
const CONFIGURATION_DOMAIN: &[u8] = b"consensusctl pbft configuration 1";

/// The domain separator for the digest of a chain of configurations.
const HISTORY_DOMAIN: &[u8] = b"consensusctl pbft history 1";

/// A verified membership configuration, with the quorum and the public keys needed to check messages signed by its
/// members.
#[derive(Debug)]
pub(crate) struct VerifiedConfiguration {
    /// All members: those that vote, and learners.
    pub(crate) configuration: Arc<Configuration>,
    /// The members that vote.
    pub(crate) quorum: Quorum,
    /// Verifies the signatures of this configuration's members and of all clients.
    pub(crate) verifier: Verifier,
    /// The digest that identifies this configuration in CHECKPOINT messages. Zero for the cluster's initial
    /// configuration.
    pub(crate) digest: Digest,
    /// The proof of the state with which the configuration begins. `None` for the bootstrap members.
    start: Option<Stable>,
    /// The digest of the chain up to this configuration: see [`TrustedCheckpoint::digest`].
    history: Digest,
}

impl VerifiedConfiguration {
    /// Creates a configuration of the chain. `earlier` is the digest of the chain up to the previous configuration.
    fn new(
        configuration: Arc<Configuration>,
        verifier: Verifier,
        start: Option<Stable>,
        earlier: Digest,
    ) -> Self {
        let voters: Vec<_> =
            configuration.members().filter(|(_, member)| member.votes()).map(|(id, _)| id).collect();
        let digest = digest_of(&configuration);
        let history = start.as_ref().map_or(earlier, |start| extend_history(earlier, &configuration, start));
        let quorum = Quorum::new(&voters);
        Self { configuration, quorum, verifier, digest, start, history }
    }

    /// The last slot of the previous configuration.
    pub(crate) fn after(&self) -> Sequence {
        self.configuration.index.into()
    }

    /// Describes this configuration as a [`TrustedCheckpoint`]. The checkpoint requires later configurations to
    /// tolerate at least as many faults as this one.
    pub(crate) fn checkpoint(&self) -> TrustedCheckpoint {
        TrustedCheckpoint {
            index: self.configuration.index,
            digest: self.history,
            min_faults: self.quorum.f(),
        }
    }

    /// Verifies that `next` is the successor of this membership configuration.
    ///
    /// `next` must carry a stable checkpoint that names it and is signed by a quorum of this configuration.
    pub(crate) fn proves(&self, next: &ConfigurationCertificate) -> Validated {
        let ConfigurationCertificate { configuration, stable } = next;
        require(configuration.index > self.configuration.index, "the configuration is already known")?;
        let follows = configuration.previous == self.configuration.index;
        require(follows, "an earlier configuration is missing")?;
        let has_voters = configuration.members().any(|(_, member)| member.votes());
        require(has_voters, "the configuration has no voters")?;
        require(stable.sequence() == configuration.index.into(), "the proof is for another checkpoint")?;
        let is_named = stable.configuration() == Some(digest_of(configuration));
        require(is_named, "the proof is for another configuration")?;
        stable.check(&self.quorum)?;
        require(stable.verify(&self.verifier), "a signature is invalid")
    }

    /// Checks the structure of a stable checkpoint's proof, but not its signatures. The checkpoint must be the one at
    /// which this configuration began, or a later one with a quorum of this configuration.
    pub(crate) fn check_stable(&self, stable: &Stable) -> Validated {
        let start = self.start.as_ref().map_or((Sequence::ZERO, None), |it| (it.sequence(), it.digest()));
        if (stable.sequence(), stable.digest()) == start {
            return Ok(());
        }
        require(stable.sequence() > start.0, "a proof is for a checkpoint of earlier members")?;
        stable.check(&self.quorum)
    }

    /// Whether all signatures in the proof of a stable checkpoint are valid.
    pub(crate) fn verify_stable(&self, stable: &Stable) -> bool {
        // That of the first state was checked when the configuration became known.
        stable.sequence() == self.after() || stable.verify(&self.verifier)
    }
}

/// The digest that identifies a configuration in CHECKPOINTs. It is zero for the bootstrap configuration, whose
/// addresses may differ between the nodes' cluster files.
pub(crate) fn digest_of(configuration: &Configuration) -> Digest {
    if configuration.index == Index::ZERO {
        return Digest::default();
    }
    Sha256::new().chain_update(CONFIGURATION_DOMAIN).chain_update(configuration.to_bytes()).finalize()
}

/// All configurations that a replica or client knows, in order. Cheap to clone. All clones know the same ones.
#[derive(Clone, Debug)]
pub(crate) struct ConfigurationChain {
    cluster_id: u64,
    /// The keys that the cluster started with.
    keys: Keys,
    /// The known configurations, in order; never empty. Locked only to look up or add a configuration.
    known: Arc<RwLock<Vec<Arc<VerifiedConfiguration>>>>,
    /// Identifies the membership configuration that the operator vouches for, which serves as the trust anchor.
    ///
    /// The chain may also contain newer configurations.
    trusted: Arc<RwLock<TrustedCheckpoint>>,
}

impl ConfigurationChain {
    /// Creates a chain that contains only the bootstrap configuration. The trusted checkpoint is taken from `keys`.
    pub(crate) fn new(cluster_id: u64, bootstrap: Configuration, keys: Keys) -> Self {
        let verifier = Verifier::new(cluster_id, keys.clone());
        let bootstrap =
            Arc::new(VerifiedConfiguration::new(bootstrap.into(), verifier, None, Digest::default()));
        let trusted = Arc::new(RwLock::new(keys.checkpoint()));
        Self { cluster_id, keys, known: Arc::new(RwLock::new(vec![bootstrap])), trusted }
    }

    /// Like [`proven_by`](Self::proven_by), for certificates that [`encode_chain`] has encoded.
    pub(crate) fn proven(trusted: &TrustedCluster, later: &Bytes) -> Result<Self, String> {
        let mut reader = Reader::within(later.clone(), MAX_DECODED_BYTES);
        let decode = || {
            let has_more = reader.remaining() > 0;
            has_more.then(|| ConfigurationCertificate::decode(&mut reader).map_err(|error| error.to_string()))
        };
        Self::proven_by(trusted, std::iter::from_fn(decode))
    }

    /// Builds a verified chain from the bootstrap members in `trusted` and the certificates in `later`. Reads no further
    /// than to the first error or invalid certificate.
    ///
    /// Each configuration must be certified by its predecessor, which must tolerate at least the `min_faults` of the
    /// trusted checkpoint. If the chain contains the configuration named by that checkpoint, earlier configurations are
    /// exempt from `min_faults`.
    ///
    /// The chain need not reach the trusted checkpoint, because it may come from an old backup.
    pub(crate) fn proven_by(
        trusted: &TrustedCluster,
        later: impl Iterator<Item = Result<ConfigurationCertificate, String>>,
    ) -> Result<Self, String> {
        let bootstrap = Configuration::without_addresses(trusted.members.iter().copied());
        let configurations = Self::new(trusted.cluster_id, bootstrap, trusted.keys.clone());
        let TrustedCheckpoint { index: trusted_index, min_faults, .. } = configurations.trusted();
        let mut weak_link = None;
        for next in later {
            let before = configurations.latest();
            if before.quorum.f() < min_faults {
                weak_link = weak_link.or(Some(before.configuration.index));
            }
            if configurations.check_and_add(next?)?.configuration.index == trusted_index {
                weak_link = None;
            }
        }
        weak_link.map_or(Ok(configurations), |index| Err(Distrust::TooWeak { index, min_faults }.to_string()))
    }

    /// The trust anchor: identifies a configuration that the operator vouches for.
    pub(crate) fn trusted(&self) -> TrustedCheckpoint {
        *self.trusted.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the configuration `members` is recent enough, and tolerates enough faults, to be trusted. See
    /// [`TrustedCheckpoint::admits`].
    pub(crate) fn admits(&self, members: &VerifiedConfiguration) -> bool {
        self.trusted().admits(&members.checkpoint()).is_ok()
    }

    /// Replaces the trusted checkpoint, for all clones.
    pub(crate) fn trust(&self, checkpoint: TrustedCheckpoint) {
        *self.trusted.write().unwrap_or_else(PoisonError::into_inner) = checkpoint;
    }

    fn find(&self, wanted: impl Fn(&VerifiedConfiguration) -> bool) -> Option<Arc<VerifiedConfiguration>> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        known.iter().rev().find(|verified| wanted(verified)).cloned()
    }

    fn bootstrap(&self) -> Arc<VerifiedConfiguration> {
        Arc::clone(&self.known.read().unwrap_or_else(PoisonError::into_inner)[0])
    }

    /// The newest known configuration.
    pub(crate) fn latest(&self) -> Arc<VerifiedConfiguration> {
        self.find(|_| true).expect("the bootstrap members are always known")
    }

    /// The configuration of this view. `None` if it is not known yet, or does not exist.
    pub(crate) fn of_view(&self, view: View) -> Option<Arc<VerifiedConfiguration>> {
        self.find(|verified| verified.after() == view.config_index())
    }

    /// The configuration that orders this slot, as far as it is known.
    pub(crate) fn of_slot(&self, sequence: Sequence) -> Arc<VerifiedConfiguration> {
        self.find(|verified| verified.after() < sequence).unwrap_or_else(|| self.latest())
    }

    /// The configuration that begins after this slot.
    pub(crate) fn beginning_after(&self, sequence: Sequence) -> Option<Arc<VerifiedConfiguration>> {
        self.find(|verified| verified.after() == sequence)
    }

    /// Whether a replica is or was a member, with or without a vote.
    pub(crate) fn has_member(&self, id: NodeId) -> bool {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        known.iter().rev().any(|verified| verified.configuration.get(id).is_some())
    }

    /// Whether the newest known configuration is older than the trusted checkpoint.
    pub(crate) fn ends_before_trusted(&self) -> bool {
        let trusted = self.trusted().index;
        // The bootstrap members are always known, so the usual case needs no lookup.
        trusted > Index::ZERO && self.latest().configuration.index < trusted
    }

    /// An independent copy of the chain. Adding configurations to the copy does not affect this chain.
    #[must_use]
    pub(crate) fn detached(&self) -> Self {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner).clone();
        let trusted = Arc::new(RwLock::new(self.trusted()));
        Self { known: Arc::new(RwLock::new(known)), keys: self.keys.clone(), trusted, ..*self }
    }

    /// Returns the certificates of all known configurations whose preceding configuration ends after slot `sequence`.
    pub(crate) fn later_than(&self, sequence: Sequence) -> Vec<ConfigurationCertificate> {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner);
        let later = known.iter().filter(|verified| verified.after() > sequence);
        let certificate = |verified: &Arc<VerifiedConfiguration>| ConfigurationCertificate {
            configuration: Arc::clone(&verified.configuration),
            stable: verified.start.clone().unwrap_or_default(),
        };
        later.map(certificate).collect()
    }

    /// Returns all known configurations after the bootstrap configuration, each as a link to the one before it.
    pub(crate) fn links(&self) -> Vec<ChainLink> {
        let mut before = None;
        let link = |certificate: ConfigurationCertificate| {
            let link = ChainLink::new(before.as_deref(), &certificate);
            before = Some(certificate.configuration);
            link
        };
        self.later_than(Sequence::ZERO).into_iter().map(link).collect()
    }

    /// Checks that each configuration in the list is proved by the one before it, and that the list leads through the
    /// trusted checkpoint. Returns the configurations that are not known yet, without adding them.
    pub(crate) fn check_chain(
        &self,
        chain: &[ConfigurationCertificate],
    ) -> Validated<Vec<Arc<VerifiedConfiguration>>> {
        let apart = self.detached();
        let known = apart.latest().configuration.index;
        let new = chain.iter().filter(|next| next.configuration.index > known);
        let new: Vec<_> = new.map(|next| apart.check_and_add(next.clone())).collect::<Result<_, _>>()?;
        let reaches = |last: &Arc<VerifiedConfiguration>| last.configuration.index >= apart.trusted().index;
        require(new.last().is_none_or(reaches), "the configurations end before the trusted checkpoint")?;
        Ok(new)
    }

    /// Verifies the certificate `next` against the chain's latest configuration, and appends the configuration that it
    /// certifies.
    ///
    /// Also fails if the extended chain contradicts the trusted checkpoint. The chain must not be used after an error,
    /// because `next` may already have been appended.
    fn check_and_add(&self, next: ConfigurationCertificate) -> Validated<Arc<VerifiedConfiguration>> {
        let before = self.latest();
        let trusted = self.trusted();
        before.proves(&next)?;
        let added = self.add(next);
        let arrives =
            before.configuration.index < trusted.index && trusted.index <= added.configuration.index;
        let agrees = !arrives || added.history == trusted.digest;
        require(agrees, "the configurations contradict the trusted checkpoint")?;
        Ok(added)
    }

    /// Appends a configuration to the chain and returns it. The caller must have verified the certificate `next`.
    pub(crate) fn add(&self, next: ConfigurationCertificate) -> Arc<VerifiedConfiguration> {
        let ConfigurationCertificate { configuration, stable } = next;
        let bootstrap = self.bootstrap();
        let bootstrap = bootstrap.configuration.ids().map(|id| (id, None));
        let members = configuration.members().map(|(id, member)| (id, member.key));
        let changes = bootstrap.chain(members).chain(configuration.keys.clone()).collect();
        let latest = self.latest();
        let verified = Arc::new(VerifiedConfiguration::new(
            configuration,
            latest.verifier.with_keys(self.keys.with(&changes)),
            Some(stable),
            latest.history,
        ));
        let mut known = self.known.write().unwrap_or_else(PoisonError::into_inner);
        let before = known.last().map_or(Sequence::ZERO, |latest| latest.after());
        assert!(before < verified.after(), "configurations are added in order");
        known.push(Arc::clone(&verified));
        verified
    }
}

/// Membership changes that are requested by commands in decided batches.
impl ConfigurationChain {
    /// The configuration that begins after a slot with this batch, if the batch changes the membership.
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

    /// Whether this change is valid in the current configuration. Each replica comes to the same result.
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

/// Encodes configurations with their proofs, for [`ConfigurationChain::proven`].
pub(crate) fn encode_chain(chain: &[ConfigurationCertificate]) -> Bytes {
    let mut buf = BytesMut::new();
    for certificate in chain {
        certificate.encode(&mut buf);
    }
    buf.freeze()
}

/// Returns the digest of a chain of configurations after appending `configuration`. `earlier` is the chain's digest so
/// far.
///
/// Signatures are not hashed, because replicas may hold signatures from different quorums for the same configuration.
pub(crate) fn extend_history(earlier: Digest, configuration: &Configuration, start: &Stable) -> Digest {
    start.digest().map_or(earlier, |state| {
        Sha256::digest(&[HISTORY_DOMAIN, &earlier.0, &digest_of(configuration).0, &state.0].concat())
    })
}

#[cfg(test)]
mod tests;
