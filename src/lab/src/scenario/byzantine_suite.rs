//! The suite `byzantine`. It is generated from the protocols' table of attacks: one scenario for each attack,
//! which also checks that there is evidence if the table says that proof is due, and none if it says that there cannot
//! be any.

use std::collections::BTreeSet;

use consensusctl_core::{AttackKind, Proof};
use consensusctl_server::registry::protocols;

use super::scripts::byzantine;
use super::{BFT, ClusterSpec, Scenario};

/// The suite's name.
const SUITE: &str = "byzantine";

/// The scenarios of the suite.
pub(super) fn scenarios() -> Vec<Scenario> {
    // These attacks need preparation, so they have scenarios of their own.
    let mut seen = BTreeSet::from(WITH_OCCASION.map(|scenario| scenario.name));
    let attacks = protocols().flat_map(|entry| entry.attacks);
    let mut scenarios: Vec<Scenario> =
        attacks.clone().filter(|attack_kind| seen.insert(attack_kind.name)).map(for_attack).collect();
    // This scenario needs an attack that can be aimed at the writes of one client.
    if attacks.clone().any(byzantine::can_target_keys) {
        scenarios.push(NEGLECTED_CLIENT);
    }
    scenarios.extend(WITH_OCCASION);
    scenarios.extend([COMES_AND_GOES, FAULTY_CLIENTS, TWO_ADVERSARIES]);
    scenarios
}

/// The scenario for one attack, first of the first primary and then of a backup. It leaks its texts, which is fine
/// because it is created only once.
fn for_attack(attack_kind: &AttackKind) -> Scenario {
    let result = match attack_kind.proof {
        Proof::Due => "tolerated and convicted",
        Proof::Possible => "tolerated",
        Proof::Never => "tolerated, without proof",
    };
    let shows = format!("{result}, as the first primary and as a backup: {}", attack_kind.summary);
    Scenario {
        suite: SUITE,
        name: attack_kind.name,
        shows: shows.leak(),
        cluster: ClusterSpec { adversaries: Some(vec![(1, attack_kind.name)].leak()), ..BFT },
        script: |cluster| Box::pin(byzantine::one_attack(cluster)),
    }
}

const WITH_OCCASION: [Scenario; 4] = [
    Scenario {
        suite: SUITE,
        name: "forge-members",
        shows: "a replica that once was the only voter cannot make up members for clients, new replicas or the operator",
        cluster: BFT,
        script: |cluster| Box::pin(byzantine::false_members(cluster, "forge-members")),
    },
    Scenario {
        suite: SUITE,
        name: "stale-members",
        shows: "a replica cannot lead clients back to a time when its answer alone was enough",
        cluster: BFT,
        script: |cluster| Box::pin(byzantine::false_members(cluster, "stale-members")),
    },
    Scenario {
        suite: SUITE,
        name: AttackKind::FALSE_STATUS.name,
        shows: "a primary that lies about its status cannot prevent its own replacement",
        cluster: BFT,
        script: |cluster| Box::pin(byzantine::false_status(cluster)),
    },
    Scenario {
        suite: SUITE,
        name: "usurp",
        shows: "a replica is not root: alone, it cannot disable auth, compact the history, raise alarms or end tokens",
        cluster: ClusterSpec { adversaries: Some(&[(2, "usurp")]), ..BFT },
        script: |cluster| Box::pin(byzantine::usurp(cluster)),
    },
];

const NEGLECTED_CLIENT: Scenario = Scenario {
    suite: SUITE,
    name: "neglected-client",
    shows: "if the primary ignores one client and serves all others, the next primary serves that client too",
    cluster: BFT,
    script: |cluster| Box::pin(byzantine::neglected_client(cluster)),
};

const COMES_AND_GOES: Scenario = Scenario {
    suite: SUITE,
    name: "comes-and-goes",
    shows: "a replica that starts to lie under load does no harm, and works normally again once it stops",
    cluster: BFT,
    script: |cluster| Box::pin(byzantine::comes_and_goes(cluster)),
};

const FAULTY_CLIENTS: Scenario = Scenario {
    suite: SUITE,
    name: "faulty-clients",
    shows: "clients that equivocate, forge signatures or are unknown do not affect other clients",
    cluster: BFT,
    script: |cluster| Box::pin(byzantine::faulty_clients(cluster)),
};

const TWO_ADVERSARIES: Scenario = Scenario {
    suite: SUITE,
    name: "two-liars",
    shows: "the status warns that two liars of four are outside the fault model, where nothing is guaranteed",
    cluster: ClusterSpec { adversaries: Some(&[(1, "equivocate"), (2, "accomplice")]), ..BFT },
    script: |cluster| Box::pin(byzantine::two_adversaries(cluster)),
};
