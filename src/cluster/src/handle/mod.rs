//! [`Cluster`]: the handle that commands use for a cluster, with or without a supervisor on this machine.

pub(crate) mod evidence;
mod hints;
pub(crate) mod hosts;
pub(crate) mod supervised;
pub(crate) mod target;
pub(crate) mod temporary;
pub(crate) mod unsupervised;
pub(crate) mod up;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use consensusctl_client::{ControlClient, Error as ClientError};
use consensusctl_core::NodeId;
use consensusctl_core::text::shell_word;
use consensusctl_telemetry::NodeStatus;

use crate::config::ClusterConfig;
use crate::observe::status::until;
use crate::{
    Access, ClusterStatus, Condition, Error, Fault, Result, Roster, SupervisedCluster, Target,
    UnsupervisedCluster,
};

/// How long a node may take to list the members of its cluster.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a leader if a target like `leader` needs one.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// A running cluster, wherever its nodes are.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a command has only one")]
pub enum Cluster {
    /// A cluster with a supervisor on this machine.
    Supervised(SupervisedCluster),
    /// A cluster without a supervisor. Only its nodes can be asked.
    Unsupervised(UnsupervisedCluster),
}

impl Cluster {
    fn unsupervised(roster: Roster, access: Access, file: Option<PathBuf>) -> Self {
        Self::Unsupervised(UnsupervisedCluster::new(roster, access, file))
    }

    /// The cluster of a configuration, which is in `file`.
    pub fn of(config: &ClusterConfig, file: &Path, access: Access) -> Self {
        Self::unsupervised(config.into(), access, Some(file.to_owned()))
    }

    /// Names the command-line options that have selected a cluster without a supervisor.
    #[must_use]
    pub fn selected_by(mut self, options: Vec<String>) -> Self {
        if let Self::Unsupervised(cluster) = &mut self {
            cluster.options = options;
        }
        self
    }

    /// The command-line options that select the cluster, whatever the environment says.
    pub fn options(&self) -> Vec<String> {
        match self {
            Self::Supervised(cluster) => {
                let state = cluster.dir().state_dir().path().display().to_string();
                ["--cluster", cluster.dir().name(), "--state-dir", &state].map(str::to_owned).into()
            }
            Self::Unsupervised(cluster) => cluster.options.clone(),
        }
    }

    /// A command line of this program with these arguments, for this cluster.
    pub fn command(&self, args: impl Display) -> String {
        if let Self::Supervised(cluster) = self {
            return cluster.dir().command(args);
        }
        self.options()
            .iter()
            .fold(format!("consensusctl {args}"), |line, word| line + " " + &shell_word(word))
    }

    /// The cluster's name, for display.
    pub fn name(&self) -> &str {
        match self {
            Self::Supervised(cluster) => cluster.dir().name(),
            Self::Unsupervised(cluster) => &cluster.listed.name,
        }
    }

    /// The cluster's configuration file, unless the cluster was found by the addresses of its nodes.
    pub fn file(&self) -> Option<PathBuf> {
        match self {
            Self::Supervised(cluster) => Some(cluster.dir().config()),
            Self::Unsupervised(cluster) => cluster.file.clone(),
        }
    }

    /// The cluster's configuration, and the directory of the file.
    pub(crate) fn config(&self) -> Result<(ClusterConfig, PathBuf)> {
        let file = self.required_file()?;
        Ok((ClusterConfig::load(&file)?, file.parent().unwrap_or(Path::new("")).to_owned()))
    }

    /// Writes changed members and keys into the cluster's configuration file.
    pub(crate) fn update(&mut self, config: &ClusterConfig) -> Result<()> {
        config.update_file(&self.required_file()?)?;
        if let Self::Unsupervised(cluster) = self {
            cluster.listed = config.into();
        }
        Ok(())
    }

    /// The cluster's configuration [`file`](Self::file), or an error if the cluster has none.
    pub fn required_file(&self) -> Result<PathBuf> {
        self.file().ok_or_else(|| {
            Error::usage("this needs the keys of the cluster")
                .hint("name its configuration with --config FILE instead of --endpoints")
        })
    }

    /// How to connect to the cluster's nodes.
    pub fn access(&self) -> &Access {
        match self {
            Self::Supervised(cluster) => cluster.access(),
            Self::Unsupervised(cluster) => cluster.collector.access(),
        }
    }

    /// The cluster to which the nodes at these addresses belong, with all its members. Also returns a warning for each
    /// address that did not answer.
    ///
    /// # Errors
    /// If no node answers, or if the nodes belong to different clusters.
    pub async fn at(endpoints: &[String], access: Access) -> Result<(Self, Vec<String>)> {
        let mut asked = Vec::new();
        for endpoint in endpoints {
            let client = access.control_client(endpoint).map_err(|error| Error::usage(error.to_string()))?;
            let client = client.with_timeout(ANSWER_TIMEOUT);
            asked.push((endpoint, tokio::spawn(async move { identify(&client).await })));
        }
        let mut found = Vec::new();
        let mut silent = Vec::new();
        for (endpoint, answer) in asked {
            match answer.await.unwrap_or_else(|error| Err(error.to_string())) {
                Ok(there) => found.push((endpoint, there)),
                Err(why) => silent.push(format!("no answer from {why}")),
            }
        }
        let Some((first, (report, members))) = found.first().cloned() else {
            return Err(Error::unreachable(silent.join("; "))
                .hint(
                "name running nodes, for example --endpoints host1:5001,host2:5001, and the operator's certificate with \
                 --cert keys/operator.pem",
            ));
        };
        if let Some((endpoint, (other, _))) =
            found.iter().find(|(_, (other, _))| other.cluster_id != report.cluster_id)
        {
            return Err(Error::usage(format!(
                "{first} belongs to the cluster {}, but {endpoint} belongs to another cluster, {} (ids {:016x} and {:016x})",
                report.cluster_name, other.cluster_name, report.cluster_id, other.cluster_id
            ))
            .hint("name nodes of only one cluster"));
        }
        let mut addresses: BTreeMap<NodeId, String> = members.into_iter().collect();
        // An address that worked from here is better than the one that the members use among themselves.
        addresses.extend(found.iter().map(|(endpoint, (report, _))| (report.id, (*endpoint).clone())));
        let roster = Roster::unsupervised(report.cluster_name, report.protocol, report.cluster_id, addresses);
        Ok((Self::unsupervised(roster, access, None), silent))
    }

    /// The nodes of the cluster and their faults. Without a supervisor, these are as of the last
    /// [status](Self::status).
    pub async fn roster(&self) -> Result<Roster> {
        match self {
            Self::Supervised(cluster) => Ok(cluster.info().await?.into()),
            Self::Unsupervised(cluster) => Ok(cluster.roster()),
        }
    }

    /// The [roster](Self::roster) as of now.
    pub async fn current_roster(&mut self) -> Result<Roster> {
        if let Self::Unsupervised(cluster) = self {
            cluster.reach().await?;
        }
        self.roster().await
    }

    /// The nodes in the cluster's configuration file, whether or not they are members.
    pub(crate) async fn listed_nodes(&self) -> Result<Roster> {
        match self {
            Self::Supervised(_) => self.roster().await,
            Self::Unsupervised(cluster) => Ok(cluster.listed.clone()),
        }
    }

    /// The status of the cluster.
    pub async fn status(&mut self, with_digest: bool) -> Result<ClusterStatus> {
        match self {
            Self::Supervised(cluster) => cluster.status(with_digest).await,
            Self::Unsupervised(cluster) => Ok(cluster.status(with_digest).await),
        }
    }

    /// Waits until all of `conditions` hold at the same time. The error says what is missing.
    pub async fn wait(&mut self, conditions: &[Condition], limit: Duration) -> Result<ClusterStatus> {
        let doctor = self.command("doctor");
        until(conditions, limit, &doctor, async |with_digest| self.status(with_digest).await).await
    }

    /// The ids of the nodes that `targets` name. Waits a few seconds for a leader if a target needs one.
    pub async fn resolve(&mut self, targets: &[Target]) -> Result<BTreeSet<NodeId>> {
        let status = if targets.iter().any(|target| target.is_role())
            && let Ok(status) = self.wait(&[Condition::Leader], LEADER_TIMEOUT).await
        {
            status
        } else {
            // If there is still no leader, this has the reason.
            self.status(false).await?
        };
        target::resolve(targets, &status, &|words| self.command(words))
    }

    /// Injects or removes a fault, and returns the resulting roster once that has taken effect.
    ///
    /// # Errors
    /// Without a supervisor, if the fault [needs one](crate::needs_supervisor), or if a node that must apply the fault
    /// does not answer or refuses faults.
    pub async fn inject(&mut self, fault: Fault) -> Result<Roster> {
        match self {
            Self::Supervised(cluster) => Ok(cluster.inject(fault).await?.into()),
            Self::Unsupervised(cluster) => Box::pin(cluster.inject(fault)).await,
        }
    }

    /// Ends all injected faults and attacks, and lets all supervised nodes run. Returns the subcommands that do the same.
    pub async fn heal(&mut self) -> Result<Vec<String>> {
        let mut done = Vec::new();
        for fault in self.current_roster().await?.healing() {
            done.push(fault.to_string());
            self.inject(fault).await?;
        }
        if matches!(self, Self::Supervised(_)) {
            // Only a restart ends the quarantine that a failing disk has caused.
            let status = self.status(false).await?;
            let failed =
                status.nodes.iter().filter(|node| node.quarantine().is_some() && !node.has_lost_files());
            let ids: BTreeSet<NodeId> = failed.map(|node| node.id).collect();
            if !ids.is_empty() {
                let restart = Fault::Restart { ids, rolling: false };
                done.push(restart.to_string());
                self.inject(restart).await?;
            }
        }
        Ok(done)
    }
}

type MemberAddresses = Vec<(NodeId, String)>;

async fn identify(client: &ControlClient) -> std::result::Result<(NodeStatus, MemberAddresses), String> {
    let explain = |error: ClientError| match error {
        // Something else listens there, such as an etcd.
        ClientError::Refused { message, endpoint, .. } => format!("{endpoint}: {message}"),
        error => error.of_one_node(),
    };
    let report = client.status(true).await.map_err(explain)?;
    let members = client.members().await.map_err(explain)?;
    Ok((report, members))
}
