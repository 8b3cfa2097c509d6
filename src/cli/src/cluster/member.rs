//! `member` and `cluster scale`: membership changes on a running cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::{Args, Subcommand};
use consensusctl_cluster::{ChangeProgress, Cluster, DesiredMembers, MemberEdit, NewMember, PendingChange};
use consensusctl_core::text::counted;
use consensusctl_core::{Index, NodeId};
use consensusctl_server::registry::Entry;
use consensusctl_telemetry::{ConfigurationReport, MemberReport};
use indicatif::ProgressBar;

use crate::shell::parse;
use crate::{CliContext, CliError, CliResult, Output, interrupted};

const EXAMPLES: &str = "\
Examples:
  consensusctl member list
  consensusctl member add             start another node on this machine, and let it vote
  consensusctl member remove 2
  consensusctl member replace 2       start a new node, and remove node 2 once the new one votes
  consensusctl member set 1,4,5       make exactly these nodes the voters
  consensusctl member recover 3       node 3 has lost its data, or its data is damaged
  consensusctl member add 4=host4:5001 --config cluster.toml
                                      a cluster on several hosts: see docs/how-to/members.md

New nodes catch up before they vote, and the cluster keeps serving clients. If a command is interrupted, repeat \
it. On Raft, the cluster completes the change by itself.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct MemberArgs {
    #[command(subcommand)]
    command: MemberCommand,
    #[command(flatten)]
    options: ChangeOptions,
}

/// Options of all membership changes.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct ChangeOptions {
    /// Make the change even if nodes are down and no further failure can be tolerated afterwards. A change that would
    /// lose the quorum is always refused
    #[arg(long, global = true)]
    force: bool,
    /// Refuse the change unless the current configuration has this index (see `member list`)
    #[arg(long, value_name = "INDEX", global = true)]
    if_config: Option<u64>,
    /// How long to wait for the change to complete; it continues after the timeout [default: no limit]
    #[arg(long, value_name = "TIME", global = true, value_parser = parse::duration)]
    timeout: Option<Duration>,
}

#[derive(Debug, Subcommand)]
enum MemberCommand {
    /// List the members and their roles
    List,
    /// Add members; by default one, with the next free id
    Add {
        /// The new members, as ID, ID=HOST:PORT or HOST:PORT
        #[arg(value_name = "MEMBER", value_parser = new_member)]
        members: Vec<NewMember>,
        /// Add them as learners, which replicate the data but do not vote
        #[arg(long)]
        learner: bool,
    },
    /// Remove members
    Remove {
        /// The members to remove
        #[arg(value_name = "ID", required = true, value_delimiter = ',', value_parser = parse::member)]
        ids: Vec<NodeId>,
    },
    /// Replace a member with a new one
    Replace {
        /// The member to replace
        #[arg(value_name = "ID", value_parser = parse::member)]
        old: NodeId,
        /// The new member, as ID, ID=HOST:PORT or HOST:PORT [default: the next free id, on this machine]
        #[arg(value_name = "MEMBER", value_parser = new_member)]
        new: Option<NewMember>,
    },
    /// Change the address of a member that runs on another host
    Move {
        /// The member to move
        #[arg(value_name = "ID", value_parser = parse::member)]
        id: NodeId,
        /// The member's new address
        #[arg(value_name = "HOST:PORT", value_parser = parse::address)]
        address: String,
    },
    /// Promote learners to voters once they have caught up
    Promote {
        /// The learners to promote
        #[arg(value_name = "ID", required = true, value_delimiter = ',', value_parser = parse::member)]
        ids: Vec<NodeId>,
    },
    /// Set the voters, adding and removing members as needed
    Set {
        /// All desired voters
        #[arg(value_name = "ID", required = true, value_delimiter = ',', value_parser = parse::member)]
        ids: Vec<NodeId>,
    },
    /// Bring back a member that has lost its data, or whose data is damaged
    Recover {
        /// The member to recover
        #[arg(value_name = "ID", value_parser = parse::member)]
        id: NodeId,
    },
}

fn new_member(text: &str) -> Result<NewMember, String> {
    if text.chars().all(|c| c.is_ascii_digit()) {
        return Ok(NewMember { id: Some(parse::member(text)?), address: None });
    }
    let (id, address) = match text.split_once('=') {
        Some((id, address)) => (Some(parse::member(id)?), address),
        None => (None, text),
    };
    consensusctl_cluster::config::check_address(address)?;
    Ok(NewMember { id, address: Some(address.to_owned()) })
}

pub(crate) async fn run(context: &mut CliContext<'_>, args: MemberArgs) -> CliResult {
    let mut cluster = context.cluster().await?;
    let edit = match args.command {
        MemberCommand::Recover { id } => return recover(context, cluster, id, args.options.timeout).await,
        MemberCommand::List => return list(context, &mut cluster).await,
        MemberCommand::Add { mut members, learner } => {
            if members.is_empty() {
                members.push(NewMember::default());
            }
            MemberEdit::Add { members, learner }
        }
        MemberCommand::Remove { ids } => MemberEdit::Remove { ids },
        MemberCommand::Replace { old, new } => MemberEdit::Replace { old, new: new.unwrap_or_default() },
        MemberCommand::Move { id, address } => MemberEdit::Move { id, address },
        MemberCommand::Promote { ids } => MemberEdit::Promote { ids },
        MemberCommand::Set { ids } => MemberEdit::SetVoters { ids },
    };
    change(context, cluster, &edit, args.options).await
}

/// `cluster scale`: adds or removes nodes until the cluster has `nodes` voters.
pub(crate) async fn scale(context: &mut CliContext<'_>, nodes: usize, options: ChangeOptions) -> CliResult {
    let cluster = Cluster::from(context.supervised().await?);
    change(context, cluster, &MemberEdit::Scale { voters: nodes }, options).await
}

/// Makes a membership change, or continues the change if a command with the same `edit` was interrupted.
async fn change(
    context: &mut CliContext<'_>,
    mut cluster: Cluster,
    edit: &MemberEdit,
    ChangeOptions { force, if_config, timeout }: ChangeOptions,
) -> CliResult {
    let now = &cluster.members().await?;
    let file = cluster.file();
    let resumed = match &file {
        Some(file) => PendingChange::resume(file, edit, now)?,
        None => None,
    };
    let desired = &match resumed {
        Some(desired) => desired,
        None => edit.desired_members(now, &cluster.leftovers(now).await?)?,
    };
    cluster.check_has_voter(desired)?;
    if context.out.asks {
        cluster.status(false).await?.check_change(desired, now, force)?;
        let losses = losses(&cluster, now, desired);
        context.out.confirm(&losses)?;
        if !losses.is_empty()
            && cluster.members().await?.members.iter().any(|member| now.get(member.id).is_none())
        {
            return Err(CliError::failed("a member was added in the meantime; nothing was changed")
                .hint("repeat the command"));
        }
    }
    let status = cluster.status(false).await?;
    status.check_change(desired, now, force)?;
    let entry = status.entry();
    if desired.members == DesiredMembers::from(now).members && now.is_settled() {
        context.out.note("the members are already as requested");
    } else {
        context.out.note(&quorums(entry, now, &desired.voters()));
    }
    file.iter().try_for_each(|file| PendingChange::begin(file, edit, now, desired))?;
    let spinner = context.out.spinner("changing the membership");
    let mut progress = |progress| show(&spinner, context.out, progress);
    let changed = Box::pin(cluster.change_members(now, desired, if_config.map(Index), &mut progress));
    let ended = within(timeout, entry, async { Ok(changed.await?) }).await;
    spinner.finish_and_clear();
    ended?;
    file.iter().try_for_each(|file| PendingChange::end(file))?;
    list(context, &mut cluster).await
}

/// Describes what is permanently lost for each current member that is not among the `desired` members.
fn losses(cluster: &Cluster, now: &ConfigurationReport, desired: &DesiredMembers) -> Vec<String> {
    let removed = now.members.iter().filter(|member| !desired.members.contains_key(&member.id));
    removed.map(|member| cluster.describe_removal(member)).collect()
}

/// Displays the progress of a membership change.
///
/// Prints completed steps and instructions, and shows in the spinner what the change is waiting for.
fn show(spinner: &ProgressBar, out: &mut Output, progress: ChangeProgress) {
    match progress {
        ChangeProgress::Done(text) | ChangeProgress::Instruction(text) => spinner.suspend(|| out.note(&text)),
        ChangeProgress::Waits(text) => spinner.set_message(text),
    }
}

/// Waits for the membership change `changed` to complete. Fails if `timeout` elapses or the user interrupts the wait.
async fn within(
    timeout: Option<Duration>,
    entry: &Entry,
    changed: impl Future<Output = CliResult>,
) -> CliResult {
    let time = tokio::time::sleep(timeout.unwrap_or(Duration::MAX));
    let hint = if entry.signs {
        "to complete it, repeat the command"
    } else {
        "the cluster completes the change by itself; to wait for it, repeat the command"
    };
    tokio::select! {
        changed = changed => changed,
        () = time => Err(CliError::failed("the change is not complete yet").hint(hint)),
        () = interrupted()? => Err(CliError::failed("interrupted before the change was complete").hint(hint)),
    }
}

/// The quorums before, during and after a change of the voters.
fn quorums(entry: &Entry, now: &ConfigurationReport, desired: &BTreeSet<NodeId>) -> String {
    let size = |voters: usize| {
        let voters = voters as u64;
        let faults = counted(entry.max_faults(voters), "fault", "faults");
        format!("{} of {voters} ({faults} tolerated)", entry.quorum(voters))
    };
    let before: BTreeSet<NodeId> = now.voters().collect();
    if before == *desired {
        return format!("the voters stay the same; a quorum is {}", size(before.len()));
    }
    if entry.signs {
        return format!("a quorum is {} now, and will be {}", size(before.len()), size(desired.len()));
    }
    if before.len() == desired.len() {
        let size = size(before.len());
        return format!("a quorum stays {size}; for a moment, the old and the new voters must each form one");
    }
    format!(
        "a quorum is {} now, and will be {}; for a moment in between, both are needed",
        size(before.len()),
        size(desired.len())
    )
}

async fn recover(
    context: &mut CliContext<'_>,
    mut cluster: Cluster,
    id: NodeId,
    timeout: Option<Duration>,
) -> CliResult {
    let entry = cluster.status(false).await?.entry();
    let spinner = context.out.spinner(&format!("recovering node {id}"));
    let mut progress = |progress| show(&spinner, context.out, progress);
    let recovered = Box::pin(cluster.recover_member(id, &mut progress));
    let ended = within(timeout, entry, async { Ok(recovered.await?) }).await;
    spinner.finish_and_clear();
    ended?;
    list(context, &mut cluster).await
}

async fn list(context: &mut CliContext<'_>, cluster: &mut Cluster) -> CliResult {
    let members = cluster.members().await?;
    if context.out.is_json() {
        return context.out.document(&members);
    }
    let row = |member: &MemberReport| {
        vec![member.id.to_string(), member.address.clone(), member.member_role.name().to_owned()]
    };
    context.out.table(&["id", "address", "member"], members.members.iter().map(row).collect())?;
    let change = if members.is_settled() { "" } else { "; a change is in progress" };
    context.out.note(&format!("configuration {}{change}", members.index));
    Ok(())
}

#[cfg(test)]
mod tests {
    use consensusctl_core::MemberRole;
    use consensusctl_protocols::{pbft, raft};

    use super::*;

    #[test]
    fn new_members_are_given_by_id_or_address() {
        let parsed = |text| new_member(text).map(|new| (new.id, new.address));
        assert_eq!(parsed("4"), Ok((Some(NodeId(4)), None)));
        assert_eq!(parsed("4=b:1"), Ok((Some(NodeId(4)), Some("b:1".to_owned()))));
        assert_eq!(parsed("b:1"), Ok((None, Some("b:1".to_owned()))));
        assert!(new_member("0").is_err() && new_member("x=b:1").is_err() && new_member("b").is_err());
    }

    #[test]
    fn the_quorums_are_explained() {
        let member = |id| MemberReport { id, member_role: MemberRole::Voter, ..MemberReport::default() };
        let members = [1, 2, 3].map(NodeId).map(member).to_vec();
        let now = ConfigurationReport { index: 7, members, ..ConfigurationReport::default() };
        let five = NodeId::up_to(5).collect();
        assert_eq!(
            quorums(raft(), &now, &five),
            "a quorum is 2 of 3 (1 fault tolerated) now, and will be 3 of 5 (2 faults tolerated); for a moment in \
             between, both are needed"
        );
        assert_eq!(
            quorums(pbft(), &now, &five),
            "a quorum is 2 of 3 (0 faults tolerated) now, and will be 4 of 5 (1 fault tolerated)"
        );
    }
}
