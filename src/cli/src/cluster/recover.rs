//! `cluster recover`: a new cluster with the data of one that has permanently lost its quorum, or that an earlier
//! version has written.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use clap::Args;
use consensusctl_cluster::config::{ClusterConfig, Draft};
use consensusctl_cluster::{ClusterDir, RevisionBump, StateDir, is_from_etcd_flags, node_data_in, salvage};
use consensusctl_core::text::{counted, joined};
use consensusctl_core::{Incomplete, NodeId, SuggestedCommand, Tally};
use consensusctl_engine::Salvage;
use consensusctl_kv::Store;
use consensusctl_server::registry;
use consensusctl_wal::{Identity, RealDisk, WalError, directory_owner, in_use, older_owner};

use super::launch::{NewClusterArgs, write_new, write_temporary};
use crate::shell::cluster_files::ClusterFiles;
use crate::shell::files::NewFile;
use crate::shell::select::{Selection, default_data_dir};
use crate::{CliContext, CliError, CliResult};

const EXAMPLES: &str = "\
Examples:
  consensusctl cluster recover              use the data of all nodes
  consensusctl cluster recover --from 2 --as rescued --port 7001
  consensusctl cluster recover --config cluster.toml --data-dir /var/lib/consensusctl/node-1
                                            on a surviving host: see docs/how-to/backup.md

The new cluster has its own id. The old one is not changed. Use this if version 0.2 has written the data, or if a \
quorum of the old nodes is lost: otherwise, start them again, and use `member recover` for the others.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RecoverArgs {
    /// Use only the data of this node [default: that of all nodes]
    #[arg(long, value_name = "NODE")]
    from: Option<NodeId>,
    /// A surviving data directory, whose node may still run; can be repeated [default: those of the cluster on this
    /// machine]
    #[arg(long, value_name = "DIR", conflicts_with = "from")]
    data_dir: Vec<PathBuf>,
    /// Write a backup for `backup restore`, instead of starting a cluster [default without a supervisor:
    /// recovered.backup]
    #[arg(long, value_name = "FILE", conflicts_with = "new_name")]
    out: Option<PathBuf>,
    /// The name of the new cluster [default: the name of the old one with `-recovered`]
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    #[command(flatten)]
    new: NewClusterArgs,
    #[command(flatten)]
    bump: RevisionBump,
}

pub(crate) async fn run(context: &mut CliContext<'_>, args: &RecoverArgs) -> CliResult {
    let (files, file) = chosen(context, args)?;
    files.refuse_running(
        "if a quorum of its nodes can be started, it needs no new cluster; otherwise, stop it first",
    )?;
    let config = match converted_settings(&file) {
        Some(text) => Draft::parse(&text, &file, None)?.into_new(),
        None => ClusterConfig::load(&file)?,
    };
    let stays_here = files.are_all_here() || args.new_name.is_some() || args.new != NewClusterArgs::default();
    let out = args.out.as_deref().or((!stays_here).then_some(Path::new("recovered.backup")));
    if out.is_some() && args.bump != RevisionBump::default() {
        return Err(CliError::usage(
            "this writes a backup: pass --bump-revision and --mark-compacted to `backup restore`",
        ));
    }
    args.bump.warning().inspect(|text| context.out.warn(text));
    let new = out.map(|out| args.new.refuse().and_then(|()| NewFile::begin(out, context.out))).transpose()?;
    let found = search(context, &files, &config, args)?;
    context.out.note(&what_may_be_missing(&config, &found));
    if !files.are_all_here() && found.incomplete.is_none() {
        context
            .out
            .note("this holds only if no directory is an older copy, and none was copied while its node ran");
    }
    let spinner = context.out.spinner("preparing the data");
    if let Some((new, out)) = new.zip(out) {
        let revision = found.state.revision();
        let complete = found.incomplete.is_none();
        write_new(&found.origin, found.state, new)?;
        spinner.finish_and_clear();
        let text = format!("wrote the data at revision {revision} to {}", out.display());
        context
            .out
            .result(&serde_json::json!({"file": out, "revision": revision, "complete": complete}), &text)?;
        let signs = config.entry().signs;
        if !files.are_all_here() {
            context.out.note(&next_steps(&file, out, args, signs));
        } else if signs {
            context
                .out
                .note("no replica has signed this file: restore it with `backup restore --unverified`");
        }
        return Ok(());
    }
    let backup = write_temporary(&found.origin, found.state)?;
    spinner.finish_and_clear();
    let old = files.cluster_name(&config);
    context.select.cluster = Some(args.new_name.clone().unwrap_or_else(|| format!("{old}-recovered")));
    args.new.start(context, (backup.path(), args.bump), config.protocol).await.map(drop)
}

/// The files of the chosen cluster, and its configuration file. Unlike other commands, accepts the configuration of an
/// earlier version.
fn chosen(context: &mut CliContext<'_>, args: &RecoverArgs) -> CliResult<(ClusterFiles, PathBuf)> {
    let is_only_candidate = context.select.cluster.is_none()
        && context.select.endpoints.is_empty()
        && context.state().and_then(|state| Ok(state.clusters()?)).unwrap_or_default().is_empty();
    let file = match context.selection() {
        Ok(Selection::File(file)) => Some(file),
        // Choosing ./cluster.toml includes reading it.
        Err(_) if is_only_candidate => Some(context.select.node_file()),
        _ => None,
    };
    if let Some(file) = file.clone().filter(|file| converted_settings(file).is_some()) {
        return Ok((supervised_dir(&file).map_or(ClusterFiles::UNMANAGED, ClusterFiles::of), file));
    }
    if is_only_candidate && file.is_none() && !args.data_dir.is_empty() {
        return Err(CliError::usage("--data-dir needs the configuration of its cluster")
            .hint("name the newest copy with --config FILE; with etcd's flags, that is DIR/cluster.toml"));
    }
    let files = ClusterFiles::chosen(context)?;
    let file = files.config_file(context)?;
    Ok((files, file))
}

/// The text of a configuration file with the current names of its settings. `None` unless an earlier version has written
/// the file.
fn converted_settings(file: &Path) -> Option<String> {
    registry::convert_settings(&std::fs::read_to_string(file).ok()?)
}

/// The directory of the cluster for which a supervisor has written this configuration file, if any.
fn supervised_dir(file: &Path) -> Option<ClusterDir> {
    let file = file.canonicalize().ok()?;
    let state = StateDir::new(Some(file.parent()?.parent()?.to_owned())).ok()?;
    let dir = state.cluster(file.parent()?.file_name()?.to_str()?).ok()?;
    (dir.config() == file && dir.served().exists()).then_some(dir)
}

/// The owner of a data directory of this or an earlier version.
fn owner_of(dir: &Path) -> Result<Option<Identity>, WalError> {
    match older_owner(&RealDisk, dir) {
        Some(owner) => Ok(Some(owner)),
        None => directory_owner(&RealDisk, dir),
    }
}

fn next_steps(config: &Path, backup: &Path, args: &RecoverArgs, lacks_signatures: bool) -> String {
    if is_from_etcd_flags(config) {
        return format!(
            "to continue: stop all nodes for good, and start each with an empty --data-dir, a new --initial-cluster-token \
             and, once, --restore {}; several nodes need the same --bump-revision, so give all the one that the first suggests",
            backup.display()
        );
    }
    let replace_id = SuggestedCommand::new("cluster new --replace-id").arg(config.display());
    let mut restore = SuggestedCommand::new("backup restore")
        .arg(backup.display())
        .option("--config", config.display())
        .option_for_each("--data-dir", args.data_dir.first().map(|_| "DIR"));
    let mut install = SuggestedCommand::new("node install").option("--restore", backup.display());
    if lacks_signatures {
        restore = restore.flag("--unverified");
        install = install.flag("--unverified");
    }
    format!(
        "to continue with the same members and CA:\n  \
         1. stop all nodes for good, and move their data directories and rollback markers aside\n  \
         2. once, on your own copy of the file: {replace_id}\n  \
         3. copy both files to each host, and run there: {restore}\n  \
         4. start the nodes with the new configuration\n\
         for services, instead of 3 and 4, in a new copy of each host's folder: {install}"
    )
}

/// Reads the candidate data directories for a cluster recovery, and returns the best state found. Fails if no directory
/// has usable data.
fn search(
    context: &mut CliContext<'_>,
    files: &ClusterFiles,
    config: &ClusterConfig,
    args: &RecoverArgs,
) -> CliResult<Salvage<Store>> {
    let candidates = match &args.data_dir[..] {
        [] => candidates(context, files, config, args.from)?,
        named => owners(config, named)?,
    };
    for (id, _) in candidates.iter().filter(|(_, dir)| in_use(&RealDisk, dir).unwrap_or(false)) {
        context.out.warn(&format!("node {id} is running: whatever it stores from now on will be missing"));
    }
    let bar = context.out.progress(candidates.len() as u64, "reading data directories");
    let state = context.state().ok().cloned();
    let best = salvage(config, files.dir(), state.as_ref(), &candidates, &mut |id, salvaged| {
        bar.inc(1);
        bar.suspend(|| match salvaged {
            Ok(data) => context.out.note(&describe(config, data)),
            Err(error) => context.out.warn(&format!("the data of node {id} cannot be used: {error}")),
        });
    })?;
    // A node that has lost its disk starts with an empty directory.
    best.filter(|data| data.last.1.0 > 0).ok_or_else(|| {
        let backup = "if there is a backup, start a new cluster from it with `backup restore`";
        let hint = if files.are_all_here() {
            backup.to_owned()
        } else {
            format!("name a directory with --data-dir, and stop its node if that is busy; or, {backup}")
        };
        CliError::failed(format!("no data of the cluster {} can be used", config.name)).hint(hint)
    })
}

/// Finds the default data directories on this host from which the cluster can be recovered, by node id.
///
/// If `from` is set, only that node's directory is considered.
fn candidates(
    context: &mut CliContext<'_>,
    files: &ClusterFiles,
    config: &ClusterConfig,
    from: Option<NodeId>,
) -> CliResult<BTreeMap<NodeId, PathBuf>> {
    let members = config.members.iter().map(|member| member.id);
    if let Some(id) = from.filter(|id| config.member(*id).is_none()) {
        return Err(CliError::usage(format!("the cluster {} has no node {id}", config.name))
            .hint(format!("its nodes are {}", joined(members))));
    }
    let mut found = BTreeMap::new();
    for id in members {
        let path = match files.dir() {
            Some(dir) => dir.node_dir(id),
            None => default_data_dir(context, config, id)?,
        };
        if from.map_or(path.is_dir(), |from| from == id) {
            found.insert(id, path);
        }
    }
    if files.are_all_here() {
        return Ok(found);
    }
    // Clusters with the same name have the same default directories.
    found.retain(|_, path| owner_of(path) != Ok(None));
    owners(config, &found.into_values().collect::<Vec<_>>())
}

/// Returns the data directories `dirs`, keyed by the id of the node that owns each.
///
/// Fails if one of them is not a data directory of this cluster. Also fails if two belong to the same node, because a
/// node must not count twice towards a quorum.
fn owners(config: &ClusterConfig, dirs: &[PathBuf]) -> CliResult<BTreeMap<NodeId, PathBuf>> {
    let mut owners = BTreeMap::new();
    for dir in dirs.iter().map(|dir| node_data_in(dir)) {
        let refuse = |why: String| Err(CliError::usage(format!("{} {why}", dir.display())));
        let Some(owner) = owner_of(&dir)? else {
            return refuse("is not a data directory".to_owned());
        };
        if owner.cluster_id != config.cluster_id {
            let found = owner.cluster_id;
            let wanted = config.cluster_id;
            return refuse(format!(
                "belongs to the cluster {found:#018x}, but the configuration is that of {wanted:#018x}"
            ));
        }
        if let Some(other) = owners.insert(owner.node, dir.clone()) {
            return refuse(format!("and {} both belong to node {}", other.display(), owner.node));
        }
    }
    Ok(owners)
}

fn describe(config: &ClusterConfig, data: &Salvage<Store>) -> String {
    let entry = config.entry();
    let (epoch, index) = data.last;
    let vocabulary = entry.vocabulary;
    let mut text = format!(
        "the data of node {} leads to {} {index} of {} {}, revision {}",
        data.id,
        vocabulary.index,
        vocabulary.epoch,
        (entry.show_epoch)(epoch.0),
        data.state.revision()
    );
    if let Some(damage) = &data.damage {
        let _ = write!(text, "; its log is damaged: {damage}");
    }
    text
}

/// Says what the new cluster may lack or have in addition, compared with what the old cluster has acknowledged.
fn what_may_be_missing(config: &ClusterConfig, found: &Salvage<Store>) -> String {
    let entry = config.entry();
    let missing = match found.incomplete {
        None => ", which has everything that was acknowledged".to_owned(),
        Some(Incomplete::NoQuorum(Tally { agree, needed, voters })) => format!(
            "; writes may be missing that only the others have acknowledged: data that is known to be complete was found of {}, and it would \
             take {needed} of {voters} to be sure",
            counted(agree as u64, "node", "nodes")
        ),
        Some(Incomplete::UnprovenMembers) => {
            "; writes may be missing: no log proves members that agree with the trusted checkpoint".to_owned()
        }
        Some(Incomplete::After(index)) => format!(
            "; writes may be missing: the cluster got beyond {} {index}, but no usable data has what follows",
            entry.vocabulary.index
        ),
    };
    let mut text = format!("using the data of node {}{missing}", found.id);
    // A Byzantine replica's data may name fewer members than there were.
    let members = found.configuration.ids().count().max(config.members.len());
    if entry.signs && found.agree as u64 <= entry.max_faults(members as u64) {
        text += "; too few other nodes have the same data, so it is wrong if this one has lied: certificates of members and of \
                 undecided slots were verified, but its snapshot and its decisions are trusted";
    }
    if found.last.1 > found.committed {
        text += "; the last writes in it may never have been acknowledged";
    }
    text
}
