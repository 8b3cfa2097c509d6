//! The section `[checkpoint]`: the [`TrustedCheckpoint`] of everybody who uses the file.

use consensusctl_core::{Digest, Index, TrustedCheckpoint, unhex};
use serde::Deserialize;
use toml::Spanned;

use super::error::{ParseError, error_at};

/// The trusted checkpoint as it is written in the configuration file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FileCheckpoint {
    index: u64,
    digest: Spanned<String>,
    min_faults: usize,
}

impl FileCheckpoint {
    pub(super) fn parse(&self) -> Result<TrustedCheckpoint, ParseError> {
        let digest = unhex(self.digest.get_ref());
        let digest = digest.map_err(|_| error_at(&self.digest, "a digest has 64 hexadecimal digits"))?;
        Ok(TrustedCheckpoint {
            index: Index(self.index),
            digest: Digest(digest),
            min_faults: self.min_faults,
        })
    }
}

/// The lines that describe a trusted checkpoint in the configuration file.
pub(super) fn lines(TrustedCheckpoint { index, digest, min_faults }: &TrustedCheckpoint) -> String {
    format!("index = {index}\ndigest = \"{digest}\"\nmin_faults = {min_faults}\n")
}
