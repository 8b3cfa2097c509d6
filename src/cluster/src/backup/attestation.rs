//! Collects and verifies the attestations of backups.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::ControlClient;
use consensusctl_core::text::counted;
use consensusctl_core::{Digest, NodeId, ProvenMembers, PublicKey, TrustedCheckpoint, TrustedCluster};
use consensusctl_engine::{Attestation, Backup};
use consensusctl_kv::Store;
use consensusctl_server::registry::Entry;
use futures_util::stream::{FuturesUnordered, StreamExt as _};

use crate::config::ClusterConfig;
use crate::observe::evidence_file::trusted_cluster;
use crate::{Connector, Error, Result};

/// How long to wait before a replica is asked again. It may not have reached the state yet.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Collects the replicas' signatures for the pinned snapshot whose digest is `state`.
///
/// Returns as soon as enough replicas have signed. Returns `None` if that takes longer than `limit`, or if the protocol
/// does not use signatures.
pub async fn collect_attestation(
    connector: &Connector,
    state: Digest,
    limit: Duration,
) -> Option<Attestation> {
    let (entry, trusted) = connector.trusted.as_ref()?;
    let tls = connector.access().store.as_ref();
    let clients = connector.addresses().iter().filter_map(|address| ControlClient::new(address, tls).ok());
    let ask = |client: ControlClient| async move {
        loop {
            match client.sign_state(state).await {
                Ok(attestation) => return attestation,
                Err(_) => tokio::time::sleep(RETRY_PAUSE).await,
            }
        }
    };
    let mut answers: FuturesUnordered<_> = clients.map(ask).collect();
    let mut received = Vec::new();
    let enough = async {
        loop {
            received.push(answers.next().await?);
            if let Some(attestation) = combine(entry, trusted, &state, &received) {
                return Some(attestation);
            }
        }
    };
    tokio::time::timeout(limit, enough).await.ok().flatten()
}

/// Checks that enough members of the cluster in `config` have signed a backup, and returns their ids.
pub fn check_attestation(config: &ClusterConfig, backup: &Backup<Store>) -> Result<BTreeSet<NodeId>> {
    if backup.origin.cluster_id != config.cluster_id {
        let found = backup.origin.cluster_id;
        let expected = config.cluster_id;
        return Err(Error::failed(format!(
            "the backup is from the cluster {found:#018x}, not {expected:#018x}"
        )));
    }
    if !config.entry().signs {
        return Err(
            Error::usage(format!("{} does not sign its backups", config.protocol)).hint("leave out --config")
        );
    }
    let attestation =
        backup.attestation.as_ref().filter(|_| backup.origin.protocol == config.protocol).ok_or_else(
            || {
                Error::failed("the backup is not signed").hint(
                    "a backup from a single node or of version 0.2 never counts as signed; without --config, only its checksums are verified",
                )
            },
        )?;
    let trusted = trusted_cluster(config);
    let statement = Attestation::statement(config.cluster_id, &backup.digest);
    // The file vouches for the keys of its own members, whatever the cluster was like when they signed.
    let adversaries = config.entry().adversaries(config.members.len()).max(config.trusted().min_faults);
    let current = config.members.iter().filter_map(|member| Some((member.id, member.public_key?)));
    let signers = attestation.signers(&statement, &current.collect());
    if signers.len() > adversaries {
        return Ok(signers);
    }
    // Some of the file's members may be learners. The checkpoint has the f of the voters, and only these count from
    // here on.
    let adversaries = config.checkpoint.map_or(adversaries, |checkpoint| checkpoint.min_faults);
    // Otherwise, a single Byzantine replica could pretend that the backup is from a time when it was the only member.
    let checkpoint = TrustedCheckpoint { min_faults: adversaries, ..config.trusted() };
    let trusted = TrustedCluster { keys: trusted.keys.trusting(checkpoint), ..trusted };
    let older =
        "if you know that it is from a time when the cluster was smaller, use the configuration of that time";
    let proven = (config.entry().proven_members)(&trusted, &attestation.members).map_err(|why| {
        Error::failed(format!("the backup's signers are not proved to be members: {why}")).hint(older)
    })?;
    let signers = attestation.signers(&statement, &voters(&trusted, &proven));
    let needed = proven.checkpoint.min_faults + 1;
    if signers.len() < needed {
        let valid = counted(signers.len() as u64, "valid signature", "valid signatures");
        return Err(Error::failed(format!("the backup has {valid}, but needs {needed}: it may be forged")));
    }
    if signers.len() <= adversaries {
        let nodes = counted(signers.len() as u64, "node", "nodes");
        let message =
            format!("the backup is signed by {nodes}, but {adversaries} of the current members may lie");
        return Err(Error::failed(message).hint(older));
    }
    Ok(signers)
}

/// Merges the replicas' signatures of the digest `state` into one attestation. Returns `None` if fewer than f + 1
/// voters have signed.
///
/// Some `answers` may come from Byzantine replicas. The voters are therefore taken from the newest configuration that
/// an answer proves and that is consistent with `trusted`.
fn combine(
    entry: &Entry,
    trusted: &TrustedCluster,
    state: &Digest,
    answers: &[Attestation],
) -> Option<Attestation> {
    let chains = answers.iter().map(|attestation| attestation.members.clone()).chain([Bytes::new()]);
    let proven = chains.filter_map(|chain| Some(((entry.proven_members)(trusted, &chain).ok()?, chain)));
    let admitted = proven.filter(|(proven, _)| trusted.keys.checkpoint().admits(&proven.checkpoint).is_ok());
    let (proven, members) = admitted.max_by_key(|(proven, _)| proven.checkpoint.index)?;
    let mut attestation = Attestation { members, ..Attestation::default() };
    let voters = voters(trusted, &proven);
    let statement = Attestation::statement(trusted.cluster_id, state);
    for answer in answers {
        let signers = answer.signers(&statement, &voters);
        attestation.signatures.extend(signers.into_iter().map(|id| (id, answer.signatures[&id])));
    }
    (attestation.signatures.len() > proven.checkpoint.min_faults).then_some(attestation)
}

/// The public key of each voter in `proven`. The bootstrap configuration contains no keys, so its keys are taken from
/// `trusted`.
fn voters(trusted: &TrustedCluster, proven: &ProvenMembers) -> BTreeMap<NodeId, PublicKey> {
    let voters = proven.configuration.members().filter(|(_, member)| member.votes());
    voters.filter_map(|(id, member)| Some((id, member.key.or(trusted.keys.public(id).copied())?))).collect()
}

#[cfg(test)]
mod tests {
    use consensusctl_core::{Keys, Scheme, SecretKey};
    use consensusctl_protocols::pbft;

    use super::*;

    #[test]
    fn an_adversary_can_neither_attest_a_state_nor_spoil_an_attestation() {
        let key = |id: u64| SecretKey::from_seed(Scheme::Ed25519, [id as u8; 32]);
        let keys = Keys::public_only((1..=5).map(|id| (NodeId(id), key(id).public())).collect());
        let trusted = TrustedCluster { cluster_id: 7, members: (1..=4).map(NodeId).collect(), keys };
        let state = Digest([1; 32]);
        let answer = |id, signer, state| Attestation {
            members: "no proof".into(),
            signatures: [(NodeId(id), key(signer).sign(&Attestation::statement(7, &state)))].into(),
        };
        let signers = |answers: &[Attestation]| {
            let attestation = combine(pbft(), &trusted, &state, answers)?;
            Some(attestation.signatures.into_keys().map(|id| id.0).collect::<Vec<_>>())
        };
        let honest = answer(1, 1, state);
        let in_its_name = answer(1, 4, state);
        let other_state = answer(3, 3, Digest([2; 32]));
        let no_member = answer(5, 5, state);
        let mut answers = vec![honest.clone(), honest, in_its_name, other_state, no_member];
        assert_eq!(signers(&answers), None);
        answers.push(answer(2, 2, state));
        assert_eq!(signers(&answers), Some(vec![1, 2]));
    }
}
