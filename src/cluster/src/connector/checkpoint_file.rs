//! [`CheckpointFiles`]: the trusted checkpoint of a client, on disk.
//!
//! The operator's checkpoint is in the configuration file. A client that verifies a later configuration writes it next
//! to its private key, and starts from there the next time. See [`TrustedCheckpoint::or_saved`].

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use consensusctl_client::CheckpointStore;
use consensusctl_core::{Configuration, Digest, Index, TrustedCheckpoint, unhex};
use serde::{Deserialize, Serialize};

use crate::config::ClusterConfig;
use crate::os::files::replace;

/// The files that hold a BFT client's trusted checkpoint, which identifies the newest membership known to be genuine.
#[derive(Clone, Debug)]
pub(crate) struct CheckpointFiles {
    cluster_id: u64,
    /// The trusted checkpoint that the configuration contained when the client started.
    given: TrustedCheckpoint,
    /// The file in which the client saves the newest checkpoint that it has verified.
    own: PathBuf,
    /// The configuration file, if it is known.
    pub(crate) config: Option<PathBuf>,
}

#[derive(Serialize, Deserialize)]
struct SavedCheckpoint {
    cluster_id: u64,
    index: u64,
    digest: String,
    /// The index of the trusted checkpoint in the configuration file from which this saved checkpoint was derived.
    given: u64,
}

impl CheckpointFiles {
    /// The files of the client whose private key is in `key_file`.
    pub(crate) fn new(config: &ClusterConfig, key_file: &Path) -> Self {
        let own = key_file.with_added_extension("checkpoint");
        Self { cluster_id: config.cluster_id, given: config.trusted(), own, config: None }
    }

    /// Returns the newer of two trusted checkpoints: the one in the configuration, and the one that the client has
    /// saved.
    pub(crate) fn newest(&self) -> TrustedCheckpoint {
        self.saved().map_or(self.given, |(saved, given)| self.given.or_saved(saved, given))
    }

    /// Reads the trusted checkpoint that this client has saved. Also returns the index of the operator's checkpoint
    /// from which it was derived.
    ///
    /// Returns `None` if the file is missing or invalid, or belongs to another cluster. The latter can happen when a
    /// client key is reused.
    fn saved(&self) -> Option<(TrustedCheckpoint, Index)> {
        let SavedCheckpoint { cluster_id, index, digest, given } =
            serde_json::from_slice(&fs::read(&self.own).ok()?).ok()?;
        let saved =
            TrustedCheckpoint { index: Index(index), digest: Digest(unhex(&digest).ok()?), ..self.given };
        (cluster_id == self.cluster_id).then_some((saved, Index(given)))
    }
}

impl CheckpointStore for CheckpointFiles {
    fn version(&self) -> Option<(u64, u64, SystemTime)> {
        let file = fs::metadata(self.config.as_ref()?).ok()?;
        Some((file.ino(), file.len(), file.modified().ok()?))
    }

    fn given(&self) -> Option<(TrustedCheckpoint, Configuration)> {
        let config = ClusterConfig::load(self.config.as_ref()?).ok()?;
        let members = config.members.iter().map(|member| (member.id, member.address.clone()));
        (config.cluster_id == self.cluster_id).then(|| (config.trusted(), Configuration::bootstrap(members)))
    }

    fn save(&self, TrustedCheckpoint { index, digest, .. }: TrustedCheckpoint) {
        let saved = SavedCheckpoint {
            cluster_id: self.cluster_id,
            index: index.0,
            digest: digest.to_string(),
            given: self.given.index.0,
        };
        if index > self.newest().index
            && let Err(error) = replace(&self.own, &serde_json::to_string(&saved).unwrap_or_default())
        {
            tracing::warn!("cannot save the trusted checkpoint: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_protocols::pbft;

    use super::*;

    #[test]
    fn a_saved_checkpoint_never_goes_back_and_belongs_to_one_cluster() {
        let temp = tempfile::tempdir().unwrap();
        let key = temp.path().join("client.key");
        let config = ClusterConfig::defaults(pbft());
        let at = |index: u8, min_faults| TrustedCheckpoint {
            index: Index(index.into()),
            digest: Digest([index; 32]),
            min_faults,
        };
        for index in [7, 5] {
            CheckpointFiles::new(&config, &key).save(at(index, 0));
        }
        assert_eq!(CheckpointFiles::new(&config, &key).newest(), at(7, 1), "the least f is the operator's");
        let newer = ClusterConfig { checkpoint: Some(at(9, 2)), ..config.clone() };
        assert_eq!(CheckpointFiles::new(&newer, &key).newest(), at(9, 2));
        CheckpointFiles::new(&config, &key).save(at(200, 0));
        assert_eq!(CheckpointFiles::new(&newer, &key).newest(), at(9, 2), "it need not follow from 9");
        CheckpointFiles::new(&newer, &key).save(at(11, 0));
        assert_eq!(CheckpointFiles::new(&config, &key).newest(), at(11, 1));
        let other = ClusterConfig::defaults(pbft());
        assert_eq!(CheckpointFiles::new(&other, &key).newest(), other.trusted());
    }
}
