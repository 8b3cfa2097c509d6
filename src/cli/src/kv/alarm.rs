//! `kv alarm`: problems that an operator should know about.

use clap::Subcommand;
use consensusctl_client::Client;
use consensusctl_core::NodeId;
use consensusctl_kv::{Alarm, AlarmKind, AlarmOp};
use serde_json::json;

use super::failure::KvFailure;
use crate::{CliError, CliResult, Output};

#[derive(Subcommand, Clone, Copy, Debug)]
pub(super) enum AlarmCommand {
    /// Print all alarms
    List,
    /// Disarm the alarms NOSPACE, and print them
    Disarm {
        /// Also disarm CORRUPT, and so accept that writes were lost
        #[arg(long)]
        corrupt: bool,
        /// Only those about this node; 0 for those about the whole cluster
        #[arg(long, value_name = "ID")]
        node: Option<NodeId>,
    },
}

pub(super) async fn run(command: AlarmCommand, client: &Client, out: &mut Output) -> Result<(), KvFailure> {
    let alarms = client.alarm(AlarmOp::List).await.map_err(|error| KvFailure::from(error).of_read())?;
    match command {
        AlarmCommand::List => {
            print(out, &alarms, |alarm| format!("{}: {}", name(alarm.kind), meaning(*alarm)))?;
        }
        AlarmCommand::Disarm { corrupt, node } => {
            let chosen: Vec<_> =
                alarms.into_iter().filter(|alarm| node.is_none_or(|id| id == alarm.member)).collect();
            let mut disarmed = Vec::new();
            for alarm in chosen.iter().filter(|alarm| corrupt || alarm.kind != AlarmKind::Corrupt) {
                disarmed.extend(client.alarm(AlarmOp::Disarm(*alarm)).await?);
            }
            print(out, &disarmed, |alarm| format!("disarmed {}", name(alarm.kind)))?;
            // Besides those left out, the alarms of a full disk and of a wrong state stay while their cause does.
            if chosen.len() > disarmed.len()
                && let Some(alarm) =
                    client.alarm(AlarmOp::List).await?.iter().find(|alarm| chosen.contains(alarm))
            {
                let message = format!("the alarm {} stays: {}", name(alarm.kind), meaning(*alarm));
                return Err(CliError::failed(message)
                    .hint("run `consensusctl doctor` for the remedy")
                    .into());
            }
        }
    }
    Ok(())
}

fn print(out: &mut Output, alarms: &[Alarm], line: impl Fn(&Alarm) -> String) -> CliResult {
    if out.is_json() {
        let to_json = |alarm: &Alarm| json!({ "alarm": name(alarm.kind), "node": alarm.member });
        return out.document(&json!({ "alarms": alarms.iter().map(to_json).collect::<Vec<_>>() }));
    }
    alarms.iter().try_for_each(|alarm| out.line(&line(alarm)))
}

/// The name, as in etcd.
fn name(kind: AlarmKind) -> &'static str {
    match kind {
        AlarmKind::NoSpace => "NOSPACE",
        AlarmKind::Corrupt => "CORRUPT",
    }
}

fn meaning(Alarm { kind, member }: Alarm) -> String {
    match (kind, member) {
        (AlarmKind::NoSpace, NodeId::ZERO) => {
            "the store has reached its quota or the disks are nearly full, so new data is refused".to_owned()
        }
        (AlarmKind::NoSpace, member) => format!("the disk of node {member} is full"),
        (AlarmKind::Corrupt, NodeId::ZERO) => {
            "acknowledged writes may be lost, so all writes are refused".to_owned()
        }
        (AlarmKind::Corrupt, member) => format!("the state of node {member} is wrong"),
    }
}
