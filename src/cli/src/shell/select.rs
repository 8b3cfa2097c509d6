//! Which cluster a command acts on. All commands choose it here, by the first of these that applies:
//!
//! 1. one of the options `--cluster`, `--config` and `--endpoints`;
//! 2. one of their environment variables;
//! 3. the only plausible cluster among `./cluster.toml`, if it has a cluster id, and the clusters of `cluster up`.
//!
//! Two plausible clusters are an error. [`Reach`] says whether a cluster that was taken down is plausible.

use std::env;
use std::path::{Path, PathBuf};

use clap::Args;
use consensusctl_cluster::config::{ClusterConfig, MemberConfig};
use consensusctl_cluster::{Access, Cluster, ClusterDir, SupervisedCluster, needs_supervisor, operator_file};
use consensusctl_core::text::joined;
use consensusctl_core::{CommandOption, NodeId};
use consensusctl_net::tls::ClientPolicy;

use super::candidates;
use super::refusal::Refusal;
use crate::{CliContext, CliError, CliResult};

/// The configuration that is used if it is in the working directory.
const DEFAULT_FILE: &str = "cluster.toml";
const HEADING: &str = "Choosing a cluster";

/// The options that choose a cluster, and how to connect to it.
#[derive(Args, Clone, Debug)]
pub(crate) struct SelectArgs {
    /// A cluster of `cluster up`, or `$CONSENSUSCTL_CLUSTER` [default: the running one or ./cluster.toml; both are an error]
    #[arg(long, global = true, value_name = "NAME", visible_alias = "name", add = candidates::cluster(), help_heading = HEADING)]
    pub(crate) cluster: Option<String>,
    /// The configuration of a cluster, which may run on any hosts, or `$CONSENSUSCTL_CONFIG`
    #[arg(long, global = true, value_name = "FILE", help_heading = HEADING)]
    pub(crate) config: Option<PathBuf>,
    /// Nodes of a cluster, as host:port, separated by commas, or `$CONSENSUSCTL_ENDPOINTS`; each of them is trusted
    #[arg(long, global = true, value_name = "ADDRESS", value_delimiter = ',', help_heading = HEADING)]
    pub(crate) endpoints: Vec<String>,
    /// Connect with TLS, and verify nodes with this CA certificate, or `$CONSENSUSCTL_CACERT` [default:
    /// keys/authority.crt next to the configuration]
    #[arg(long, global = true, value_name = "FILE", help_heading = HEADING)]
    pub(crate) cacert: Option<PathBuf>,
    /// A private key and its certificate in one file, or `$CONSENSUSCTL_CERT` [default: keys/operator.pem next to the
    /// configuration]
    #[arg(long, global = true, value_name = "FILE", help_heading = HEADING)]
    pub(crate) cert: Option<PathBuf>,
}

/// The cluster that was chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Selection {
    /// A cluster in the state directory: the cluster with this name, or else the only cluster.
    Local(Option<String>),
    File(PathBuf),
    Endpoints(Vec<String>),
}

/// Which clusters a command can act on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    Running,
    /// Also a cluster that was taken down, because the command starts it or works on its files.
    AlsoStopped,
}

/// Reads the environment variable `CONSENSUSCTL_{name}`. Returns `None` if it is unset or empty.
///
/// clap's `env` attribute is not used, because of mutually exclusive options. If one is given on the command line and
/// another in the environment, the command line should win, but clap would report a conflict.
fn variable(name: &str) -> Option<String> {
    let value = env::var_os(format!("CONSENSUSCTL_{name}")).filter(|value| !value.is_empty())?;
    Some(value.to_string_lossy().into_owned())
}

fn at_most_one(choices: [Option<Selection>; 3], names: [&str; 3]) -> CliResult<Option<Selection>> {
    let mut given = choices.into_iter().zip(names).filter_map(|(choice, name)| Some((choice?, name)));
    match (given.next(), given.next()) {
        (Some((_, one)), Some((_, other))) => {
            Err(CliError::usage(format!("{one} and {other} both choose a cluster"))
                .hint("remove one of them"))
        }
        (first, _) => Ok(first.map(|(choice, _)| choice)),
    }
}

/// The error for a command that needs a configuration file, but was given only endpoints.
fn needs_configuration() -> CliError {
    CliError::usage(Refusal::NeedsConfiguration.reason())
        .hint("name it with --config FILE instead of --endpoints")
}

impl SelectArgs {
    /// Returns the cluster selected by command-line options, falling back to environment variables. Returns `None` if
    /// neither selects a cluster.
    fn given(&self) -> CliResult<Option<Selection>> {
        let local = |name| Selection::Local(Some(name));
        let endpoints = (!self.endpoints.is_empty()).then(|| Selection::Endpoints(self.endpoints.clone()));
        let options = [self.cluster.clone().map(local), self.config.clone().map(Selection::File), endpoints];
        if let Some(chosen) = at_most_one(options, ["--cluster", "--config", "--endpoints"])? {
            return Ok(Some(chosen));
        }
        let variables = [
            variable("CLUSTER").map(local),
            variable("CONFIG").map(|file| Selection::File(file.into())),
            variable("ENDPOINTS")
                .map(|list| Selection::Endpoints(list.split(',').map(str::to_owned).collect())),
        ];
        at_most_one(variables, ["CONSENSUSCTL_CLUSTER", "CONSENSUSCTL_CONFIG", "CONSENSUSCTL_ENDPOINTS"])
    }

    /// Returns a usage error if the user passed any of the command-line flags that `refusal` covers.
    pub(crate) fn refuse(&self, refusal: Refusal) -> CliResult {
        let given = [
            ("--cluster", self.cluster.is_some()),
            ("--config", self.config.is_some()),
            ("--endpoints", !self.endpoints.is_empty()),
            ("--cacert", self.cacert.is_some()),
            ("--cert", self.cert.is_some()),
        ];
        match given.into_iter().find(|(name, is_given)| *is_given && refusal.covers(name)) {
            Some(_) if refusal == Refusal::NeedsConfiguration => Err(needs_configuration()),
            Some((name, _)) => Err(CliError::usage(format!("{name} has no effect: {}", refusal.reason()))),
            None => Ok(()),
        }
    }

    /// The name for a cluster that is about to be started on this machine.
    pub(crate) fn new_name(&self) -> Option<String> {
        self.cluster.clone().or_else(|| variable("CLUSTER").filter(|_| self.config.is_none()))
    }

    /// Returns the path of the configuration file for a node that runs in this process.
    pub(crate) fn node_file(&self) -> PathBuf {
        self.config.clone().unwrap_or_else(|| variable("CONFIG").as_deref().unwrap_or(DEFAULT_FILE).into())
    }

    /// The paths given with `--cacert` and `--cert`, in this order. Their environment variables are used only if
    /// neither option is given.
    fn tls_files(&self) -> [Option<PathBuf>; 2] {
        match [self.cacert.clone(), self.cert.clone()] {
            [None, None] => ["CACERT", "CERT"].map(|name| variable(name).map(PathBuf::from)),
            given => given,
        }
    }

    /// Whether the user has named a certificate or a CA, with an option or in the environment.
    pub(crate) fn names_tls_files(&self) -> bool {
        self.tls_files() != [None, None]
    }

    /// Whether the user has named a client certificate, with an option or in the environment.
    pub(crate) fn names_certificate(&self) -> bool {
        let [_, certificate] = self.tls_files();
        certificate.is_some()
    }

    /// Builds connection settings from the TLS files that the user has given, for use without a cluster configuration.
    pub(crate) fn access(&self) -> CliResult<Access> {
        let [ca, own] = self.tls_files();
        Ok(Access::with_files(ca.as_deref(), own.as_deref())?)
    }

    /// Returns the TLS settings if `--cacert` or `--cert` is on the command line, and `None` otherwise.
    ///
    /// The corresponding environment variables alone do not count, because they are not meant for local clusters or for
    /// other systems.
    pub(crate) fn given_access(&self) -> CliResult<Option<Access>> {
        (self.cacert.is_some() || self.cert.is_some()).then(|| self.access()).transpose()
    }

    /// How to connect to the nodes in a configuration file. The keys next to the file take precedence over the
    /// environment variables.
    pub(crate) fn access_to(&self, config: &ClusterConfig, file: &Path) -> CliResult<Access> {
        let dir = file.parent().unwrap_or(Path::new(""));
        if let Some(access) = self.given_access()? {
            return Ok(access.with_revocations_of(config, dir)?);
        }
        if !self.names_tls_files()
            || config.pki.as_ref().map_or_else(|| operator_file(dir).exists(), |pki| pki.has_operator())
        {
            Ok(Access::of(config, dir)?)
        } else {
            Ok(self.access()?.with_revocations_of(config, dir)?)
        }
    }

    /// Returns the pair of `option` and `value`, followed by `--cacert` and `--cert` if the user gave them.
    fn options(&self, option: &'static str, value: String) -> Vec<CommandOption> {
        let tls = ["--cacert", "--cert"].into_iter().zip([self.cacert.as_ref(), self.cert.as_ref()]);
        let tls = tls.filter_map(|(name, file)| Some((name, file?.display().to_string())));
        [(option, value)].into_iter().chain(tls).collect()
    }
}

/// Whether `file` may be the configuration of an existing cluster. It may also be a template, or belong to another
/// program. One of ours must not be passed over because it has a mistake, or cannot be read.
fn may_name_cluster(file: &Path) -> bool {
    let Ok(bytes) = std::fs::read(file) else { return file.is_file() };
    let sets_id =
        |line: &str| line.trim_start_matches([' ', '\t', '"', '\'', '\u{feff}']).starts_with("cluster_id");
    String::from_utf8_lossy(&bytes).lines().any(sets_id)
}

impl CliContext<'_> {
    /// The chosen cluster. It is chosen only once, so that a command does not turn to another cluster when a cluster
    /// starts or stops.
    pub(crate) fn selection(&mut self) -> CliResult<Selection> {
        if let Some(chosen) = &self.chosen {
            return Ok(chosen.clone());
        }
        let chosen = self.select.given()?.map_or_else(|| self.default_selection(), Ok)?;
        Ok(self.chosen.insert(chosen).clone())
    }

    /// Chooses between `./cluster.toml` and the clusters of `cluster up`, if the user has named no cluster.
    fn default_selection(&mut self) -> CliResult<Selection> {
        let file = Path::new(DEFAULT_FILE);
        if !may_name_cluster(file) {
            return Ok(Selection::Local(None));
        }
        // The lock file outlasts a killed supervisor and a reboot.
        let is_up = |dir: &ClusterDir| dir.lock().exists();
        let twin = self.local_twin(file);
        let mut others = self.local_clusters();
        others.retain(|dir| Some(dir) != twin.as_ref());
        let stopped_ones_count = self.reach == Reach::AlsoStopped && !twin.as_ref().is_some_and(is_up);
        let rivals: Vec<&str> =
            others.iter().filter(|dir| stopped_ones_count || is_up(dir)).map(ClusterDir::name).collect();
        if let [first, ..] = rivals[..] {
            return Err(CliError::usage(format!(
                "this could mean the cluster of ./cluster.toml, or {} on this machine; nothing was changed",
                rivals.join(" or ")
            ))
            .hint(format!(
                "choose with --config cluster.toml or --cluster {first}, or set CONSENSUSCTL_CONFIG or CONSENSUSCTL_CLUSTER"
            )));
        }
        if let Some(dir) = twin {
            return Ok(Selection::Local(Some(dir.name().to_owned())));
        }
        let name = ClusterConfig::load(file)?.name;
        if self.out.asks || !others.is_empty() {
            self.out.note(&format!("using the cluster {name} of ./cluster.toml"));
        }
        Ok(Selection::File(file.to_owned()))
    }

    fn local_clusters(&self) -> Vec<ClusterDir> {
        self.state().ok().and_then(|state| state.clusters().ok()).unwrap_or_default()
    }

    /// The configuration of the cluster with this id, if that is a cluster of `cluster up` or that of `./cluster.toml`.
    pub(crate) fn known_config(&self, cluster_id: u64) -> Option<ClusterConfig> {
        let files = self.local_clusters().into_iter().map(|dir| dir.config()).chain([DEFAULT_FILE.into()]);
        files.flat_map(|file| ClusterConfig::load(&file)).find(|config| config.cluster_id == cluster_id)
    }

    /// Finds the cluster in the state directory that the configuration `file` describes.
    ///
    /// The cluster id and at least one member's address must match, because a trial copy started with `cluster up
    /// --config FILE --port N` has the same id.
    fn local_twin(&self, file: &Path) -> Option<ClusterDir> {
        let config = ClusterConfig::load(file).ok()?;
        let is_same = |local: ClusterConfig| {
            let is_shared =
                |one: &MemberConfig| config.member(one.id).is_some_and(|it| it.address == one.address);
            local.cluster_id == config.cluster_id && local.members.iter().any(is_shared)
        };
        self.local_clusters().into_iter().find(|dir| ClusterConfig::load(&dir.config()).is_ok_and(is_same))
    }

    /// The chosen cluster, which must be running.
    pub(crate) async fn cluster(&mut self) -> CliResult<Cluster> {
        match self.selection()? {
            Selection::Local(_) => Ok(Cluster::from(self.supervised().await?)),
            Selection::File(file) => {
                // A supervisor must not be bypassed: it would undo faults, and miss new nodes.
                if let Some(dir) = self.local_twin(&file).filter(ClusterDir::is_running) {
                    return Ok(Cluster::from(SupervisedCluster::open(dir).await?));
                }
                let config = ClusterConfig::load(&file)?;
                let cluster = Cluster::of(&config, &file, self.select.access_to(&config, &file)?);
                Ok(cluster.selected_by(self.select.options("--config", file.display().to_string())))
            }
            Selection::Endpoints(endpoints) => {
                let (cluster, silent) = Cluster::at(&endpoints, self.select.access()?).await?;
                for warning in silent {
                    self.out.warn(&warning);
                }
                Ok(cluster.selected_by(self.select.options("--endpoints", endpoints.join(","))))
            }
        }
    }

    /// The chosen cluster, which must be running under a supervisor.
    pub(crate) async fn supervised(&mut self) -> CliResult<SupervisedCluster> {
        Ok(match self.selection()? {
            Selection::Local(name) => SupervisedCluster::choose(self.state()?, name.as_deref()).await?,
            _ => SupervisedCluster::open(self.dir()?).await?,
        })
    }

    /// The directory of the chosen cluster if it was started by `cluster up`, running or not.
    pub(super) fn local_dir(&mut self) -> CliResult<Option<ClusterDir>> {
        Ok(match self.selection()? {
            Selection::Local(name) => Some(self.state()?.choose(name.as_deref())?),
            Selection::File(file) => ClusterConfig::load(&file).map(|_| self.local_twin(&file))?,
            Selection::Endpoints(_) => None,
        })
    }

    /// The clusters of `cluster up` that the user may mean: the cluster that is named if it exists, or else all. Returns
    /// `None` if a configuration file or endpoints are chosen.
    ///
    /// A command uses this to see whether its goal already holds, so that it need not insist on a single cluster.
    pub(crate) fn local_candidates(&mut self) -> CliResult<Option<Vec<ClusterDir>>> {
        let Selection::Local(name) = self.selection()? else { return Ok(None) };
        let state = self.state()?;
        let named = name.map(|name| state.cluster(&name)).transpose()?;
        let is_meant = |dir: &ClusterDir| named.as_ref().is_none_or(|named| dir == named);
        Ok(Some(state.clusters()?.into_iter().filter(is_meant).collect()))
    }

    /// Says why there are no [candidates](Self::local_candidates). A name may have been mistyped, so the text lists the
    /// clusters that exist. Fails if a named cluster may be one that this user cannot read.
    pub(crate) fn absence(&mut self) -> CliResult<String> {
        if let Some(error) = self.state()?.inaccessible_cluster()? {
            let is_named = self.selection()? != Selection::Local(None);
            return if is_named { Err(error.into()) } else { Ok(error.message) };
        }
        let place = self.state()?.path().display().to_string();
        let others = joined(self.local_clusters().iter().map(ClusterDir::name));
        Ok(match self.selection()? {
            Selection::Local(Some(name)) if others.is_empty() => {
                format!("there is no cluster {name} in {place}")
            }
            Selection::Local(Some(name)) => format!("there is no cluster {name} in {place}, only {others}"),
            _ => format!("there is no cluster in {place}"),
        })
    }

    /// The directory of the chosen cluster, for a command that needs a supervisor. Fails unless `cluster up` started
    /// the cluster.
    pub(crate) fn dir(&mut self) -> CliResult<ClusterDir> {
        Ok(self.local_dir()?.ok_or_else(needs_supervisor)?)
    }

    /// The configuration file of the chosen cluster, which need not be running.
    pub(crate) fn config_file(&mut self) -> CliResult<PathBuf> {
        match self.selection()? {
            Selection::Local(_) => Ok(self.dir()?.config()),
            Selection::File(file) => Ok(file),
            Selection::Endpoints(_) => Err(needs_configuration()),
        }
    }

    /// Whether the chosen cluster admits only clients with a certificate. Without a configuration, a certificate that the
    /// user has named is the only sign.
    pub(crate) fn demands_certificates(&mut self) -> CliResult<bool> {
        Ok(match self.selection()? {
            Selection::Endpoints(_) => self.select.names_certificate(),
            _ => ClusterConfig::load(&self.config_file()?)?.client_tls == ClientPolicy::Certificate,
        })
    }
}

/// The default data directory of a node of this configuration.
pub(crate) fn default_data_dir(
    context: &CliContext<'_>,
    config: &ClusterConfig,
    id: NodeId,
) -> CliResult<PathBuf> {
    let name = context.select.cluster.as_deref().unwrap_or(&config.name);
    Ok(match &config.data_dir {
        Some(dir) => dir.join(format!("node-{id}")),
        None => context.state()?.cluster(name)?.node_dir(id),
    })
}
