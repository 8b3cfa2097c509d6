//! The complete output of `status` at a width of 80 columns.

use consensusctl_cluster::Partition;
use consensusctl_cluster::status::NoAnswer;
use consensusctl_cluster::status::samples::{SampleNode, assessed, in_state, node, report};
use consensusctl_core::{Attack, Conviction, Role};
use consensusctl_protocols::{pbft, raft};
use consensusctl_server::registry::Entry;

use super::*;

const SCREEN: Widths = Widths { table: Some(80), text: Some(80) };

fn shown(entry: &Entry, nodes: Vec<SampleNode>) -> String {
    render(&assessed(entry, nodes, Partition::default()), &SCREEN).paint(false)
}

/// A healthy cluster with the protocol's default number of nodes.
fn cluster(entry: &Entry) -> Vec<SampleNode> {
    (1..=entry.default_nodes).map(|id| node(id, Some(1))).collect()
}

fn stop(nodes: &mut [SampleNode], id: u64) {
    nodes[id as usize - 1] = in_state(id, NodeState::Stopped, Some("stopped by `kill`"));
}

/// Makes the running nodes followers that have lost their leader.
fn lose_leader(nodes: &mut [SampleNode]) {
    for node in nodes.iter_mut().filter(|(_, answer)| answer.is_some()) {
        let report = report(node);
        report.replica.leader = None;
        report.replica.role = Role::Follower;
        report.replica.why.push("no leader known for 1.0 s".to_owned());
    }
}

fn split(nodes: &mut [SampleNode]) -> Partition {
    for node in nodes.iter_mut() {
        let report = report(node);
        report.blocked =
            if report.id <= NodeId(2) { vec![NodeId(3), NodeId(4)] } else { vec![NodeId(1), NodeId(2)] };
        report.replica.why.push(format!("partitioned from {}, {}", report.blocked[0], report.blocked[1]));
    }
    Partition { groups: vec![[1, 2].map(NodeId).into(), [3, 4].map(NodeId).into()] }
}

fn convict(nodes: &mut [SampleNode], accused: u64) {
    for node in nodes.iter_mut().filter(|(info, _)| info.id != NodeId(accused)) {
        let newest = "two PREPAREs for view 0, sequence 7".to_owned();
        report(node).replica.convicted.push(Conviction { id: NodeId(accused), pieces: 1, newest });
    }
}

/// Compares the complete output of each case with `golden`; `UPDATE_GOLDENFILES=1 cargo test golden` updates that file.
#[test]
fn golden_status() {
    let mut texts = String::new();
    let mut case = |title: &str, shown: String| texts.extend(["# ", title, "\n\n", &shown, "\n\n"]);
    for entry in [raft(), pbft()] {
        let protocol = entry.name;
        case(&format!("{protocol}: all nodes are healthy"), shown(entry, cluster(entry)));

        let mut nodes = cluster(entry);
        stop(&mut nodes, 2);
        case(&format!("{protocol}: one node is killed"), shown(entry, nodes));

        let mut nodes = cluster(entry);
        stop(&mut nodes, 1);
        if !entry.signs {
            lose_leader(&mut nodes);
        }
        case(&format!("{protocol}: the leader is killed"), shown(entry, nodes));

        let mut nodes = cluster(entry);
        (2..entry.default_nodes).for_each(|id| stop(&mut nodes, id));
        lose_leader(&mut nodes);
        case(&format!("{protocol}: there is no quorum"), shown(entry, nodes));

        let mut nodes: Vec<SampleNode> = (1..=4).map(|id| node(id, Some(1))).collect();
        let partition = split(&mut nodes);
        let status = assessed(entry, nodes, partition);
        case(&format!("{protocol}: a partition into two halves"), render(&status, &SCREEN).paint(false));

        let mut nodes = cluster(entry);
        nodes[1] = in_state(2, NodeState::Failed, Some("killed by SIGKILL"));
        nodes[2] = in_state(3, NodeState::Paused, None);
        nodes[3].1 = Some(Err(NoAnswer::denied("no answer within 500ms".to_owned())));
        report(&mut nodes[0]).replica.why.push("the disk is slow: new writes are refused".to_owned());
        case(&format!("{protocol}: several problems at once"), shown(entry, nodes));
    }
    for (who, accused) in [("the primary", 1), ("a backup", 4)] {
        let mut nodes = cluster(pbft());
        let info = &mut nodes[accused as usize - 1].0;
        info.malicious = Some("equivocate".to_owned());
        info.attack = Some(Attack::new("equivocate", 7));
        convict(&mut nodes, accused);
        case(&format!("{}: {who} is convicted", pbft().name), shown(pbft(), nodes));
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/inspect/status/golden");
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(path, &texts).unwrap();
    }
    assert_eq!(texts, std::fs::read_to_string(path).unwrap());
    assert!(texts.lines().all(|line| line.chars().count() <= 80));
}

#[test]
fn all_columns_are_shown_if_they_fit_or_on_request() {
    let status = assessed(pbft(), cluster(pbft()), Partition::default());
    let wide = render(&status, &Widths { table: None, text: None }).paint(false);
    assert_eq!(wide, render(&status, &Widths { table: Some(200), text: Some(200) }).paint(false));
    for title in ["PID", "LAST", "COMMITTED", "BEHIND", "LOW MARK", "WAITING"] {
        assert!(wide.contains(title), "{title}: {wide}");
    }
    let narrow = render(&status, &Widths { table: Some(20), text: Some(20) }).paint(false);
    assert!(narrow.contains("ID  STATE") && !narrow.contains("DIGEST"), "{narrow}");
}
