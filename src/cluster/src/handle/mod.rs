//! [`Cluster`]: the handle that commands use for a cluster, with or without a supervisor on this machine.
//!
//! Only this file distinguishes the two cases. Each method of [`Cluster`] names a job, and passes the job to `supervised`
//! or to `unsupervised` and `hosts`. A command that makes sense only under a supervisor opens a [`SupervisedCluster`]
//! instead.

pub(crate) mod evidence;
mod hints;
pub(crate) mod hosts;
pub(crate) mod progress;
pub(crate) mod supervised;
pub(crate) mod target;
pub(crate) mod temporary;
mod unsupervised;
pub(crate) mod up;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use consensusctl_client::{ControlClient, Error as ClientError};
use consensusctl_core::{CommandOption, NodeId, SuggestedCommand};
use consensusctl_telemetry::{ConfigurationReport, MemberReport, NodeStatus};

use self::Deployment::{Supervised, Unsupervised};
use self::progress::OnProgress;
use self::unsupervised::UnsupervisedCluster;
use crate::config::ClusterConfig;
use crate::observe::status::until;
use crate::{
    Access, ClusterDir, ClusterStatus, Condition, DesiredMembers, Error, Fault, Request, Result, Roster,
    SupervisedCluster, Target,
};

/// How long a node may take to list the members of its cluster.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a leader if a target like `leader` needs one.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// A running cluster, wherever its nodes are.
#[derive(Clone, Debug)]
pub struct Cluster(Deployment);

/// Who runs the nodes of a cluster.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a command has only one")]
enum Deployment {
    /// A cluster with a supervisor on this machine.
    Supervised(SupervisedCluster),
    /// A cluster without a supervisor. Only its nodes can be asked.
    Unsupervised(UnsupervisedCluster),
}

impl From<SupervisedCluster> for Cluster {
    fn from(cluster: SupervisedCluster) -> Self {
        Self(Supervised(cluster))
    }
}

impl Cluster {
    fn unsupervised(roster: Roster, access: Access, file: Option<PathBuf>) -> Self {
        Self(Unsupervised(UnsupervisedCluster::new(roster, access, file)))
    }

    /// The cluster of a configuration, which is in `file`.
    pub fn of(config: &ClusterConfig, file: &Path, access: Access) -> Self {
        Self::unsupervised(config.into(), access, Some(file.to_owned()))
    }

    /// Records the command-line options with which the user selected this cluster. Has no effect if the cluster has a
    /// supervisor.
    #[must_use]
    pub fn selected_by(mut self, options: Vec<CommandOption>) -> Self {
        if let Unsupervised(cluster) = &mut self.0 {
            cluster.options = options;
        }
        self
    }

    /// Returns command-line options that select this cluster regardless of environment variables.
    pub fn options(&self) -> Vec<CommandOption> {
        match &self.0 {
            Supervised(cluster) => {
                let state = cluster.dir().state_dir().path().display().to_string();
                vec![("--cluster", cluster.dir().name().to_owned()), ("--state-dir", state)]
            }
            Unsupervised(cluster) => cluster.options.clone(),
        }
    }

    /// Builds a command line to suggest to the user: `subcommand` with the options that select this cluster.
    pub fn command(&self, subcommand: &str) -> SuggestedCommand {
        match &self.0 {
            Supervised(cluster) => cluster.dir().command(subcommand),
            Unsupervised(_) => SuggestedCommand::new(subcommand).inherit(self.options()),
        }
    }

    /// The cluster's id, which the data directories of its nodes also contain.
    pub fn id(&self) -> Result<u64> {
        match &self.0 {
            Supervised(_) => Ok(self.config()?.cluster_id),
            Unsupervised(cluster) => Ok(cluster.id()),
        }
    }

    /// The cluster's name, for display.
    pub fn name(&self) -> &str {
        match &self.0 {
            Supervised(cluster) => cluster.dir().name(),
            Unsupervised(cluster) => &cluster.listed.name,
        }
    }

    /// The cluster's configuration file, unless the cluster was found by the addresses of its nodes.
    pub fn file(&self) -> Option<PathBuf> {
        match &self.0 {
            Supervised(cluster) => Some(cluster.dir().config()),
            Unsupervised(cluster) => cluster.file.clone(),
        }
    }

    /// Returns the directory that holds all nodes' files, or `None` if the cluster has no supervisor on this machine.
    ///
    /// This is meant for the `doctor` command, which inspects the files directly. Other commands should use the more
    /// specific methods of `Cluster`.
    pub fn local_dir(&self) -> Option<&ClusterDir> {
        match &self.0 {
            Supervised(cluster) => Some(cluster.dir()),
            Unsupervised(_) => None,
        }
    }

    /// Loads the cluster's configuration.
    pub(crate) fn config(&self) -> Result<ClusterConfig> {
        Ok(ClusterConfig::load(&self.required_file()?)?)
    }

    /// The directory that contains the cluster's configuration file.
    pub(crate) fn config_dir(&self) -> Result<PathBuf> {
        let file = self.required_file()?;
        Ok(file.parent().unwrap_or(Path::new("")).to_owned())
    }

    /// Writes changed members and keys into the cluster's configuration file.
    pub(crate) fn update(&mut self, config: &ClusterConfig) -> Result<()> {
        let file = self.required_file()?;
        match &mut self.0 {
            Supervised(_) => Ok(config.update_file(&file)?),
            Unsupervised(cluster) => cluster.update(&file, config),
        }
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
        match &self.0 {
            Supervised(cluster) => cluster.access(),
            Unsupervised(cluster) => cluster.collector.access(),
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

    /// The nodes of the cluster and their injected faults. Without a supervisor, the result dates from the last call of
    /// [`status`](Self::status).
    pub async fn roster(&self) -> Result<Roster> {
        match &self.0 {
            Supervised(cluster) => Ok(cluster.info().await?.into()),
            Unsupervised(cluster) => Ok(cluster.roster()),
        }
    }

    /// Returns the cluster's list of nodes like [`roster`](Self::roster), but first refreshes it from the nodes if the
    /// cluster has no supervisor.
    pub async fn current_roster(&mut self) -> Result<Roster> {
        if let Unsupervised(cluster) = &mut self.0 {
            cluster.reach().await?;
        }
        self.roster().await
    }

    /// The nodes in the cluster's configuration file, whether or not they are members.
    pub(crate) async fn listed_nodes(&self) -> Result<Roster> {
        match &self.0 {
            Supervised(_) => self.roster().await,
            Unsupervised(cluster) => Ok(cluster.listed.clone()),
        }
    }

    /// The status of the cluster.
    pub async fn status(&mut self, with_digest: bool) -> Result<ClusterStatus> {
        match &mut self.0 {
            Supervised(cluster) => cluster.status(with_digest).await,
            Unsupervised(cluster) => Ok(cluster.status(with_digest).await),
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
        target::resolve(targets, &status, &self.command("wait"))
    }

    /// Injects or removes a fault, and returns the resulting roster once that has taken effect.
    ///
    /// # Errors
    /// Without a supervisor, if the fault [needs one](crate::needs_supervisor), or if a node that must apply the fault
    /// does not answer or refuses faults.
    pub async fn inject(&mut self, fault: Fault) -> Result<Roster> {
        match &mut self.0 {
            Supervised(cluster) => Ok(cluster.inject(fault).await?.into()),
            Unsupervised(cluster) => Box::pin(cluster.inject(fault)).await,
        }
    }

    /// Ends all injected faults and attacks, and gets all supervised nodes running again.
    ///
    /// Returns the actions taken, each written as the equivalent CLI subcommand.
    pub async fn heal(&mut self) -> Result<Vec<String>> {
        let mut done = Vec::new();
        for fault in self.current_roster().await?.healing() {
            done.push(fault.to_string());
            self.inject(fault).await?;
        }
        if let Supervised(cluster) = &mut self.0
            && let Some(restart) = cluster.restart_of_quarantined().await?
        {
            done.push(restart.to_string());
            cluster.inject(restart).await?;
        }
        Ok(done)
    }

    /// Whether [`inject`](Self::inject) can kill, pause, resume and restart the cluster's nodes.
    pub fn controls_processes(&self) -> bool {
        matches!(self.0, Supervised(_))
    }

    /// The nodes whose faults are unknown, because no supervisor records the faults and the nodes did not answer.
    pub fn nodes_with_unknown_faults(&self) -> BTreeSet<NodeId> {
        match &self.0 {
            Supervised(_) => BTreeSet::new(),
            Unsupervised(cluster) => cluster.silent().clone(),
        }
    }

    /// Starts the web UI for this cluster.
    ///
    /// If the cluster has a supervisor, the supervisor serves the UI on `port`, or on any free port if `port` is 0.
    /// Otherwise, `serve_here` is called. It must start a server in this process and return the server's address.
    pub async fn serve_web_ui<E: From<Error>>(
        mut self,
        port: u16,
        serve_here: impl AsyncFnOnce(Self) -> std::result::Result<String, E>,
    ) -> std::result::Result<WebUi, E> {
        if let Supervised(cluster) = &self.0 {
            return Ok(WebUi { address: cluster.serve_web_ui(port).await?, ends_with_process: false });
        }
        let name = self.current_roster().await?.name;
        let page = serve_here(self).await?;
        Ok(WebUi { address: format!("{page}#{name}"), ends_with_process: true })
    }

    /// Returns a path for a backup file, with `label` in its name.
    ///
    /// For a supervised cluster, the file is next to the cluster's directory, so that `cluster down --wipe` does not
    /// delete it. Otherwise it is in the working directory.
    pub fn backup_file(&self, label: &str) -> String {
        match &self.0 {
            Supervised(cluster) => format!("{}-{label}.backup", cluster.dir().path().display()),
            Unsupervised(_) => format!("{label}.backup"),
        }
    }
}

/// The steps of membership changes and repairs that depend on who starts and stops the nodes.
impl Cluster {
    /// Fails if a membership change needs the operator to take steps on the hosts of the nodes.
    pub fn check_unattended_change(&self) -> Result<()> {
        match &self.0 {
            Supervised(_) => Ok(()),
            Unsupervised(_) => {
                Err(Error::usage("a membership change on several hosts has steps for you to take there"))
            }
        }
    }

    /// Fails if no voter is among the desired members.
    pub fn check_has_voter(&self, desired: &DesiredMembers) -> Result<()> {
        if !desired.voters().is_empty() {
            return Ok(());
        }
        let error = Error::usage("a cluster needs at least one member that votes");
        Err(match &self.0 {
            Supervised(_) => {
                let wipe = self.command("cluster down --wipe");
                error.hint(format!("to stop the cluster and delete its data, run: {wipe}"))
            }
            Unsupervised(_) => error,
        })
    }

    /// Describes what is lost for good if `member` is removed.
    pub fn describe_removal(&self, member: &MemberReport) -> String {
        let MemberReport { id, address, .. } = member;
        match &self.0 {
            Supervised(cluster) => {
                format!("node {id}, and its data in {}", cluster.dir().node_dir(*id).display())
            }
            Unsupervised(_) => format!("node {id} at {address}, whose data is then of no use"),
        }
    }

    /// Tells the operator how to start a node whose log was repaired, and how to give the node a new key if it needs one.
    pub fn how_to_start_repaired(&self, id: NodeId, needs_key: bool) -> String {
        match &self.0 {
            Supervised(_) if needs_key => self.command("member recover").arg(id).to_string(),
            Supervised(_) => self.command("cluster restart").arg(id).to_string(),
            Unsupervised(_) if needs_key => {
                format!("start it as usual, and run `member recover {id}` where the operator's key is")
            }
            Unsupervised(_) => "start it as usual".to_owned(),
        }
    }

    /// Starts the nodes that are about to join, or prepares the files for their hosts.
    pub(crate) async fn prepare_new_nodes(
        &mut self,
        now: &ConfigurationReport,
        desired: &DesiredMembers,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        match &mut self.0 {
            Supervised(cluster) => cluster.start_new_nodes(now, desired, progress).await,
            Unsupervised(cluster) => cluster.prepare_new_hosts(now, desired, progress).await,
        }
    }

    /// Cleans up after the nodes that left the cluster in the membership change from `before` to `desired`.
    ///
    /// With a supervisor, the nodes are stopped. Without one, the files generated for their hosts are deleted, and the
    /// operator is told to stop the nodes.
    pub(crate) async fn remove_old_nodes(
        &mut self,
        before: &ConfigurationReport,
        desired: &DesiredMembers,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        match &mut self.0 {
            Supervised(cluster) => cluster.remove_old_nodes(desired, progress).await,
            Unsupervised(cluster) => cluster.remove_old_hosts(before, desired, progress),
        }
    }

    /// Restarts a node that has lost its data with an empty data directory, if that can be done from this machine.
    pub(crate) async fn restart_empty(&self, id: NodeId, progress: OnProgress<'_>) -> Result<Restart> {
        match &self.0 {
            Supervised(cluster) => {
                cluster.change_nodes(Request::Recover { id }, progress).await?;
                Ok(Restart::Done)
            }
            Unsupervised(_) => Ok(Restart::LeftToOperator),
        }
    }
}

impl SupervisedCluster {
    /// The ids of the nodes that `targets` name. See [`Cluster::resolve`].
    pub async fn resolve(&mut self, targets: &[Target]) -> Result<BTreeSet<NodeId>> {
        Cluster::from(self.clone()).resolve(targets).await
    }
}

/// The outcome of an attempt to restart a node.
pub(crate) enum Restart {
    /// The node was restarted.
    Done,
    /// Nothing was changed, because only the operator can restart the node, on the node's host.
    LeftToOperator,
}

/// A web UI that is being served.
#[derive(Debug)]
pub struct WebUi {
    /// The address that shows the cluster. The address contains the access token.
    pub address: String,
    /// Whether the web UI stops when this process exits.
    pub ends_with_process: bool,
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
