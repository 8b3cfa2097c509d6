//! Options that choose the cluster to look at, which may run without a supervisor or on other hosts.

use std::path::PathBuf;

use clap::Args;
use consensusctl_cluster::AnyCluster;
use consensusctl_cluster::config::ClusterConfig;

use crate::security::tls::TlsArgs;
use crate::{CliError, CliResult, Context};

/// Options that choose a cluster whose nodes were started with `node`.
#[derive(Args, Clone, Debug)]
pub(crate) struct SelectArgs {
    /// The configuration of a cluster whose nodes were started with `node`, on any host
    #[arg(long, value_name = "FILE", global = true)]
    pub(crate) config: Option<PathBuf>,
    /// Some nodes of the cluster, as host:port, separated by commas; the others are found through them
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', conflicts_with = "config", global = true)]
    endpoints: Vec<String>,
    #[command(flatten)]
    tls: TlsArgs,
}

impl SelectArgs {
    /// The chosen cluster; without these options, one on this machine.
    pub(crate) async fn cluster(&self, context: &mut Context<'_>) -> CliResult<AnyCluster> {
        if self.config.is_none() && self.endpoints.is_empty() {
            return Ok(AnyCluster::Supervised(context.cluster().await?));
        }
        refuse_name(context)?;
        if let Some(file) = &self.config {
            let config = ClusterConfig::load(file)?;
            return Ok(AnyCluster::of(&config, file, self.tls.access_to(&config, file)?));
        }
        let (cluster, silent) = AnyCluster::at(&self.endpoints, self.tls.access()?).await?;
        for warning in silent {
            context.out.warn(&warning);
        }
        Ok(cluster)
    }
}

/// Refuses `--cluster` together with another option that chooses a cluster.
pub(crate) fn refuse_name(context: &Context<'_>) -> CliResult {
    match &context.name {
        None => Ok(()),
        Some(name) => Err(CliError::usage(format!(
            "--cluster {name} cannot be combined with another option that chooses a cluster"
        ))
        .hint("remove one of them")),
    }
}
