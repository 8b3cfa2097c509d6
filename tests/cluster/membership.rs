//! Membership changes as an operator makes them; the scenarios of the suite `members` make them under load.

use consensusctl_cluster::free_ports;

use crate::support::{Lab, Mode, eventually};

fn members(lab: &Lab) -> Vec<(u64, String)> {
    let listed = lab.run(&["member", "list", "--output", "json"]).ok().json();
    let members = listed["members"].as_array().cloned().unwrap_or_default();
    members
        .iter()
        .map(|member| {
            (
                member["id"].as_u64().unwrap_or_default(),
                member["member_role"].as_str().unwrap_or_default().to_owned(),
            )
        })
        .collect()
}

fn voters(ids: &[u64]) -> Vec<(u64, String)> {
    ids.iter().map(|id| (*id, "voter".to_owned())).collect()
}

#[test]
fn nodes_join_and_leave_and_mistakes_change_nothing() {
    for mode in [Mode::Processes, Mode::InProcess] {
        let lab = Lab::up(3, mode);
        lab.put("a", "1");
        let ports = free_ports(2).unwrap_or_else(|error| panic!("{error}"));
        let new = format!("4=127.0.0.1:{}", ports.first());
        lab.run(&["member", "add", &new]).ok();
        assert_eq!(members(&lab), voters(&[1, 2, 3, 4]));
        lab.run(&["member", "remove", "1"]).ok();
        assert_eq!(members(&lab), voters(&[2, 3, 4]));
        assert!(!lab.node_dir(1).exists() && lab.node_dir(4).exists());
        assert_eq!(lab.get("a"), "1");

        let refused: [(&[&str], i32, &str); 6] = [
            (&["member", "add", "3"], 2, "error: node 3 is already a member of the cluster"),
            (
                &["member", "remove", "1"],
                2,
                "error: node 1 is not a member of the cluster\nhint: its members are 2, 3, 4",
            ),
            (
                &["member", "promote", "9"],
                2,
                "error: node 9 is not a member of the cluster\nhint: its members are …",
            ),
            (&["member", "add", "--if-config", "1"], 1, "error: the members were not changed: …"),
            (
                &["member", "remove", "2,3,4"],
                2,
                "error: a cluster needs at least one member that votes\nhint: to stop the cluster and delete its data, \
                 run: consensusctl cluster down --wipe …",
            ),
            (
                &["cluster", "scale", "0"],
                2,
                "error: a cluster needs at least one member that votes\nhint: to stop the cluster and delete its data, \
                 run: consensusctl cluster down --wipe …",
            ),
        ];
        for (args, code, error) in refused {
            lab.run(args).fails(code, error);
        }
        assert_eq!(members(&lab), voters(&[2, 3, 4]));
        lab.run(&["cluster", "restart"]).ok();
        assert_eq!((lab.get("a"), members(&lab)), ("1".to_owned(), voters(&[2, 3, 4])));
    }
}

/// Removes the leader twice in a row, and checks that its data is deleted. The supervisor has to wait for an election
/// each time, because a leader must confirm the removal first.
#[test]
fn one_leader_after_the_other_is_removed() {
    let lab = Lab::up(4, Mode::InProcess);
    for _ in 0..2 {
        let leader = eventually("there is a leader", || lab.status()["leader"].as_u64());
        lab.run(&["member", "remove", &leader.to_string()]).ok();
        assert!(!lab.node_dir(leader).exists());
    }
}

#[test]
fn a_supervisor_does_not_restart_a_node_that_was_removed_behind_its_back() {
    let lab = Lab::up(3, Mode::Processes);
    let config = lab.state_dir().join(&lab.name).join("cluster.toml");
    let operator = config.with_file_name("keys/operator.pem").display().to_string();
    lab.run(&["member", "remove", "3", "--endpoints", &lab.address(1), "--cert", &operator]).ok();
    eventually("node 3 has exited", || (lab.status()["nodes"][2]["state"] == "stopped").then_some(()));
    let why = "removed from the cluster; delete its data with: consensusctl member remove 3 …";
    lab.run(&["cluster", "restart", "3"]).fails(1, &lab.failed_to_start(3, why));
    lab.run(&["member", "remove", "3"]).ok();
    assert!(!lab.node_dir(3).exists());
}

#[test]
fn a_node_without_its_data_comes_back_only_when_the_others_know_it() {
    let lab = Lab::up(3, Mode::Processes);
    lab.put("a", "1");
    lab.run(&["kill", "2"]).ok();
    assert!(std::fs::remove_dir_all(lab.node_dir(2)).is_ok());
    lab.run(&["cluster", "restart", "2"])
        .fails(1, &lab.failed_to_start(2, &format!("{} holds no data. …", lab.node_dir(2).display())));
    lab.run(&["member", "recover", "2"]).ok();
    assert_eq!(members(&lab), voters(&[1, 2, 3]));
    lab.run(&["kill", "3"]).ok();
    // Without node 2, a write would have no quorum.
    lab.put("a", "2");
    lab.run(&["kill", "1"]).ok();
    lab.run(&["member", "recover", "2", "--timeout", "2s"]).fails(1, "error: …\nhint: …");
}

#[test]
fn a_change_that_endangers_the_quorum_is_refused() {
    let lab = Lab::up(5, Mode::InProcess);
    lab.run(&["kill", "5"]).ok();
    let refused = |what: &str| {
        format!(
            "error: the members were not changed: node 5 is down, so {what}\nhint: repair or remove node 5 first…"
        )
    };
    lab.run(&["member", "set", "1,5", "--force"]).fails(1, &refused("the cluster would lose its quorum"));
    lab.run(&["member", "remove", "4"]).fails(1, &refused("one more failure would stop the cluster"));
    lab.run(&["member", "remove", "4", "--force"]).ok();
    lab.run(&["member", "remove", "5"]).ok();
    assert_eq!(members(&lab), voters(&[1, 2, 3]));
}

#[test]
fn a_pbft_cluster_keeps_its_changed_members_and_keys() {
    let lab = Lab::of("pbft", 5, Mode::InProcess);
    lab.start().ok();
    lab.run(&["member", "remove", "5"]).ok();
    lab.put("a", "1");
    for owner in ["operator", "1001"] {
        lab.run(&["keys", "replace", owner]).ok();
    }
    lab.run(&["keys", "revoke", "1002"]).ok();
    let clients = "hint: the clients are 1001, 1003, 1004, 1005";
    lab.run(&["keys", "add", "1003"]).fails(
        2,
        &format!("error: client 1003 already has a key\n{clients}; choose another id, or use `keys replace`"),
    );
    lab.run(&["keys", "replace", "1002"])
        .fails(2, &format!("error: there is no client 1002\n{clients}; to add one, use `keys add`"));
    lab.run(&["member", "recover", "4"]).ok();
    lab.run(&["cluster", "down"]).ok();
    lab.run(&["cluster", "up", "--name", "lab", "--in-process"]).ok();
    assert_eq!((lab.get("a"), members(&lab)), ("1".to_owned(), voters(&[1, 2, 3, 4])));
    lab.run(&["keys", "revoke", "1002"]).fails(
        2,
        "error: only the key of a client can be revoked\nhint: the clients are 1001, 1003, 1004, 1005",
    );
}
