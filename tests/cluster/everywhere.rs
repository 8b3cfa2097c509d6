//! Commands do the same under a supervisor and on several hosts.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::CommandFactory as _;

use crate::support::golden::{Entries, add_fields, golden};
use crate::support::{CommandOutput, Lab, Mode, Node, Running, eventually, http};

/// A cluster that commands find without options: a supervised one, or that of `./cluster.toml`.
struct Site {
    nodes: BTreeMap<u64, Node>,
    lab: Lab,
    /// The options that every command gets.
    options: &'static [&'static str],
}

impl Site {
    fn new(protocol: &'static str) -> Self {
        Self { nodes: BTreeMap::new(), lab: Lab::of(protocol, 6, Mode::Processes), options: &[] }
    }

    fn supervised(protocol: &'static str) -> Self {
        let site = Self::new(protocol);
        site.ok(&format!("cluster up --protocol {protocol} --nodes 4 --port {}", site.lab.ports[0]));
        site
    }

    fn hosts(protocol: &'static str, more: &[&str]) -> Self {
        let mut site = Self::new(protocol);
        let members: Vec<String> = (1..=4).map(|id| site.lab.address(id)).collect();
        site.ok(&format!(
            "cluster new cluster.toml --name lab --protocol {protocol} --member {}",
            members.join(",")
        ));
        for id in 1..=4 {
            fs::create_dir_all(site.lab.node_dir(id).join("lost+found")).unwrap();
            site.ok(&format!("node init --id {id} --data-dir {}", site.lab.node_dir(id).display()));
            site.start(id, more);
        }
        site.ok(HEALTHY);
        site
    }

    fn start(&mut self, id: u64, more: &[&str]) {
        // As on a fresh mount.
        fs::create_dir_all(self.lab.node_dir(id).join("lost+found")).unwrap();
        self.nodes
            .insert(id, Node::start(&self.lab, id, &self.path("cluster.toml"), &self.lab.node_dir(id), more));
    }

    /// Runs a membership change that adds this node, and on hosts starts the node.
    fn join(&mut self, id: u64, change: &str) {
        let line = format!("{change} {id}={} --timeout 2m", self.lab.address(id));
        let mut change = Running(self.command(&line).spawn().unwrap());
        if !self.nodes.is_empty() {
            eventually("its folder is there", || {
                self.path(&format!("hosts/node-{id}")).exists().then_some(())
            });
            self.start(id, &["--join"]);
        }
        assert!(change.0.wait().unwrap().success(), "{line}");
    }

    fn path(&self, name: &str) -> PathBuf {
        self.lab.dir.path().join(name)
    }

    /// A command line, which may end with `< FILE`.
    fn command(&self, line: &str) -> Command {
        let (line, input) = line.split_once(" < ").unwrap_or((line, "/dev/null"));
        let mut command =
            self.lab.command(&self.options.iter().copied().chain(line.split(' ')).collect::<Vec<_>>());
        command.current_dir(self.lab.dir.path()).stdin(fs::File::open(self.path(input)).unwrap());
        command
    }

    fn run(&self, line: &str) -> CommandOutput {
        self.command(line).output().unwrap().into()
    }

    /// Runs a command that must succeed, and returns its results.
    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let output = match line.split_once(' ') {
            Some((group @ ("kv" | "user" | "role" | "auth" | "config"), rest)) => {
                self.run(&format!("{group} --timeout 60s {rest}"))
            }
            // No call may end in so short a time.
            Some(("bench", _)) => eventually(line, || {
                Some(self.run(line)).filter(|it| !it.stderr.contains("no command was answered"))
            }),
            // A busy machine can look faulty for a moment.
            _ if line.starts_with("doctor") || line == "status" => eventually(line, || {
                let _ = fs::remove_file(self.path("report.tar.gz"));
                Some(self.run(line)).filter(|it| it.code == 0)
            }),
            Some(("member", _)) => self.run(&format!("{line} --timeout 2m")),
            _ => self.run(line),
        };
        assert_eq!(output.code, 0, "{line}: {output:#?}");
        output.stdout
    }

    /// Starts a server, and returns the address that it prints.
    fn serve(&self, line: &str) -> (Running, String) {
        let mut server = Running(self.command(line).stdout(Stdio::piped()).spawn().unwrap());
        let mut first = String::new();
        BufReader::new(server.0.stdout.as_mut().unwrap()).read_line(&mut first).unwrap();
        let address = first.split_whitespace().find(|word| word.contains("127.0.0.1"));
        (server, address.unwrap_or_else(|| panic!("{line}: {first}")).to_owned())
    }
}

const HEALTHY: &str = "wait --until healthy --timeout 60s";

/// The commands to test, one per line. The text after `=>` must appear in the command's output.
const EVERYWHERE: &str = "\
kv put colour green => OK
kv get colour => green
kv watch colour --revision 1 --limit 1 => put colour green
kv txn < txn => then
kv del other => 1
kv lease grant 1h --id 7
kv lease keep-alive 7 --once
kv lease show 7
kv lease list => 7
kv lease revoke 7
kv lock door -- true
kv alarm list
kv alarm disarm
kv compact => compacted
role add editor
role grant editor read colour
role show editor => colour
role revoke editor colour
role list => editor
user add root < password
user passwd root < password
user grant root editor
user show root => editor
user revoke root editor
user list => root
role delete editor
auth enable
auth disable --user root:secret
auth status
user delete root
status => running
config set keep_minutes 7
config show => keep_minutes
config unset keep_minutes
doctor --bundle report.tar.gz => auth is off
member list => voter
evidence list
trace record - --time 2s => at_us
wal inspect --records => put colour=green
backup save a.backup --timeout 60s => saved
backup verify - < a.backup => 1 key
bench put --seconds 0.2 --warm-up 0 --concurrency 2 --keys 2
bench get --seconds 0.2 --warm-up 0 --concurrency 2 --keys 2
bench txn --seconds 0.2 --warm-up 0 --concurrency 2 --keys 2
bench mixed --seconds 0.2 --warm-up 0 --concurrency 2 --keys 2 --plot - => <svg
link set 1 2 --cut
link heal => no faults
link set 1 2 --lose 0.5
link set 1 3 --duplicate 0.1
link set 1 2 --lose 0.01
link show => from 1 to 3: 10% duplicated
status => links from 1 to 2: 1% lost
disk 3 --slow 1ms => slow:1
partition 1,2,3 4
partition show => 1, 2, 3 | 4
heal => disk 3 --heal
heal => there was nothing to heal
wait --until healthy --timeout 60s
keys certify --client alice => alice
keys revoke --client alice => 1 certificate
keys renew => 4 of 4
keys rotate => step 1";

const UNDER_BFT: &str = "\
byzantine set 4 silent => node 4 lies
byzantine clear all => node 4 is honest
keys add 1020
keys add 1021
keys replace 1021
keys revoke 1021";

const MEMBERS: &str = "\
wait --until healthy --timeout 60s
member promote 5
member set 1,2,3,4,5
wait --until healthy --timeout 60s
member remove 5 --force";

const NEED_A_SUPERVISOR: &str = "\
logs 1
pause 1
resume 1
kill 1
cluster restart 1
wait --until healthy --timeout 60s
cluster scale 4 --timeout 2m
cluster upgrade program 1
cluster down";

const STOPPED: &str = "\
wal verify => sound
wal repair 1
cluster recover --out b.backup => revision
wal clean => removed";

/// The commands whose tests take more than a line, and have code of their own.
const IN_CODE: &str = "gateway, ui, member add, member replace, node init, backup restore";

/// The commands that need a terminal, root, an etcd, evidence or a lost node, and are tested in other files.
const ELSEWHERE: &str =
    "top, import, export, etcd, evidence show, evidence verify, member move, member recover, node install";

const WITHOUT_A_CLUSTER: &str = "cluster up, cluster new, cluster list, keys generate, trace export, byzantine list, learn, \
                                 check, test, sim, bench growth, bench kubernetes, bench attacks, version, completions";

/// The name of each command that the help shows, and of each group of commands. Each name ends with a space.
fn command_names() -> Vec<String> {
    consensusctl_protocols::register();
    let cli = consensusctl_cli::Cli::command();
    let mut names = Vec::new();
    let mut open = vec![(String::new(), &cli)];
    while let Some((words, command)) = open.pop() {
        let shown = command.get_subcommands().filter(|it| !it.is_hide_set());
        open.extend(shown.map(|it| (format!("{words}{} ", it.get_name()), it)));
        names.push(words);
    }
    names
}

#[test]
fn no_subcommand_is_left_out() {
    let run = [EVERYWHERE, UNDER_BFT, MEMBERS, NEED_A_SUPERVISOR, STOPPED].into_iter().flat_map(str::lines);
    let named = [IN_CODE, ELSEWHERE, WITHOUT_A_CLUSTER].into_iter().flat_map(|list| list.split(", "));
    let lines: Vec<String> = run.chain(named).map(|line| format!("{line} ")).collect();
    for name in command_names() {
        assert!(lines.iter().any(|line| line.starts_with(&name)), "{name}is not tested on several hosts");
    }
}

fn run_script(site: &Site, script: &str) {
    for line in script.lines() {
        let (line, expected) = line.split_once(" => ").unwrap_or((line, ""));
        let results = site.ok(line);
        assert!(results.contains(expected), "{line}: {results}");
    }
}

fn add_input_files(site: &Site) {
    fs::write(site.path("txn"), "then\nput other 1\n").unwrap();
    fs::write(site.path("password"), "secret\n").unwrap();
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_consensusctl"), site.path("program")).unwrap();
}

fn run_every_subcommand(mut site: Site) {
    add_input_files(&site);
    run_script(&site, EVERYWHERE);
    if site.lab.protocol == Some("pbft") {
        run_script(&site, UNDER_BFT);
    }

    let (_gateway, address) = site.serve("gateway --listen 127.0.0.1:0");
    assert_eq!(site.ok(&format!("kv get colour --endpoints {address}")), "green\n");
    let (_ui, address) = site.serve("ui --no-open");
    let [_, _, host, token, name] = address.split('/').collect::<Vec<_>>()[..] else { panic!("{address}") };
    let call = format!("POST /{token}/api/clusters/{}/do", &name[1..]);
    let headers = ["Content-Type: application/json", &format!("Origin: http://{host}")];
    let (code, body) = http(host, &call, &headers, r#"{"do":"disk","ids":[2],"fault":{"slow":1}}"#);
    assert_eq!(code, 200, "{body}");
    assert_eq!(site.ok("disk all --heal").lines().count(), 1, "only node 2 is changed");

    site.join(5, "member add --learner");
    run_script(&site, MEMBERS);
    site.join(6, "member replace --force 4");
    if site.nodes.is_empty() {
        run_script(&site, NEED_A_SUPERVISOR);
    } else {
        for line in NEED_A_SUPERVISOR.lines().filter(|line| *line != HEALTHY) {
            site.run(line).fails(2, "error: this needs a supervisor, …\nhint: …");
        }
        site.nodes.clear();
    }
    run_script(&site, STOPPED);
}

/// The commands whose JSON is not stable.
const UNSTABLE: [&str; 7] = ["bench ", "learn ", "sim ", "test ", "top ", "trace ", "ui "];

/// The stable commands that `golden_json` does not run, because they need an etcd, hosts or root, are servers, or print no JSON.
const WITHOUT_GOLDEN_JSON: [&str; 8] = [
    "import ",
    "export ",
    "member move ",
    "node init ",
    "node install ",
    "etcd ",
    "gateway ",
    "completions ",
];

#[test]
fn golden_json() {
    let names = command_names();
    let mut site = Site::supervised("pbft");
    site.options = &["--output", "json"];
    add_input_files(&site);
    for file in ["proof.json", "cluster.toml"] {
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stable/evidence").join(file);
        fs::copy(fixture, site.path(&format!("evidence-{file}"))).unwrap();
    }
    fs::write(site.path("history.log"), "INFO  jepsen.util - 0\t:invoke\t:read\tnil\n").unwrap();
    let [fifth, sixth] = [5, 6].map(|id| site.lab.address(id));
    let further = format!(
        "\
cluster list
version
byzantine list
byzantine set 4 silent
status
byzantine clear 4
evidence show evidence-proof.json --config evidence-cluster.toml
evidence verify evidence-proof.json --config evidence-cluster.toml
check history.log
{HEALTHY}
member set 1,2,3,4
member add --learner 5={fifth}
member promote 5
member remove 5 --force
member replace --force 4 6={sixth}
{HEALTHY}
member recover 6
{HEALTHY}
keys generate --nodes 1 --out new-keys
cluster new new.toml --member 127.0.0.1:1"
    );
    let anew = format!(
        "cluster up --name new --nodes 1 --port {}\nbackup restore a.backup --name restored --nodes 1 --port {}",
        site.lab.ports[4], site.lab.ports[5]
    );
    let scripts = [EVERYWHERE, UNDER_BFT, &further, NEED_A_SUPERVISOR, STOPPED, &anew];
    let lines = scripts.into_iter().flat_map(str::lines).map(|line| line.split(" => ").next().unwrap());
    let is_stable = |line: &str| !UNSTABLE.iter().any(|name| line.starts_with(name));
    let mut not_run: Vec<&String> = names.iter().filter(|name| is_stable(name)).collect();
    let mut found = Entries::new();
    for line in lines.filter(|line| is_stable(line)) {
        let is_named = |name: &&String| format!("{line} ").starts_with(*name);
        let name = names.iter().filter(is_named).max_by_key(|name| name.len()).unwrap();
        not_run.retain(|name| !is_named(name));
        let results = site.ok(line);
        // The output of `kv lock` is that of its program.
        assert!(!results.is_empty() || name == "kv lock ", "`{line}` prints no JSON");
        for document in serde_json::Deserializer::from_str(&results).into_iter() {
            add_fields(&format!("{name}$"), &document.unwrap_or_else(|_| panic!("{line}")), &mut found);
        }
    }
    not_run.retain(|name| !WITHOUT_GOLDEN_JSON.iter().any(|without| without.starts_with(*name)));
    assert!(not_run.is_empty(), "no golden file holds the JSON of {not_run:?}");
    let kept = golden("json.txt", &found);
    // Whether a list has items, such as findings or suspicions, may depend on the machine.
    let is_always_there = |path: &&String| !path.contains('.');
    let in_both = found.keys().filter(|path| kept.contains_key(*path));
    for path in kept.keys().chain(found.keys()).filter(is_always_there).chain(in_both) {
        assert_eq!(found.get(path), kept.get(path), "{path}; see docs/reference/stability.md");
    }
}

#[test]
fn every_subcommand_works_under_a_supervisor() {
    run_every_subcommand(Site::supervised("pbft"));
}

#[test]
fn every_subcommand_works_on_raft_hosts() {
    run_every_subcommand(Site::hosts("raft", &["--laboratory"]));
}

#[test]
fn every_subcommand_works_on_pbft_hosts() {
    run_every_subcommand(Site::hosts("pbft", &["--laboratory"]));
}

const AMBIGUOUS: &str = "error: this could mean the cluster of ./cluster.toml, or raft on this machine; nothing was changed\n\
                         hint: choose with --config cluster.toml or --cluster raft, …";

/// Command lines for the commands that the scripts above lack.
const FURTHER_LINES: &str = "\
gateway --listen 127.0.0.1:0
ui --no-open
export --to-etcd 127.0.0.1:1
evidence show 1
evidence verify 1
member add 2=127.0.0.1:1
member replace 1 2=127.0.0.1:1
member move 1 127.0.0.1:1
member recover 1";

/// The commands that create a cluster or a node, or that only read a file, and so choose among no clusters. `top` fails
/// earlier without a terminal.
const WITHOUT_A_CHOICE: &str = "import, etcd, node, backup restore, backup verify, top";

#[test]
fn no_command_picks_one_of_two_plausible_clusters() {
    let site = Site::new("raft");
    add_input_files(&site);
    site.ok(&format!("cluster new cluster.toml --name real --member {}", site.lab.address(2)));
    site.ok(&format!("cluster up --nodes 1 --in-process --port {}", site.lab.ports[0]));
    let scripts = [EVERYWHERE, UNDER_BFT, MEMBERS, NEED_A_SUPERVISOR, STOPPED, FURTHER_LINES];
    let lines: Vec<&str> =
        scripts.into_iter().flat_map(str::lines).map(|line| line.split(" => ").next().unwrap()).collect();
    let exempt: Vec<&str> = WITHOUT_A_CHOICE.split(", ").chain(WITHOUT_A_CLUSTER.split(", ")).collect();
    let names = command_names();
    for name in &names {
        let is_group = names.iter().any(|other| other != name && other.starts_with(name));
        if is_group || exempt.iter().any(|exempt| name.starts_with(&format!("{exempt} "))) {
            continue;
        }
        let line = lines.iter().find(|line| format!("{line} ").starts_with(name));
        let output = site.run(line.unwrap_or_else(|| panic!("there is no command line for {name}")));
        // The first failure ends the test, because a command such as `gateway` never returns once it has picked a cluster.
        let is_refused = output.code == 2 && output.stderr.contains(AMBIGUOUS.lines().next().unwrap());
        assert!(is_refused, "{name}: {output:#?}");
    }
    site.ok("cluster down --cluster raft");
}

#[test]
fn options_override_variables_which_choose_between_a_local_cluster_and_the_file() {
    let mut site = Site::hosts("raft", &[]);
    site.ok("kv put where hosts");
    site.run("partition 1")
        .fails(1, "error: faults are not allowed on nodes …; nothing was changed\nhint: …");
    site.ok(&format!("cluster up --nodes 1 --port {}", site.lab.ports[5]));
    site.ok("kv put where local --cluster raft");
    for variable in
        [("CONSENSUSCTL_CONFIG", "cluster.toml".to_owned()), ("CONSENSUSCTL_ENDPOINTS", site.lab.address(1))]
    {
        site.lab.environment = vec![variable];
        assert_eq!([site.ok("kv get where"), site.ok("kv get where --cluster raft")], ["hosts\n", "local\n"]);
    }
    site.lab.environment.push(("CONSENSUSCTL_CLUSTER", "raft".to_owned()));
    site.run("status")
        .fails(2, "error: CONSENSUSCTL_CLUSTER and CONSENSUSCTL_ENDPOINTS both choose a cluster\nhint: …");
    site.lab.environment.clear();
    site.run("sim --endpoints a:1").fails(2, "error: --endpoints has no effect: …");

    site.ok("cluster down --cluster raft");
    assert_eq!(site.ok("kv get where"), "hosts\n");
    site.nodes.clear();
    for line in STOPPED.lines() {
        site.run(line.split(" => ").next().unwrap()).fails(2, AMBIGUOUS);
    }
    site.ok("wal clean --cluster raft");
    assert!(site.lab.node_dir(1).join("identity").exists(), "the data of the file's cluster was removed");
}

#[test]
fn a_member_that_the_file_lacks_is_shown_and_survives_a_rotation() {
    let mut site = Site::hosts("raft", &[]);
    site.ok("keys renew --host store.example.org");
    fs::copy(site.path("cluster.toml"), site.path("old.toml")).unwrap();
    site.join(5, "member add");
    let certificate = |site: &Site| fs::read_to_string(site.path("keys/node-5.pem")).unwrap();
    let hosts = consensusctl_net::tls::Issued::read(&certificate(&site)).unwrap().hosts;
    assert!(hosts.contains(&"store.example.org".to_owned()), "{hosts:?}");
    for _ in 0..3 {
        let before = certificate(&site);
        site.ok("keys rotate --config old.toml");
        assert_ne!(certificate(&site), before);
    }
    let status = site.ok(&format!("{HEALTHY} --config old.toml"));
    assert!(status.contains("old.toml disagrees with the cluster: it lacks node 5"), "{status}");
    assert_eq!(status.matches(" running ").count(), 5, "{status}");
}

#[test]
fn one_surviving_disk_is_enough_whether_or_not_its_node_runs() {
    for protocol in ["raft", "pbft"] {
        let mut site = Site::hosts(protocol, &[]);
        fs::write(site.path("password"), "forgotten\n").unwrap();
        // Without node 4, every quorum includes node 1.
        site.nodes.remove(&4);
        run_script(&site, "user add root < password\nauth enable\nkv put last word --user root:forgotten");
        site.nodes.retain(|id, _| *id == 1);
        (2..=4).for_each(|id| fs::remove_dir_all(site.lab.node_dir(id)).unwrap());
        let running = site.run("cluster recover").ok();
        assert!(
            running.stderr.contains("node 1 is running") && running.stderr.contains("may be missing"),
            "{running:#?}"
        );
        assert_eq!(running.stderr.contains("are trusted"), protocol == "pbft");
        site.run("cluster recover").fails(2, "error: recovered.backup exists already\nhint: …");
        site.nodes.clear();
        fs::rename(site.lab.node_dir(1), site.path("aside")).unwrap();
        run_script(
            &site,
            "cluster recover --data-dir aside --out stopped.backup\nbackup verify stopped.backup => 1 key",
        );
        site.run("cluster recover --data-dir aside --data-dir aside --out x")
            .fails(2, "error: … both belong to node 1");

        fs::copy(site.path("keys/authority.crt"), site.path("old.crt")).unwrap();
        let trust = if protocol == "pbft" { " --unverified" } else { "" };
        let restore = |id| {
            format!(
                "backup restore recovered.backup{trust} --disable-auth --config hosts/node-{id}/cluster.toml"
            )
        };
        site.run(&restore(1)).fails(2, "error: the backup is of this cluster, …\nhint: …--replace-id…");
        site.ok("cluster new --replace-id cluster.toml");
        site.run("cluster recover --data-dir aside --out x")
            .fails(2, "error: aside belongs to the cluster …");
        for id in 1..=4 {
            site.ok(&restore(id));
            site.start(id, &[]);
        }
        assert_eq!(site.ok("kv get last"), "word\n");
        site.ok(&format!("kv put next word --endpoints {} --cacert old.crt", site.lab.address(2)));
    }
}
