//! `link`: faults on single links, in one direction.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Args, Subcommand};
use consensusctl_cluster::{LinkEffect, LinkFault, Request, Roster, Target, per_mille};

use crate::shell::parse::positive_duration;
use crate::{CliResult, Context};

const SET_EXAMPLES: &str = "\
Examples:
  consensusctl link set leader 3 --cut   only from the leader to node 3
  consensusctl link set all all --lose 0.1
  consensusctl link set 1,2 3 --both --delay 50ms --jitter 20ms
  consensusctl link set all leader --kinds AppendEntriesResponse --duplicate 0.5
  consensusctl link set 2 all --throttle 65536

Faults are cumulative, and also combine with a partition. A new fault replaces an earlier one of the same type that \
affects the same messages on the same links. Faults are in force when this command returns. Under a supervisor, they survive \
kills and restarts, until `link heal` or `cluster down`.";

#[derive(Debug, Subcommand)]
pub(crate) enum LinkCommand {
    /// Make the links from some nodes to others lose, delay, duplicate, reorder or throttle messages
    #[command(after_help = SET_EXAMPLES)]
    Set(SetArgs),
    /// Show the faults on links
    Show,
    /// Remove all faults made with `link set`, but not a partition
    Heal,
}

/// The nodes that one argument names. An alias, because clap takes a literal `Vec` for a repeated argument.
type Targets = Vec<Target>;

#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// The senders: ids, `leader` or `primary`, `follower` or `backup` (picks one), `all`, or a comma-separated list
    #[arg(value_name = "FROM", value_parser = Target::parse_list)]
    from: Targets,
    /// The receivers, in the same form
    #[arg(value_name = "TO", value_parser = Target::parse_list)]
    to: Targets,
    /// Apply the fault in the opposite direction, too
    #[arg(long)]
    both: bool,
    /// Affect only these messages of the protocol, for example `AppendEntries` or `PrePrepare` [default: all]
    #[arg(long, value_name = "KINDS", value_delimiter = ',')]
    kinds: Vec<String>,
    #[command(flatten)]
    effect: EffectArgs,
    /// With --delay: a random extra delay of up to this time
    #[arg(long, value_name = "TIME", conflicts_with_all = ["cut", "lose", "duplicate", "reorder", "throttle"], value_parser = positive_duration)]
    jitter: Option<Duration>,
    /// With --reorder: how long a message is held back
    #[arg(long, value_name = "TIME", conflicts_with_all = ["cut", "lose", "delay", "duplicate", "throttle"], default_value = "20ms", value_parser = positive_duration)]
    by: Duration,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct EffectArgs {
    /// Lose all messages
    #[arg(long)]
    cut: bool,
    /// Lose messages with this probability, above 0 and up to 1
    #[arg(long, value_name = "P", value_parser = per_mille)]
    lose: Option<u16>,
    /// Delay messages by this time, for example 50ms or 2s
    #[arg(long, value_name = "TIME", value_parser = positive_duration)]
    delay: Option<Duration>,
    /// Deliver messages twice with this probability
    #[arg(long, value_name = "P", value_parser = per_mille)]
    duplicate: Option<u16>,
    /// Hold messages back with this probability, so that later ones overtake them
    #[arg(long, value_name = "P", value_parser = per_mille)]
    reorder: Option<u16>,
    /// Limit each stream of a link to this many bytes per second
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..))]
    throttle: Option<u64>,
}

impl SetArgs {
    fn effect(&self) -> LinkEffect {
        let ms = |time: Duration| time.as_millis() as u64;
        match self.effect {
            EffectArgs { lose: Some(per_mille), .. } => LinkEffect::Lose(per_mille),
            EffectArgs { delay: Some(by), .. } => {
                LinkEffect::Delay { by_ms: ms(by), jitter_ms: self.jitter.map_or(0, ms) }
            }
            EffectArgs { duplicate: Some(per_mille), .. } => LinkEffect::Duplicate(per_mille),
            EffectArgs { reorder: Some(per_mille), .. } => {
                LinkEffect::Reorder { per_mille, by_ms: ms(self.by) }
            }
            EffectArgs { throttle: Some(bytes), .. } => LinkEffect::Throttle(bytes),
            _ => LinkEffect::CUT,
        }
    }
}

pub(crate) async fn run(context: &mut Context<'_>, command: LinkCommand) -> CliResult {
    let mut cluster = context.cluster().await?;
    let info = match command {
        LinkCommand::Show => cluster.current_roster().await?,
        LinkCommand::Heal => cluster.inject(Request::HealLinks).await?,
        LinkCommand::Set(args) => {
            let from = cluster.resolve(&args.from).await?;
            let to = cluster.resolve(&args.to).await?;
            let fault = |from: &BTreeSet<u64>, to: &BTreeSet<u64>| {
                Request::Link(LinkFault {
                    from: from.clone(),
                    to: to.clone(),
                    kinds: args.kinds.iter().cloned().collect(),
                    effect: args.effect(),
                })
            };
            let info = cluster.inject(fault(&from, &to)).await?;
            if args.both && from != to { cluster.inject(fault(&to, &from)).await? } else { info }
        }
    };
    super::warn_of_silent(context, &cluster);
    show(context, &info)
}

fn show(context: &mut Context<'_>, info: &Roster) -> CliResult {
    if context.out.is_json() {
        return context.out.document(&serde_json::json!({"name": info.name, "links": info.links}));
    }
    if info.links.is_empty() {
        return context.out.line("links: no faults");
    }
    info.links.iter().try_for_each(|fault| context.out.line(&format!("links {fault}")))
}
