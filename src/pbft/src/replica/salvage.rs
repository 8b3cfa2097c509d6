//! Disaster recovery: rebuilds the order of requests from the logs of stopped replicas.
//!
//! A replica answers before its record of the decision is durable, so an acknowledged slot may be decided in no log.
//! But the slot has prepared durably at Q replicas, and any Q logs include an honest one of these. So the logs are
//! combined as a view change combines VIEW-CHANGEs (OSDI'99 §4.4): a slot gets the batch of the certificate from the
//! highest view.
//!
//! # Invariants
//!
//! 1. A log may come from a Byzantine replica. Its snapshot and its decisions, which have no proof, affect only its own
//!    result. Other results use only what has valid signatures.
//! 2. The membership changes by the same rule as in a running replica, and what former members have ordered is void.
//! 3. A result is complete only if every slot that it takes from a certificate, and the slot after its last one, was
//!    looked up in the intact logs of a quorum of that slot's members. If these members are not proved, it also takes a
//!    quorum of the last members that are proved.
//! 4. The members are those of one log's chain, which leads through the trusted checkpoint. No certificate counts from
//!    members that the checkpoint does not admit: a single Byzantine replica may have been a quorum of them.

use std::cmp::Reverse;

use consensusctl_core::{
    Committed, Configuration, Digest, Incomplete, PublicKey, RecoverError, Remains, Salvaged, Tally,
    TrustedCluster,
};

use super::recover::LogReplay;
use crate::message::{Batch, ConfigurationCertificate, Prepared, Sequence, Stable, config_certificate_size};
use crate::options::MAX_DECODED_BYTES;
use crate::proof::{ConfigurationChain, VerifiedConfiguration};
use crate::state::ordering::{Slot, committed};
use crate::state::record::Record;

/// A replica's log as read for disaster recovery. The records are in `replay`, and are no longer in `remains`.
struct SalvagedLog {
    remains: Remains<Record>,
    replay: LogReplay,
}

impl SalvagedLog {
    /// The chain of configurations that the log proves. `None` if a certificate is invalid, or the chain is too large.
    ///
    /// A replica that once was the only voter can sign any number of configurations, and short links can stand for large
    /// ones. So the chain may take no more memory than one that arrives in a message.
    fn chain(&self, trusted: &TrustedCluster) -> Option<ConfigurationChain> {
        let mut bytes = 0;
        let certificates = self.replay.certificates().map(|(certificate, _)| {
            bytes += memory_of(&certificate);
            if bytes <= MAX_DECODED_BYTES {
                Ok(certificate)
            } else {
                Err("the chain is too large".to_owned())
            }
        });
        ConfigurationChain::proven_by(trusted, certificates).ok()
    }
}

/// The approximate number of bytes that a certificate takes in memory.
fn memory_of(certificate: &ConfigurationCertificate) -> usize {
    // Even a configuration of one member has maps, which allocate room for several entries at once.
    const FIXED_BYTES: usize = 4096;
    let configuration = &certificate.configuration;
    let keys = configuration.members().count() + configuration.keys.len();
    FIXED_BYTES + config_certificate_size(certificate) + keys * size_of::<PublicKey>()
}

/// The logs salvaged from a cluster's replicas, excluding any log that contradicts itself.
struct Logs<'a> {
    all: Vec<&'a SalvagedLog>,
    /// The newest history of membership changes that any of the logs proves.
    ///
    /// If no log's history includes the trusted checkpoint, this holds only the initial configuration.
    proven: ConfigurationChain,
}

/// Reconstructs the sequence of slots from the logs of stopped replicas, for disaster recovery.
///
/// For each replica in `remains`, returns the slots that follow its snapshot. See
/// [`consensusctl_core::DisasterRecovery::salvage`].
pub(crate) fn salvage(
    trusted: &TrustedCluster,
    remains: Vec<Remains<Record>>,
) -> Vec<Result<Salvaged, RecoverError>> {
    let read = |mut remains: Remains<Record>| {
        let mut replay = LogReplay::default();
        for (lsn, record) in std::mem::take(&mut remains.records) {
            replay.read(lsn, record)?;
        }
        Ok(SalvagedLog { remains, replay })
    };
    let read: Vec<Result<SalvagedLog, RecoverError>> = remains.into_iter().map(read).collect();
    let logs = Logs::new(trusted, read.iter().flatten().collect());
    read.iter().map(|log| log.as_ref().map(|own| logs.after_snapshot_of(own)).map_err(Clone::clone)).collect()
}

impl<'a> Logs<'a> {
    fn new(trusted: &TrustedCluster, all: Vec<&'a SalvagedLog>) -> Self {
        let chains = all.iter().filter_map(|log| log.chain(trusted));
        let admitted = chains.filter(|chain| chain.admits(&chain.latest()));
        let proven = admitted.max_by_key(|chain| chain.latest().after()).unwrap_or_else(|| {
            let bootstrap = Configuration::without_addresses(trusted.members.iter().copied());
            ConfigurationChain::new(trusted.cluster_id, bootstrap, trusted.keys.clone())
        });
        Self { all, proven }
    }

    fn after_snapshot_of(&self, own: &SalvagedLog) -> Salvaged {
        let configurations = self.proven.detached();
        // The cluster may have stopped before the next members were proved.
        let follow = |next: &Configuration| {
            if next.index > configurations.latest().configuration.index {
                configurations.add(ConfigurationCertificate {
                    configuration: next.clone().into(),
                    stable: Stable::default(),
                });
            }
        };
        let snapshot = own.remains.snapshot.as_ref();
        // A Byzantine replica's snapshot may have no voters.
        if let Some(meta) = snapshot.filter(|meta| meta.configuration.members().any(|(_, it)| it.votes())) {
            follow(&meta.configuration);
        }
        let mut last = snapshot.map_or(Sequence::ZERO, |meta| meta.index.into());
        let mut slots = Vec::new();
        let mut decided = last;
        let newest = self.proven.latest();
        let mut incomplete = (!self.proven.admits(&newest)).then_some(Incomplete::UnprovenMembers);
        while let Some(sequence) = last.0.checked_add(1).map(Sequence) {
            let members = configurations.of_slot(sequence);
            let decision = own.replay.slots.get(&sequence).and_then(|slot| slot.decided);
            if decision.is_none() {
                if !self.proven.admits(&members) {
                    let is_former = members.after() < newest.after();
                    let why =
                        if is_former { Incomplete::After(last.into()) } else { Incomplete::UnprovenMembers };
                    incomplete = incomplete.or(Some(why));
                    break;
                }
                let proven = self.proven.of_slot(sequence);
                incomplete =
                    incomplete.or_else(|| self.lacks_quorum(&proven)).or_else(|| self.lacks_quorum(&members));
            }
            let Some(digest) = decision.or_else(|| self.prepared(sequence, &members)) else { break };
            let Some(batch) = self.batch(sequence, &digest) else {
                incomplete = incomplete.or(Some(Incomplete::After(last.into())));
                break;
            };
            let configuration = configurations.configuration_after(sequence, &batch);
            if let Some(next) = &configuration {
                follow(next);
            }
            slots.push(Committed { configuration, ..committed(sequence, &batch) });
            last = sequence;
            decided = if decision.is_some() { sequence } else { decided };
        }
        let incomplete =
            incomplete.or_else(|| self.go_beyond(last).then_some(Incomplete::After(last.into())));
        Salvaged { slots, committed: decided.into(), incomplete }
    }

    fn slots(&self, sequence: Sequence) -> impl Iterator<Item = &Slot> {
        self.all.iter().filter_map(move |log| log.replay.slots.get(&sequence))
    }

    /// Returns the digest of the batch that prepared at `sequence` in the highest view, if any.
    ///
    /// Only prepared certificates that are valid in the configuration `members` count.
    fn prepared(&self, sequence: Sequence, members: &VerifiedConfiguration) -> Option<Digest> {
        let mut certificates: Vec<_> =
            self.slots(sequence).filter_map(|slot| slot.prepared.as_ref()).collect();
        certificates.sort_by_key(|prepared| Reverse(prepared.view()));
        let is_valid = |prepared: &&Prepared| {
            prepared.view().config_index() == members.after()
                && prepared.check(&members.quorum).is_ok()
                && prepared.verify(&members.verifier)
        };
        certificates.into_iter().find(is_valid).map(Prepared::digest)
    }

    /// Finds the batch with `digest` in slot `sequence` of any of the logs. The empty batch is found even if no log has
    /// it.
    fn batch(&self, sequence: Sequence, digest: &Digest) -> Option<Batch> {
        let logged = self.slots(sequence).filter_map(|slot| slot.batch(digest).cloned());
        logged.chain([Batch::default()]).find(|batch| batch.digest() == *digest)
    }

    /// Returns `Incomplete::NoQuorum` if the replicas with intact logs do not form a quorum of `members`.
    ///
    /// A replica does not count if its key differs from the key in `members`, because a replica with a new key has lost
    /// its earlier votes.
    fn lacks_quorum(&self, members: &VerifiedConfiguration) -> Option<Incomplete> {
        let counts = |Remains { id, intact, key, .. }: &Remains<Record>| {
            intact.is_some() && members.quorum.contains(*id) && key.as_ref() == members.verifier.key(*id)
        };
        let agree = self.all.iter().filter(|log| counts(&log.remains)).count();
        let tally = Tally { agree, needed: members.quorum.quorum(), voters: members.quorum.n() };
        (!tally.is_quorum()).then_some(Incomplete::NoQuorum(tally))
    }

    /// Whether the logs prove that there is a stable checkpoint after the slot `last`.
    ///
    /// If so, the slots between `last` and that checkpoint may already have been truncated from the logs.
    fn go_beyond(&self, last: Sequence) -> bool {
        let proves = |stable: &Stable| {
            let members = self.proven.of_slot(stable.sequence());
            stable.sequence() > last
                && stable.check(&members.quorum).is_ok()
                && stable.verify(&members.verifier)
        };
        self.proven.latest().after() > last || self.all.iter().any(|log| proves(&log.replay.stable))
    }
}
