use consensusctl_core::{Attack, Conviction, PeerStatus, Role, Suspicion};
use consensusctl_protocols::{pbft, raft};
use consensusctl_telemetry::{DialError, LinkReport};

use super::samples::*;
use super::*;

fn status_of(nodes: Vec<SampleNode>) -> ClusterStatus {
    status_under(nodes, Partition::default())
}

fn status_under(nodes: Vec<SampleNode>, partition: Partition) -> ClusterStatus {
    assessed(raft(), nodes, partition)
}

fn holds(condition: &str, status: &ClusterStatus) -> bool {
    condition.parse::<Condition>().unwrap().missing(status).is_none()
}

#[test]
fn a_cluster_without_problems_is_healthy_and_converged() {
    let status = status_of((1..=5).map(|id| node(id, Some(2))).collect());
    assert_eq!((status.leader, status.healthy, &status.why), (Some(NodeId(2)), true, &Vec::new()));
    for condition in ["leader", "healthy", "converged", "applied>=10"] {
        assert!(holds(condition, &status), "{condition}");
    }
    let missing = Condition::Applied(11).missing(&status).unwrap();
    assert!(missing.contains("node 1 has applied 10"), "{missing}");
}

#[test]
fn a_node_that_was_stopped_on_purpose_is_reported_but_not_required() {
    let mut nodes: Vec<_> = (1..=4).map(|id| node(id, Some(2))).collect();
    nodes.push(in_state(5, NodeState::Stopped, Some("stopped by `kill`")));
    let status = status_of(nodes);
    assert!(holds("healthy", &status) && holds("converged", &status));
    assert_eq!(status.nodes[4].why, ["stopped by `kill`"]);
}

#[test]
fn a_cluster_that_elects_a_leader_can_spare_no_sound_node() {
    let nodes = vec![node(1, None), node(2, None), in_state(3, NodeState::Failed, Some("killed"))];
    assert_eq!(status_of(nodes).indispensable, [NodeId(1), NodeId(2)]);
}

#[test]
fn a_failed_or_paused_node_makes_the_cluster_unhealthy_and_is_named_with_its_reason() {
    let mut nodes: Vec<_> = (1..=3).map(|id| node(id, Some(2))).collect();
    nodes.push(in_state(4, NodeState::Paused, None));
    nodes.push(in_state(5, NodeState::Failed, Some("killed by SIGKILL")));
    let status = status_of(nodes);
    assert_eq!(status.leader, Some(NodeId(2)));
    assert_eq!(status.why, ["node 4: paused", "node 5: killed by SIGKILL"]);
    assert!(!holds("healthy", &status) && !holds("converged", &status) && holds("leader", &status));
}

#[test]
fn the_status_does_not_change_when_the_leader_notices_that_a_node_was_stopped() {
    let mut nodes: Vec<_> = (1..=5).map(|id| node(id, Some(1))).collect();
    nodes[1] = in_state(2, NodeState::Stopped, Some("stopped by `kill`"));
    let first = status_of(nodes.clone());
    let why = Some("has not answered the leader for 2.0 s".to_owned());
    report(&mut nodes[0]).replica.peers.push(PeerStatus { id: NodeId(2), why, ..PeerStatus::default() });
    let mut later = status_of(nodes.clone());
    later.nodes[0].report.as_mut().unwrap().replica.peers.clear();
    assert_eq!(first, later, "the node was stopped on purpose");
    assert_eq!(
        (&*later.headline, later.healthy),
        ("leader 1, degraded (tolerates 1 more fault): node 2 is stopped", false)
    );
    nodes[1] = node(2, Some(1));
    let running = status_of(nodes);
    assert_eq!(running.nodes[1].why, ["has not answered the leader for 2.0 s"]);
    assert_eq!(running.headline, "leader 1, degraded (tolerates 2 more faults): node 2 has problems");
}

#[test]
fn cuts_reported_by_nodes_count_even_if_the_supervisor_knows_of_none() {
    let mut nodes: Vec<_> = (1..=4).map(|id| node(id, Some(1))).collect();
    for id in 1..=4 {
        report(&mut nodes[id - 1]).blocked =
            if id <= 2 { vec![NodeId(3), NodeId(4)] } else { vec![NodeId(1), NodeId(2)] };
    }
    let status = assessed(pbft(), nodes, Partition::default());
    let headline = "no primary, unavailable: no quorum: no 3 nodes can reach each other; nodes 1, 2, 3, 4 are cut off from other nodes";
    assert_eq!((status.leader, &*status.headline), (None, headline));
}

#[test]
fn answers_from_other_clusters_or_nodes_are_rejected() {
    let (info, answer) = node(1, Some(1));
    let mut roster = Roster::unsupervised(
        "lab".to_owned(),
        "raft".to_owned(),
        7,
        [(NodeId(1), info.address.clone()), (NodeId(2), info.address)],
    );
    let other = roster.recognize(NodeId(1), answer.clone().unwrap().unwrap()).unwrap_err().to_string();
    assert!(other.starts_with("its address is used by another cluster"), "{other}");
    roster.cluster_id = Some(0);
    assert!(roster.recognize(NodeId(1), answer.clone().unwrap().unwrap()).is_ok());
    assert_eq!(
        roster.recognize(NodeId(2), answer.unwrap().unwrap()).unwrap_err().to_string(),
        "its address is used by node 1"
    );
}

#[test]
fn a_leader_that_only_a_minority_follows_does_not_lead() {
    let mut nodes: Vec<_> = (1..=5).map(|id| node(id, None)).collect();
    for id in [1, 2] {
        nodes[id - 1] = node(id as u64, Some(1));
    }
    let all = NodeId::up_to(5).collect();
    let partition = Partition::groups(&all, vec![[NodeId(1), NodeId(2)].into()]).unwrap();
    let status = status_under(nodes, partition);
    assert_eq!(status.leader, None);
    assert_eq!(status.why[0], "no leader has a quorum");
    assert_eq!(status.why[1], "partitioned: 1, 2 | 3, 4, 5");
}

#[test]
fn a_node_that_is_cut_off_from_a_primary_does_not_follow_it() {
    let nodes = || (1..=4).map(|id| node(id, Some(1))).collect::<Vec<_>>();
    let all = NodeId::up_to(4).collect();
    let halves = Partition::groups(&all, vec![[NodeId(1), NodeId(2)].into()]).unwrap();
    let status = assessed(pbft(), nodes(), halves);
    assert_eq!(status.leader, None, "a view needs a quorum to have a leader");
    assert_eq!(status.why, ["no quorum: no 3 nodes can reach each other", "partitioned: 1, 2 | 3, 4"]);
    let one_away = Partition::groups(&all, vec![[NodeId(4)].into()]).unwrap();
    assert_eq!(assessed(pbft(), nodes(), one_away).leader, Some(NodeId(1)));
}

#[test]
fn of_two_nodes_that_claim_to_lead_the_one_in_the_later_epoch_does() {
    let mut nodes: Vec<_> = (1..=5).map(|id| node(id, Some(2))).collect();
    nodes[0] = node(1, Some(1));
    report(&mut nodes[0]).replica.epoch = 2;
    let status = status_of(nodes);
    assert_eq!(status.leader, Some(NodeId(2)));
    assert_eq!(status.nodes[0].why, ["follows node 1, although node 2 leads"]);
}

#[test]
fn a_missing_quorum_is_reported_with_numbers() {
    let mut nodes = vec![node(1, None), node(2, None)];
    nodes.extend((3..=5).map(|id| in_state(id, NodeState::Stopped, None)));
    assert_eq!(status_of(nodes).why, ["no quorum: 2 of 5 nodes reachable, 3 needed"]);
}

#[test]
fn nodes_that_are_still_hashing_have_not_converged() {
    let status =
        with_adversaries(1, &[], |nodes| nodes.iter_mut().for_each(|node| report(node).digest = None));
    let missing = Condition::Converged.missing(&status).unwrap();
    assert_eq!(missing, "not converged: node 1 has not computed its digest yet");
}

#[test]
fn equal_indices_with_different_digests_are_not_convergence() {
    let mut nodes: Vec<_> = (1..=3).map(|id| node(id, Some(2))).collect();
    report(&mut nodes[2]).digest = Some("cd".to_owned());
    let status = status_of(nodes);
    assert_eq!(status.nodes[2].why, ["its state differs from the leader's at index 10"]);
    assert!(Condition::Converged.missing(&status).unwrap().starts_with("digests differ"));
}

#[test]
fn a_node_behind_the_commit_index_of_the_leader_is_neither_converged_nor_healthy() {
    let mut nodes: Vec<_> = (1..=3).map(|id| node(id, Some(2))).collect();
    report(&mut nodes[0]).replica.applied = 9;
    report(&mut nodes[0]).digest_at = Some(9);
    let status = status_of(nodes);
    assert_eq!(status.nodes[0].behind, Some(1));
    assert_eq!(status.why, ["node 1: 1 index behind"]);
    assert!(!holds("healthy", &status) && !holds("converged", &status));
}

/// After a restart of the whole cluster, all nodes are equal because none has executed anything yet.
#[test]
fn nodes_that_are_equal_but_have_not_caught_up_with_the_log_have_not_converged() {
    let mut nodes: Vec<_> = (1..=3).map(|id| node(id, Some(2))).collect();
    for node in &mut nodes {
        report(node).replica.applied = 0;
        report(node).replica.committed = 0;
    }
    let missing = Condition::Converged.missing(&status_of(nodes.clone())).unwrap();
    assert!(missing.contains("last index is 10, node 1 has applied 0"), "{missing}");
    for node in &mut nodes {
        report(node).replica.leader = None;
        report(node).replica.last = 0;
    }
    let missing = Condition::Converged.missing(&status_of(nodes)).unwrap();
    assert!(missing.contains("no leader"), "{missing}");
}

#[test]
fn a_node_that_does_not_answer_is_unreachable_with_the_reason() {
    let mut nodes: Vec<_> = (1..=3).map(|id| node(id, Some(2))).collect();
    nodes[0].1 = Some(Err(NoAnswer::denied("no answer within 500ms".to_owned())));
    let status = status_of(nodes);
    assert!(!status.nodes[0].reachable);
    assert_eq!(status.why, ["node 1: does not answer: no answer within 500ms"]);
}

#[test]
fn unknown_conditions_are_refused_with_the_known_ones() {
    assert!("happy".parse::<Condition>().unwrap_err().contains("applied>=N"));
}

/// Four nodes of a protocol that tolerates one adversary. The adversaries report that they have done little.
fn with_adversaries(leader: u64, adversaries: &[u64], change: impl Fn(&mut [SampleNode])) -> ClusterStatus {
    let mut nodes: Vec<_> = (1..=4).map(|id| node(id, Some(leader))).collect();
    for adversary in adversaries {
        let lying = &mut nodes[*adversary as usize - 1];
        lying.0.malicious = Some("silent".to_owned());
        let report = report(lying);
        report.replica.applied = 3;
        report.replica.committed = 3;
        report.replica.last = 3;
        report.digest = Some("cd".to_owned());
    }
    change(&mut nodes);
    assessed(pbft(), nodes, Partition::default())
}

#[test]
fn a_node_that_abstains_is_no_part_of_the_quorum_that_recovers_another() {
    for abstains in [false, true] {
        let status = with_adversaries(2, &[], |nodes| report(&mut nodes[0]).replica.abstains = abstains);
        // The samples report no members.
        let status = ClusterStatus { configuration: None, ..status };
        assert_eq!(status.has_quorum_without(NodeId(4)), !abstains);
    }
}

#[test]
fn an_adversary_uses_up_a_tolerated_fault_but_is_not_waited_for() {
    for (leader, adversary) in [(1, 4), (1, 1)] {
        let status = with_adversaries(leader, &[adversary], |_| {});
        assert_eq!(
            (status.leader, status.health, status.tolerates_more),
            (Some(NodeId(leader)), Health::Degraded, Some(0)),
            "{status:#?}"
        );
        for condition in ["leader", "healthy", "converged", "applied>=10"] {
            assert!(holds(condition, &status), "{condition} with liar {adversary}");
        }
        assert_eq!(status.node(NodeId(adversary)).unwrap().malicious.as_deref(), Some("silent"));
        assert_eq!(status.nodes.iter().filter(|node| node.malicious.is_some()).count(), 1);
        assert_eq!(status.warnings, [] as [String; 0]);
    }
}

#[test]
fn an_adversary_does_not_make_up_for_an_honest_node() {
    let down = |nodes: &mut [SampleNode]| nodes[1] = in_state(2, NodeState::Failed, Some("killed"));
    let status = with_adversaries(1, &[4], down);
    assert_eq!(status.leader, None, "three of four are a quorum, and only two of them are honest");
    assert_eq!(status.why[0], "no quorum: 2 of 3 honest nodes reachable, 3 needed");
    // In a cluster without an adversary, three of four suffice.
    assert_eq!(with_adversaries(1, &[], down).leader, Some(NodeId(1)));
}

#[test]
fn the_claim_of_an_adversary_to_lead_is_ignored_without_a_quorum() {
    let claims = |nodes: &mut [SampleNode]| {
        let report = report(&mut nodes[3]);
        report.replica.leader = Some(NodeId(4));
        report.replica.epoch = 9;
        report.replica.role = Role::Leader;
    };
    assert_eq!(with_adversaries(1, &[4], claims).leader, Some(NodeId(1)));
    assert_eq!(with_adversaries(1, &[], claims).leader, Some(NodeId(1)), "even if nobody knows that it lies");
}

#[test]
fn an_unknown_adversary_cannot_make_the_others_look_bad() {
    for adversary in [1, 4] {
        let status = with_adversaries(1, &[], |nodes| {
            let report = report(&mut nodes[adversary - 1]);
            report.replica.applied = u64::MAX;
            report.replica.committed = u64::MAX;
            let alone = consensusctl_core::Configuration::without_addresses([NodeId(adversary as u64)]);
            report.configuration = ConfigurationReport { index: 99, ..(&alone).into() };
            report.replica.convicted.push(Conviction { id: NodeId(1), pieces: 1, newest: "slander".into() });
            report.replica.peers.push(PeerStatus {
                id: NodeId(2),
                why: Some("slander".into()),
                ..PeerStatus::default()
            });
        });
        assert_eq!((status.leader, &status.why), (Some(NodeId(1)), &Vec::new()));
        assert!(status.nodes.iter().all(|node| node.votes() && node.behind == Some(0)), "{status:#?}");
        assert_eq!(status.configuration.unwrap().index, 0);
    }
}

#[test]
fn honest_nodes_are_compared_with_each_other_when_the_leader_lies() {
    let differs = |nodes: &mut [SampleNode]| report(&mut nodes[2]).digest = Some("ef".to_owned());
    let status = with_adversaries(1, &[1], differs);
    assert!(!status.healthy && !holds("converged", &status));
    assert!(status.why.iter().any(|why| why.contains("its state differs from node 4's")), "{:?}", status.why);
    let trails = |nodes: &mut [SampleNode]| report(&mut nodes[2]).replica.applied = 7;
    let status = with_adversaries(1, &[1], trails);
    assert_eq!(status.why, ["node 3: 3 indices behind"]);
}

#[test]
fn too_many_adversaries_cause_a_warning_and_the_other_nodes_are_still_judged() {
    let status = with_adversaries(1, &[3, 4], |_| {});
    assert_eq!(status.warnings, ["2 of 4 replicas lie: outside the fault model, which tolerates 1"]);
    assert_eq!((status.leader, status.health), (Some(NodeId(1)), Health::Degraded));
}

#[test]
fn the_status_includes_what_a_node_reports_about_itself() {
    let says = |nodes: &mut [SampleNode]| {
        let report = report(&mut nodes[1]);
        report.attack = Some(Attack::new("equivocate", 7));
        report.replica.details.insert("low_water_mark".into(), 128);
    };
    let status = with_adversaries(1, &[], says);
    let json = serde_json::to_value(&status).unwrap();
    assert_eq!(json["nodes"][1]["attack"]["kind"], "equivocate");
    assert_eq!(json["nodes"][1]["attack"]["seed"], 7);
    assert_eq!(json["nodes"][1]["details"]["low_water_mark"], 128);
    assert!(json["nodes"][0]["attack"].is_null());
    assert_eq!(json["nodes"][0]["details"], serde_json::json!({}));
}

#[test]
fn in_json_all_nodes_have_the_same_fields_and_each_of_them_once() {
    let status = status_of(vec![node(1, Some(1)), in_state(2, NodeState::Stopped, None)]);
    let [up, down] = [0, 1].map(|position| serde_json::to_value(&status.nodes[position]).unwrap());
    assert!(up.as_object().unwrap().keys().eq(down.as_object().unwrap().keys()));
    for name in ["role", "epoch", "leader", "last", "committed", "applied", "digest", "digest_at", "counters"]
    {
        assert!(!up[name].is_null() && down[name].is_null(), "{name}");
    }
    assert_eq!(up["counters"]["messages_sent"], 0);
    assert!(down["alarms"].is_array() && down["details"].is_object());
    let text = serde_json::to_string(&status.nodes[0]).unwrap();
    assert_eq!(text.len(), up.to_string().len(), "a field is repeated: {text}");
}

#[test]
fn accusations_of_honest_nodes_are_combined_and_those_of_adversaries_ignored() {
    let status = with_adversaries(1, &[4], |nodes| {
        for (_, answer) in nodes.iter_mut() {
            let Some(Ok(report)) = answer else { continue };
            let (accused, what) =
                if report.id == NodeId(4) { (NodeId(2), "a lie") } else { (NodeId(4), "two PREPAREs") };
            let conviction = Conviction { id: accused, pieces: report.id.0, newest: what.to_owned() };
            // Each holder counts once.
            report.replica.convicted.extend([conviction.clone(), conviction]);
            let why = "it sends nothing".to_owned();
            let times = report.id.0;
            for why in [why, "it was not heard from".to_owned()] {
                report.replica.suspicions.push(Suspicion { id: accused, what: "silent".into(), why, times });
            }
        }
    });
    let [convicted] = &status.convicted[..] else { panic!("{:?}", status.convicted) };
    assert_eq!(
        (convicted.id, convicted.pieces, &convicted.held_by[..]),
        (NodeId(4), 3, &[1, 2, 3].map(NodeId)[..])
    );
    assert_eq!(convicted.to_string(), "node 4 is convicted: two PREPAREs (evidence held by nodes 1, 2, 3)");
    let [suspected] = &status.suspicions[..] else { panic!("{:?}", status.suspicions) };
    assert_eq!(
        suspected.to_string(),
        "node 4 is suspected: silent, it sends nothing (reported by nodes 1, 2, 3)"
    );
}

#[test]
fn deliberate_silence_is_not_suspicious() {
    let suspect = |nodes: &mut [SampleNode]| {
        for (_, answer) in nodes.iter_mut() {
            let Some(Ok(report)) = answer else { continue };
            if report.id == NodeId(2) {
                continue;
            }
            let what = "silent".into();
            let why = "not heard from for 4 s".to_owned();
            report.replica.suspicions.push(Suspicion { id: NodeId(2), what, why, times: 1 });
        }
    };
    let mut nodes: Vec<_> = (1..=4).map(|id| node(id, Some(1))).collect();
    suspect(&mut nodes);
    assert_eq!(assessed(pbft(), nodes.clone(), Partition::default()).suspicions.len(), 1);
    let alone = Partition::groups(&NodeId::up_to(4).collect(), vec![[NodeId(2)].into()]).unwrap();
    assert_eq!(assessed(pbft(), nodes.clone(), alone).suspicions, []);
    nodes[1] = in_state(2, NodeState::Stopped, None);
    assert_eq!(assessed(pbft(), nodes, Partition::default()).suspicions, []);
}

#[test]
fn a_convicted_node_is_never_healthy_and_neither_is_a_cluster_that_it_leads() {
    for (leader, healthy) in [(1, false), (2, true)] {
        let status = with_adversaries(leader, &[1], |nodes| {
            let newest = "two PREPAREs".to_owned();
            report(&mut nodes[2]).replica.convicted.push(Conviction { id: NodeId(1), pieces: 1, newest });
        });
        let node = status.node(NodeId(1)).unwrap();
        assert_eq!(node.why[0], "convicted: two PREPAREs");
        assert_eq!(status.is_ready(node), node.why.len() == 1);
        assert_eq!(status.health, Health::Degraded);
        assert_eq!(holds("ready", &status), healthy, "{:?}", status.why);
        assert_eq!(status.why.iter().any(|why| why.contains("1 is convicted")), !healthy);
    }
}

#[test]
fn a_primary_with_a_false_digest_is_the_one_that_differs() {
    let status = with_adversaries(1, &[], |nodes| report(&mut nodes[0]).digest = Some("ef".to_owned()));
    assert_eq!(status.why, ["node 1: its state differs from node 4's at sequence 10"]);
}

#[test]
fn a_cluster_serves_if_its_leader_is_only_out_of_reach_or_is_replaced_on_demand() {
    for (entry, silent_ms, health) in
        [(raft(), 0, Health::Degraded), (raft(), 9000, Health::Unavailable), (pbft(), 9000, Health::Degraded)]
    {
        let mut nodes: Vec<_> = (1..=4).map(|id| node(id, Some(1))).collect();
        for node in &mut nodes {
            report(node).measurements.links.push(LinkReport {
                peer: NodeId(1),
                silent_ms,
                ..LinkReport::default()
            });
        }
        nodes[0].1 = Some(Err(NoAnswer::denied("no answer".to_owned())));
        assert_eq!(assessed(entry, nodes, Partition::default()).health, health);
    }
}

/// Four settled nodes with a timeout of 300 ms. `round_trip_ms` gets the lower and the higher id of each link.
fn linked(round_trip_ms: fn(u64, u64) -> u64) -> Vec<SampleNode> {
    let mut nodes: Vec<_> = (1..=4).map(|id| node(id, Some(1))).collect();
    for (id, node) in (1..=4_u64).zip(&mut nodes) {
        let measurements = &mut report(node).measurements;
        measurements.uptime_ms = 60_000;
        measurements.timeout_ms = 300;
        for peer in (1..=4).filter(|peer| *peer != id) {
            let micros = 1000 * round_trip_ms(id.min(peer), id.max(peer));
            let round_trip = Some(Latency { min_us: micros, median_us: micros });
            measurements.links.push(LinkReport { peer: NodeId(peer), round_trip, ..LinkReport::default() });
        }
    }
    nodes
}

fn blames_network(finding: &Finding) -> bool {
    matches!(finding.kind(), FindingKind::Partition | FindingKind::LinkCut | FindingKind::OneWayCut)
        || matches!(finding, Finding::Isolated { refusal: None, .. })
}

#[test]
fn the_network_is_blamed_only_for_links_on_which_neither_end_has_an_answer() {
    let reason = || "another backup".to_owned();
    let errors = [
        (DialError::Disconnected { reason: reason() }, true),
        (DialError::Founding, false),
        (DialError::PeerRejected { reason: reason() }, false),
        (DialError::RejectedByPeer { reason: reason() }, false),
    ];
    // Which node does not hear which peer: one direction, one link, one node, two halves, and all.
    let shapes: [fn(u64, u64) -> bool; 5] = [
        |node, peer| (node, peer) == (4, 1),
        |node, peer| node + peer == 7,
        |node, peer| node == 4 || peer == 4,
        |node, peer| (node > 2) != (peer > 2),
        |_, _| true,
    ];
    for (error, is_blamed) in errors {
        for (shape, is_silent) in shapes.into_iter().enumerate() {
            let mut nodes = linked(|_, _| 1);
            for (id, node) in (1..=4).zip(&mut nodes) {
                for link in report(node).measurements.links.iter_mut().filter(|it| is_silent(id, it.peer.0)) {
                    link.silent_ms = 9000;
                    link.dial_error = (id > link.peer.0).then(|| error.clone());
                }
            }
            let status = status_of(nodes);
            for findings in [status.findings.clone(), findings_of_one_node(&status, NodeId(4))] {
                assert_eq!(
                    findings.iter().any(blames_network),
                    is_blamed,
                    "{error:?} in {shape}: {findings:?}"
                );
            }
        }
    }
}

#[test]
fn each_node_whose_links_are_refused_has_its_finding() {
    let mut nodes = linked(|_, _| 1);
    let refusal = DialError::RejectedByPeer { reason: "another backup".to_owned() };
    for (id, node) in (1..=4).zip(&mut nodes) {
        for link in report(node).measurements.links.iter_mut().filter(|it| id.max(it.peer.0) > 2) {
            link.silent_ms = 9000;
            link.dial_error = (id.max(link.peer.0) == 3).then(|| refusal.clone());
        }
    }
    let mut findings = status_of(nodes).findings;
    findings.retain(|finding| finding.kind() == FindingKind::NodeIsolated);
    let isolated = |id, refusal| Finding::Isolated { node: NodeId(id), refusal };
    assert_eq!(findings, [isolated(3, Some(refusal)), isolated(4, None)]);
}

#[test]
fn of_founders_that_wait_only_the_one_that_all_others_refuse_is_named() {
    for odd in 1..=4 {
        let mut nodes = linked(|_, _| 1);
        let refusal = DialError::RejectedByPeer { reason: "another backup".to_owned() };
        for (id, node) in (1..=4).zip(&mut nodes) {
            for link in &mut report(node).measurements.links {
                link.silent_ms = 9000;
                let is_refused = id == odd || link.peer.0 == odd;
                link.dial_error = Some(if is_refused { refusal.clone() } else { DialError::Founding });
            }
        }
        let mut findings = status_of(nodes).findings;
        findings.retain(|finding| finding.kind() == FindingKind::NodeIsolated);
        assert_eq!(findings, [Finding::Isolated { node: NodeId(odd), refusal: Some(refusal) }]);
    }
}

#[test]
fn on_its_own_host_a_node_calls_a_peer_down_whose_port_is_closed() {
    let mut nodes = linked(|_, _| 1);
    let link = &mut report(&mut nodes[0]).measurements.links[0];
    link.silent_ms = 9000;
    link.dial_error = Some(DialError::PortClosed);
    let mut findings = findings_of_one_node(&status_of(nodes), NodeId(1));
    findings.retain(|finding| finding.severity() <= Severity::Fault);
    let absence = Absence::PortClosed { address: "127.0.0.1:5002".to_owned() };
    assert_eq!(findings, [Finding::Absent { node: NodeId(2), absence }]);
}

#[test]
fn the_network_is_not_blamed_for_the_silence_of_nodes_that_do_not_know_a_member() {
    let mut nodes = linked(|_, _| 1);
    report(&mut nodes[3]).measurements.links.iter_mut().for_each(|link| link.silent_ms = 9000);
    assert!(status_of(nodes.clone()).findings.iter().any(blames_network));
    for node in &mut nodes[..3] {
        report(node).measurements.links.retain(|link| link.peer != NodeId(4));
    }
    assert!(!status_of(nodes).findings.iter().any(blames_network));
}

#[test]
fn one_replica_alone_cannot_explain_why_another_does_not_answer() {
    let claim = |report: &mut NodeStatus| {
        report.recent.peer_restarts = [(NodeId(4), 9)].into();
        report.measurements.links[2].round_trip = Some(Latency { min_us: 900_000, median_us: 900_000 });
    };
    for silence in [Silence::Closed, Silence::Frozen] {
        let is_believed = |witnesses: usize| {
            let mut nodes = linked(|_, _| 1);
            nodes[3].1 = Some(Err(NoAnswer { silence, ..NoAnswer::denied(String::new()) }));
            for node in nodes[..3].iter_mut().filter(|_| silence == Silence::Closed) {
                report(node).measurements.links[2].silent_ms = 9000;
            }
            nodes[..witnesses].iter_mut().for_each(|node| claim(report(node)));
            assessed(pbft(), nodes, Partition::default()).findings.iter().any(|finding| {
                matches!(
                    finding,
                    Finding::Absent { absence: Absence::CrashLoop { .. } | Absence::Overloaded { .. }, .. }
                )
            })
        };
        assert_eq!([1, 2].map(is_believed), [false, true], "{silence:?}");
    }
}

#[test]
fn distance_is_a_fault_only_if_it_stands_out_or_endangers_the_timers() {
    assert!(status_of(linked(|_, _| 100)).healthy);
    assert!(status_of(linked(|low, high| if low <= 2 && high > 2 { 50 } else { 1 })).healthy, "two sites");
    for (nodes, place, reason) in [
        (linked(|_, high| if high == 2 { 50 } else { 1 }), vec![1, 2], "much longer than on other links"),
        (linked(|_, high| if high == 4 { 50 } else { 1 }), vec![4], "much longer than on other links"),
        (linked(|_, _| 250), vec![1, 2, 3, 4], "the timeout of 300 ms should be at least 750 ms"),
    ] {
        let status = status_of(nodes);
        assert_eq!(status.health, Health::Degraded);
        assert_eq!(status.findings[0].nodes(), place.into_iter().map(NodeId).collect::<Vec<_>>());
        assert!(status.headline.contains(reason), "{}", status.headline);
    }
}

#[test]
fn round_trips_are_compared_with_the_timeout_that_the_replica_applies() {
    for (timeout_ms, is_healthy) in [(1000, true), (700, false)] {
        let mut nodes = linked(|_, _| 250);
        for node in &mut nodes {
            report(node).replica.details.insert("timeout_ms".into(), timeout_ms);
        }
        assert_eq!(status_of(nodes).healthy, is_healthy, "{timeout_ms} ms");
    }
}

#[test]
fn losses_on_a_full_link_are_reported_as_saturation() {
    for (queued_ms, arriving_ms, kind) in [
        (0, 0, FindingKind::LossyLink),
        (9000, 0, FindingKind::SaturatedLink),
        (0, 9000, FindingKind::SaturatedLink),
    ] {
        let mut nodes = linked(|_, _| 1);
        report(&mut nodes[0]).measurements.links[0].queued_ms = queued_ms;
        let incoming = &mut report(&mut nodes[1]).measurements.links[0];
        incoming.arriving_ms = arriving_ms;
        incoming.loss_per_mille = 890;
        // The links to nodes 3 and 4 share the uplink of node 1.
        let sharing = &mut report(&mut nodes[2]).measurements.links[0];
        sharing.arriving_ms = arriving_ms;
        sharing.loss_per_mille = 890;
        report(&mut nodes[3]).measurements.links[0].loss_per_mille = 890;
        let findings = status_of(nodes).findings;
        for candidate in [FindingKind::LossyLink, FindingKind::SaturatedLink] {
            assert_eq!(findings.iter().any(|it| it.kind() == candidate), candidate == kind);
        }
    }
}

#[test]
fn one_receiver_cannot_hide_the_losses_between_other_nodes() {
    let mut nodes = linked(|_, _| 1);
    for claimed in &mut report(&mut nodes[1]).measurements.links {
        claimed.arriving_ms = 9000;
        claimed.loss_per_mille = 890;
    }
    report(&mut nodes[2]).measurements.links[0].loss_per_mille = 890;
    assert!(status_of(nodes).findings.iter().any(|it| it.kind() == FindingKind::LossyLink));
}

#[test]
fn a_saturated_link_and_repeated_elections_are_named() {
    let warnings = |nodes: &[SampleNode]| assessed(pbft(), nodes.to_vec(), Partition::default()).warnings;
    let mut nodes = linked(|_, _| 1);
    report(&mut nodes[0]).measurements.links[0].queued_ms = 9000;
    report(&mut nodes[0]).measurements.recent_leader_changes = 99;
    assert_eq!(warnings(&nodes), ["the link from node 1 to node 2 is saturated"], "one witness may lie");
    report(&mut nodes[1]).measurements.recent_leader_changes = 20;
    assert_eq!(warnings(&nodes)[1], "the leader has changed 20 times within ten minutes");
}

#[test]
fn only_reports_from_before_a_planned_handover_are_collected_again() {
    for (epoch, planned_epochs, early) in
        [(4, 1, vec![NodeId(3), NodeId(4)]), (4, 0, vec![]), (99, 1, vec![])]
    {
        let mut nodes = [node(1, Some(2)), node(2, Some(2)), node(3, Some(1)), node(4, Some(1))];
        for node in &mut nodes[..2] {
            report(node).replica.epoch = epoch;
            report(node).replica.planned_epochs = planned_epochs;
        }
        let roster = roster_of(pbft(), &nodes, Partition::default());
        let answers = nodes.into_iter().map(|(info, answer)| (info.id, answer.unwrap())).collect();
        assert_eq!(awaiting_handover(&roster, &answers), early);
    }
}

#[tokio::test]
async fn only_a_node_that_has_used_up_its_time_gets_less_time() {
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let info = NodeInfo { address: frozen.local_addr().unwrap().to_string(), ..NodeInfo::default() };
    let mut collector = StatusCollector::new(Access::default());
    let began = Instant::now();
    collector.ask(std::iter::once(&info), false).await;
    assert!(began.elapsed() >= ANSWER_TIMEOUT);
    assert_eq!(collector.timeout_for(&info.address), SILENT_TIMEOUT);

    // A node that is starting has no open port yet.
    let starting = NodeInfo { address: "127.0.0.1:1".to_owned(), ..NodeInfo::default() };
    collector.ask(std::iter::once(&starting), false).await;
    assert_eq!(collector.timeout_for(&starting.address), ANSWER_TIMEOUT);
}

fn kinds_of(status: &ClusterStatus) -> Vec<FindingKind> {
    status.findings.iter().filter(|it| it.severity() <= Severity::Warning).map(Finding::kind).collect()
}

#[test]
fn a_lack_of_processor_time_is_a_warning_until_it_explains_slow_links() {
    let gaps = consensusctl_telemetry::Gaps { count: 20, total_ms: 2000, longest_ms: 100 };
    let mut fast = linked(|_, _| 1);
    let mut slow = linked(|_, higher| if higher == 4 { 200 } else { 1 });
    assert_eq!(kinds_of(&status_of(slow.clone())), [FindingKind::SlowLink]);
    for nodes in [&mut fast, &mut slow] {
        report(&mut nodes[3]).recent.present_gaps = gaps;
    }
    assert_eq!(kinds_of(&status_of(fast)), [FindingKind::SchedulingGaps]);
    assert_eq!(kinds_of(&status_of(slow)), [FindingKind::Starved]);
}

#[test]
fn a_cluster_without_a_visible_leader_is_not_unavailable_if_a_quorum_confirms_a_read() {
    for (entry, confirmations, health) in [
        (raft(), 0, Health::Unavailable),
        (raft(), 1, Health::Degraded),
        (pbft(), 1, Health::Unavailable),
        (pbft(), 2, Health::Degraded),
    ] {
        let mut nodes: Vec<_> = (1..=4).map(|id| node(id, None)).collect();
        for node in &mut nodes[..confirmations] {
            report(node).has_confirmed_quorum = true;
        }
        assert_eq!(assessed(entry, nodes, Partition::default()).health, health, "{confirmations}");
    }
}
