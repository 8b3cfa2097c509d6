//! The options with which clients use TLS.

use std::path::{Path, PathBuf};

use clap::Args;
use consensusctl_cluster::Access;
use consensusctl_cluster::config::ClusterConfig;

use crate::CliResult;

/// The files with which a client verifies nodes and authenticates itself.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct TlsArgs {
    /// Connect with TLS, and verify nodes with this CA certificate [default: keys/authority.crt next to the
    /// configuration, if the cluster needs it]
    #[arg(long, global = true, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// A private key and its certificate, issued by `keys certify`, if the cluster requires client certificates
    #[arg(long, global = true, value_name = "FILE")]
    cert: Option<PathBuf>,
}

impl TlsArgs {
    /// Whether any file was named.
    pub(crate) fn is_given(&self) -> bool {
        self.cacert.is_some() || self.cert.is_some()
    }

    /// How to connect to nodes whose cluster is not known.
    pub(crate) fn access(&self) -> CliResult<Access> {
        Ok(Access::with_files(self.cacert.as_deref(), self.cert.as_deref())?)
    }

    /// How to connect to the nodes in a configuration file.
    pub(crate) fn access_to(&self, config: &ClusterConfig, file: &Path) -> CliResult<Access> {
        if self.is_given() {
            return self.access();
        }
        Ok(Access::of(config, file.parent().unwrap_or(Path::new("")))?)
    }
}
