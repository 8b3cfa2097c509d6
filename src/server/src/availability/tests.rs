use consensusctl_core::{Configuration, NodeId};
use consensusctl_telemetry::LinkReport;

use super::*;

const WATCH: CallNeeds = CallNeeds { kind: CallKind::Waiting, requires_leader: false };
const GET: CallNeeds = CallNeeds { kind: CallKind::Store, requires_leader: false };

fn at(seconds: u64) -> Time {
    Time::from_origin(Duration::from_secs(seconds))
}

/// Builds the status of node 1 in a four-node cluster. `own` is its applied index, and `peers` are those of nodes 2
/// to 4.
fn status(own: u64, peers: [u64; 3]) -> NodeStatus {
    let members = Configuration::without_addresses((1..=4).map(NodeId));
    let mut status = NodeStatus { id: NodeId(1), configuration: (&members).into(), ..NodeStatus::default() };
    status.replica.applied = own;
    let link = |(peer, applied)| LinkReport { peer: NodeId(peer), applied, ..LinkReport::default() };
    status.measurements.links = (2..).zip(peers).map(link).collect();
    status
}

/// Judges a node's availability once a second for a minute, and returns the seconds at which it does not keep up with
/// the cluster.
fn seconds_behind(status_at: impl Fn(u64) -> NodeStatus) -> Vec<u64> {
    let mut judge = AvailabilityJudge::default();
    let is_behind =
        |second: &u64| !judge.node(at(*second), &status_at(*second), FaultModel::Byzantine, true).keeps_up();
    let seconds = (0..60).filter(is_behind).collect();
    assert!(judge.trail.0.len() <= 5, "the judge remembers {} positions", judge.trail.0.len());
    seconds
}

#[test]
fn one_liar_makes_no_node_believe_that_it_is_behind_or_that_it_is_not() {
    assert_eq!(seconds_behind(|_| status(7, [u64::MAX, 7, 7])), [] as [u64; 0]);
    assert_eq!(seconds_behind(|second| status(second, [u64::MAX, second + 9, second])), [] as [u64; 0]);
    assert_eq!(seconds_behind(|_| status(7, [0, 8, 8])), (4..60).collect::<Vec<_>>());
}

#[test]
fn a_node_that_advances_is_behind_only_if_its_lag_is_long() {
    assert_eq!(seconds_behind(|second| status(second, [second + 3; 3])), [] as [u64; 0]);
    assert_eq!(seconds_behind(|second| status(second, [second + 9; 3])), (4..60).collect::<Vec<_>>());
    assert_eq!(seconds_behind(|second| status(second, [6; 3])), [4, 5]);
}

#[test]
fn streams_outlast_an_election_but_not_an_outage() {
    let mut judge = AvailabilityJudge::default();
    let mut observe =
        |second, has_leader| judge.node(at(second), &status(7, [7; 3]), FaultModel::Crash, has_leader);
    let electing = observe(0, false);
    assert_eq!(electing.refuses(CallNeeds { requires_leader: true, ..GET }), Some(Obstacle::NoLeader));
    assert_eq!(electing.ends(WATCH), None);
    assert!(observe(2, true).keeps_up());
    assert_eq!(observe(3, false).ends(WATCH), None);
    let cut_off = observe(6, false);
    assert_eq!(cut_off.ends(WATCH), Some(Obstacle::NoLeader));
    assert_eq!(cut_off.refuses(GET), None, "a serializable read needs no leader");
}

#[test]
fn a_gateway_ends_watches_that_it_cannot_feed() {
    let mut judge = AvailabilityJudge::default();
    let mut observe = |second, received| {
        judge.gateway(at(second), GatewayObservation { asked: at(second), revision: Some(99), received })
    };
    assert!((0..10).all(|second| observe(second, Some(second)).keeps_up()));
    let stalled = observe(21, Some(9));
    assert_eq!(stalled.ends(WATCH), Some(Obstacle::StalledFeed));
    assert_eq!(stalled.refuses(GET), None);
    assert!(observe(22, None).keeps_up());
}

#[test]
fn each_obstacle_has_a_description_and_ends_only_the_calls_that_it_hinders() {
    use CallKind::{Auth, KeepAlive, Login, Maintenance, Store, Waiting};
    for (obstacle, text, is_immediate, hindered) in [
        (Obstacle::Corrupt, "data differs", true, &[Store, KeepAlive, Waiting][..]),
        (Obstacle::Quarantined, "quarantined", true, &[Auth, Store, KeepAlive, Waiting]),
        (Obstacle::Behind, "behind", true, &[Login, Auth, Store, Waiting]),
        (Obstacle::FullDisk, "full", false, &[Waiting]),
        (Obstacle::StalledDisk, "stalled", false, &[Waiting]),
        (Obstacle::NoLeader, "no leader", false, &[KeepAlive, Waiting]),
        (Obstacle::StalledFeed, "changes", true, &[Waiting]),
    ] {
        assert!(obstacle.to_string().contains(text), "{obstacle}");
        let [fresh, lasting] =
            [false, true].map(|is_lasting| Availability { obstacles: vec![obstacle], is_lasting });
        assert_eq!(fresh.ends(WATCH).is_some(), is_immediate, "{obstacle}");
        for kind in [Maintenance, Login, Auth, Store, KeepAlive, Waiting] {
            let is_ended = lasting.ends(CallNeeds { kind, ..GET }).is_some();
            assert_eq!(is_ended, hindered.contains(&kind), "{obstacle}: {kind:?}");
        }
    }
}

#[test]
fn under_bft_only_a_replicas_own_finding_of_corrupt_data_is_an_obstacle() {
    let divergence =
        Some(consensusctl_core::machine::Divergence { index: consensusctl_core::Index(7), is_certain: true });
    let diverged = NodeStatus { divergence, ..NodeStatus::default() };
    assert_eq!(Obstacle::of(ProblemKind::Corrupt, &diverged, FaultModel::Byzantine), Some(Obstacle::Corrupt));
    let obstacle = |fault_model| Obstacle::of(ProblemKind::Corrupt, &NodeStatus::default(), fault_model);
    assert_eq!([FaultModel::Crash, FaultModel::Byzantine].map(obstacle), [Some(Obstacle::Corrupt), None]);
}

#[test]
fn under_crash_faults_the_word_of_a_leader_that_is_heard_puts_a_node_behind() {
    for (leader, silent_ms, expected) in [(2, 0, &[Obstacle::Behind][..]), (3, 0, &[]), (2, 9000, &[])] {
        let mut status = status(7, [8, 7, 7]);
        status.replica.leader = Some(NodeId(leader));
        status.measurements.links[0].silent_ms = silent_ms;
        let mut judge = AvailabilityJudge::default();
        judge.node(at(0), &status, FaultModel::Crash, true);
        assert_eq!(judge.node(at(4), &status, FaultModel::Crash, true).obstacles(), expected);
    }
}

#[test]
fn arriving_bytes_excuse_a_lag_for_a_limited_time_unless_the_node_is_already_behind() {
    for (transfer_begins, first_behind) in [(0, 8), (4, 4)] {
        let behind = seconds_behind(|second| {
            let mut status = status(7, [8; 3]);
            status.measurements.links[0].arriving_ms = 2000 * second.saturating_sub(transfer_begins);
            status.measurements.links[2].applied = 7;
            status
        });
        assert_eq!(behind, (first_behind..60).collect::<Vec<_>>());
    }
}
