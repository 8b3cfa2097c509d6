//! Clusters whose nodes were started with `node`, as on several hosts: commands find them by configuration or address.

use std::path::PathBuf;

use consensusctl_cluster::config::ClusterConfig;

use crate::support::{Lab, Mode, Node, Running, eventually, http};

/// A cluster of `node` processes without a supervisor.
struct Hosts {
    lab: Lab,
    nodes: Vec<Node>,
}

impl Hosts {
    fn start(count: usize, more: &[&str]) -> Self {
        Self::of_authority(None, count, more)
    }

    /// Configures a cluster. If `authority` is given, the certificates come from that other cluster's CA.
    fn of_authority(authority: Option<&Self>, count: usize, more: &[&str]) -> Self {
        let hosts = Self { lab: Lab::new(count, Mode::Processes), nodes: Vec::new() };
        if let Some(other) = authority {
            std::fs::create_dir(hosts.lab.dir.path().join("keys")).unwrap();
            std::fs::copy(other.key("authority.key"), hosts.key("authority.key")).unwrap();
        }
        let members = std::fs::read_to_string(hosts.config()).unwrap();
        let data = hosts.lab.dir.path().join("data");
        std::fs::write(hosts.config(), format!("data_dir = '{}'\n{members}", data.display())).unwrap();
        hosts.lab.run(&["cluster", "new", &hosts.config()]).ok();
        std::fs::create_dir(hosts.lab.dir.path().join("data")).unwrap();
        let start = |id| {
            let config = hosts.lab.config();
            let dir = hosts.data(id);
            Node::start(&hosts.lab, id, &config, &dir, &[&["--create"], more].concat())
        };
        let nodes = (1..=count as u64).map(start).collect();
        Self { nodes, ..hosts }
    }

    fn config(&self) -> String {
        self.lab.config().to_str().unwrap().to_owned()
    }

    fn data(&self, id: u64) -> PathBuf {
        self.lab.dir.path().join("data").join(format!("node-{id}"))
    }

    /// A file in the directory of keys.
    fn key(&self, name: &str) -> String {
        self.lab.dir.path().join("keys").join(name).to_str().unwrap().to_owned()
    }

    fn address(&self, id: usize) -> String {
        format!("127.0.0.1:{}", self.lab.ports[id - 1])
    }
}

#[test]
fn a_cluster_without_a_supervisor_is_found_by_its_configuration_or_any_of_its_nodes() {
    let mut hosts = Hosts::start(3, &[]);
    let config = hosts.config();
    let waited = hosts.lab.run(&["wait", "--until", "healthy", "--config", &config, "--timeout", "60s"]).ok();
    assert!(
        waited.stdout.starts_with("lab (raft): leader ") && waited.stdout.contains(", healthy\n"),
        "{waited:#?}"
    );
    let second = hosts.address(2);
    let operator = hosts.key("operator.pem");
    for choice in [&["--config", &config][..], &["--endpoints", &second, "--cert", &operator]] {
        let status = eventually("it is healthy", || {
            Some(hosts.lab.run(&[&["status", "--output", "json"][..], choice].concat()).json())
                .filter(|it| it["healthy"] == true)
        });
        for node in status["nodes"].as_array().unwrap() {
            assert_eq!((&node["state"], &node["reachable"]), (&"running".into(), &true.into()), "{node}");
            assert!(node["pid"].is_null() && node["log"].is_null(), "only a supervisor knows: {node}");
        }
        assert!(!hosts.lab.run(&[&["status", "--wide"][..], choice].concat()).ok().stdout.contains("PID"));
    }
    let verified = hosts.lab.run(&["wal", "verify", "--config", &config]).ok();
    assert_eq!(verified.stdout.matches(": sound").count(), 3, "{verified:#?}");
    let none = hosts.lab.run(&["evidence", "list", "--config", &config]).ok();
    assert_eq!(none.stdout, "there is no evidence: nodes do not sign their messages\n");
    let log = |id| hosts.data(id).with_extension("log").to_str().unwrap().to_owned();
    let logs = hosts.lab.run(&["logs", "--file", &log(1), "--file", &log(2)]).ok().stdout;
    assert!(logs.contains("node-1 | ") && logs.contains("node-2 | "), "{logs}");

    // A node that does not answer is reported, and the others are still found.
    drop(hosts.nodes.remove(0));
    let status = eventually("node 1 is silent", || {
        let status = hosts.lab.run(&["status", "--config", &config, "--output", "json"]).json();
        (status["leader"].is_u64() && status["health"] == "degraded").then_some(status)
    });
    assert_eq!(status["nodes"][0]["state"], "unknown");
    assert!(status["headline"].as_str().unwrap().contains("node 1 does not answer"), "{status}");
    let both = format!("{},{second}", hosts.address(1));
    let output = hosts.lab.run(&["status", "--endpoints", &both, "--cert", &operator]);
    let warning = format!("warning: no answer from {}: Connection refused ", hosts.address(1));
    assert!(output.stderr.starts_with(&warning), "{output:#?}");
    assert!(output.stdout.contains("node 1 does not answer"), "{output:#?}");
}

#[test]
fn a_fault_that_has_not_reached_every_node_is_a_partial_result() {
    let mut hosts = Hosts::start(3, &["--laboratory"]);
    let config = hosts.config();
    hosts.lab.run(&["wait", "--until", "healthy", "--config", &config, "--timeout", "60s"]).ok();
    drop(hosts.nodes.remove(0));
    for command in [&["partition", "2"][..], &["heal"]] {
        hosts
            .lab
            .run(&[command, &["--config", &config]].concat())
            .fails(6, "error: no answer from node 1: any faults there are unknown and unchanged");
    }
}

#[test]
fn evidence_is_incomplete_if_more_replicas_are_silent_than_may_lie() {
    let lab = Lab::of("pbft", 4, Mode::Processes);
    lab.start().ok();
    lab.run(&["kill", "4"]).ok();
    lab.run(&["evidence", "list"]).ok();
    lab.run(&["kill", "3"]).ok();
    let listed = lab.run(&["evidence", "list"]);
    assert_eq!(listed.code, 6, "{listed:#?}");
    assert!(listed.stderr.contains("no answer from 2 nodes, so evidence may be missing"), "{listed:#?}");
}

#[test]
fn invalid_ways_to_choose_a_cluster_are_refused() {
    let (hosts, mut others) = {
        let hosts = Hosts::start(1, &[]);
        let others = Hosts::of_authority(Some(&hosts), 1, &[]);
        (hosts, others)
    };
    let config = hosts.config();
    let here = hosts.address(1);
    let there = others.address(1);
    let run = |args: &[&str]| hosts.lab.run(args);
    run(&["status", "--config", &config, "--endpoints", &here])
        .fails(2, "error: --config and --endpoints both choose a cluster\nhint: remove one of them");
    run(&["status", "--config", &config, "--cluster", "x"]).fails(
        2,
        "error: --cluster and --config both choose a cluster\n\
         hint: remove one of them",
    );
    let missing = "error: /nowhere/c.toml: cannot be read: No such file or directory (os error 2)";
    run(&["status", "--config", "/nowhere/c.toml"]).fails(2, missing);
    run(&["evidence", "list", "--config", "/nowhere/c.toml"]).fails(2, missing);
    run(&["status", "--endpoints", "127.0.0.1:1"]).fails(
        5,
        "error: no answer from 127.0.0.1:1: Connection refused (os error …)\n\
         hint: name running nodes, for example --endpoints host1:5001,host2:5001, and the operator's certificate with \
         --cert keys/operator.pem",
    );
    run(&["status", "--endpoints", &here]).fails(
        5,
        &format!(
            "error: no answer from {here}: only the operator of the cluster can do this: connect with the operator's \
             certificate, keys/operator.pem\n\
             hint: name running nodes, for example --endpoints host1:5001,host2:5001, and the operator's certificate \
             with --cert keys/operator.pem"
        ),
    );
    run(&["wait", "--until", "leader", "--endpoints", "nonsense"])
        .fails(2, "error: endpoint \"nonsense\" has no port: write it as host:port");
    let id = |hosts: &Hosts| ClusterConfig::load(&hosts.lab.config()).unwrap().cluster_id;
    let our_id = id(&hosts);
    let their_id = id(&others);
    let two_clusters = format!(
        "error: {here} belongs to the cluster lab, but {there} belongs to another cluster, lab (ids {our_id:016x} and \
         {their_id:016x})\n\
         hint: name nodes of only one cluster"
    );
    let operator = hosts.key("operator.pem");
    run(&["status", "--endpoints", &format!("{here},{there}"), "--cert", &operator]).fails(2, &two_clusters);
    run(&["logs", "--file", "/nowhere/node.log"]).fails(
        2,
        "error: /nowhere/node.log is not a file\n\
         hint: nodes that were started with `node` log to standard error: redirect it to a file",
    );
    // A node of another cluster has this address.
    let text = std::fs::read_to_string(&config).unwrap().replace(&here, &there);
    let wrong = hosts.lab.dir.path().join("wrong.toml");
    std::fs::write(&wrong, text).unwrap();
    let wrong = wrong.to_str().unwrap();
    let output = run(&["status", "--config", wrong]).fails(4, "");
    assert!(output.stdout.contains("its address is used by another cluster"), "{output:#?}");
    let timed_out = format!(
        "error: timed out after 300ms: no leader: no quorum: 0 of 1 nodes reachable, 1 needed; node 1: does not answer: \
         its address is used by another cluster: lab (id {their_id:016x})\n\
         hint: find the cause and its fix with: consensusctl doctor --config {wrong}"
    );
    run(&["wait", "--until", "leader", "--config", wrong, "--timeout", "300ms"]).fails(1, &timed_out);
    others.nodes.clear();
    std::fs::remove_dir_all(others.data(1)).unwrap();
    let no_data = format!(
        "error: no node of lab has its data on this machine\n\
         hint: looked for {}; to use other directories, pass them instead of --config",
        others.data(1).display()
    );
    run(&["wal", "verify", "--config", &others.config()]).fails(1, &no_data);
}

#[test]
fn logs_can_be_filtered_for_messages_storage_or_links_and_contain_no_frames() {
    let targets = ["consensusctl::messages: ", "consensusctl::storage: ", "consensusctl::transport: "];
    let filters = [
        ("debug", [true, true, true]),
        ("warn,consensusctl::messages=debug", [true, false, false]),
        ("warn,consensusctl::storage=debug", [false, true, false]),
        ("warn,consensusctl::transport=debug", [false, false, true]),
    ];
    for (filter, wanted) in filters {
        let hosts = Hosts::start(3, &["--log", filter]);
        hosts.lab.run(&["wait", "--until", "healthy", "--config", &hosts.config(), "--timeout", "60s"]).ok();
        let text = || std::fs::read_to_string(hosts.data(1).with_extension("log")).unwrap();
        eventually(filter, || {
            let text = text();
            targets.iter().zip(wanted).all(|(target, wanted)| !wanted || text.contains(target)).then_some(())
        });
        let text = text();
        for (target, wanted) in targets.iter().zip(wanted) {
            assert_eq!(text.contains(target), wanted, "{filter}: {target}");
        }
        assert!(!text.contains(" h2::") && !text.contains(" hyper"), "{filter}: frames are logged");
    }
}

#[test]
fn doctor_examines_the_node_of_its_host_without_the_operators_key() {
    let mut hosts = Hosts::start(3, &[]);
    hosts.lab.run(&["wait", "--until", "healthy", "--config", &hosts.config(), "--timeout", "60s"]).ok();
    let own_dir = hosts.lab.dir.path().join("own-host");
    let own_config = own_dir.join("cluster.toml");
    std::fs::create_dir_all(own_dir.join("keys")).unwrap();
    std::fs::copy(hosts.config(), &own_config).unwrap();
    std::fs::copy(hosts.key("node-1.pem"), own_dir.join("keys/node-1.pem")).unwrap();
    let kinds = |lab: &Lab| {
        let output =
            lab.run(&["doctor", "--config", own_config.to_str().unwrap(), "--output", "json"]).json();
        let faults = output["findings"].as_array().unwrap().iter().filter(|it| it["severity"] == "fault");
        faults.map(|it| it["kind"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    eventually("the node is well", || kinds(&hosts.lab).is_empty().then_some(()));
    // The key of a node opens no other node's status.
    let status = ["status", "--endpoints", &hosts.lab.address(2), "--cert", &hosts.key("node-1.pem")];
    assert_ne!(hosts.lab.run(&status).code, 0);
    hosts.nodes.pop();
    eventually("the lost peer is found", || (kinds(&hosts.lab) == ["node-down"]).then_some(()));
    hosts.nodes.clear();
    assert_eq!(kinds(&hosts.lab), ["node-down"]);
    std::fs::write(hosts.data(1).join("identity"), "damaged").unwrap();
    assert_eq!(kinds(&hosts.lab), ["storage"]);
}

#[test]
fn giving_up_a_replacement_removes_only_the_named_members() {
    let hosts = Hosts::start(3, &[]);
    let config = hosts.config();
    let run = |args: &[&str]| hosts.lab.run(&[args, &["--config", &config]].concat());
    let members = || run(&["member", "list"]).stdout;
    let begin_replacement = |new: &str| {
        let absent = format!("{new}=127.0.0.1:{new}");
        let command = hosts.lab.command(&["member", "replace", "1", &absent, "--config", &config]).spawn();
        let _interrupted = Running(command.unwrap());
        eventually("node 1 is leaving", || members().contains("leaving").then_some(()));
    };
    let settled_members = || {
        let list = eventually("the change is complete", || {
            Some(members()).filter(|list| list.contains("voter") && !list.contains("leaving"))
        });
        let rows = list.lines().filter(|line| line.contains("127.0.0.1"));
        rows.filter_map(|row| row.split_whitespace().next()).map(str::to_owned).collect::<Vec<_>>()
    };
    run(&["wait", "--until", "healthy", "--timeout", "60s"]).ok();

    begin_replacement("4");
    eventually("etcd's API removes node 4", || {
        http(&hosts.address(2), "POST /v3/cluster/member/remove", &[], r#"{"ID": 4}"#);
        Some(members()).filter(|list| list.contains("voter") && !list.contains("joining"))
    });
    assert_eq!(settled_members(), ["1", "2", "3"]);

    begin_replacement("5");
    run(&["member", "remove", "1", "5"]).ok();
    assert_eq!(settled_members(), ["2", "3"]);
}
