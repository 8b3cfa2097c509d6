//! Years in the life of a cluster on several hosts: new members, old data, new keys and certificates. Each host has
//! only a copy of its own folder, and loses its rollback marker whenever its node stops.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use consensusctl_cluster::config::ClusterConfig;
use consensusctl_cluster::{free_ports, host_folder};
use consensusctl_core::{CommitPoint, NodeId};
use consensusctl_kv::RangeRequest;
use consensusctl_wal::{Identity, OwnMarker, PeerMarkers, RealDisk, RollbackMarker};

use crate::support::{CommandOutput, Lab, Mode, Node, Running, eventually};

struct Hosts {
    nodes: BTreeMap<u64, Node>,
    lab: Lab,
    /// The operator's configuration file.
    config: PathBuf,
}

/// Copies the contents of a directory, as `scp -r` would.
fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-RLp").arg(from.join(".")).arg(to).status().unwrap().success());
}

impl Hosts {
    /// Starts a cluster, with a port for one more node.
    fn new(protocol: &'static str, count: u64) -> Self {
        let hosts = Self::with(protocol, count, "--create");
        // A quorum serves before the last founder has its proof.
        hosts.run(&["wait", "--until", "ready", "--timeout", "60s"]).ok();
        hosts.put("1");
        hosts
    }

    fn with(protocol: &'static str, count: u64, how: &str) -> Self {
        let mut hosts = Self::configured(protocol, count);
        (1..=count).for_each(|id| hosts.install(id, how));
        hosts
    }

    fn configured(protocol: &'static str, count: u64) -> Self {
        let lab = Lab::of(protocol, count as usize + 1, Mode::Processes);
        let config = lab.dir.path().join("operator/cluster.toml");
        fs::create_dir(config.parent().unwrap()).unwrap();
        let members = (1..=count).map(|id| lab.address(id)).collect::<Vec<_>>().join(",");
        lab.run(&["cluster", "new", config.to_str().unwrap(), "--protocol", protocol, "--member", &members])
            .ok();
        Self { nodes: BTreeMap::new(), lab, config }
    }

    fn path(&self, id: u64, name: &str) -> PathBuf {
        self.lab.dir.path().join(format!("host-{id}")).join(name)
    }

    fn owner(&self, id: u64) -> Identity {
        ClusterConfig::load(&self.config).unwrap().identity_of(NodeId(id))
    }

    fn install(&mut self, id: u64, how: &str) {
        copy(&host_folder(&self.config, id), &self.path(id, ""));
        self.start(id, &how.split(' ').collect::<Vec<_>>());
    }

    fn start(&mut self, id: u64, more: &[&str]) {
        self.nodes.remove(&id);
        let marker = self.path(id, "volatile-marker");
        if marker.exists() {
            fs::remove_file(&marker).unwrap();
        }
        let mut args = more.to_vec();
        if !more.contains(&"--marker") {
            args.extend(["--marker", marker.to_str().unwrap()]);
        }
        self.nodes.insert(
            id,
            Node::start(&self.lab, id, &self.path(id, "cluster.toml"), &self.path(id, "data"), &args),
        );
    }

    fn run(&self, args: &[&str]) -> CommandOutput {
        self.lab.run(&[args, &["--config", self.config.to_str().unwrap()]].concat())
    }

    /// Runs a subcommand of `keys` that issues certificates.
    fn issue(&self, args: &[&str]) -> CommandOutput {
        self.lab.run(&[&["keys"], args, &["--config", self.config.to_str().unwrap()]].concat())
    }

    #[track_caller]
    fn put(&self, value: &str) {
        self.run(&["kv", "put", "a", value, "--timeout", "60s"]).ok();
    }

    #[track_caller]
    fn get(&self) -> String {
        self.run(&["kv", "get", "a", "--timeout", "60s"]).ok().stdout.trim_end().to_owned()
    }

    #[track_caller]
    fn wait_until_healthy(&self) {
        self.run(&["wait", "--until", "healthy", "--timeout", "60s"]).ok();
    }

    #[track_caller]
    fn logs(&self, id: u64, words: &str) {
        eventually(words, || {
            fs::read_to_string(self.path(id, "data.log")).unwrap().contains(words).then_some(())
        });
    }

    #[track_caller]
    fn reports(&self, words: &str) {
        eventually(words, || {
            let status = self.run(&["status", "--output", "json"]);
            status.stdout.contains(words).then_some(())
        });
    }

    /// A number in the status of a node.
    fn number(&self, id: u64, name: &str) -> u64 {
        eventually(name, || {
            self.run(&["status", "--output", "json"]).json()["nodes"][id as usize - 1][name].as_u64()
        })
    }

    /// The incarnation with which a node has last started.
    fn incarnation(&self, id: u64) -> u64 {
        let log = fs::read_to_string(self.path(id, "data.log")).unwrap();
        log.rsplit_once("starts (incarnation ").unwrap().1.split(')').next().unwrap().parse().unwrap()
    }

    /// Waits until node `witness` has recorded the current incarnation of node `id`.
    fn remembers(&self, witness: u64, id: u64) {
        let run = self.incarnation(id);
        eventually("the witness remembers the run", || {
            let peers = fs::read_to_string(self.path(witness, "data/peers")).ok()?;
            let is_it =
                |line: &str| line.starts_with(&format!("peer = {id} ")) && line.contains(&format!(" {run} "));
            peers.lines().any(is_it).then_some(())
        });
    }

    /// Waits until a node has written down what it now knows to be committed, and returns that.
    fn saves_commit(&self, id: u64) -> CommitPoint {
        let committed = self.number(id, "committed");
        eventually("the node has written down what is committed", || {
            let known = PeerMarkers::read(&RealDisk, &self.path(id, "data")).unwrap();
            known.committed.latest.filter(|point| point.index.0 >= committed)
        })
    }

    /// Stops a node, and replaces its data by a copy.
    fn put_back(&mut self, id: u64, name: &str) {
        self.nodes.remove(&id);
        fs::remove_dir_all(self.path(id, "data")).unwrap();
        copy(&self.path(id, name), &self.path(id, "data"));
    }

    /// Writes through this node only.
    #[track_caller]
    fn put_at(&self, id: u64, key: &str) {
        let put = ["kv", "put", key, "1", "--endpoints", &self.lab.address(id), "--timeout", "5s"];
        eventually("a write through the node", || (self.lab.run(&put).code == 0).then_some(()));
    }

    #[track_caller]
    fn raises_alarm(&self) {
        eventually("the alarm", || self.run(&["kv", "alarm", "list"]).stdout.to_lowercase().find("corrupt"));
    }

    /// Lets node 3 run for a while, stops all nodes, and puts its earlier data back.
    fn roll_back(&mut self) {
        self.nodes.remove(&3);
        copy(&self.path(3, "data"), &self.path(3, "old"));
        self.start(3, &[]);
        self.put("2");
        self.remembers(2, 3);
        self.nodes.clear();
        self.put_back(3, "old");
    }
}

#[test]
fn a_member_moves_to_a_new_host() {
    for protocol in ["raft", "pbft"] {
        let mut hosts = Hosts::new(protocol, 4);
        hosts
            .run(&["member", "add", "5"])
            .fails(2, "error: node 5 is new, so its address is needed\nhint: write it as 5=HOST:PORT");
        let added = hosts.run(&["member", "add", "--learner", &format!("5={}", hosts.lab.address(5))]).ok();
        assert!(
            added.stderr.contains("or: consensusctl node --id 5 --config cluster.toml --join"),
            "{added:#?}"
        );
        hosts
            .run(&["node", "--id", "5", "--create"])
            .fails(2, "error: --create is only for a new cluster, …\nhint: …");
        hosts.install(5, "--join");
        hosts.run(&["member", "set", "2,3,4,5", "--timeout", "60s"]).ok();
        assert!(!host_folder(&hosts.config, 1).exists());
        hosts.nodes.retain(|id, _| *id > 2);
        // Its file knows nothing of the change.
        hosts.start(3, &[]);
        assert_eq!(hosts.get(), "1", "{protocol}: node 5 counts");
        hosts.run(&["member", "move", "2", &hosts.lab.address(1), "--timeout", "60s"]).ok();
        hosts.install(2, "--laboratory");
        hosts.wait_until_healthy();
    }
}

#[test]
fn clients_reach_a_byzantine_cluster_that_has_moved_as_a_whole() {
    let mut hosts = Hosts::new("pbft", 4);
    // From now on, the replicated configuration has addresses.
    hosts.run(&["member", "move", "4", &hosts.lab.address(5), "--timeout", "60s"]).ok();
    hosts.nodes.clear();
    let elsewhere = Lab::new(4, Mode::Processes);
    let mut config = fs::read_to_string(&hosts.config).unwrap();
    for (old, new) in [1, 2, 3, 5].into_iter().zip(1..) {
        config = config.replace(&hosts.lab.address(old), &elsewhere.address(new));
    }
    fs::write(&hosts.config, config).unwrap();
    (1..=4).for_each(|id| hosts.install(id, "--laboratory"));
    hosts.put("2");
    hosts.run(&["member", "move", "1", &elsewhere.address(1), "--timeout", "60s"]).ok();
}

#[test]
fn a_removed_node_exits_and_its_id_stays_taken() {
    for (protocol, last) in [("raft", 3), ("pbft", 5)] {
        let mut hosts = Hosts::new(protocol, last);
        let id = last.to_string();
        hosts.nodes.remove(&last);
        copy(&hosts.path(last, "data"), &hosts.path(last, "before"));
        hosts.start(last, &[]);
        hosts.run(&["member", "remove", &id, "--force", "--timeout", "60s"]).ok();
        assert_eq!(hosts.nodes.get_mut(&last).unwrap().exit_code(), Some(7), "{protocol}");
        hosts.logs(last, "this node was removed from the cluster");

        // With this data, it knows nothing of its removal, and has to be told.
        hosts.put_back(last, "before");
        hosts.start(last, &[]);
        assert_eq!(hosts.nodes.get_mut(&last).unwrap().exit_code(), Some(7), "{protocol}");
        hosts.wait_until_healthy();

        let next = last + 1;
        let address = hosts.lab.address(last + 1);
        hosts.run(&["member", "add", &format!("{id}={address}")]).fails(
            2,
            &format!("error: node {id} was removed, and its id cannot be used again\nhint: the next free id is {next}"),
        );
        let added = hosts.run(&["member", "add", "--learner", &address, "--timeout", "60s"]).ok();
        assert!(added.stderr.contains(&format!("node --id {next} ")), "{added:#?}");
    }
}

#[test]
fn a_pbft_cluster_tolerates_more_faults_only_once_every_member_knows_it() {
    let mut hosts = Hosts::new("pbft", 3);
    let old = hosts.config.with_file_name("old.toml");
    hosts.run(&["member", "add", "--learner", &hosts.lab.address(4), "--timeout", "60s"]).ok();
    hosts.install(4, "--join");
    hosts.wait_until_healthy();
    hosts.nodes.remove(&3);
    let promote = ["member", "promote", "4", "--timeout", "60s", "--config", hosts.config.to_str().unwrap()];
    let mut promote = Running(hosts.lab.command(&promote).stderr(Stdio::piped()).spawn().unwrap());
    let mut notes = BufReader::new(promote.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(notes.any(|note| note.contains("only once the new configuration has reached node 3")));
    let min_faults = |hosts: &Hosts| ClusterConfig::load(&hosts.config).unwrap().trusted().min_faults;
    assert_eq!(min_faults(&hosts), 0);
    hosts.start(3, &[]);
    assert!(promote.0.wait().unwrap().success());
    assert_eq!(min_faults(&hosts), 1);

    // A file that does not list a client must not be used to replace its key.
    fs::copy(&hosts.config, &old).unwrap();
    hosts.run(&["keys", "add", "1050"]).ok();
    hosts.lab.run(&["keys", "add", "1050", "--config", old.to_str().unwrap()]).fails(
        2,
        "error: client 1050 already has a key\nhint: the configuration file does not list it: use the newest copy of the file",
    );
}

#[test]
fn a_backup_is_restored_to_several_hosts() {
    let old = Hosts::new("raft", 1);
    let backup = old.lab.dir.path().join("backup").display().to_string();
    old.run(&["backup", "save", &backup]).ok();
    for (protocol, trust) in [("raft", ""), ("pbft", " --unverified")] {
        let mut hosts = Hosts::with(protocol, 4, &format!("--restore={backup}{trust}"));
        assert_eq!(hosts.get(), "1");
        hosts.wait_until_healthy();
        let members = hosts.run(&["member", "list", "--output", "json"]).ok().json();
        // Raft's first leader writes the bootstrap members into its log.
        let bootstrap = if protocol == "raft" { 2 } else { 0 };
        assert_eq!(members["index"], bootstrap, "{protocol}: the members have never changed");
        hosts.nodes.remove(&1);
        assert_eq!(hosts.get(), "1", "{protocol}: the others have the data, too");
    }
}

#[test]
fn a_host_that_did_not_get_the_backup_is_refused_until_it_has() {
    let old = Hosts::new("raft", 1);
    let restore = format!("--restore={}", old.lab.dir.path().join("backup").display());
    old.run(&["backup", "save", &restore["--restore=".len()..]]).ok();
    let mut hosts = Hosts::configured("raft", 3);
    for (id, how) in [(1, &*restore), (2, &restore), (3, "--create")] {
        hosts.install(id, how);
    }
    hosts.reports("node 3 started without a backup, but this replica with the backup of state ");
    hosts.nodes.remove(&3);
    fs::remove_dir_all(hosts.path(3, "data")).unwrap();
    hosts.start(3, &[&restore]);
    hosts.wait_until_healthy();
    assert_eq!(hosts.get(), "1");
}

#[test]
fn a_raft_node_learns_from_a_peer_that_its_data_is_old() {
    let mut hosts = Hosts::new("raft", 3);
    hosts.roll_back();
    hosts.start(2, &[]);
    hosts.start(3, &[]);
    hosts.logs(3, "is an older copy of the data directory");
    assert_ne!(hosts.run(&["kv", "get", "a", "--timeout", "2s"]).code, 0, "node 3 does not count");
    hosts.start(1, &[]);
    assert_eq!(hosts.get(), "2");
    hosts.wait_until_healthy();
}

#[test]
fn a_node_whose_clock_was_ahead_writes_again_after_it_has_lost_its_data() {
    let mut hosts = Hosts::new("raft", 3);
    // A rollback marker gives it the incarnation that it would get in the year 2100.
    let marker = hosts.path(3, "marker");
    let incarnation = 4_102_444_800_000;
    hosts.nodes.remove(&3);
    fs::remove_dir_all(hosts.path(3, "data")).unwrap();
    OwnMarker::from(RollbackMarker { incarnation, ..RollbackMarker::default() })
        .write(&RealDisk, &marker, &hosts.owner(3))
        .unwrap();
    hosts.start(3, &["--join", "--marker", marker.to_str().unwrap()]);
    hosts.put_at(3, "ahead");
    for peers_remember in [true, false] {
        hosts.wait_until_healthy();
        hosts.remembers(1, 3);
        hosts.nodes.remove(&3);
        fs::remove_dir_all(hosts.path(3, "data")).unwrap();
        for id in [1, 2].into_iter().filter(|_| !peers_remember) {
            hosts.nodes.remove(&id);
            let data = hosts.path(id, "data");
            let founders = PeerMarkers::read(&RealDisk, &data).unwrap().founders;
            PeerMarkers { founders, ..PeerMarkers::default() }
                .write(&RealDisk, &data, &hosts.owner(id))
                .unwrap();
            hosts.start(id, &[]);
        }
        hosts.start(3, &["--join"]);
        hosts.put_at(3, "right");
        assert!(hosts.incarnation(3) > incarnation);
    }
}

#[test]
fn a_copy_from_when_a_node_was_alone_keeps_nothing_that_it_wrote_meanwhile() {
    let mut hosts = Hosts::new("raft", 1);
    hosts.nodes.clear();
    copy(&hosts.path(1, "data"), &hosts.path(1, "alone"));
    hosts.start(1, &[]);
    let add = format!("2={}", hosts.lab.address(2));
    hosts.run(&["member", "add", "--learner", &add, "--timeout", "60s"]).ok();
    hosts.install(2, "--join");
    hosts.run(&["member", "promote", "2", "--timeout", "60s"]).ok();
    hosts.remembers(2, 1);
    hosts.nodes.clear();
    hosts.put_back(1, "alone");
    hosts.start(1, &[]);
    hosts.put_at(1, "meanwhile");
    // The copy gets a longer log than the original had, and a later incarnation.
    (0..30).for_each(|round| hosts.put_at(1, &format!("more {round}")));
    hosts.start(1, &[]);
    hosts.put_at(1, "after a restart");
    hosts.start(2, &[]);
    hosts.logs(1, "is an older copy of the data directory");
    hosts.logs(1, "the cluster has lost writes that were committed");
    let read = ["kv", "get", "meanwhile", "--serializable", "--endpoints", &hosts.lab.address(1)];
    eventually("the log is set aside", || {
        let mut files = fs::read_dir(hosts.path(1, "data/wal")).unwrap().flatten();
        files.find(|file| file.path().extension().is_some_and(|extension| extension == "old"))
    });
    // Without a quorum, the node cannot catch up, and so it serves no read at all.
    assert_ne!(hosts.lab.run(&read).code, 0, "the key is gone");
}

/// Returns a stopped cluster whose nodes 2 and 3 have old copies of their data, and the last entry that only node 1 has.
fn hosts_with_lost_writes() -> (Hosts, CommitPoint) {
    let mut hosts = Hosts::new("raft", 3);
    hosts.nodes.clear();
    for id in [2, 3] {
        copy(&hosts.path(id, "data"), &hosts.path(id, "old"));
    }
    (1..=3).for_each(|id| hosts.start(id, &[]));
    (0..10).for_each(|_| hosts.put("lost"));
    let lost = hosts.saves_commit(1);
    hosts.nodes.clear();
    // It would expose the others, and with two older copies of three there would be no quorum.
    let known = PeerMarkers::read(&RealDisk, &hosts.path(1, "data")).unwrap();
    PeerMarkers { of: BTreeMap::new(), ..known }
        .write(&RealDisk, &hosts.path(1, "data"), &hosts.owner(1))
        .unwrap();
    for id in [2, 3] {
        hosts.put_back(id, "old");
    }
    (hosts, lost)
}

/// Stops the cluster, and checks that `cluster recover` gets the lost writes from node 1.
fn assert_recovers_lost_writes(mut hosts: Hosts) {
    hosts.nodes.clear();
    let data = hosts.path(1, "data");
    let backup = hosts.path(1, "recovered.backup");
    hosts
        .run(&["cluster", "recover", "--data-dir", data.to_str().unwrap(), "--out", backup.to_str().unwrap()])
        .ok();
    let saved = consensusctl_cluster::read_backup(&backup, |input| input).unwrap().state;
    let found = saved.range(&RangeRequest { key: "a".into(), ..RangeRequest::default() }).unwrap();
    assert_eq!(found.kvs[0].value, "lost");
}

#[test]
fn an_old_copy_that_nobody_notices_in_time_raises_an_alarm() {
    let (mut hosts, lost) = hosts_with_lost_writes();
    eventually("a later term", || {
        for id in [2, 3] {
            hosts.start(id, &[]);
        }
        hosts.put("2");
        (hosts.number(2, "epoch") > lost.epoch.0).then_some(())
    });
    hosts.start(1, &[]);
    hosts.raises_alarm();
    hosts.reports("keeps committed entries");
    assert_recovers_lost_writes(hosts);
}

/// The old copies usually elect a leader for the very term of the lost writes.
#[test]
fn a_snapshot_does_not_replace_the_last_copy_of_lost_writes() {
    let (mut hosts, lost) = hosts_with_lost_writes();
    for id in [2, 3] {
        let file = hosts.path(id, "cluster.toml");
        let eager = "\n[raft]\nsnapshot_log_bytes = 1\nkeep_log_bytes = 0\n";
        fs::write(&file, fs::read_to_string(&file).unwrap() + eager).unwrap();
        hosts.start(id, &[]);
    }
    let filler = "x".repeat(10_000);
    eventually("snapshots far beyond the lost writes", || {
        hosts.put(&filler);
        [2, 3].iter().all(|id| hosts.number(*id, "snapshot") > 2 * lost.index.0).then_some(())
    });
    // After a restart, the logs begin at the snapshots, and nothing is kept for node 1.
    for id in [2, 3] {
        hosts.put("2");
        hosts.saves_commit(id);
        hosts.start(id, &[]);
    }
    hosts.put("2");
    hosts.start(1, &[]);
    hosts.raises_alarm();
    hosts.reports("keeps committed entries");
    assert_recovers_lost_writes(hosts);
}

#[test]
fn a_pbft_replica_with_old_data_comes_back_with_a_new_key() {
    let mut hosts = Hosts::new("pbft", 4);
    hosts.roll_back();
    hosts.start(2, &[]);
    hosts.start(3, &[]);
    hosts.logs(3, "is an older copy of the data directory");
    hosts.start(1, &[]);
    hosts.start(4, &[]);
    assert_eq!(hosts.get(), "2");
    hosts
        .run(&["node", "--id", "3", "--join"])
        .fails(2, "error: node 3 cannot join with its old key, …\nhint: …");
    let status = hosts.run(&["status", "--output", "json"]).json();
    assert!(status["nodes"][2]["why"].to_string().contains("is recovering"), "{status}");
    let notes = hosts.run(&["member", "recover", "3"]).ok().stderr;
    assert!(notes.contains("stop node 3, which can keep its data"), "{notes}");
    hosts.install(3, "--join");
    hosts.wait_until_healthy();
    hosts.nodes.remove(&4);
    hosts.put("3");
    assert_eq!(hosts.run(&["status", "--output", "json"]).json()["convicted"], serde_json::json!([]));
}

#[test]
fn a_stolen_client_key_is_revoked() {
    let mut hosts = Hosts::new("pbft", 4);
    hosts.run(&["keys", "add", "1002"]).ok();
    let stolen = hosts.lab.dir.path().join("stolen");
    copy(hosts.config.parent().unwrap(), &stolen);
    let steal = |hosts: &Hosts, client: u64, timeout: &str| {
        let mut put = hosts.lab.command(&[
            "kv",
            "put",
            "a",
            "stolen",
            "--config",
            "cluster.toml",
            "--timeout",
            timeout,
        ]);
        put.args(["--key", &format!("keys/client-{client}.key")])
            .current_dir(&stolen)
            .output()
            .unwrap()
            .status
            .success()
    };
    assert!(steal(&hosts, 1001, "60s") && steal(&hosts, 1002, "60s"));
    hosts.run(&["keys", "replace", "1001"]).ok();
    hosts.run(&["keys", "revoke", "1002"]).ok();
    hosts.put("2");
    // Their files still have the old key.
    (1..=4).for_each(|id| hosts.start(id, &[]));
    hosts.wait_until_healthy();
    assert!(!steal(&hosts, 1001, "2s") && !steal(&hosts, 1002, "2s"));
    assert_eq!(hosts.get(), "2");
}

#[test]
fn certificates_are_renewed_over_the_network_and_expired_ones_are_refused() {
    let mut hosts = Hosts::new("raft", 3);
    let issued = hosts.config.with_file_name("keys/node-3.pem");
    let installed = hosts.path(3, "keys/node-3.pem");
    let operator = hosts.config.with_file_name("keys/operator.pem");
    hosts.issue(&["renew", "--valid-for", "36h"]).ok();
    assert_eq!(fs::read(&installed).unwrap(), fs::read(&issued).unwrap());
    hosts.reports("expires within 2 days");

    let valid = fs::read(&operator).unwrap();
    let mut is_refused = true;
    eventually("the certificate expires while it is in use", || {
        if is_refused {
            hosts.issue(&["certify", "--valid-for", "3s"]).ok();
            fs::write(&operator, &valid).unwrap();
            fs::copy(&issued, &installed).unwrap();
        }
        let status = hosts.run(&["status", "--output", "json"]).stdout;
        is_refused = status.contains("keeps its certificate");
        status.contains("its certificate has expired").then_some(())
    });
    // Their links still rest on the certificate before.
    (1..=2).for_each(|id| hosts.start(id, &[]));
    hosts.reports("node-untrusted");
    let started = hosts.run(&["node", "init", "--id", "3"]);
    assert!(started.stderr.contains("node-3.pem: a certificate in it has expired"), "{started:#?}");
    hosts.logs(1, "its certificate has expired");
    hosts.logs(3, "the certificate of this end has expired");
    hosts
        .issue(&["renew"])
        .fails(6, "error: node 3 has not received its certificate: …\nhint: repeat the command, or copy …");
    fs::copy(&issued, &installed).unwrap();
    hosts.wait_until_healthy();
}

/// Rolls a node back to when it was the only member, lets it accept a write, and checks that it ends up with the
/// cluster's data.
///
/// The node's new entries have the same indices and terms as different entries of the cluster, so Raft alone would not
/// replace them.
#[test]
fn a_copy_from_when_a_node_was_alone_ends_up_with_the_data_of_the_others() {
    let mut hosts = Hosts::new("raft", 1);
    hosts.nodes.clear();
    copy(&hosts.path(1, "data"), &hosts.path(1, "alone"));
    hosts.start(1, &[]);
    let third = free_ports(1).unwrap();
    for (id, address) in [(2, hosts.lab.address(2)), (3, format!("127.0.0.1:{}", third.first()))] {
        hosts.run(&["member", "add", "--learner", &format!("{id}={address}"), "--timeout", "60s"]).ok();
        hosts.install(id, "--join");
        hosts.run(&["member", "promote", &id.to_string(), "--timeout", "60s"]).ok();
        hosts.remembers(id, 1);
    }
    hosts.put("2");
    hosts.wait_until_healthy();
    hosts.nodes.clear();
    hosts.put_back(1, "alone");
    hosts.start(1, &[]);
    hosts.put_at(1, "meanwhile");
    for id in [2, 3] {
        hosts.start(id, &[]);
    }
    hosts.logs(1, "is an older copy of the data directory");
    let get =
        |key| hosts.lab.run(&["kv", "get", key, "--serializable", "--endpoints", &hosts.lab.address(1)]);
    eventually("node 1 has caught up", || (get("a").stdout == "2\n").then_some(()));
    get("meanwhile").fails(1, "error: key not found: \"meanwhile\"");
}

#[test]
fn an_old_copy_of_the_keys_adopts_the_revocations_of_the_nodes() {
    let mut hosts = Hosts::new("raft", 3);
    hosts.run(&["keys", "certify", "--client", "eve"]).ok();
    let installed = hosts.path(3, "keys/node-3.pem");
    let before = fs::read(hosts.path(3, "keys/node-3.pem")).unwrap();
    hosts.run(&["keys", "revoke", "--client", "eve"]).ok();
    fs::write(&installed, before).unwrap();
    hosts.start(3, &[]);

    fs::remove_file(hosts.config.with_file_name("keys/clients.txt")).unwrap();
    hosts.run(&["keys", "renew"]).ok();
    assert!(fs::read_to_string(installed).unwrap().starts_with(consensusctl_net::tls::REVOKED));
}
