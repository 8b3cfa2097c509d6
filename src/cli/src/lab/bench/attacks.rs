//! `consensusctl bench attacks`: what each attack costs, compared with a cluster without faults.

use clap::{Args, ValueEnum};
use consensusctl_cluster::{AttackSpec, attack_for, this_program};
use consensusctl_core::text::counted;
use consensusctl_core::{AttackKind, NodeId};
use consensusctl_lab::bench::{
    Api, AttackCase, AttackCost, AttackPlan, AttackerRole, Load, Operation, measure_attack,
};
use consensusctl_server::registry;
use consensusctl_server::registry::Entry;
use serde::Serialize;

use super::args::{
    DEFAULT_CONNECTIONS, DEFAULT_KEYS, DEFAULT_VALUE_BYTES, callers, distinct, seconds, warm_up,
};
use super::print::Machine;
use crate::shell::refusal::Refusal;
use crate::{CliContext, CliError, CliResult, Interrupt, Output};

pub(super) const EXAMPLES: &str = "\
Examples:
  consensusctl bench attacks                                 every attack, as primary and as backup
  consensusctl bench attacks --attack delay,flood --seconds 60
  consensusctl bench attacks --attack delay:by=30ms --role primary

Each row has its own temporary cluster (see $TMPDIR), which is first measured without a fault.

Exit codes: 0 done, 1 failed or interrupted, 2 wrong usage.";

#[derive(Debug, Args)]
pub(crate) struct AttackBenchArgs {
    /// The attacks from `byzantine list`: NAME for all usual variants of an attack, or NAME:AIM for one [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    attack: Vec<String>,
    /// The role of the attacker when the attack begins [default: both in turn]
    #[arg(long, value_enum)]
    role: Option<RoleArg>,
    /// The protocol [default: the first BFT protocol]
    #[arg(long, value_name = "NAME")]
    protocol: Option<String>,
    /// The number of concurrent callers, which are spread over the honest nodes
    #[arg(long, value_name = "N", default_value = "64", value_parser = callers)]
    concurrency: usize,
    /// How long each attack is measured, in seconds
    #[arg(long, value_name = "S", default_value = "20", value_parser = seconds)]
    seconds: f64,
    /// Warm-up of each cluster, in seconds
    #[arg(long, value_name = "S", default_value = "1", value_parser = warm_up)]
    warm_up: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum RoleArg {
    Primary,
    Backup,
}

impl AttackBenchArgs {
    /// The chosen protocol. Refuses a protocol without attacks.
    fn protocol(&self) -> CliResult<&'static Entry> {
        let first_bft = registry::protocols().find(|entry| !entry.attacks.is_empty());
        let entry = match &self.protocol {
            Some(name) => registry::named(name).map_err(CliError::usage)?,
            None => first_bft.unwrap_or_else(registry::default_protocol),
        };
        attack_for(&AttackSpec::always(None), entry, 0, NodeId::ZERO)?;
        Ok(entry)
    }

    /// Each chosen attack in each chosen role. Refuses an attack that the protocol does not support.
    fn cases(&self, protocol: &Entry) -> CliResult<Vec<AttackCase>> {
        let mut labels = Vec::new();
        if self.attack.is_empty() {
            labels.extend(protocol.attacks.iter().flat_map(AttackKind::variants));
        }
        for label in &self.attack {
            attack_for(&AttackSpec::always(Some(label.clone())), protocol, 0, NodeId::ZERO)?;
            match protocol.attacks.iter().find(|kind| kind.name == label.as_str()) {
                Some(kind) => labels.extend(kind.variants()),
                None => labels.push(label.clone()),
            }
        }
        let roles = match self.role {
            Some(RoleArg::Primary) => vec![AttackerRole::Primary],
            Some(RoleArg::Backup) => vec![AttackerRole::Backup],
            None => vec![AttackerRole::Primary, AttackerRole::Backup],
        };
        let mut cases = Vec::new();
        for attack in distinct(labels) {
            cases.extend(roles.iter().map(|role| AttackCase { attack: attack.clone(), role: *role }));
        }
        Ok(cases)
    }

    fn load(&self) -> Load {
        Load {
            operation: Operation::Put,
            api: Api::Etcd,
            serializable: false,
            concurrency: self.concurrency,
            rate: None,
            connections: DEFAULT_CONNECTIONS.min(self.concurrency),
            seconds: self.seconds,
            warm_up_seconds: self.warm_up,
            value_size: DEFAULT_VALUE_BYTES,
            keys: DEFAULT_KEYS,
            watchers: 0,
            batch: 1,
            system_calls: false,
        }
    }
}

/// Measures the attacks and prints their costs, even if the benchmark ends early.
pub(super) async fn run(context: &mut CliContext<'_>, args: &AttackBenchArgs) -> CliResult {
    context.select.refuse(Refusal::TemporaryBenchmark)?;
    let protocol = args.protocol()?;
    let cases = args.cases(protocol)?;
    let plan = AttackPlan { protocol, load: args.load(), program: this_program()?, log: context.log.clone() };
    super::warn_of_debug_build(context);
    super::warn_of_free_syncs(context);
    let interrupt = Interrupt::listen()?;
    let stop = interrupt.subscribe();
    let bar = context.out.planned_progress(cases.len() as u64, plan.seconds_per_case(), "starting");
    let mut costs = Vec::new();
    let mut ended = Ok(());
    for case in &cases {
        let name = format!("{} as {}", case.attack, case.role.name());
        bar.set_message(name.clone());
        let cost = match measure_attack(&plan, case, &stop).await {
            Ok(Some(cost)) => cost,
            Ok(None) => break,
            Err(error) => {
                ended = Err(error);
                break;
            }
        };
        if !context.out.is_json() {
            bar.suspend(|| context.out.note(&format!("{name}: goodput {}", show_ratio(cost.goodput_ratio))));
        }
        costs.push(cost);
        bar.inc(1);
    }
    bar.finish_and_clear();
    let results = AttackResults {
        protocol: protocol.name,
        load: &plan.load,
        machine: Machine::this(),
        interrupted: interrupt.received(),
        attacks: &costs,
    };
    if !costs.is_empty() {
        results.print(context.out)?;
    }
    ended?;
    results.verdict(cases.len())
}

/// The results of all cases.
#[derive(Debug, Serialize)]
struct AttackResults<'a> {
    protocol: &'static str,
    load: &'a Load,
    machine: Machine,
    /// Whether the benchmark ended before all cases were measured.
    interrupted: bool,
    attacks: &'a [AttackCost],
}

impl AttackResults<'_> {
    fn print(&self, out: &mut Output) -> CliResult {
        if out.is_json() {
            return out.document(self);
        }
        out.line(&format!(
            "{}: put, {} at the honest nodes, {} s for each attack; {}\n",
            self.protocol,
            counted(self.load.concurrency as u64, "caller", "callers"),
            self.load.seconds,
            self.machine.describe()
        ))?;
        let header =
            ["attack", "as", "control/s", "goodput", "p99", "median", "failed", "view changes", "cores"];
        out.table(&header, self.attacks.iter().map(row).collect())?;
        out.line("\nGoodput, p99 and median are ratios to the control. Latencies are those of the worst honest node.")?;
        out.line(
            "Planned turns do not count as view changes. The cores are those that the attacker could use.",
        )
    }

    /// Fails if the benchmark was interrupted before its `planned` cases were measured, or if a control is useless.
    fn verdict(&self, planned: usize) -> CliResult {
        if self.interrupted {
            let done = self.attacks.len();
            let message = format!("interrupted: {done} of {planned} measurements; nothing is left running");
            return Err(CliError::failed(message));
        }
        if let Some(idle) = self.attacks.iter().find(|cost| cost.goodput_ratio.is_none()) {
            return Err(CliError::failed(format!(
                "{}: no command of the control was answered",
                idle.case.attack
            )));
        }
        Ok(())
    }
}

fn row(cost: &AttackCost) -> Vec<String> {
    vec![
        cost.case.attack.clone(),
        cost.case.role.name().to_owned(),
        format!("{:.0}", cost.control.per_second),
        show_ratio(cost.goodput_ratio),
        show_ratio(cost.p99_ratio),
        show_ratio(cost.median_ratio),
        cost.attacked.failed_calls.to_string(),
        cost.attacked.unplanned_epochs.map_or_else(|| "-".to_owned(), |epochs| epochs.to_string()),
        cost.attacker_cores.map_or_else(|| "all".to_owned(), |cores| cores.to_string()),
    ]
}

fn show_ratio(ratio: Option<f64>) -> String {
    ratio.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}"))
}
