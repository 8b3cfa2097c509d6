//! [`ChainLink`]: the compact form in which a replica's log keeps the past configurations.

use std::sync::Arc;

use consensusctl_core::{Configuration, ConfigurationDiff, Decode, Digest, Encode, Index, NodeId, Signature};

use super::digest_of;
use crate::message::{Checkpoint, ConfigurationCertificate, Signed, Stable};

/// A configuration certificate without the parts that follow from the configuration before it.
///
/// A replica keeps all configurations for good, and copies them whenever it truncates its log. In a cluster of four, a
/// link takes about 360 bytes, of which more than half are signatures.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ChainLink {
    /// The configuration, as its differences from the previous one or from the empty configuration.
    ///
    /// The bootstrap configuration never serves as the base. Its addresses come from a file, and may have changed when the
    /// link is read.
    diff: ConfigurationDiff,
    /// The digest of the state with which the configuration begins.
    state: Digest,
    /// The signatures of the CHECKPOINTs, whose content follows from the other fields.
    signatures: Vec<(NodeId, Signature)>,
}

impl ChainLink {
    /// The link for a verified certificate. Without the configuration `before` it, the link is complete by itself.
    pub(crate) fn new(before: Option<&Configuration>, certificate: &ConfigurationCertificate) -> Self {
        let empty = Configuration::default();
        let checkpoints = certificate.stable.checkpoints.iter();
        Self {
            diff: ConfigurationDiff::between(before.unwrap_or(&empty), &certificate.configuration),
            state: certificate.stable.digest().unwrap_or_default(),
            signatures: checkpoints.map(|signed| (signed.body.replica, signed.signature)).collect(),
        }
    }

    /// The index of the link's configuration.
    pub(crate) fn index(&self) -> Index {
        self.diff.index
    }

    /// Restores the certificate, without verifying it. `None` if its configuration does not follow `before`.
    pub(crate) fn certificate(&self, before: &Configuration) -> Option<ConfigurationCertificate> {
        if self.diff.previous != before.index {
            return None;
        }
        // A link that is complete by itself has the empty configuration as its base, whichever one precedes it.
        let empty = Configuration::default();
        let base = if self.diff.base == Index::ZERO { &empty } else { before };
        let configuration = self.diff.apply(base);
        let configuration_digest = digest_of(&configuration);
        let checkpoint = |&(replica, signature): &(NodeId, Signature)| Signed {
            body: Checkpoint {
                sequence: self.index().into(),
                digest: self.state,
                configuration: configuration_digest,
                replica,
            },
            signature,
        };
        let stable = Stable { checkpoints: self.signatures.iter().map(checkpoint).collect() };
        Some(ConfigurationCertificate { configuration: Arc::new(configuration), stable })
    }

    /// The approximate size of the link's variable parts in bytes.
    pub(crate) fn size(&self) -> usize {
        self.diff.size() + size_of::<(NodeId, Signature)>() * self.signatures.len()
    }
}
