//! `byzantine`: starts and stops attacks on running replicas.

use clap::Subcommand;
use consensusctl_cluster::{AttackSpec, Fault, ObservedNode, Target, attack_for};
use consensusctl_core::{NodeId, Proof};
use consensusctl_scenario::args::AttackArgs;
use consensusctl_server::registry;
use consensusctl_server::registry::{Entry, protocols};
use serde::Serialize;

use super::TargetArgs;
use crate::inspect::status;
use crate::shell::candidates;
use crate::{CliContext, CliError, CliResult};

const SET_EXAMPLES: &str = "\
Examples:
  consensusctl byzantine set 4   the default attack
  consensusctl byzantine set primary equivocate
  consensusctl byzantine set primary delay:by=100ms
  consensusctl byzantine set 1 equivocate --probability 0.2 --from-view 3 --seed 7

The node must be running. The attack is active when the command returns. Under a supervisor, it survives kills, \
restarts, `cluster down` and `cluster up`, until `byzantine clear`. A new attack replaces the previous one.";

#[derive(Debug, Subcommand)]
pub(crate) enum ByzantineCommand {
    /// List the attacks, and whether each leaves evidence; needs no cluster
    List {
        /// Show only this protocol [default: all BFT protocols]
        #[arg(long)]
        protocol: Option<String>,
    },
    /// Make running nodes Byzantine
    #[command(after_help = SET_EXAMPLES, mut_args = candidates::of_faults)]
    Set(AttackArgs),
    /// Make nodes honest again
    #[command(mut_args = candidates::of_faults)]
    Clear(TargetArgs),
}

pub(crate) async fn run(context: &mut CliContext<'_>, command: ByzantineCommand) -> CliResult {
    match command {
        ByzantineCommand::List { protocol } => list(context, protocol.as_deref()),
        ByzantineCommand::Set(args) => apply(context, args.nodes.clone(), Some(args.attack())).await,
        ByzantineCommand::Clear(args) => apply(context, args.targets(), None).await,
    }
}

/// An attack in the output of `list`.
#[derive(Debug, Serialize)]
struct AttackRow {
    protocol: &'static str,
    #[serde(rename = "kind")]
    attack_kind: &'static str,
    default: bool,
    proof: Proof,
    summary: &'static str,
    aim: Option<&'static str>,
}

fn list(context: &mut CliContext<'_>, protocol: Option<&str>) -> CliResult {
    let entries = match protocol {
        Some(name) => vec![byzantine_protocol(name)?],
        None => protocols().collect(),
    };
    let rows_of = |entry: &'static Entry| {
        entry.attacks.iter().enumerate().map(|(position, attack_kind)| AttackRow {
            protocol: entry.name,
            attack_kind: attack_kind.name,
            default: position == 0,
            proof: attack_kind.proof,
            summary: attack_kind.summary,
            aim: attack_kind.aim,
        })
    };
    let rows: Vec<AttackRow> = entries.into_iter().flat_map(rows_of).collect();
    if context.out.is_json() {
        return context.out.document(&rows);
    }
    let cells = |one: AttackRow| {
        let default = if one.default { " (default)" } else { "" };
        let aim = one.aim.map_or_default(|aim| format!("; --aim {aim}"));
        vec![
            one.protocol.to_owned(),
            format!("{}{default}", one.attack_kind),
            one.proof.name().to_owned(),
            format!("{}{aim}", one.summary),
        ]
    };
    let header = ["protocol", "attack", "proof", "what it does"];
    context.out.table(&header, rows.into_iter().map(cells).collect())
}

/// Finds a protocol by name, and refuses one without attacks.
fn byzantine_protocol(name: &str) -> CliResult<&'static Entry> {
    let entry = registry::named(name).map_err(CliError::usage)?;
    // Called only for its error, which is the same as when an attack is set.
    attack_for(&AttackSpec::always(None), entry, 0, NodeId::ZERO)?;
    Ok(entry)
}

/// Sets the attack of these nodes, or clears it, and prints the new state of the nodes that have changed.
async fn apply(context: &mut CliContext<'_>, targets: Vec<Target>, attack: Option<AttackSpec>) -> CliResult {
    let mut cluster = context.cluster().await?;
    let ids = cluster.resolve(&targets).await?;
    let before = cluster.roster().await?.nodes;
    cluster.inject(Fault::SetAttack { ids: ids.clone(), attack }).await?;
    super::warn_of_silent(context, &cluster);
    let status = cluster.status(false).await?;
    for warning in &status.warnings {
        context.out.warn(warning);
    }
    let is_same =
        |node: &ObservedNode| before.iter().any(|old| old.id == node.id && old.attack == node.attack);
    let nodes: Vec<_> = status.nodes.iter().filter(|node| ids.contains(&node.id) && !is_same(node)).collect();
    if nodes.is_empty() {
        context.out.note("nothing was changed");
    }
    if context.out.is_json() {
        let object = |node: &&ObservedNode| serde_json::json!({"id": node.id, "attack": node.attack});
        return context.out.document(&nodes.iter().map(object).collect::<Vec<_>>());
    }
    nodes.into_iter().try_for_each(|node| context.out.line(&status::honesty(node)))
}
