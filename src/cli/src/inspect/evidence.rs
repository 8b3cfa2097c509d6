//! `evidence`: lists and shows evidence against Byzantine replicas, and verifies it offline.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{
    Cluster, HeldEvidence, MAX_EVIDENCE_BYTES, SuspectedNode, VerifiedEvidence, collect_evidence,
};
use consensusctl_core::text::{counted, joined};
use consensusctl_core::{Attack, FieldValue, Judgement, NodeId};
use serde::Serialize;

use crate::shell::files;
use crate::{CliContext, CliError, CliResult, Exit};

#[derive(Debug, Subcommand)]
pub(crate) enum EvidenceCommand {
    /// List the evidence that the nodes hold, and separately their unproven suspicions
    #[command(after_help = "\
Each piece of evidence is verified with the cluster's public keys before it is shown, so you need not trust any node. \
The list has one piece for each lie, although the nodes may hold several.

Examples:
  consensusctl evidence list
  consensusctl evidence list --save proofs   write each piece to its own file
  consensusctl evidence list --config cluster.toml
  consensusctl evidence list --output json | jq '.convictions[].accused'")]
    List(ListArgs),
    /// Show a piece of evidence, message by message
    #[command(after_help = "\
A file is verified first, with the same exit codes as `verify`.

Examples:
  consensusctl evidence show 1
  consensusctl evidence show 3f9a --out proof.json
  consensusctl evidence show proof.json --config cluster.toml")]
    Show(ShowArgs),
    /// Verify a file of evidence; needs the cluster's public keys, but no running cluster
    #[command(after_help = "\
You can verify a file on any machine that has the cluster's configuration, which contains the cluster's id and the \
ids and public keys of its members. For a cluster on this machine, the configuration is `cluster.toml` in the \
directory that `cluster list` shows.

Exit codes: 0 the file proves what is printed, 3 it proves nothing.

Examples:
  consensusctl evidence verify proof.json
  consensusctl evidence verify proof.json --config cluster.toml")]
    Verify(VerifyArgs),
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Also write all pieces to this directory, as `evidence-NODE-ID.json`
    #[arg(long, value_name = "DIR")]
    save: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct ShowArgs {
    /// A number from `evidence list`, an id or a prefix of one, or a file
    #[arg(value_name = "N|ID|FILE")]
    which: String,
    /// Also write it to this file
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    /// The file to verify
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

/// A conviction in the output of `list`.
#[derive(Serialize)]
struct ConvictionRow<'a> {
    id: String,
    accused: NodeId,
    charge: &'a str,
    epoch: Option<u64>,
    index: Option<u64>,
    provided: Option<&'a str>,
    held_by: &'a [NodeId],
}

#[derive(Serialize)]
struct List<'a> {
    convictions: Vec<ConvictionRow<'a>>,
    suspicions: &'a [SuspectedNode],
    unseen: Vec<UndetectedAdversary<'a>>,
}

/// A replica that was made Byzantine but that no other node has detected, perhaps because it has not misbehaved yet.
#[derive(Serialize)]
struct UndetectedAdversary<'a> {
    id: NodeId,
    attack: &'a Attack,
}

pub(crate) async fn run(context: &mut CliContext<'_>, command: EvidenceCommand) -> CliResult {
    match command {
        EvidenceCommand::List(args) => list(context, &args).await,
        EvidenceCommand::Show(args) => show(context, &args).await,
        EvidenceCommand::Verify(args) => {
            let (config, evidence) = verify(context, &args.file)?;
            print(context, &config, &evidence)
        }
    }
}

/// The cluster to ask, and its configuration.
async fn select(context: &mut CliContext<'_>) -> CliResult<(ClusterConfig, Cluster)> {
    let cluster = context.cluster().await?;
    Ok((ClusterConfig::load(&context.config_file()?)?, cluster))
}

async fn list(context: &mut CliContext<'_>, args: &ListArgs) -> CliResult {
    let (config, mut cluster) = select(context).await?;
    let held = collect_evidence(&config, &mut cluster, |warning| context.out.warn(&warning)).await?;
    let status = cluster.status(false).await?;
    let silent = status.nodes.iter().filter(|node| !node.reachable).count();
    // Faulty nodes may always stay silent.
    let completeness = if config.entry().signs && silent > config.entry().adversaries(status.nodes.len()) {
        let nodes = counted(silent as u64, "node", "nodes");
        Err(CliError::new(Exit::Partial, format!("no answer from {nodes}, so evidence may be missing")))
    } else {
        Ok(())
    };
    let suspicions = &status.suspicions;
    let detected = |id| {
        held.iter().any(|held| held.evidence.judgement.accused == id)
            || suspicions.iter().any(|one| one.id == id)
    };
    let unseen =
        status.nodes.iter().filter(|node| !detected(node.id)).filter_map(|node| {
            node.attack.as_ref().map(|attack| UndetectedAdversary { id: node.id, attack })
        });
    let unseen: Vec<UndetectedAdversary<'_>> = unseen.collect();
    if let Some(dir) = &args.save {
        save_all(context, dir, &config, &held)?;
    }
    let plainest = one_piece_per_lie(&config, &held);
    if context.out.is_json() {
        let convictions = plainest.iter().map(conviction_row).collect();
        return context.out.document(&List { convictions, suspicions, unseen }).and(completeness);
    }
    if held.is_empty() {
        let none = if config.entry().signs {
            "no node is convicted"
        } else {
            "there is no evidence: nodes do not sign their messages"
        };
        context.out.line(none)?;
    } else {
        let row = |(number, held): (usize, &HeldEvidence)| {
            let ConvictionRow { id, accused, charge, held_by, .. } = conviction_row(held);
            vec![(number + 1).to_string(), id, accused.to_string(), joined(held_by), charge.to_owned()]
        };
        let rows = plainest.iter().enumerate().map(row).collect();
        context.out.table(&["n", "id", "node", "held by", "charge"], rows)?;
    }
    if !suspicions.is_empty() {
        let lines: Vec<String> = suspicions.iter().map(ToString::to_string).collect();
        context.out.line(&format!("\nSuspected without proof:\n{}", lines.join("\n")))?;
    }
    if !unseen.is_empty() {
        let lines = unseen.iter().map(|one| format!("node {}: {}", one.id, one.attack));
        let lines: Vec<String> = lines.collect();
        context.out.line(&format!("\nSet to lie, but not detected so far:\n{}", lines.join("\n")))?;
    }
    completeness
}

/// Keeps the plainest piece of evidence for each lie. Lying about one slot usually leaves several pieces.
///
/// Two messages of one kind are the plainest proof, and the earlier their phase, the closer they are to the cause. Lies
/// about checkpoints, which have no epoch, come after the lies about slots.
fn one_piece_per_lie(config: &ClusterConfig, held: &[HeldEvidence]) -> Vec<HeldEvidence> {
    let kinds = config.entry().message_kinds;
    let plainness = |held: &&HeldEvidence| match &held.evidence.judgement.statements[..] {
        [first, second] if first.title == second.title => {
            kinds.iter().position(|kind| kind.title == first.title).unwrap_or(kinds.len())
        }
        _ => kinds.len(),
    };
    let mut plainest_first: Vec<&HeldEvidence> = held.iter().collect();
    plainest_first.sort_by_key(plainness);
    let mut plainest = BTreeMap::new();
    for piece in plainest_first {
        let Judgement { accused, epoch, index, .. } = piece.evidence.judgement;
        plainest.entry((accused, epoch.is_none(), epoch, index)).or_insert_with(|| piece.clone());
    }
    plainest.into_values().collect()
}

fn conviction_row(held: &HeldEvidence) -> ConvictionRow<'_> {
    let judgement = &held.evidence.judgement;
    ConvictionRow {
        id: held.evidence.id(),
        accused: judgement.accused,
        charge: &judgement.charge,
        epoch: judgement.epoch,
        index: judgement.index,
        provided: judgement.provided,
        held_by: &held.nodes,
    }
}

fn save_all(
    context: &mut CliContext<'_>,
    dir: &Path,
    config: &ClusterConfig,
    held: &[HeldEvidence],
) -> CliResult {
    std::fs::create_dir_all(dir).map_err(|error| CliError::cannot("create the directory", dir, error))?;
    for HeldEvidence { evidence, .. } in held {
        let name = format!("evidence-{}-{}.json", evidence.judgement.accused, evidence.id());
        save(context, &dir.join(name), config, evidence)?;
    }
    Ok(())
}

fn save(
    context: &mut CliContext<'_>,
    path: &Path,
    config: &ClusterConfig,
    evidence: &VerifiedEvidence,
) -> CliResult {
    files::write(path, &evidence.to_file(config))?;
    context.out.note(&format!("wrote {}", path.display()));
    Ok(())
}

async fn show(context: &mut CliContext<'_>, args: &ShowArgs) -> CliResult {
    context.out.yield_to(&args.out)?;
    let file = Path::new(&args.which);
    let (config, evidence) = if file.is_file() || files::is_standard(file) {
        verify(context, file)?
    } else {
        find(context, args).await?
    };
    if let Some(path) = &args.out {
        save(context, path, &config, &evidence)?;
    }
    print(context, &config, &evidence)
}

/// Finds a piece of evidence among those that the nodes hold, by its number or id.
async fn find(context: &mut CliContext<'_>, args: &ShowArgs) -> CliResult<(ClusterConfig, VerifiedEvidence)> {
    let (config, mut cluster) = select(context).await?;
    let held = collect_evidence(&config, &mut cluster, |warning| context.out.warn(&warning)).await?;
    let plainest = one_piece_per_lie(&config, &held);
    let numbered = args.which.parse::<usize>().ok().filter(|number| (1..=plainest.len()).contains(number));
    let found: Vec<&HeldEvidence> = match numbered {
        Some(number) => plainest.get(number - 1).into_iter().collect(),
        None => held.iter().filter(|held| held.evidence.id().starts_with(&args.which)).collect(),
    };
    let which = &args.which;
    let all = counted(held.len() as u64, "piece", "pieces");
    let error = match found[..] {
        [HeldEvidence { evidence, .. }] => return Ok((config, evidence.clone())),
        [] => CliError::failed(format!("there is no evidence {which:?}, and no such file")),
        _ => CliError::usage(format!("{} of {all} have an id that begins with {which:?}", found.len())),
    };
    let list = cluster.command("evidence list");
    Err(error.hint(format!("list all evidence with: {list}")))
}

/// Prints a piece of evidence; with `--output json`, in the format of its file.
fn print(context: &mut CliContext<'_>, config: &ClusterConfig, evidence: &VerifiedEvidence) -> CliResult {
    if context.out.is_json() {
        return context.out.raw(evidence.to_file(config).as_bytes());
    }
    let judgement = &evidence.judgement;
    context.out.line(&format!("node {} is convicted: {}", judgement.accused, judgement.charge))?;
    if let Some(provided) = judgement.provided {
        context.out.line(&format!("provided that {provided}"))?;
    }
    for statement in &judgement.statements {
        context.out.line(&format!("\n{}", statement.title))?;
        for field in &statement.fields {
            let name = field.name;
            let mut line = |value: &str| context.out.line(&format!("  {name:<10} {value}"));
            match &field.value {
                FieldValue::One(value) => line(value)?,
                FieldValue::List(values) if values.is_empty() => line("none")?,
                FieldValue::List(values) => values.iter().try_for_each(|value| line(value))?,
            }
        }
    }
    Ok(())
}

/// Reads a file and verifies it with the keys of the chosen cluster.
fn verify(context: &mut CliContext<'_>, file: &Path) -> CliResult<(ClusterConfig, VerifiedEvidence)> {
    let path =
        context.config_file().map_err(|error| error.hint("name the configuration with --config FILE"))?;
    let config = ClusterConfig::load(&path)?;
    let text = read(file)?;
    match VerifiedEvidence::read(&config, &text) {
        Ok(evidence) => Ok((config, evidence)),
        Err(why) => {
            let message = format!("{} proves nothing: {why}", file.display());
            Err(CliError::new(Exit::Violated, message))
        }
    }
}

fn read(path: &Path) -> CliResult<Vec<u8>> {
    let open = files::open(path).map_err(|error| CliError::cannot("read", path, error))?;
    let mut text = Vec::new();
    let limited = open.take(MAX_EVIDENCE_BYTES + 1).read_to_end(&mut text);
    limited.map_err(|error| CliError::cannot("read", path, error))?;
    if text.len() as u64 > MAX_EVIDENCE_BYTES {
        return Err(CliError::failed(format!("{} is too large to be an evidence file", path.display())));
    }
    Ok(text)
}
