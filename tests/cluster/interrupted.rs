//! Membership changes that are interrupted by SIGKILL. Not part of the usual tests, because it takes minutes:
//!
//! `cargo test --release --test cluster interrupted:: -- --ignored --nocapture --test-threads 1`
//!
//! `INTERRUPTED_ROUNDS` sets the number of interruptions for each protocol; the default is 150.

#![expect(clippy::disallowed_methods, reason = "waits for moments")]

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;

use crate::support::{Lab, Mode, eventually};

/// The process that is killed during a membership change.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Victim {
    Command,
    Leader,
    NewestMember,
}

/// The members, if no change is in progress, all nodes agree, and the removed ones are gone.
fn settled(lab: &Lab) -> Option<BTreeSet<u64>> {
    let listed = lab.run(&["member", "list", "--output", "json"]);
    let listed: Value = serde_json::from_str(&listed.stdout).ok()?;
    let members = listed["members"].as_array()?;
    if members.iter().any(|member| member["member_role"] != "voter") {
        return None;
    }
    let id = |node: &Value| node["id"].as_u64();
    let ids = |nodes: &Value| nodes.as_array()?.iter().map(id).collect::<Option<BTreeSet<u64>>>();
    let members = ids(&listed["members"])?;
    let nodes = ids(&lab.status()["nodes"])?;
    (members == nodes && lab.run(&["wait", "--until", "healthy", "--timeout", "10s"]).code == 0)
        .then_some(members)
}

/// The ids of nodes that are not running.
fn stopped(lab: &Lab) -> Vec<String> {
    let status = lab.status();
    let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
    let down = nodes.iter().filter(|node| node["state"] != "running");
    down.map(|node| node["id"].to_string()).collect()
}

fn interrupt(protocol: &'static str, nodes: usize) {
    let rounds = std::env::var("INTERRUPTED_ROUNDS").ok().and_then(|rounds| rounds.parse().ok());
    let rounds: usize = rounds.unwrap_or(150);
    let lab = Lab::of(protocol, nodes, Mode::Processes);
    lab.start().ok();
    lab.put("a", "0");
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    let mut unused = nodes as u64 + 1..;
    let mut repeated = 0;
    for round in 0..rounds {
        let before = eventually("settled members", || settled(&lab));
        let any = before.iter().nth(rng.random_range(0..before.len())).copied();
        let (verb, old, new) = match round % 3 {
            0 => ("add", None, unused.next()),
            1 => ("remove", Some(eventually("a leader", || lab.status()["leader"].as_u64())), None),
            _ => ("replace", any, unused.next()),
        };
        let wanted: BTreeSet<u64> = before.iter().copied().filter(|id| Some(*id) != old).chain(new).collect();
        let ids: Vec<String> = old.iter().chain(&new).map(u64::to_string).collect();
        let change: Vec<&str> = ["member", verb].into_iter().chain(ids.iter().map(String::as_str)).collect();
        let moment = Duration::from_millis(rng.random_range(0..400));
        let victim = [Victim::Command, Victim::Leader, Victim::NewestMember][(round + round / 3) % 3];
        println!("{protocol} {round}: `{}`, and {victim:?} is killed after {moment:?}", change.join(" "));

        let mut command = lab.command(&change);
        let command = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let mut command = command.unwrap_or_else(|error| panic!("{error}"));
        std::thread::sleep(moment);
        match victim {
            Victim::Command => assert!(command.kill().is_ok()),
            Victim::Leader => drop(lab.run(&["kill", "leader"])),
            // It may not exist yet.
            Victim::NewestMember => drop(lab.run(&["kill", &wanted.last().unwrap_or(&0).to_string()])),
        }
        if victim != Victim::Command {
            // Under BFT, where the operator signs each step, the command may wait for the node that was killed.
            std::thread::sleep(Duration::from_millis(300));
            let _ = command.kill();
        }
        let _ = command.wait();
        let after = eventually("the change, after giving the command again", || {
            let down = stopped(&lab);
            if !down.is_empty() {
                lab.run(&["cluster", "restart", &down.join(",")]);
            }
            if let Some(members) = settled(&lab).filter(|members| *members == wanted) {
                return Some(members);
            }
            repeated += 1;
            lab.run(&[&change[..], &["--timeout", "20s"]].concat());
            None
        });
        assert_eq!(after, wanted);
        assert_eq!(lab.get("a"), round.to_string(), "nothing is lost");
        lab.put("a", &(round + 1).to_string());
    }
    println!("{protocol}: {rounds} interruptions; the command was given again {repeated} times");
}

#[test]
#[ignore = "takes minutes"]
fn an_interrupted_raft_membership_change_completes() {
    interrupt("raft", 3);
}

#[test]
#[ignore = "takes minutes"]
fn an_interrupted_pbft_membership_change_completes() {
    interrupt("pbft", 4);
}
