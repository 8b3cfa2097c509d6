//! Clusters with the same members are kept apart by their ids. An id is generated once, written to the configuration,
//! and checked wherever something could come from another cluster.

use std::fs;
use std::path::{Path, PathBuf};

use consensusctl_client::ControlClient;
use consensusctl_cluster::config::{ClusterConfig, Draft};
use consensusctl_net::tls::ClientTls;
use consensusctl_server::registry::Entry;
use consensusctl_telemetry::NodeStatus;
use tokio::runtime::Runtime;

use crate::support::{Lab, Mode, Node, eventually};

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Adds an id to the lab's configuration.
#[track_caller]
fn identify(lab: &Lab) -> u64 {
    lab.run(&["cluster", "new", text(&lab.config())]).ok();
    ClusterConfig::load(&lab.config()).unwrap().cluster_id
}

/// A lab whose nodes are started with `node`, without a supervisor.
struct Hosts {
    lab: Lab,
    nodes: Vec<Node>,
}

impl Hosts {
    fn new(lab: Lab) -> Self {
        Self { lab, nodes: Vec::new() }
    }

    fn data_dir(&self, id: u64) -> PathBuf {
        self.lab.dir.path().join(format!("host-{id}"))
    }

    fn start(&mut self, id: u64, config: &Path, more: &[&str]) {
        let node = Node::start(&self.lab, id, config, &self.data_dir(id), more);
        self.nodes.push(node);
    }

    fn kv(&self, args: &[&str]) -> String {
        let config = self.lab.config();
        let args = [&["kv"], args, &["--config", text(&config), "--timeout", "30s"]].concat();
        self.lab.run(&args).ok().stdout.trim_end().to_owned()
    }

    fn report(&self, id: u64) -> Option<NodeStatus> {
        let address = format!("127.0.0.1:{}", self.lab.ports[id as usize - 1]);
        let operator = fs::read_to_string(self.lab.dir.path().join("keys/operator.pem")).unwrap();
        let tls = ClientTls::issued(&operator).unwrap();
        let asked = async { ControlClient::new(&address, Some(&tls)).unwrap().status(true).await.ok() };
        Runtime::new().unwrap().block_on(asked)
    }

    /// Waits until node `id` reports a problem whose text contains all of these words.
    #[track_caller]
    fn reports(&self, id: u64, words: &[&str]) {
        eventually("the node reports what is wrong with its links", || {
            let why = self.report(id)?.replica.why;
            why.iter().any(|line| words.iter().all(|word| line.contains(word))).then_some(())
        });
    }
}

#[test]
fn a_node_refuses_a_configuration_without_an_id_and_names_the_command_that_adds_one() {
    let lab = Lab::new(3, Mode::Processes);
    let path = lab.config();
    let config = text(&path);
    let before = fs::read_to_string(&path).unwrap();
    let node = ["node", "--id", "1", "--config", config, "--create"];
    let no_id = format!(
        "error: {config}: has no cluster_id, which distinguishes this cluster from others with the same members\n\
         hint: add one with `consensusctl cluster new {config}`, then copy the file to every host of the cluster"
    );
    lab.run(&node).fails(2, &no_id);
    assert!(!lab.state_dir().exists(), "the state directory was created");
    lab.run(&["kv", "get", "a", "--config", config]).fails(2, &no_id);

    let exists = format!(
        "error: {config} already exists; nothing was changed\n\
         hint: choose another directory; `consensusctl cluster new {config}` without other options adds an id if there is none"
    );
    lab.run(&["cluster", "new", config, "--nodes", "3"]).fails(2, &exists);
    let nothing_to_replace = format!(
        "error: {config} has no id to replace\nhint: to add one, run: consensusctl cluster new {config}"
    );
    lab.run(&["cluster", "new", config, "--replace-id"]).fails(2, &nothing_to_replace);
    let id = identify(&lab);
    let time = ClusterConfig::load(&path).unwrap().created_ms.unwrap();
    assert_eq!(
        fs::read_to_string(&path).unwrap(),
        format!("created_ms = {time}\ncluster_id = {id:#018x}\n\n{before}")
    );
    let has_id = format!(
        "error: {config} already has the id {id:016x}; nothing was changed\n\
         hint: to start over without that cluster's data, run: consensusctl cluster new {config} --replace-id"
    );
    lab.run(&["cluster", "new", config]).fails(1, &has_id);
    let json = lab.run(&["cluster", "new", config, "--replace-id", "--output", "json"]).ok().json();
    let replaced = ClusterConfig::load(&path).unwrap().cluster_id;
    assert_ne!(replaced, id);
    assert_eq!(json["cluster_id"], format!("{replaced:016x}"));
}

#[test]
fn a_new_configuration_is_complete_and_nothing_is_overwritten() {
    let lab = Lab::new(1, Mode::Processes);
    for entry in [consensusctl_protocols::raft(), consensusctl_protocols::pbft()] {
        let dir = lab.dir.path().join(entry.name);
        fs::create_dir(&dir).unwrap();
        let path = dir.join("cluster.toml");
        let members = "a:7001,b:7001,c:7001,[::1]:7001";
        let new =
            ["cluster", "new", text(&path), "--protocol", entry.name, "--name", "ours", "--member", members];
        lab.run(&new).ok();
        let config = ClusterConfig::load(&path).unwrap();
        assert_eq!((config.name.as_str(), config.protocol, config.members.len()), ("ours", entry.name, 4));
        assert_eq!(config.members[3].address, "[::1]:7001");
        for member in &config.members {
            assert_eq!(member.key_file.as_ref().is_some_and(|file| file.exists()), entry.signs);
            assert_eq!(member.public_key.is_some(), entry.signs);
        }
        fs::remove_file(&path).unwrap();
        let exists = format!(
            "error: {} already contains the keys of a cluster; nothing was changed\n\
             hint: put the configuration of each cluster into a directory of its own",
            dir.join("keys").display()
        );
        lab.run(&new).fails(1, &exists);
        assert!(!path.exists());
    }
    let path = lab.dir.path().join("other.toml");
    let new = |more: &[&str]| lab.run(&[&["cluster", "new", text(&path)], more].concat());
    new(&["--protocol", "paxos"]).fails(2, "error: unknown protocol paxos; known protocols: raft, pbft");
    new(&["--member", "nowhere"]).fails(
        2,
        "error: invalid value 'nowhere' for '--member <ADDRESS>': invalid address `nowhere`: the port is missing; \
         write it as in 127.0.0.1:5001",
    );
    new(&["--member", "a:1,a:1"]).fails(2, &format!("error: {}:15: duplicate address a:1", text(&path)));
    new(&["--nodes", "40"]).fails(2, "error: a cluster can have 1 to 31 nodes, not 40");
    new(&["--name", "a/b"]).fails(
        2,
        "error: invalid cluster name \"a/b\": use 1 to 64 letters, digits, `-`, `_` or `.`, beginning with a letter \
         or digit",
    );
    let missing = format!("error: cannot replace the id in {}: there is no such file", text(&path));
    new(&["--replace-id"]).fails(2, &missing);
    lab.run(&["cluster", "new", "/nowhere/at/all.toml"])
        .fails(1, "error: cannot write /nowhere/at/all.toml: No such file or directory (os error 2)");
    assert!(!path.exists());
    new(&["--nodes", "3"]).ok();
    assert_eq!(ClusterConfig::load(&path).unwrap().members[2].address, "host-3:5001");
}

/// Because of a wrong address, a node calls a node of another cluster with the same name, protocol and node ids.
#[test]
fn a_wrong_address_does_not_connect_two_clusters_and_both_sides_report_it() {
    let [mut ours, mut theirs] = [(); 2].map(|()| Hosts::new(Lab::new(3, Mode::Processes)));
    identify(&ours.lab);
    identify(&theirs.lab);
    let our_config = ours.lab.config();
    let their_config = theirs.lab.config();
    for id in 1..=3 {
        theirs.start(id, &their_config, &["--create"]);
    }
    theirs.kv(&["put", "whose", "theirs"]);
    for id in 1..=3 {
        ours.start(id, &our_config, &["--create"]);
    }
    ours.kv(&["put", "whose", "ours"]);
    ours.nodes.clear();
    // Host 1 has a wrong address for node 3.
    let mistaken = ours.lab.dir.path().join("mistaken.toml");
    let right = format!(":{}", ours.lab.ports[2]);
    let wrong = format!(":{}", theirs.lab.ports[2]);
    fs::write(&mistaken, fs::read_to_string(&our_config).unwrap().replace(&right, &wrong)).unwrap();
    ours.start(1, &mistaken, &[]);
    ours.start(2, &our_config, &[]);
    for round in 0..20 {
        ours.kv(&["put", "whose", &format!("ours {round}")]);
    }
    let why = "its certificate is from another cluster's CA";
    ours.reports(1, &["the node at", &wrong, "is not trusted", why]);
    let log = theirs.data_dir(3).with_extension("log");
    eventually("the other side logs it, too", || {
        let words =
            "a TLS handshake failed from=127.0.0.1 reason=\"it does not accept this node's certificate\"";
        fs::read_to_string(&log).unwrap().contains(words).then_some(())
    });
    assert_eq!(theirs.kv(&["get", "whose"]), "theirs");
    theirs.kv(&["put", "whose", "theirs again"]);
    assert_eq!(theirs.kv(&["get", "whose"]), "theirs again");
    assert_eq!(ours.kv(&["get", "whose"]), "ours 19");
}

fn signing() -> &'static Entry {
    consensusctl_protocols::pbft()
}

/// If a host still has data of a deleted cluster, that data must not get into the cluster that replaces it.
#[test]
fn a_recreated_cluster_takes_no_data_of_the_old_one() {
    for entry in [consensusctl_protocols::raft(), consensusctl_protocols::pbft()] {
        let mut hosts = Hosts::new(Lab::of(entry.name, 4, Mode::Processes));
        let path = hosts.lab.dir.path().join("cluster.toml");
        let members: Vec<_> = hosts.lab.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let new = ["cluster", "new", text(&path), "--protocol", entry.name, "--member", &members.join(",")];
        hosts.lab.run(&new).ok();
        fs::rename(&path, hosts.lab.config()).unwrap();
        let config = hosts.lab.config();
        let old_id = ClusterConfig::load(&config).unwrap().cluster_id;
        for id in 1..=4 {
            hosts.start(id, &config, &["--create"]);
        }
        for round in 0..10 {
            hosts.kv(&["put", "age", &format!("old {round}")]);
        }
        hosts.nodes.clear();
        hosts.lab.run(&["cluster", "new", "--replace-id", text(&config)]).ok();
        let new_id = ClusterConfig::load(&config).unwrap().cluster_id;
        // The old data on host 4 is not removed.
        for id in 1..=3 {
            fs::remove_dir_all(hosts.data_dir(id)).unwrap();
            hosts.start(id, &config, &["--create"]);
        }
        let data_dir = hosts.data_dir(4);
        let node = ["node", "--id", "4", "--config", text(&config), "--data-dir", text(&data_dir)];
        let refused = format!(
            "error: {} belongs to cluster {old_id:016x}, not {new_id:016x}; point the node at its own data directory",
            data_dir.join("identity").display()
        );
        hosts.lab.run(&node).fails(1, &refused);
        fs::remove_dir_all(&data_dir).unwrap();
        hosts.start(4, &config, &["--create"]);
        hosts.kv(&["put", "age", "new"]);
        assert_eq!(hosts.kv(&["get", "age"]), "new");
        for id in 1..=3 {
            assert!(hosts.report(id).unwrap().replica.convicted.is_empty(), "an honest node is convicted");
        }
    }
}

#[test]
fn a_fresh_start_never_reuses_the_id_of_the_old_data() {
    let lab = Lab::of(signing().name, 4, Mode::InProcess);
    let config = lab.config();
    let id = identify(&lab);
    let effective = || ClusterConfig::load(&lab.state_dir().join(&lab.name).join("cluster.toml")).unwrap();
    lab.start().ok();
    assert_eq!(effective().cluster_id, id);
    lab.run(&["cluster", "down"]).ok();
    let file = text(&config);
    let same_id = format!(
        "error: {file} has the cluster_id {id:#018x} of the data that --fresh would delete\n\
         hint: give the new cluster its own id first: consensusctl cluster new --replace-id {file}"
    );
    lab.start_with(&["--fresh"]).fails(1, &same_id);
    let keys = effective().public_keys();
    lab.start().ok();
    lab.run(&["cluster", "down"]).ok();
    lab.run(&["cluster", "new", "--replace-id", text(&config)]).ok();
    let new_id = Draft::load(&config, None).unwrap().named_id().unwrap();
    let other_id = format!(
        "error: the cluster lab in {} already exists with the cluster_id {id:#018x}, not {new_id:#018x}\n\
         hint: to keep the data, use the old value or choose another --name; to delete the data: consensusctl cluster \
         up --fresh --config {file} {}",
        lab.state_dir().join("lab").display(),
        lab.choice()
    );
    lab.start().fails(1, &other_id);
    lab.start_with(&["--fresh"]).ok();
    assert_eq!(effective().cluster_id, new_id);
    assert!(effective().public_keys().values().all(|key| keys.values().all(|old| old != key)));
}

#[test]
fn a_wrong_address_or_directory_leads_to_no_other_cluster() {
    let one = Lab::up(1, Mode::InProcess);
    let other = Lab::up(1, Mode::InProcess);
    let config = fs::read_to_string(one.state_dir().join(&one.name).join("cluster.toml")).unwrap();
    let wrong = one.dir.path().join("wrong.toml");
    fs::write(&wrong, config.replace(&one.address(1), &other.address(1))).unwrap();
    let id = |lab: &Lab| {
        let config = ClusterConfig::load(&lab.state_dir().join(&lab.name).join("cluster.toml"));
        format!("{:016x}", config.unwrap().cluster_id)
    };
    let own = id(&one);
    let others = id(&other);
    let refused = format!(
        "error: {} refused: this node belongs to the cluster {others}, but the call is for the cluster {own}",
        other.address(1)
    );
    one.run(&["kv", "put", "a", "x", "--config", text(&wrong)]).fails(1, &refused);
    one.run(&["kv", "get", "a", "--config", text(&wrong)]).fails(1, &refused);

    // By default, the data of both would be in the same directory.
    other.put("a", "precious");
    other.run(&["cluster", "down"]).ok();
    let clean = ["wal", "clean", "--config", text(&wrong)];
    let foreign = format!(
        "error: {} holds data of another cluster: its id is {others}, but that of lab in {} is {own}\n\
         hint: to use these directories anyway, pass them instead of --config",
        other.node_dir(1).display(),
        text(&wrong)
    );
    other.run(&clean).fails(2, &foreign);
    other.start().ok();
    assert_eq!(other.get("a"), "precious");
}
