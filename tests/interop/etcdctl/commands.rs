//! Runs commands of `etcdctl`, etcd's own command line, against a cluster.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use serde_json::Value;

/// The result of a command.
struct Printed {
    ok: bool,
    out: String,
    err: String,
}

/// Runs `etcdctl`, and uses the endpoints in turn, because every node must be able to serve every command.
struct Session<'a> {
    endpoints: &'a [String],
    commands: usize,
}

impl Session<'_> {
    fn run(&mut self, args: &[&str], input: &str) -> Printed {
        let endpoint = &self.endpoints[self.commands % self.endpoints.len()];
        self.commands += 1;
        Self::run_at(endpoint, args, input)
    }

    fn run_at(endpoint: &str, args: &[&str], input: &str) -> Printed {
        let mut child = Command::new("etcdctl")
            .env("ETCDCTL_API", "3")
            .args(["--endpoints", endpoint])
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        Printed {
            ok: output.status.success(),
            out: String::from_utf8(output.stdout).unwrap(),
            err: String::from_utf8(output.stderr).unwrap(),
        }
    }

    /// Checks that a command succeeds and prints exactly `expected`, in which `ENDPOINT` stands for the node's address.
    #[track_caller]
    fn prints(&mut self, args: &[&str], expected: &str) {
        let expected = expected.replace("ENDPOINT", &self.endpoints[self.commands % self.endpoints.len()]);
        let printed = self.run(args, "");
        assert!(printed.ok, "etcdctl {args:?}: {}", printed.err);
        assert_eq!(printed.out, expected, "etcdctl {args:?}");
    }

    /// Runs a command that must succeed, and returns its JSON output.
    #[track_caller]
    fn json(&mut self, args: &[&str]) -> Value {
        let printed = self.run(&[args, &["-w", "json"]].concat(), "");
        assert!(printed.ok, "etcdctl {args:?}: {}", printed.err);
        serde_json::from_str(&printed.out).unwrap()
    }

    /// Checks that a command fails with a message that contains `words`.
    #[track_caller]
    fn refused(&mut self, args: &[&str], words: &str) {
        let printed = self.run(args, "");
        assert!(!printed.ok, "etcdctl {args:?} printed {}", printed.out);
        assert!(printed.err.contains(words), "etcdctl {args:?}: {}", printed.err);
    }

    /// Runs a transaction, in the format that `etcdctl txn` reads, and checks its output.
    #[track_caller]
    fn txn(&mut self, input: &str, expected: &str) {
        let printed = self.run(&["txn"], input);
        assert!(printed.ok, "{input}: {}", printed.err);
        assert_eq!(printed.out, expected, "{input}");
    }

    fn revision(&mut self) -> i64 {
        self.json(&["get", "e/"])["header"]["revision"].as_i64().unwrap()
    }
}

/// Tests everything that `etcdctl` can do with a cluster, and expects the output of etcd 3.4.23. Uses keys that begin
/// with `e/`, which must not exist yet, and compacts the history.
pub(crate) fn session(endpoints: &[String]) {
    whole(endpoints, |etcdctl| {
        information(etcdctl);
        nodes(etcdctl);
    });
}

/// Tests what `etcdctl` can do through a gateway.
pub(crate) fn session_through(gateway: &str) {
    whole(&[gateway.to_owned()], information_of_a_gateway);
}

fn whole(endpoints: &[String], information: fn(&mut Session<'_>)) {
    let mut etcdctl = Session { endpoints, commands: 0 };
    reads_and_writes(&mut etcdctl);
    transactions(&mut etcdctl);
    history(&mut etcdctl);
    watches(&mut etcdctl);
    leases(&mut etcdctl);
    locks(&mut etcdctl);
    refusals(&mut etcdctl);
    are_healthy(&etcdctl);
    information(&mut etcdctl);
    etcdctl.prints(&["defrag"], "Finished defragmenting etcd member[ENDPOINT]\n");
    etcdctl.prints(&["alarm", "list"], "");
    etcdctl.prints(&["del", "--prefix", "e/"], "3\n");
}

fn reads_and_writes(etcdctl: &mut Session<'_>) {
    for (key, value) in [("e/a", "1"), ("e/b", "2"), ("e/c", "3"), ("e/d", "0")] {
        etcdctl.prints(&["put", key, value], "OK\n");
    }
    etcdctl.prints(&["put", "--prev-kv", "e/d", "4"], "OK\ne/d\n0\n");
    etcdctl.prints(&["put", "--ignore-value", "e/d"], "OK\n");
    etcdctl.prints(&["get", "e/a"], "e/a\n1\n");
    etcdctl.prints(&["get", "e/none"], "");
    etcdctl.prints(&["get", "--print-value-only", "e/d"], "4\n");
    etcdctl.prints(&["get", "--consistency=s", "e/a"], "e/a\n1\n");
    etcdctl.prints(&["get", "e/a", "e/c"], "e/a\n1\ne/b\n2\n");
    etcdctl.prints(&["get", "--prefix", "--limit=2", "e/"], "e/a\n1\ne/b\n2\n");
    etcdctl.prints(&["get", "--from-key", "--limit=1", "e/c"], "e/c\n3\n");
    etcdctl
        .prints(&["get", "--prefix", "--keys-only", "e/", "--order=DESCEND"], "e/d\n\ne/c\n\ne/b\n\ne/a\n\n");
    etcdctl
        .prints(&["get", "--prefix", "e/", "--sort-by=VERSION", "--order=DESCEND", "--limit=1"], "e/d\n4\n");
    etcdctl.prints(&["get", "--prefix", "e/", "--sort-by=VALUE", "--order=ASCEND", "--limit=1"], "e/a\n1\n");
    etcdctl
        .prints(&["get", "--prefix", "e/", "--sort-by=CREATE", "--order=DESCEND", "--limit=1"], "e/d\n4\n");
    let range = etcdctl.json(&["get", "--prefix", "e/", "--limit=3"]);
    assert_eq!((&range["count"], &range["more"]), (&4.into(), &true.into()), "{range}");
    etcdctl.prints(&["del", "e/none"], "0\n");
    etcdctl.prints(&["del", "--prev-kv", "e/d"], "1\ne/d\n4\n");
}

fn transactions(etcdctl: &mut Session<'_>) {
    let swap = "value(\"e/a\") = \"1\"\nversion(\"e/none\") = \"0\"\n\nput e/a 5\nget e/a\ndel e/none\n\nget e/b\n\n";
    etcdctl.txn(swap, "SUCCESS\n\nOK\n\ne/a\n5\n\n0\n");
    etcdctl.txn(swap, "FAILURE\n\ne/b\n2\n");
    etcdctl.txn("mod(\"e/a\") > \"1\"\ncreate(\"e/a\") < \"1\"\n\n\nget e/c\n\n", "FAILURE\n\ne/c\n3\n");
    let twice = etcdctl.run(&["txn"], "\nput e/a 1\nput e/a 2\n\n\n");
    assert!(!twice.ok && twice.err.contains("duplicate key given in txn request"), "{}", twice.err);
    let overlap = etcdctl.run(&["txn"], "\ndel --prefix e/\nput e/a 2\n\n\n");
    assert!(!overlap.ok && overlap.err.contains("duplicate key given in txn request"), "{}", overlap.err);
}

fn history(etcdctl: &mut Session<'_>) {
    let before = etcdctl.revision();
    etcdctl.prints(&["put", "e/a", "6"], "OK\n");
    etcdctl.prints(&["get", "--rev", &before.to_string(), "e/a"], "e/a\n5\n");
    let now = (before + 1).to_string();
    etcdctl.refused(
        &["get", "--rev", &(before + 9).to_string(), "e/a"],
        "required revision is a future revision",
    );
    etcdctl.refused(&["compaction", &(before + 9).to_string()], "required revision is a future revision");
    etcdctl.prints(&["compaction", &now], &format!("compacted revision {now}\n"));
    etcdctl.refused(&["compaction", &now], "required revision has been compacted");
    etcdctl.refused(&["get", "--rev", &before.to_string(), "e/a"], "required revision has been compacted");
    etcdctl.prints(&["get", "--rev", &now, "e/a"], "e/a\n6\n");
    assert_eq!(etcdctl.revision(), before + 1, "reads and refused writes do not change the revision");
}

fn watches(etcdctl: &mut Session<'_>) {
    let first = (etcdctl.revision() + 1).to_string();
    etcdctl.prints(&["put", "e/w", "1"], "OK\n");
    etcdctl.prints(&["put", "e/w", "2"], "OK\n");
    etcdctl.prints(&["del", "e/w"], "1\n");
    let endpoints = etcdctl.endpoints;
    for endpoint in endpoints {
        let args = ["watch", "--prefix", "--prev-kv", "--rev", &first, "e/w"];
        let printed = first_lines(endpoint, &args, 13);
        assert_eq!(printed, "PUT\ne/w\n1\nPUT\ne/w\n1\ne/w\n2\nDELETE\ne/w\n2\ne/w\n\n", "{endpoint}");
    }
    // It runs a command for each event.
    let args =
        ["watch", "--rev", &first, "e/w", "--", "sh", "-c", "echo $ETCD_WATCH_EVENT_TYPE $ETCD_WATCH_VALUE"];
    let printed = first_lines(&endpoints[0], &args, 2);
    assert!(printed.contains("PUT"), "{printed}");
}

fn leases(etcdctl: &mut Session<'_>) {
    let granted = etcdctl.run(&["lease", "grant", "100"], "");
    let id =
        granted.out.split(' ').nth(1).unwrap_or_else(|| panic!("{}{}", granted.out, granted.err)).to_owned();
    assert_eq!(granted.out, format!("lease {id} granted with TTL(100s)\n"));
    etcdctl.prints(&["put", "--lease", &id, "e/l", "x"], "OK\n");
    let shown = etcdctl.run(&["lease", "timetolive", "--keys", &id], "").out;
    assert!(shown.starts_with(&format!("lease {id} granted with TTL(100s), remaining(")), "{shown}");
    assert!(shown.ends_with("attached keys([e/l])\n"), "{shown}");
    etcdctl
        .prints(&["lease", "keep-alive", "--once", &id], &format!("lease {id} keepalived with TTL(100)\n"));
    etcdctl.prints(&["lease", "list"], &format!("found 1 leases\n{id}\n"));
    etcdctl.prints(&["lease", "revoke", &id], &format!("lease {id} revoked\n"));
    etcdctl.prints(&["get", "e/l"], "");
    etcdctl.prints(&["lease", "timetolive", &id], &format!("lease {id} already expired\n"));
    etcdctl.refused(&["lease", "revoke", &id], "requested lease not found");
}

fn locks(etcdctl: &mut Session<'_>) {
    let locked = etcdctl.run(&["lock", "e/lock", "--", "sh", "-c", "echo $ETCD_LOCK_KEY"], "");
    assert!(locked.ok && locked.out.starts_with("e/lock/"), "{}{}", locked.out, locked.err);
    etcdctl.prints(&["get", "--prefix", "e/lock/"], "");
    let elected = first_lines(&etcdctl.endpoints[0], &["elect", "e/elect", "me"], 2);
    assert!(elected.starts_with("e/elect/") && elected.ends_with("\nme\n"), "{elected}");
    let observed = first_lines(&etcdctl.endpoints[0], &["elect", "--listen", "e/elect"], 2);
    assert_eq!(observed, elected);
    etcdctl.prints(&["del", "--prefix", "e/elect/"], "1\n");
}

/// The first lines of output from a command that does not end by itself.
fn first_lines(endpoint: &str, args: &[&str], lines: usize) -> String {
    let mut command = Command::new("etcdctl");
    command.env("ETCDCTL_API", "3").args(["--endpoints", endpoint]).args(args);
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
    let output = BufReader::new(child.stdout.take().unwrap());
    let printed: Vec<String> = output.lines().take(lines).map(Result::unwrap).collect();
    child.kill().unwrap();
    child.wait().unwrap();
    printed.join("\n") + "\n"
}

fn refusals(etcdctl: &mut Session<'_>) {
    etcdctl.refused(&["put", "", "x"], "etcdserver: key is not provided");
    etcdctl.refused(&["put", "--lease=1234", "e/a", "x"], "etcdserver: requested lease not found");
    etcdctl.refused(&["put", "--ignore-value", "e/none"], "etcdserver: key not found");
    let large = etcdctl.run(&["put", "e/large"], &"x".repeat(1_700_000));
    assert!(!large.ok && large.err.contains("etcdserver: request is too large"), "{}", large.err);
}

fn are_healthy(etcdctl: &Session<'_>) {
    for endpoint in etcdctl.endpoints {
        let health = Session::run_at(endpoint, &["endpoint", "health"], "");
        let printed = health.out + &health.err;
        assert!(health.ok && printed.contains("is healthy"), "{endpoint}: {printed}");
    }
}

fn information(etcdctl: &mut Session<'_>) {
    let status = Session::run_at(&etcdctl.endpoints.join(","), &["endpoint", "status", "-w", "json"], "");
    let statuses: Vec<Value> = serde_json::from_str(&status.out).unwrap();
    assert_eq!(statuses.len(), etcdctl.endpoints.len(), "{}", status.out);
    for status in statuses {
        assert!(status["Status"]["leader"].as_u64().is_some_and(|leader| leader > 0), "{status}");
        assert!(status["Status"]["dbSize"].as_u64().is_some_and(|size| size > 0), "{status}");
        assert!(status["Status"]["raftTerm"].as_u64().is_some_and(|term| term > 0), "{status}");
    }
    let first = format!("http://{}", etcdctl.endpoints[0]);
    for (args, answers) in
        [(&["endpoint", "status"][..], 1), (&["endpoint", "status", "--cluster"], etcdctl.endpoints.len())]
    {
        let printed = Session::run_at(&first, args, "");
        assert!(printed.ok, "{args:?} at {first}: {}", printed.err);
        assert_eq!(printed.out.lines().count(), answers, "{args:?} at {first}: {}", printed.out);
    }
    let members = etcdctl.json(&["member", "list"]);
    let urls: Vec<&str> = members["members"]
        .as_array()
        .unwrap()
        .iter()
        .map(|member| member["clientURLs"][0].as_str().unwrap().trim_start_matches("http://"))
        .collect();
    assert!(etcdctl.endpoints.iter().all(|endpoint| urls.contains(&endpoint.as_str())), "{members}");
}

/// Tests the commands that concern the data and the role of single nodes.
fn nodes(etcdctl: &mut Session<'_>) {
    let revision = etcdctl.revision().to_string();
    let hashes = etcdctl.endpoints.iter().map(|endpoint| {
        // A linearizable read waits until the node has this revision.
        assert!(Session::run_at(endpoint, &["get", "e/a"], "").ok);
        let hashes = Session::run_at(endpoint, &["endpoint", "hashkv", "--rev", &revision, "-w", "json"], "");
        let hashes: Value = serde_json::from_str(&hashes.out).unwrap_or_else(|_| panic!("{}", hashes.err));
        hashes[0]["HashKV"]["hash"].as_u64().unwrap()
    });
    let hashes: Vec<u64> = hashes.collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");

    let file = tempfile::tempdir().unwrap();
    let file = file.path().join("snapshot");
    let saved = etcdctl.run(&["snapshot", "save", file.to_str().unwrap()], "");
    assert!(saved.ok && file.exists(), "{}{}", saved.out, saved.err);

    let all = etcdctl.endpoints.join(",");
    let status = Session::run_at(&all, &["endpoint", "status", "-w", "json"], "");
    let status: Value = serde_json::from_str(&status.out).unwrap();
    let leader = status[0]["Status"]["leader"].as_u64().unwrap();
    let next = format!("{:x}", leader % etcdctl.endpoints.len() as u64 + 1);
    let moved = Session::run_at(&all, &["move-leader", &next], "");
    assert_eq!(moved.out, format!("Leadership transferred from {leader:x} to {next}\n"), "{}", moved.err);
}

/// Checks that a gateway reports itself as the leader, and its own address as the only one for clients.
fn information_of_a_gateway(etcdctl: &mut Session<'_>) {
    let revision = etcdctl.revision();
    let status = Session::run_at(&etcdctl.endpoints[0], &["endpoint", "status", "-w", "json"], "");
    let status: Value = serde_json::from_str(&status.out).unwrap();
    assert_eq!(status[0]["Status"]["header"]["revision"], revision, "{status}");
    assert!(status[0]["Status"]["errors"].is_null(), "{status}");
    assert_eq!(status[0]["Status"]["leader"], status[0]["Status"]["header"]["member_id"], "{status}");
    let members = etcdctl.json(&["member", "list"]);
    let members = members["members"].as_array().unwrap();
    let urls: Vec<&Value> =
        members.iter().map(|member| &member["clientURLs"]).filter(|urls| !urls.is_null()).collect();
    assert_eq!(urls, [&serde_json::json!([format!("http://{}", etcdctl.endpoints[0])])], "{members:?}");
    assert!(members.iter().filter(|member| !member["peerURLs"][0].is_null()).count() >= 3, "{members:?}");
}
