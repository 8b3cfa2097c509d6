//! The arguments of the commands that inject faults.

#![expect(missing_docs, reason = "doc comments would replace the help texts of the commands")]

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use consensusctl_core::{Attack, NodeId};

use crate::{AttackSpec, DiskFault, Invalid, KillSignal, LinkEffect, LinkFault, Partition, Target};

/// Nodes by id or role.
#[derive(Debug, Args)]
pub struct TargetArgs {
    /// The nodes: ids, `leader` or `primary`, `follower` or `backup` (picks one), `all`, or a comma-separated list
    #[arg(value_name = "TARGET", required = true, value_parser = Target::parse_list)]
    targets: Vec<Vec<Target>>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  consensusctl kill leader              like a crash
  consensusctl kill --signal term 2,3   shut down gracefully
  consensusctl cluster restart 2,3      bring them back")]
pub struct KillArgs {
    #[command(flatten)]
    pub nodes: TargetArgs,
    /// The signal: `kill` is like a crash, `term` lets the nodes shut down gracefully
    #[arg(long, value_enum, default_value_t = KillSignal::Kill)]
    pub signal: KillSignal,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  consensusctl partition 1,2 3,4,5           two sides
  consensusctl partition 1,2                 the other nodes are the second side
  consensusctl partition --isolate leader    cut the leader off from all others
  consensusctl partition --bridge 3          two sides that are connected only through node 3
  consensusctl partition --ring              each node reaches only its two neighbours
  consensusctl partition --sees-all leader   the other nodes reach only the leader
  consensusctl partition heal
  consensusctl partition show

A new partition replaces the previous one. To cut a link in one direction only, or to lose or delay messages, use \
`link`. Clients and this program can still reach all nodes.")]
pub struct PartitionArgs {
    /// The sides, each a comma-separated list of targets; or `heal`, or `show`
    #[arg(value_name = "SIDE|heal|show", required_unless_present = "shape", conflicts_with = "shape")]
    sides: Vec<String>,
    #[command(flatten)]
    shape: ShapeArgs,
}

#[derive(Debug, Args)]
#[group(id = "shape", multiple = false)]
struct ShapeArgs {
    /// Cut these nodes off from all others and from each other
    #[arg(long, value_name = "TARGET", value_parser = Target::parse_list)]
    isolate: Vec<Vec<Target>>,
    /// Split the other nodes into two halves that are connected only through this node
    #[arg(long, value_name = "TARGET", value_parser = target)]
    bridge: Option<Target>,
    /// Connect each node only to its two neighbours
    #[arg(long)]
    ring: bool,
    /// Connect the other nodes only to this node
    #[arg(long, value_name = "TARGET", value_parser = target)]
    sees_all: Option<Target>,
}

#[derive(Debug, Args)]
pub struct RestartArgs {
    /// The nodes: ids, `leader` or `primary`, `follower` or `backup` (picks one), `all`, or a comma-separated list
    #[arg(value_name = "TARGET", value_parser = Target::parse_list, default_value = "all")]
    pub targets: Vec<Vec<Target>>,
    /// Restart one node at a time, each only after the previous one is healthy; a Raft leader transfers leadership
    /// first
    #[arg(long)]
    pub rolling: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  consensusctl disk leader --slow 3s   every sync takes 3 seconds longer
  consensusctl disk 2 --stall          no sync returns until --heal
  consensusctl disk all --heal

To bring a node back after --fail, heal its disk, and then restart it with `cluster restart`.")]
pub struct DiskArgs {
    #[command(flatten)]
    pub nodes: TargetArgs,
    #[command(flatten)]
    fault: DiskFaultArgs,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
#[expect(clippy::struct_excessive_bools, reason = "the group allows only one of these flags")]
struct DiskFaultArgs {
    /// Delay every sync by this time, for example 300ms or 3s
    #[arg(long, value_name = "TIME", value_parser = duration)]
    slow: Option<Duration>,
    /// Block every sync until the fault is changed or healed
    #[arg(long)]
    stall: bool,
    /// Fail writes and syncs; the node then takes no further part, because it can no longer trust its disk
    #[arg(long)]
    fail: bool,
    /// Keep files from growing, like a full disk
    #[arg(long)]
    full: bool,
    /// Remove the fault
    #[arg(long)]
    heal: bool,
}

impl DiskArgs {
    /// The fault that the arguments describe.
    pub fn fault(&self) -> DiskFault {
        match &self.fault {
            DiskFaultArgs { slow: Some(time), .. } => DiskFault::Slow(time.as_millis() as u64),
            DiskFaultArgs { stall: true, .. } => DiskFault::Stall,
            DiskFaultArgs { fail: true, .. } => DiskFault::Fail,
            DiskFaultArgs { full: true, .. } => DiskFault::Full,
            _ => DiskFault::Ok,
        }
    }
}

/// The nodes that one argument names. An alias, because clap takes a literal `Vec` for a repeated argument.
type Targets = Vec<Target>;

#[derive(Debug, Args)]
pub struct LinkArgs {
    /// The senders: ids, `leader` or `primary`, `follower` or `backup` (picks one), `all`, or a comma-separated list
    #[arg(value_name = "FROM", value_parser = Target::parse_list)]
    pub from: Targets,
    /// The receivers, in the same form
    #[arg(value_name = "TO", value_parser = Target::parse_list)]
    pub to: Targets,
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

impl LinkArgs {
    /// The faults that the arguments describe, given the nodes that `from` and `to` stand for.
    pub fn faults(&self, from: &BTreeSet<NodeId>, to: &BTreeSet<NodeId>) -> Vec<LinkFault> {
        let fault = |(from, to): (&BTreeSet<NodeId>, &BTreeSet<NodeId>)| LinkFault {
            from: from.clone(),
            to: to.clone(),
            kinds: self.kinds.iter().cloned().collect(),
            effect: self.effect(),
        };
        [(from, to)].into_iter().chain((self.both && from != to).then_some((to, from))).map(fault).collect()
    }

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

#[derive(Debug, Args)]
pub struct AttackArgs {
    /// The nodes: ids, `primary`, `backup` (picks one), `all`, or a comma-separated list
    #[arg(value_name = "TARGET", value_parser = Target::parse_list)]
    pub nodes: Targets,
    /// The attack from `byzantine list`, as NAME or NAME:AIM [default: the first one there]
    #[arg(value_name = "ATTACK")]
    attack_kind: Option<String>,
    /// The target or amount, such as client=ID or by=100ms, for attacks that accept one: see `byzantine list`
    #[arg(long, value_name = "AIM")]
    aim: Option<String>,
    /// Short for --aim client=ID
    #[arg(long, value_name = "ID", conflicts_with = "aim")]
    client: Option<NodeId>,
    /// Short for --aim key=PREFIX
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["aim", "client"])]
    key: Option<String>,
    /// The probability of attacking at each opportunity, above 0 and up to 1
    #[arg(long, value_name = "P", default_value = "1", value_parser = per_mille)]
    probability: u16,
    /// Attack only from this view on; each view change begins a new view
    #[arg(long, value_name = "V", default_value_t = 0)]
    from_view: u64,
    /// The seed for random choices; equal seeds give equal choices [default: a different one for each node]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
}

impl TargetArgs {
    /// All targets, in their order.
    pub fn targets(&self) -> Vec<Target> {
        self.targets.concat()
    }
}

impl PartitionArgs {
    /// Returns whether the command is `partition show`, which changes nothing.
    pub fn is_show(&self) -> bool {
        self.sides == ["show"]
    }

    /// The groups of targets that the arguments name.
    pub fn targets(&self) -> crate::Result<Vec<Vec<Target>>> {
        let ShapeArgs { isolate, bridge, sees_all, .. } = &self.shape;
        if self.sides.is_empty() || self.sides == ["heal"] {
            return Ok(vec![isolate.iter().flatten().chain(bridge).chain(sees_all).copied().collect()]);
        }
        let invalid = |why| Invalid::new(why).hint("for example `partition 1,2 3,4,5`; or `heal`, or `show`");
        self.sides.iter().map(|side| Target::parse_list(side).map_err(invalid)).collect()
    }

    /// Builds the network partition of `members` that these arguments describe.
    ///
    /// `groups` holds the [groups of targets](Self::targets), resolved to node ids.
    pub fn partition(
        &self,
        members: &BTreeSet<NodeId>,
        groups: Vec<BTreeSet<NodeId>>,
    ) -> crate::Result<Partition> {
        let first = groups.iter().flatten().next().copied();
        match (&self.shape, first) {
            (ShapeArgs { ring: true, .. }, _) => Partition::ring(members),
            (_, None) => Ok(Partition::default()),
            (ShapeArgs { bridge: Some(_), .. }, Some(bridge)) => Partition::bridge(members, bridge),
            (ShapeArgs { sees_all: Some(_), .. }, Some(hub)) => Partition::sees_all(members, hub),
            _ if self.sides.is_empty() => Partition::isolate(members, &groups[0]),
            _ => Partition::groups(members, groups),
        }
    }
}

impl AttackArgs {
    /// The attack that the arguments describe.
    pub fn attack(&self) -> AttackSpec {
        let client = self.client.map(|id| format!("client={id}"));
        let key = self.key.as_ref().map(|prefix| format!("key={prefix}"));
        AttackSpec {
            attack_kind: self.attack_kind.clone(),
            aim: self.aim.clone().or(client).or(key),
            per_mille: self.probability,
            from_epoch: self.from_view,
            seed: self.seed,
        }
    }
}

/// Parses a target that stands for a single node.
fn target(text: &str) -> Result<Target, String> {
    match Target::parse_list(text)?.as_slice() {
        [Target::All] => Err("must be a single node, not all".to_owned()),
        [one] => Ok(*one),
        _ => Err("must be a single node".to_owned()),
    }
}

/// Parses a duration with a unit, such as `50ms`.
pub fn duration(text: &str) -> Result<Duration, String> {
    let is_number = text.chars().all(|c| c.is_ascii_digit() || c == '.') && text.parse::<f64>().is_ok();
    humantime::parse_duration(text).map_err(|error| {
        if is_number { format!("the unit is missing, for example {text}s") } else { error.to_string() }
    })
}

/// Parses a duration greater than zero.
pub fn positive_duration(text: &str) -> Result<Duration, String> {
    let time = duration(text)?;
    if time.is_zero() { Err("must be greater than 0".to_owned()) } else { Ok(time) }
}

/// Parses a probability above 0 and up to 1, and rounds it to thousandths.
fn per_mille(text: &str) -> Result<u16, String> {
    let invalid = || "must be between 0.001 and 1".to_owned();
    let probability: f64 = text.parse().map_err(|_| invalid())?;
    let scaled = (probability * f64::from(Attack::ALWAYS)).round() as u16;
    if (0.0..=1.0).contains(&probability) && scaled > 0 { Ok(scaled) } else { Err(invalid()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::FaultName;

    #[test]
    fn the_options_that_choose_a_fault_are_in_the_list_of_fault_names() {
        let command = EffectArgs::augment_args(clap::Command::new("faults"));
        let command = ShapeArgs::augment_args(command);
        let command = DiskFaultArgs::augment_args(command);
        let options = command.get_arguments().filter_map(clap::Arg::get_long);
        let unlisted: Vec<_> = options.filter(|option| FaultName::parse(option).is_none()).collect();
        // No random fault throttles single streams, and healing is no fault.
        assert_eq!(unlisted, ["throttle", "heal"]);
    }

    #[test]
    fn a_probability_is_above_0_and_at_most_1() {
        assert_eq!((per_mille("0.5"), per_mille("1"), per_mille("0.001")), (Ok(500), Ok(1000), Ok(1)));
        for wrong in ["1.5", "-0.1", "0", "0.0001", "NaN", "often"] {
            assert!(per_mille(wrong).is_err(), "{wrong}");
        }
    }
}
