//! Watches of a cluster whose nodes crash or are Byzantine: every watcher is sent every change once, in order.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use crate::support::{Gateway, Lab, Mode, Running, eventually};

/// Starts `kv watch` for all keys, from the first revision on. It ends after `changes` changes.
fn watch(lab: &Lab, more: &[&str], changes: usize) -> Running {
    let limit = changes.to_string();
    let args = [&["kv", "watch", "--prefix", "", "--revision", "1", "--limit", &limit], more].concat();
    Running(lab.command(&args).stdout(Stdio::piped()).spawn().unwrap())
}

/// The lines that a watch prints, without revisions, which must ascend.
fn changes(mut watch: Running) -> Vec<String> {
    let lines = BufReader::new(watch.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut last = 0;
    let changes = lines.map(|line| {
        let (revision, change) = line.split_once(' ').unwrap();
        let revision: u64 = revision.parse().unwrap();
        assert_eq!(revision, last.max(1) + 1, "no revision is left out, repeated or out of order");
        last = revision;
        change.to_owned()
    });
    changes.collect()
}

fn puts(lab: &Lab, numbers: std::ops::Range<usize>) -> Vec<String> {
    numbers.clone().for_each(|number| lab.put("k", &number.to_string()));
    numbers.map(|number| format!("put k {number}")).collect()
}

#[test]
fn a_watch_survives_the_leader_and_the_node_that_served_it() {
    let lab = Lab::up(3, Mode::InProcess);
    let endpoints: Vec<String> = (1..=3).map(|id| lab.address(id)).collect();
    let through = |first: usize| {
        let mut endpoints = endpoints.clone();
        endpoints.rotate_left(first);
        watch(&lab, &["--endpoints", &endpoints.join(",")], 40)
    };
    let watches: Vec<Running> = (0..3).map(through).collect();
    let mut expected = puts(&lab, 0..10);
    for id in 1..=3 {
        lab.run(&["kill", &id.to_string()]).ok();
        expected.extend(puts(&lab, id * 10..id * 10 + 10));
        lab.run(&["cluster", "restart", &id.to_string()]).ok();
    }
    for watch in watches {
        assert_eq!(changes(watch), expected);
    }
}

#[test]
fn adversaries_cannot_alter_the_events_of_a_client_or_gateway() {
    let lab = Lab::of("pbft", 4, Mode::InProcess);
    lab.start().ok();
    let gateway = Gateway::start(&lab, &[]);
    let watches = [watch(&lab, &[], 30), watch(&lab, &["--endpoints", &gateway.address], 30)];
    let mut expected = Vec::new();
    for (number, lie) in ["equivocate", "delay", "silent"].into_iter().enumerate() {
        lab.run(&["byzantine", "set", "2", lie]).ok();
        expected.extend(puts(&lab, number * 10..number * 10 + 10));
    }
    for watch in watches {
        assert_eq!(changes(watch), expected);
    }
}

#[test]
fn a_compacted_revision_is_named_with_the_one_to_begin_with() {
    let lab = Lab::up(1, Mode::InProcess);
    puts(&lab, 0..3);
    let compact = |revision| {
        let text = format!("compaction {revision}");
        eventually(&text, || {
            let mut command = std::process::Command::new("etcdctl");
            command.env("ETCDCTL_API", "3").args(["--endpoints", &lab.address(1), "compaction", revision]);
            command.output().ok().filter(|output| output.status.success())
        })
    };
    if !crate::support::is_installed("etcdctl", "etcd-client") {
        return;
    }
    compact("3");
    lab.run(&["kv", "watch", "k", "--revision", "2"]).fails(
        1,
        "error: the changes before revision 3 have been compacted\n\
         hint: begin with the oldest revision that is kept: --revision 3",
    );
    let rest = lab.run(&["kv", "watch", "k", "--revision", "3", "--limit", "2", "--prev"]).ok();
    assert_eq!(rest.stdout, "3 put k 1\n4 was k 1\n4 put k 2\n");
}
