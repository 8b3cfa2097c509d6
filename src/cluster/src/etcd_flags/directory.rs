//! [`EtcdDir`]: what is in `--data-dir`.
//!
//! All data is below `member`, because scripts look for that folder and remove it. A node's [`Identity`] and its data are
//! prepared in a folder of their own, which one rename then puts in place. So a crash leaves either no node or a whole one.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use consensusctl_core::{NodeId, SuggestedCommand};
use consensusctl_node::{Objection, wall_time};
use consensusctl_server::Handle;
use consensusctl_server::etcd_snapshot::RestoredCluster;
use consensusctl_telemetry::Advertised;
use consensusctl_wal::{EMBEDDED_DATA, RealDisk, holds_data};
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::os::files::{create_private, replace};
use crate::{Error, Result};

/// The folder with this program's files, and the one in which they are prepared.
const CURRENT: &str = "member/consensusctl";
const STAGED: &str = "member/consensusctl.new";

/// The names in those folders.
const NODE: &str = "node";
const IDENTITY: &str = "identity.json";
const ADVERTISED: &str = "members.json";
const OBJECTION: &str = "objection.json";

/// etcd's own folders, and its database.
const ETCD_LOG: &str = "member/wal";
const ETCD_SNAPSHOTS: &str = "member/snap";
const ETCD_DATABASE: &str = "member/snap/db";

/// A file that etcd takes for a damaged log. Without it, etcd would serve an empty store from this directory.
const GUARD: &str = "not-for-etcd.wal";

/// How often a node compares what its peers advertise with its file.
const REMEMBER_INTERVAL: Duration = Duration::from_secs(1);

/// The folder with a node's log and snapshots, for a data directory as users know it. That may be etcd's `--data-dir`, a
/// folder on the way from there, or the directory of an embedded node.
pub fn node_data_in(dir: &Path) -> PathBuf {
    let below = Path::new(CURRENT).join(NODE);
    let on_the_way = (0..=below.iter().count()).rev().map(|skipped| below.iter().skip(skipped).collect());
    let mut places =
        on_the_way.chain([EMBEDDED_DATA.into()]).map(|rest: PathBuf| dir.iter().chain(&rest).collect());
    places
        .find(|place: &PathBuf| place.is_dir() && holds_data(&RealDisk, place))
        .unwrap_or_else(|| dir.to_owned())
}

/// Which member of which cluster a node is. The first start decides that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) cluster_id: u64,
    pub(super) id: NodeId,
    /// The address of each member at the first start.
    pub(super) members: BTreeMap<NodeId, String>,
    /// When the cluster got its id, in Unix milliseconds, if the node has chosen that id.
    pub(super) created_ms: Option<u64>,
    /// The id of the cluster that `--force-new-cluster` has replaced.
    pub(super) replaced_cluster: Option<u64>,
    /// Whether the last start had `--force-new-cluster`, so that the flag must not act again.
    pub(super) is_still_forced: bool,
}

/// What a data directory holds.
#[derive(Debug)]
pub(super) enum Contents {
    Empty,
    /// The leftovers of a `--restore` that was interrupted.
    PartlyRestored,
    /// The beginning of a cluster whose founder has turned out to be a member of another.
    Objected(Objection),
    /// The data of a node. `None` if the node's [`Identity`] is lost.
    Node(Option<Identity>),
    /// What `etcdutl snapshot restore` has made.
    Restored(RestoredCluster),
}

/// A data directory, which is locked as long as [`lock`](Self::lock) is open.
#[derive(Debug)]
pub(super) struct EtcdDir {
    pub(super) path: PathBuf,
    pub(super) lock: File,
}

impl EtcdDir {
    /// Creates the directory if necessary, locks it, and completes a change that a crash has interrupted.
    pub(super) fn open(path: PathBuf) -> Result<Self> {
        create_private(&path)?;
        let lock = File::open(&path).map_err(|error| Error::at("cannot open", &path, &error))?;
        lock.try_lock().map_err(|_| Error::failed(format!("another process uses {}", path.display())))?;
        let dir = Self { path, lock };
        if dir.path.join(STAGED).join(IDENTITY).exists() {
            dir.install()?;
        }
        Ok(dir)
    }

    /// The file for the operator's commands.
    pub(super) fn config_file(&self) -> PathBuf {
        self.path.join("cluster.toml")
    }

    /// The directory with the node's log and snapshots.
    pub(super) fn node(&self) -> PathBuf {
        self.path.join(CURRENT).join(NODE)
    }

    /// The file with the names and URLs of the members.
    pub(super) fn advertised_file(&self) -> PathBuf {
        self.path.join(CURRENT).join(ADVERTISED)
    }

    /// The file that keeps a founder from serving after an [`Objection`].
    pub(super) fn objection_file(&self) -> PathBuf {
        self.path.join(CURRENT).join(OBJECTION)
    }

    /// The database that `etcdutl` has restored.
    pub(super) fn etcd_database(&self) -> PathBuf {
        self.path.join(ETCD_DATABASE)
    }

    pub(super) fn contents(&self) -> Result<Contents> {
        let refuse = |what: &str, hint: &str| {
            Err(Error::usage(format!("{} has {what}; nothing was changed", self.path.display())).hint(hint))
        };
        let etcd_data = || {
            refuse(
                "the data of etcd itself",
                "start etcd on it, and run `etcdctl snapshot save FILE`; then start this program with an empty --data-dir, \
                 and once with --restore FILE",
            )
        };
        match (holds_data(&RealDisk, &self.node()), &self.etcd_logs()[..]) {
            (true, []) => Ok(match read_json(&self.objection_file()) {
                Some(objection) => Contents::Objected(objection),
                None => Contents::Node(read_json(&self.path.join(CURRENT).join(IDENTITY))),
            }),
            (true, _) => refuse(
                "the data of both etcd and consensusctl",
                &format!("move aside either {CURRENT}, or {ETCD_LOG} and {ETCD_SNAPSHOTS}"),
            ),
            (false, _) if holds_data(&RealDisk, &self.path.join(NODE)) => refuse(
                "the data of version 0.2",
                &format!(
                    "convert it with: {}; then start this program with an empty --data-dir, and once with --restore \
                     recovered.backup",
                    SuggestedCommand::new("cluster recover")
                        .option("--config", self.config_file().display())
                        .option("--data-dir", self.path.join(NODE).display())
                ),
            ),
            (false, []) if !self.etcd_database().exists() => {
                let has_staged_data = self.path.join(STAGED).join(NODE).exists();
                Ok(if has_staged_data { Contents::PartlyRestored } else { Contents::Empty })
            }
            (false, [log]) => {
                let restored = File::open(log).and_then(RestoredCluster::read);
                let restored = restored.map_err(|error| Error::at("cannot read", log, &error))?;
                restored.map_or_else(etcd_data, |cluster| Ok(Contents::Restored(cluster)))
            }
            (false, _) => etcd_data(),
        }
    }

    /// The files of etcd's own log.
    fn etcd_logs(&self) -> Vec<PathBuf> {
        let files =
            fs::read_dir(self.path.join(ETCD_LOG)).into_iter().flatten().flatten().map(|entry| entry.path());
        files
            .filter(|file| file.extension().is_some_and(|it| it == "wal") && !file.ends_with(GUARD))
            .collect()
    }

    /// Notes that the node is to begin with data, so that no start after an interruption begins empty.
    pub(super) fn note_restore(&self) -> Result<()> {
        create_private(&self.path.join(STAGED).join(NODE))
    }

    /// Replaces whatever the directory holds by a new node. `fill` gets the path for the node's first data, if it has any.
    pub(super) fn begin<T>(
        &self,
        identity: &Identity,
        advertised: &BTreeMap<NodeId, Advertised>,
        fill: impl FnOnce(PathBuf) -> Result<T>,
    ) -> Result<T> {
        let staged = self.path.join(STAGED);
        if staged.exists() {
            fs::remove_dir_all(&staged).map_err(|error| Error::at("cannot remove", &staged, &error))?;
        }
        create_private(&staged)?;
        let filled = fill(staged.join(NODE))?;
        write_json(&staged.join(ADVERTISED), advertised)?;
        // From here on, the next start completes the change.
        write_json(&staged.join(IDENTITY), identity)?;
        self.install().map(|()| filled)
    }

    /// Moves all earlier data aside, and puts the staged node in its place. Can be repeated after a crash.
    fn install(&self) -> Result<()> {
        let aside = self.path.join(format!("member/replaced-{}", wall_time().0));
        let current = self.path.join(CURRENT);
        if current.exists() && !holds_data(&RealDisk, &self.node()) {
            fs::remove_dir_all(&current).map_err(|error| Error::at("cannot remove", &current, &error))?;
        }
        let etcd_log = (!self.etcd_logs().is_empty()).then_some(ETCD_LOG);
        for name in [CURRENT, ETCD_SNAPSHOTS].into_iter().chain(etcd_log) {
            let path = self.path.join(name);
            if let Some(last_part) = path.file_name().filter(|_| path.exists()) {
                create_private(&aside)?;
                rename(&path, &aside.join(last_part))?;
            }
        }
        create_private(&self.path.join(ETCD_LOG))?;
        replace(
            &self.path.join(ETCD_LOG).join(GUARD),
            "This directory has the data of consensusctl, which etcd cannot read.\n",
        )?;
        rename(&self.path.join(STAGED), &current)?;
        self.lock.sync_all().map_err(|error| Error::at("cannot sync", &self.path, &error))
    }

    /// Saves a change to the identity of the current node.
    pub(super) fn update(&self, identity: &Identity) -> Result<()> {
        write_json(&self.path.join(CURRENT).join(IDENTITY), identity)
    }

    /// The names and URLs of the members, as the node last knew them.
    pub(super) fn advertised(&self) -> BTreeMap<NodeId, Advertised> {
        read_json(&self.advertised_file()).unwrap_or_default()
    }
}

/// Renames a file durably.
pub(super) fn rename(from: &Path, to: &Path) -> Result<()> {
    let sync_parent = |path: &Path| path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all());
    let renamed = fs::rename(from, to).and_then(|()| sync_parent(to)).and_then(|()| sync_parent(from));
    renamed.map_err(|error| Error::at("cannot rename", from, &error))
}

fn read_json<T: serde::de::DeserializeOwned>(file: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}

fn write_json(file: &Path, value: &impl Serialize) -> Result<()> {
    replace(file, &(serde_json::to_string_pretty(value).expect("the keys of the maps are numbers") + "\n"))
}

/// Saves an objection to the node whose log is in `data_dir`, for its next start.
pub(crate) fn remember_objection(data_dir: &Path, objection: &Objection) -> Result<()> {
    write_json(&data_dir.with_file_name(OBJECTION), objection)
}

/// Whether the node whose log is in `data_dir` has ended because it is a member of another cluster. Preparing the node again
/// then lets it join that cluster, or explains why it cannot.
pub fn has_objection(data_dir: &Path) -> bool {
    data_dir.with_file_name(OBJECTION).exists()
}

/// Keeps the names and URLs of the members in `file`, so that the node can still list a dead member after a restart. Does
/// nothing without a file. Never returns.
pub(crate) async fn remember_advertised(node: Handle, file: Option<PathBuf>) -> ! {
    let Some(file) = file else { std::future::pending::<!>().await };
    let mut saved: BTreeMap<NodeId, Advertised> = read_json(&file).unwrap_or_default();
    loop {
        tokio::time::sleep(REMEMBER_INTERVAL).await;
        let Ok(mut advertised) = node.advertised().await else { continue };
        advertised.retain(|id, _| !node.configuration().removed().contains(id));
        if advertised == saved {
            continue;
        }
        let file = file.clone();
        match spawn_blocking(move || write_json(&file, &advertised).map(|()| advertised)).await {
            Ok(Ok(written)) => saved = written,
            Ok(Err(error)) => tracing::debug!("cannot remember the names of the members: {error}"),
            Err(_) => {}
        }
    }
}
