//! `link`: faults on single links, in one direction.

use clap::Subcommand;
use consensusctl_cluster::{Fault, Roster};
use consensusctl_scenario::args::LinkArgs;

use crate::{CliContext, CliResult};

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
    #[command(after_help = SET_EXAMPLES, override_usage = "consensusctl link set [OPTIONS] <FAULT> <FROM> <TO>")]
    Set(LinkArgs),
    /// Show the faults on links
    Show,
    /// Remove all faults made with `link set`, but not a partition
    Heal,
}

pub(crate) async fn run(context: &mut CliContext<'_>, command: LinkCommand) -> CliResult {
    let mut cluster = context.cluster().await?;
    let info = match command {
        LinkCommand::Show => cluster.current_roster().await?,
        LinkCommand::Heal => cluster.inject(Fault::HealLinks).await?,
        LinkCommand::Set(args) => {
            let from = cluster.resolve(&args.from).await?;
            let to = cluster.resolve(&args.to).await?;
            let mut faults = args.faults(&from, &to).into_iter().map(Fault::Link);
            let info = cluster.inject(faults.next().expect("there is at least one direction")).await?;
            if let Some(opposite) = faults.next() { cluster.inject(opposite).await? } else { info }
        }
    };
    super::warn_of_silent(context, &cluster);
    show(context, &info)
}

fn show(context: &mut CliContext<'_>, info: &Roster) -> CliResult {
    if context.out.is_json() {
        return context.out.document(&serde_json::json!({"name": info.name, "links": info.links}));
    }
    if info.links.is_empty() {
        return context.out.line("links: no faults");
    }
    info.links.iter().try_for_each(|fault| context.out.line(&format!("links {fault}")))
}
