//! The built-in scenarios, and how to select from them.

use std::sync::LazyLock;

use consensusctl_core::{AttackKind, Proof};
use consensusctl_scenario::Scenario;
use consensusctl_server::registry::protocols;

macro_rules! files {
    ($($name:literal),+ $(,)?) => {
        &[$(($name, include_str!(concat!("../../scenarios/", $name, ".toml")))),+]
    };
}

/// The name and source text of each built-in scenario, in the order in which the scenarios run.
const FILES: &[(&str, &str)] = files![
    "election/leader-election",
    "election/failover",
    "election/rejoin",
    "election/split-vote",
    "election/transfer",
    "replication/log-replication",
    "replication/wal-persistence",
    "replication/snapshot-catch-up",
    "replication/exactly-once",
    "members/grow-and-shrink",
    "members/replace",
    "members/lost-data",
    "members/old-copy",
    "watch/failover",
    "lease/lifetime",
    "lease/liar",
    "lock/exclusion",
    "chaos/leader-failure",
    "chaos/network-partition",
    "chaos/partition-shapes",
    "chaos/unreliable-links",
    "chaos/pause",
    "chaos/disk",
    "pbft/normal-operation",
    "pbft/byzantine-tolerance",
    "pbft/primary-killed",
    "pbft/primary-partitioned",
    "pbft/all-killed-and-restarted",
    "pbft/equivocating-primary",
    "pbft/silent-primary",
    "pbft/lying-primary",
    "pbft/rejoin-after-garbage-collection",
    "pbft/grow-and-shrink",
    "pbft/replace-all",
    "pbft/lost-data",
    "pbft/gateway",
    "pbft/two-clients-one-key",
    "byzantine/neglected-client",
    "byzantine/forge-members",
    "byzantine/stale-members",
    "byzantine/false-status",
    "byzantine/usurp",
    "byzantine/comes-and-goes",
    "byzantine/faulty-clients",
    "byzantine/two-liars",
    "random/key-value",
    "random/watches",
    "random/locks",
    "soak/mixed",
];

/// The scenario for each attack that has no file of its own.
const EACH_ATTACK: &str = include_str!("../../scenarios/byzantine/each-attack.toml");

/// The suites that `all` leaves out, because their scenarios run for a fixed time and differ from seed to seed.
const RANDOM: [&str; 2] = ["random", "soak"];

/// The name that selects the ten basic scenarios.
pub const CLASSIC: &str = "classic";

/// The ten scenarios of the Python scripts that this program has replaced.
const CLASSIC_SCENARIOS: [&str; 10] = [
    "election/leader-election",
    "election/failover",
    "election/rejoin",
    "election/split-vote",
    "replication/log-replication",
    "replication/wal-persistence",
    "chaos/leader-failure",
    "chaos/network-partition",
    "pbft/normal-operation",
    "pbft/byzantine-tolerance",
];

/// All built-in scenarios, suite by suite. Their names, `SUITE/NAME`, are stable.
pub static SCENARIOS: LazyLock<Vec<Scenario>> = LazyLock::new(|| {
    let parse =
        |name: &str, text: &str| Scenario::parse(name, text).expect("the tests parse all built-in scenarios");
    let mut scenarios: Vec<Scenario> = FILES.iter().map(|(name, text)| parse(name, text)).collect();
    let mut place = scenarios.iter().take_while(|scenario| suite_of(scenario) != "byzantine").count();
    for attack in protocols().flat_map(|entry| entry.attacks) {
        let name = format!("byzantine/{}", attack.name);
        if scenarios.iter().all(|scenario| scenario.name != name) {
            scenarios.insert(place, parse(&name, &for_attack(attack)));
            place += 1;
        }
    }
    scenarios
});

/// Generates the text of the scenario that tests `attack`.
///
/// The scenario waits until the attacker is proven Byzantine only if the attack always produces evidence.
fn for_attack(attack: &AttackKind) -> String {
    let result = match attack.proof {
        Proof::Due => "tolerated and convicted",
        Proof::Possible => "tolerated",
        Proof::Never => "tolerated, without proof",
    };
    let lines = EACH_ATTACK
        .split_inclusive('\n')
        .filter(|line| attack.proof == Proof::Due || !line.starts_with("wait convicted"));
    let summary = attack.summary.replace('\\', "\\\\").replace('"', "\\\"");
    lines
        .collect::<String>()
        .replace("{attack}", attack.name)
        .replace("{result}", result)
        .replace("{summary}", &summary)
}

fn suite_of(scenario: &Scenario) -> &str {
    scenario.name.split('/').next().unwrap_or_default()
}

/// Returns the names of the built-in scenario suites, in catalogue order.
pub fn suites() -> Vec<&'static str> {
    let mut suites: Vec<&str> = SCENARIOS.iter().map(suite_of).collect();
    suites.dedup();
    suites
}

/// The scenarios that `all`, [`CLASSIC`], a suite's name or `SUITE/NAME` selects.
pub fn select(what: &str) -> Vec<&'static Scenario> {
    let matches = |scenario: &&Scenario| match what {
        "all" => !RANDOM.contains(&suite_of(scenario)),
        CLASSIC => CLASSIC_SCENARIOS.contains(&scenario.name.as_str()),
        _ => what == suite_of(scenario) || what == scenario.name,
    };
    SCENARIOS.iter().filter(matches).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use consensusctl_protocols::{pbft, raft};

    use super::*;
    use crate::scenario::Subject;

    #[test]
    fn every_file_is_listed() {
        let suites = Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios").read_dir().unwrap();
        let files = suites.flat_map(|suite| suite.unwrap().path().read_dir().unwrap()).count();
        assert_eq!(files, FILES.len() + 1);
    }

    #[test]
    fn all_classic_scenarios_exist() {
        consensusctl_protocols::register();
        assert_eq!(select(CLASSIC).len(), CLASSIC_SCENARIOS.len());
    }

    /// Checks which protocols accept each built-in scenario, because `test all` would skip an invalid scenario instead
    /// of failing.
    #[test]
    fn each_protocol_runs_exactly_the_scenarios_that_are_meant_for_it() {
        consensusctl_protocols::register();
        for scenario in SCENARIOS.iter() {
            let suite = suite_of(scenario);
            let name = &*scenario.name;
            let needs_bft = ["pbft", "byzantine"].contains(&suite) || name == "lease/liar";
            let needs_raft = suite == "members";
            for (protocol, is_meant) in [(raft(), !needs_bft), (pbft(), !needs_raft)] {
                let checked = Subject::Protocol(protocol).check(scenario);
                assert_eq!(checked.is_ok(), is_meant, "{name} with {}: {checked:?}", protocol.name);
            }
        }
    }
}
