//! [`Attestation`]: the signatures with which replicas vouch for a backup.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consensusctl_core::{Decode, Digest, Encode, NodeId, PublicKey, Signature};

/// The domain separator for signatures over a backup's state digest.
const DOMAIN: &[u8] = b"consensusctl backup 1";

/// The signatures with which replicas vouch for the state in a backup. If f + 1 members signed, at least one of them is
/// honest, so the state is authentic, no matter who has stored the backup since.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Attestation {
    /// An encoded proof of the cluster's membership at the time of the backup, like
    /// [`Proofs::members`](consensusctl_core::Proofs::members).
    pub members: Bytes,
    /// Each signing replica's signature of the [statement](Self::statement) about the backup's state. The signatures
    /// may be invalid.
    pub signatures: BTreeMap<NodeId, Signature>,
}

impl Attestation {
    /// Returns the bytes that a replica signs to attest that its cluster had a state with the digest `state`.
    pub fn statement(cluster_id: u64, state: &Digest) -> Vec<u8> {
        [DOMAIN, &cluster_id.to_le_bytes(), &state.0].concat()
    }

    /// The nodes among `keys` that have signed the statement.
    pub fn signers(&self, statement: &[u8], keys: &BTreeMap<NodeId, PublicKey>) -> BTreeSet<NodeId> {
        let has_signed = |(id, key): &(&NodeId, &PublicKey)| {
            self.signatures.get(id).is_some_and(|signature| key.verify(statement, signature))
        };
        keys.iter().filter(has_signed).map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::{Scheme, SecretKey};

    use super::*;

    #[test]
    fn a_signature_counts_only_for_its_signer_cluster_and_state() {
        let key = |id: u8| SecretKey::from_seed(Scheme::Tag, [id; 32]);
        let statement = |cluster_id, state| Attestation::statement(cluster_id, &Digest([state; 32]));
        let keys = [1, 2, 3].map(|id| (NodeId(u64::from(id)), key(id).public())).into();
        let signature = key(1).sign(&statement(7, 1));
        let signatures = [(NodeId(1), signature), (NodeId(2), signature)].into();
        let attestation = Attestation { members: Bytes::new(), signatures };
        assert_eq!(attestation.signers(&statement(7, 1), &keys), [NodeId(1)].into());
        assert!(attestation.signers(&statement(8, 1), &keys).is_empty());
        assert!(attestation.signers(&statement(7, 2), &keys).is_empty());
    }
}
