//! [`Refusal`]: the table of the reasons for which commands refuse the options that choose a cluster.

/// A reason for which a command refuses some of the options that choose a cluster or connect to one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    // Refusals that follow from the subcommand.
    NoCluster,
    OnlyEndpoints,
    NoClient,
    EtcdFlags,
    NewCluster,
    OwnKeys,
    NeedsConfiguration,

    // Refusals that depend on other arguments.
    AllClusters,
    NoNodeAsked,
    NamedDirectories,
    TemporaryBenchmark,
    LocalBenchmark,
    TemporaryTest,
}

impl Refusal {
    /// Whether the option with this name, such as `--cert`, is refused.
    pub(crate) fn covers(self, option: &str) -> bool {
        let options: &[&str] = match self {
            Self::EtcdFlags | Self::TemporaryBenchmark | Self::AllClusters => {
                &["--cluster", "--config", "--endpoints", "--cacert", "--cert"]
            }
            Self::NoCluster => &["--config", "--endpoints", "--cacert", "--cert"],
            Self::NoClient | Self::NoNodeAsked => &["--endpoints", "--cacert", "--cert"],
            Self::OwnKeys | Self::LocalBenchmark | Self::TemporaryTest => &["--cacert", "--cert"],
            Self::NamedDirectories => &["--config", "--endpoints"],
            Self::OnlyEndpoints => &["--cluster", "--config"],
            Self::NewCluster | Self::NeedsConfiguration => &["--endpoints"],
        };
        options.contains(&option)
    }

    /// The explanation for the user.
    pub(super) const fn reason(self) -> &'static str {
        match self {
            Self::NoCluster => "this command uses no existing cluster",
            Self::OnlyEndpoints => "this command uses an existing cluster only with --endpoints",
            Self::NoClient => "this command is no client of a cluster",
            Self::EtcdFlags => "etcd's flags must directly follow `consensusctl etcd`",
            Self::NewCluster => "the data goes to a new cluster",
            Self::OwnKeys => "this command uses the keys next to the configuration",
            Self::NeedsConfiguration => "this needs the configuration of the cluster",
            Self::AllClusters => "--all chooses all stopped clusters",
            Self::NoNodeAsked => "no node is asked",
            Self::NamedDirectories => "the directories are named",
            Self::TemporaryBenchmark => "this benchmark runs on temporary clusters",
            Self::LocalBenchmark => "a cluster on this machine is measured as its operator",
            Self::TemporaryTest => "without --endpoints, this command uses no existing cluster",
        }
    }
}
