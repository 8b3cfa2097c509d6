//! Whole simulated runs, through the library.

use std::cell::Cell;
use std::collections::BTreeMap;

use consensusctl_core::simulation::{Rng, Simulated as _};
use consensusctl_core::{Decode, Encode, NodeId, Scheme, SimpleStateMachine};
use consensusctl_pbft::Pbft;
use consensusctl_protocols::BUILT_IN;
use consensusctl_raft::Raft;
use consensusctl_scenario::{Engine, Scenario};
use consensusctl_sim::{
    FaultMix, RunOptions, RunReport, Shrunk, SimulatedMachine, Simulator, Sweep, Tracing, sweep,
};
use consensusctl_telemetry::{EventKind, Fact, LinkFact};

/// The program's simulator of a protocol. `Simulator::of` would compile the simulator once more, which takes minutes.
fn built_in(protocol: &str) -> Simulator {
    let (_, simulator) = BUILT_IN.iter().find(|(entry, _)| entry.name == protocol).unwrap();
    simulator.unwrap()
}

fn short(seed: u64) -> RunOptions {
    RunOptions { seed, time_us: 15_000_000, ..RunOptions::default() }
}

fn passes(options: &RunOptions) -> RunReport {
    let report = built_in("raft").run(options);
    let failure = report.failure.as_ref().map(|failure| format!("{}: {}", failure.invariant, failure.detail));
    assert_eq!((failure, report.unknown.clone()), (None, None), "{}", options.command("raft"));
    report
}

#[test]
fn a_seed_gives_the_same_run_twice_with_or_without_a_trace() {
    for seed in 1..=4 {
        let one = passes(&short(seed));
        let two = passes(&short(seed));
        assert_eq!((one.digest, &one.stats), (two.digest, &two.stats), "seed {seed}");
        assert_eq!(one.history, two.history, "seed {seed}");
        let traced = passes(&RunOptions { tracing: Tracing::Last(10), ..short(seed) });
        assert_eq!((traced.digest, traced.trace.len()), (one.digest, 10), "seed {seed}");
    }
    assert_ne!(passes(&short(1)).digest, passes(&short(2)).digest);
}

#[test]
fn the_number_of_jobs_changes_nothing() {
    let runs = |jobs| {
        let outcome =
            sweep(built_in("raft"), &Sweep { options: short(10), seeds: 6, jobs, guided: false }, &|_| {});
        assert!(outcome.failure.is_none(), "{:?}", outcome.failure.map(|report| report.failure));
        (outcome.runs, outcome.stats)
    };
    assert_eq!(runs(1), runs(3));
}

#[test]
fn a_guided_sweep_varies_seeds_and_gives_the_same_results_with_any_number_of_jobs() {
    let options = || RunOptions { time_us: 6_000_000, ..short(1) };
    let runs = |jobs| {
        let outcome =
            sweep(built_in("raft"), &Sweep { options: options(), seeds: 40, jobs, guided: true }, &|_| {});
        assert!(outcome.failure.is_none(), "{:?}", outcome.failure.map(|report| report.failure));
        (outcome.runs, outcome.stats)
    };
    let guided = runs(1);
    assert_eq!(guided, runs(3));
    let plain =
        sweep(built_in("raft"), &Sweep { options: options(), seeds: 40, jobs: 1, guided: false }, &|_| {});
    assert_ne!(guided.1, plain.stats);
}

#[test]
fn a_variant_has_the_same_cluster_and_faults() {
    let plain = passes(&short(2));
    let varied = passes(&RunOptions { variant: 1, ..short(2) });
    assert_eq!(plain.participants, varied.participants);
    // Who is hit may depend on who leads at that time.
    let faults = |report: &RunReport| -> Vec<_> {
        report.schedule.iter().map(|injection| (injection.at, injection.lasts, injection.fault)).collect()
    };
    assert_eq!(faults(&plain), faults(&varied));
    assert_ne!(plain.digest, varied.digest);
}

#[test]
fn faults_are_injected_and_counted() {
    let options = RunOptions { faults: FaultMix::parse("crashes,partitions,links").unwrap(), ..short(1) };
    let outcome = sweep(built_in("raft"), &Sweep { options, seeds: 60, jobs: 1, guided: false }, &|_| {});
    let stats = outcome.stats;
    assert!(outcome.failure.is_none());
    assert!(stats.injected.len() > 12, "{:?}", stats.injected);
    assert!(stats.crashes > 10 && stats.torn_writes > 0 && stats.lost_writes > 0, "{stats:?}");
    assert!(stats.messages_lost > 100 && stats.messages_duplicated > 100, "{stats:?}");
    assert!(stats.elections > 24 && stats.answered > 3000, "{stats:?}");
}

#[test]
fn probes_have_different_names() {
    for probes in [built_in("raft").probes(), built_in("pbft").probes()] {
        let names: std::collections::BTreeSet<_> = probes.iter().map(|probe| probe.name).collect();
        assert!(names.len() == probes.len() && names.len() > 20, "{probes:?}");
    }
}

/// Checks that all calls are answered in a run without faults.
///
/// This does not hold for every seed. With some seeds, commands take seconds to execute, so calls time out. With
/// others, a follower catches up from a snapshot, and so never computes the replies that its callers wait for.
#[test]
fn a_calm_run_answers_everything() {
    let report = passes(&RunOptions { faults: FaultMix::none(), ..short(2) });
    assert_eq!((report.stats.crashes, report.stats.unknown), (0, 0));
    assert!(report.stats.snapshots > 0 || report.stats.answered > 300);
}

#[test]
fn clusters_of_other_sizes_pass() {
    for nodes in [1, 2, 3, 4, 7] {
        passes(&RunOptions { nodes: Some(nodes), ..short(nodes as u64) });
    }
}

fn with_adversaries(seed: u64, adversaries: &[(u64, &str)]) -> RunOptions {
    let malicious = adversaries.iter().map(|(id, attack)| (NodeId(*id), (*attack).to_owned())).collect();
    RunOptions { malicious: Some(malicious), time_us: 10_000_000, ..short(seed) }
}

fn pbft_passes(options: &RunOptions) -> RunReport {
    let report = built_in("pbft").run(options);
    let failure = report.failure.as_ref().map(|failure| format!("{}: {}", failure.invariant, failure.detail));
    assert_eq!(failure, None, "{} ({})", options.command("pbft"), report.participants);
    report
}

#[test]
fn a_seed_gives_the_same_run_twice_under_bft() {
    for seed in [1, 3] {
        let one = pbft_passes(&short(seed));
        let two = pbft_passes(&short(seed));
        assert_eq!(
            (one.digest, &one.stats, &one.participants),
            (two.digest, &two.stats, &two.participants),
            "seed {seed}"
        );
        let named = pbft_passes(&short(seed).with(&one.participants));
        assert_eq!(named.digest, one.digest, "seed {seed}: naming the participants changes nothing");
    }
}

#[test]
fn a_byzantine_primary_causes_at_most_two_view_changes() {
    for seed in 1..=8 {
        for attack in ["silent", "equivocate", "wrong-digest"] {
            let nodes = Some(4 + seed as usize % 4);
            let options = RunOptions { nodes, ..with_adversaries(seed, &[(1, attack)]) };
            // Later, a command that takes long to execute may fill the small pools, so that honest primaries are
            // replaced.
            let options = RunOptions { time_us: 5_000_000, ..options };
            let report = pbft_passes(&RunOptions { faults: FaultMix::none(), ..options });
            assert!(report.stats.elections <= 2, "seed {seed}, {attack}: {}", report.stats.elections);
            // Large clusters get fewer calls, and the view changes take up to half of the time.
            let answered = report.stats.answered;
            let offered = 5 * Pbft::rate(RunOptions::default().rate, report.participants.nodes);
            assert!(2 * answered > offered, "seed {seed}, {attack}: {answered} of {offered}");
        }
    }
}

#[test]
fn two_colluding_replicas_of_four_break_agreement_and_one_of_them_does_not() {
    let run = |seed, adversaries: &[(u64, &str)]| {
        let options =
            RunOptions { nodes: Some(4), faults: FaultMix::none(), ..with_adversaries(seed, adversaries) };
        built_in("pbft").run(&options)
    };
    let colluders = [(1, "equivocate"), (2, "accomplice")];
    let broken = (1..=10).map(|seed| run(seed, &colluders)).filter(|report| {
        assert!(report.participants.outside_the_fault_model);
        report.failure.as_ref().is_some_and(|failure| failure.invariant == "agreement")
    });
    assert!(broken.count() >= 5);
    for (seed, adversary) in (1..=4).flat_map(|seed| colluders.map(|adversary| (seed, adversary))) {
        let report = run(seed, &[adversary]);
        assert_eq!(report.failure, None, "seed {seed}, {adversary:?}");
        assert!(!report.participants.outside_the_fault_model);
    }
}

#[test]
fn real_signatures_pass_as_cheap_ones_do() {
    let options = RunOptions { time_us: 3_000_000, signatures: Scheme::Ed25519, ..short(5) };
    pbft_passes(&options);
}

/// Checks that every message that arrives in a trace has a matching, earlier send event.
#[test]
fn each_message_that_arrives_was_sent_before() {
    let report = passes(&RunOptions { nodes: Some(3), tracing: Tracing::All, ..short(1) });
    let mut all = BTreeMap::new();
    let mut arrived = 0;
    for event in &report.trace {
        if let Some(cause) = event.cause {
            assert!(all.contains_key(&cause.id), "{event} has a cause that was never sent");
        }
        let Some(key) = event.message_key() else { continue };
        if event.kind() == EventKind::Send {
            assert!(all.insert(key.id, event).is_none(), "id {} is used twice", key.id);
        } else {
            let send = all[&key.id];
            assert_eq!(send.message_key(), Some(key), "{event} is not the end of {send}");
            assert_eq!(event.fact.message_name(), send.fact.message_name());
            assert_eq!(event.fact.slots(), send.fact.slots());
            assert!(!send.is_loss(), "{send} has arrived");
            arrived += 1;
        }
    }
    assert_eq!(all.len() as u64, report.stats.messages, "every message is in the trace");
    assert!(arrived > 100);
}

#[test]
fn the_end_of_a_trace_comes_with_the_roles_before_it() {
    let traced = |tracing| passes(&RunOptions { nodes: Some(3), tracing, ..short(1) });
    let all = traced(Tracing::All).trace;
    let end = traced(Tracing::Last(10));
    let changes = all[..all.len() - 10].iter().filter(|event| event.fact.changes_role());
    let last: BTreeMap<_, _> = changes.map(|event| (&event.place, event)).collect();
    assert!(end.earlier_roles.iter().eq(last.into_values()), "{:?}", end.earlier_roles);
    assert!(
        end.earlier_roles.iter().any(|event| event.fact.new_role() == Some(consensusctl_core::Role::Leader))
    );
}

/// A simulation that is forked at some time has the same trace as the original before that time, and a different trace
/// after it.
#[test]
fn a_fork_changes_only_what_comes_after_it() {
    let at = 3_000_000;
    let traced = |fork| {
        let report = passes(&RunOptions { fork, tracing: Tracing::All, ..short(5) });
        let (before, after): (Vec<_>, Vec<_>) = report.trace.into_iter().partition(|event| event.at_us < at);
        (before, after)
    };
    let original = traced(None);
    let fork = traced(Some((at, 1)));
    assert!(original.0 == fork.0 && original.1 != fork.1);
    assert!(fork == traced(Some((at, 1))) && fork.1 != traced(Some((at, 2))).1);
}

/// A counter state machine for testing the simulator. `MISTAKE` selects which deliberate bug it has, if any.
#[derive(Clone, Debug, Default, Encode, Decode)]
struct Counter(u64);

#[derive(Clone, Copy, PartialEq)]
enum Mistake {
    None,
    NotDeterministic,
    Panics,
}

thread_local! {
    static MISTAKE: Cell<Mistake> = const { Cell::new(Mistake::None) };
    static CALLS: Cell<u64> = const { Cell::new(0) };
}

impl SimpleStateMachine for Counter {
    type Command = u64;
    type Query = ();
    type Reply = u64;

    fn apply(&mut self, amount: u64) -> u64 {
        assert!(MISTAKE.get() != Mistake::Panics || self.0 < 1000);
        CALLS.set(CALLS.get() + 1);
        self.0 += amount + if MISTAKE.get() == Mistake::NotDeterministic { CALLS.get() } else { 0 };
        self.0
    }

    fn query(&self, (): &()) -> u64 {
        self.0
    }
}

impl SimulatedMachine for Counter {
    fn draw_command(rng: &mut Rng) -> u64 {
        rng.below(100)
    }

    fn draw_query(_: &mut Rng) {}
}

#[test]
fn another_state_machine_runs_on_both_protocols_and_its_mistakes_are_found() {
    let raft = Simulator::with_machine::<Raft, Counter>();
    let pbft = Simulator::with_machine::<Pbft, Counter>();
    for (simulator, seeds) in [(raft, 8), (pbft, 2)] {
        let outcome = (1..=seeds).map(|seed| simulator.run(&RunOptions { nodes: Some(4), ..short(seed) }));
        let reports: Vec<_> = outcome.inspect(|report| assert_eq!(report.failure, None)).collect();
        assert!(reports.iter().all(|report| report.stats.answered > 0));
        assert!(reports.iter().any(|report| report.stats.snapshots > 0 && report.stats.restarts > 0));
    }
    for (mistake, invariant) in [(Mistake::NotDeterministic, "equal-states"), (Mistake::Panics, "panic")] {
        MISTAKE.set(mistake);
        let report = raft.run(&RunOptions { nodes: Some(3), ..short(1) });
        assert_eq!(report.failure.map(|failure| failure.invariant), Some(invariant));
    }
}

/// Simulates a scenario with these `steps` on a three-node Raft cluster. Returns the failure message, or `None` if the
/// scenario passes.
fn failure_of(steps: &str, seed: u64) -> Option<String> {
    let scenario = Scenario::parse("test", &format!("steps = \"\"\"\n{steps}\n\"\"\"")).unwrap();
    let simulator = built_in("raft");
    let report = simulator.run(&RunOptions { seed, ..simulator.options_for(&scenario).unwrap() });
    report.failure.map(|failure| failure.detail)
}

#[test]
fn each_fault_of_a_scenario_has_its_effect_until_it_is_healed() {
    let faults = [
        "kill 1,2",
        "pause 1,2",
        "partition --isolate all",
        "link set all all --cut",
        "link set all all --delay 10s",
        "disk 1,2 --stall",
    ];
    for (seed, fault) in (1..).zip(faults) {
        assert_eq!(
            failure_of(&format!("{fault}\nwait 1s\nexpect refused all\nheal\nexpect served all"), seed),
            None,
            "{fault}"
        );
    }
    assert!(failure_of("kill 1\nexpect refused 2", 1).unwrap().contains("node 2 acknowledged one (line 3"));
    assert!(failure_of("kill 1\nexpect served all", 1).unwrap().contains("each of [1] serves a client"));
}

const FIELD_SCENARIOS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/field");

/// Replacements that make the most expensive scenarios of `tests/field` cheap enough for every test run.
const FIELD_SHORTCUTS: [(&str, &str); 2] = [("wait 20s", "wait 6s"), ("wait 60s", "wait 20s")];

fn run_scenario(simulator: Simulator, text: &str, tracing: Tracing) -> RunReport {
    let scenario = Scenario::parse("test", text).unwrap();
    simulator.run(&RunOptions { tracing, ..simulator.options_for(&scenario).unwrap() })
}

#[test]
fn each_field_scenario_passes_on_each_of_its_protocols() {
    let mut failures = BTreeMap::new();
    for file in std::fs::read_dir(FIELD_SCENARIOS).unwrap() {
        let path = file.unwrap().path();
        let full = std::fs::read_to_string(&path).unwrap();
        let text = FIELD_SHORTCUTS.into_iter().fold(full, |text, (long, short)| text.replace(long, short));
        let scenario = Scenario::parse("test", &text).unwrap();
        for protocol in ["raft", "pbft"].into_iter().filter(|name| scenario.check_protocol(name).is_ok()) {
            let failure = run_scenario(built_in(protocol), &text, Tracing::Off).failure;
            failures.extend(failure.map(|failure| ((path.clone(), protocol), failure)));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn a_slow_pbft_replica_is_sent_at_most_twice_the_batches_that_it_has_missed() {
    for text in
        [include_str!("../../field/slow-catch-up.toml"), include_str!("../../field/starved-catch-up.toml")]
    {
        let report = run_scenario(built_in("pbft"), text, Tracing::All);
        assert_eq!(report.failure, None);
        let is_batch = |fact: &Fact| matches!(fact, Fact::Send(message) if message.name == "Batch");
        let batches = report.trace.iter().filter(|event| is_batch(&event.fact)).count();
        assert!(batches <= 200, "{batches} copies of 100 batches");
    }
}

#[test]
fn only_narrow_links_report_transfers() {
    for (fault, is_reported) in [("--delay 50ms", false), ("--throttle 100000", true)] {
        let text = format!("steps = '''link set all all {fault}\nstart writer --bytes 20000\nwait 1s'''");
        let trace = run_scenario(built_in("raft"), &text, Tracing::All).trace;
        let arrives = trace.iter().any(|event| matches!(event.fact, Fact::Link(LinkFact::Arriving { .. })));
        let waits = trace.iter().any(|event| matches!(event.fact, Fact::Link(LinkFact::Queued { .. })));
        assert_eq!([arrives, waits], [is_reported; 2], "{fault}");
    }
}

#[test]
fn a_healed_throttle_does_not_hold_up_the_next_throttle() {
    let text = "
        steps = '''
        link set all all --throttle 1
        wait 1s
        link heal
        link set all all --throttle 100000000
        wait 20 writes --timeout 20s
        '''";
    assert_eq!(run_scenario(built_in("pbft"), text, Tracing::Off).failure, None);
}

#[test]
fn a_saved_run_has_the_digest_of_the_original() {
    let simulator = built_in("raft");
    for seed in 1..=6 {
        let report = simulator.run(&short(seed));
        let digest = report.digest;
        let options = short(seed).with(&report.participants);
        let saved =
            Scenario::parse("saved", &Shrunk { options, report, faults_before: 0 }.to_scenario("raft"))
                .unwrap();
        assert_eq!(simulator.run(&simulator.options_for(&saved).unwrap()).digest, digest, "{}", saved.text);
        saved.check(&Engine::new("raft", consensusctl_core::FaultModel::Crash), &|_| Ok(())).unwrap();
    }
}
