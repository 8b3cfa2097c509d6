//! `consensusctl byzantine`: attacks on running replicas.

use consensusctl_protocols::pbft;
use consensusctl_server::registry::Entry;
use serde_json::Value;

use crate::support::{Lab, Mode, ONLY_CRASHES, eventually, unknown_attack};

/// The registry entry of the protocol whose nodes can be made Byzantine.
fn lying() -> &'static Entry {
    pbft()
}

fn lab(mode: Mode) -> Lab {
    let lab = Lab::of(lying().name, 4, mode);
    lab.start().ok();
    lab
}

/// Each node's attack, according to `status`.
fn lies(lab: &Lab) -> Vec<Value> {
    lab.status()["nodes"].as_array().unwrap().iter().map(|node| node["attack"].clone()).collect()
}

const HONEST: [Value; 4] = [const { Value::Null }; 4];

#[test]
fn the_list_names_every_attack_and_needs_no_cluster() {
    let lab = Lab::new(1, Mode::Processes);
    let listed = lab.run(&["byzantine", "list", "--output", "json"]).ok().json();
    let table = lab.run(&["byzantine", "list"]).ok().stdout;
    let names: Vec<&str> =
        listed.as_array().unwrap().iter().map(|one| one["kind"].as_str().unwrap()).collect();
    let known: Vec<&str> = lying().attacks.iter().map(|attack_kind| attack_kind.name).collect();
    assert_eq!(names, known);
    assert!(known.iter().all(|name| table.contains(name)), "{table}");
    let proofs: Vec<&str> =
        listed.as_array().unwrap().iter().map(|one| one["proof"].as_str().unwrap()).collect();
    let known = lying().attacks.iter().map(|attack_kind| attack_kind.proof.name());
    assert_eq!(proofs, known.collect::<Vec<_>>());
    lab.run(&["byzantine", "list", "--protocol", "raft"]).fails(2, ONLY_CRASHES);
    lab.run(&["byzantine", "list", "--protocol", "paxos"])
        .fails(2, "error: unknown protocol paxos; known protocols: raft, pbft");
}

#[test]
fn an_attack_survives_restarts_until_it_is_cleared() {
    for mode in [Mode::Processes, Mode::InProcess] {
        let lab = lab(mode);
        let first = lying().attacks[0].name;
        assert_eq!(lies(&lab), HONEST);
        let args = ["--probability", "0.5", "--from-view", "0", "--seed", "7"];
        let set = lab.run(&[&["byzantine", "set", "4", first], &args[..]].concat()).ok();
        assert!(set.stdout.starts_with(&format!("node 4 lies: {first}, 50 % of the time")), "{set:#?}");
        let lie = serde_json::json!({"kind": first, "per_mille": 500, "from_epoch": 0, "seed": 7});
        assert_eq!((&lies(&lab)[..3], &lies(&lab)[3]), (&HONEST[..3], &lie));
        let table = lab.run(&["status"]).stdout;
        assert!(table.contains(&format!("{first}, 50 % of the time")), "{table}");
        lab.put("a", "1");

        lab.run(&["kill", "4"]).ok();
        lab.run(&["cluster", "restart", "4"]).ok();
        assert_eq!(lies(&lab)[3], lie, "a kill made the node honest");
        lab.run(&["cluster", "down"]).ok();
        lab.start().ok();
        assert_eq!(lies(&lab)[3], lie, "down and up made the node honest");
        assert_eq!(lab.get("a"), "1");

        let cleared = lab.run(&["byzantine", "clear", "all"]).ok();
        assert!(cleared.stdout.contains("node 4 is honest"), "{cleared:#?}");
        assert_eq!(lies(&lab), HONEST);
        lab.put("a", "2");
        lab.wait_until("converged");
        lab.run(&["cluster", "down"]).ok();
        lab.start().ok();
        assert_eq!(lies(&lab), HONEST, "down and up brought the lie back");
    }
}

#[test]
fn the_primary_can_be_byzantine_and_too_many_adversaries_cause_a_warning() {
    let lab = lab(Mode::InProcess);
    let last = lying().attacks.last().unwrap().name;
    let json = lab.run(&["byzantine", "set", "primary", last, "--output", "json"]).ok().json();
    assert_eq!((&json[0]["id"], &json[0]["attack"]["kind"]), (&1.into(), &last.into()));
    let more = lab.run(&["byzantine", "set", "3,4", last]).ok();
    let warning = "3 of 4 replicas lie: outside the fault model, which tolerates 1";
    assert_eq!(more.stderr, format!("warning: {warning}\n"));
    assert_eq!(lab.status()["warnings"][0], warning);
    // A new attack replaces the previous one.
    let first = lying().attacks[0].name;
    lab.run(&["byzantine", "set", "4"]).ok();
    assert_eq!(lies(&lab)[3]["kind"], first);
    lab.run(&["byzantine", "clear", "1,3"]).ok();
    assert_eq!((&lies(&lab)[..3], &lies(&lab)[3]["kind"]), (&HONEST[..3], &first.into()));
}

#[test]
fn invalid_attacks_and_targets_are_refused_and_nothing_is_changed() {
    let lab = lab(Mode::InProcess);
    let name = lying().attacks[0].name;
    let set = |args: &[&str]| lab.run(&[&["byzantine", "set"], args].concat());
    set(&["4", "rude"]).fails(2, &unknown_attack("rude", lying()));
    set(&["9", name]).fails(
        2,
        "error: there is no node 9\nhint: valid targets are 1, 2, 3, 4, `primary`, `backup` and `all`",
    );
    set(&["chief", name]).fails(
        2,
        "error: invalid value 'chief' for '<TARGET>': unknown target `chief`; use an id, `leader`, `follower`, `all`, \
         or a list like 1,2 (`primary` and `backup` also work)",
    );
    for wrong in ["1.5", "often"] {
        let refused =
            format!("error: invalid value '{wrong}' for '--probability <P>': must be between 0.001 and 1");
        set(&["4", name, "--probability", wrong]).fails(2, &refused);
    }
    set(&["4", name, "--from-view", "-1"]).fails(2, "error: unexpected argument '-1' found");
    lab.run(&["kill", "3"]).ok();
    let stopped = format!(
        "error: node 3 cannot be made to lie: it is not running\n\
         hint: first run: consensusctl cluster restart 3 {}",
        lab.choice()
    );
    set(&["3,4", name]).fails(1, &stopped);
    lab.run(&["cluster", "restart", "3"]).ok();
    lab.run(&["pause", "4"]).ok();
    let paused = format!(
        "error: node 4 cannot be made to lie: it is paused\nhint: first run: consensusctl resume 4 {}",
        lab.choice()
    );
    set(&["4", name]).fails(1, &paused);
    lab.run(&["resume", "4"]).ok();
    assert_eq!(lies(&lab), HONEST);
}

#[test]
fn a_protocol_that_tolerates_only_crashes_has_no_attacks() {
    let lab = Lab::up(3, Mode::InProcess);
    for args in [&["set", "2", "silent"][..], &["set", "2"], &["clear", "all"]] {
        lab.run(&[&["byzantine"], args].concat()).fails(2, ONLY_CRASHES);
    }
}

/// What a replica reports if it can reach only one other replica of four.
const HEARS_TWO: &str = "hears 2 of 4 replicas, itself included; a quorum is 3…";

/// The suspicions in `status`: the suspected node, and the symptom.
fn symptoms(lab: &Lab) -> Vec<(u64, String)> {
    let suspicions = lab.status()["suspicions"].as_array().unwrap().clone();
    let one = |one: &Value| (one["id"].as_u64().unwrap(), one["what"].as_str().unwrap().to_owned());
    suspicions.iter().map(one).collect()
}

#[test]
fn attacks_of_a_primary_that_leave_no_proof_show_as_symptoms() {
    let cases = [
        ("delay", &["slow"][..]),
        // If its requests are ordered as fast as it makes them, the other replicas send as many messages, and only its
        // invalid messages stand out.
        ("flood", &["floods", "invalid messages"]),
        ("censor", &["leaves out requests", "censors"]),
        ("wrong-reply", &["wrong replies"]),
    ];
    for (attack_kind, expected) in cases {
        let lab = lab(Mode::InProcess);
        assert_eq!(symptoms(&lab), []);
        lab.run(&["byzantine", "set", "1", attack_kind]).ok();
        lab.put("a", "1");
        eventually(attack_kind, || {
            lab.put("a", "2");
            let seen = symptoms(&lab);
            seen.iter().any(|(id, what)| *id == 1 && expected.contains(&&**what)).then_some(())
        });
        let shown = lab.run(&["status"]).stdout;
        assert!(shown.contains("node 1 is suspected: "), "{shown}");
    }
}

#[test]
fn honest_nodes_are_not_suspected_during_a_partition() {
    let lab = lab(Mode::InProcess);
    lab.put("a", "1");
    lab.run(&["partition", "1,2", "3,4"]).ok();
    let sides = [(1, "3, 4"), (2, "3, 4"), (3, "1, 2"), (4, "1, 2")];
    let why = sides.map(|(id, others)| format!("node {id}: partitioned from {others}, {HEARS_TWO}"));
    lab.run(&["kv", "put", "b", "1", "--timeout", "4s"]).fails(1, &lab.no_quorum(&why));
    assert_eq!(symptoms(&lab), [], "the silence is explained by the partition");
    lab.run(&["partition", "heal"]).ok();
    lab.wait_until("converged");
    let lies =
        ["wrong votes", "wrong replies", "wrong state", "invalid messages", "censors", "leaves out requests"];
    let seen = symptoms(&lab);
    assert!(seen.iter().all(|(_, what)| !lies.contains(&&**what)), "{seen:?}");
}

#[test]
fn a_client_reports_a_replica_whose_answer_it_rejects() {
    let lab = lab(Mode::Processes);
    lab.run(&["byzantine", "set", "4", "wrong-reply"]).ok();
    let named = "ignored the answer of node 4: it differs from that of 2 other replicas";
    // The client notices it only if the wrong answer arrives before the second correct one: about half of the time.
    for _ in 0..1000 {
        let put = lab.run(&["kv", "put", "a", "1"]).ok();
        assert!(put.stderr.is_empty() || put.stderr.contains(named), "{put:#?}");
        if put.stderr.contains(named) {
            // The client has sent the wrong answer to the replicas, which cannot see it otherwise.
            return eventually("the others suspect node 4", || {
                let suspicions = lab.status()["suspicions"].as_array()?.clone();
                suspicions.iter().any(|one| one["id"] == 4 && one["what"] == "wrong replies").then_some(())
            });
        }
    }
    panic!("no answer of node 4 arrived in time");
}

#[test]
fn evidence_list_shows_adversaries_that_were_not_detected_yet() {
    let lab = lab(Mode::InProcess);
    lab.run(&["byzantine", "set", "4", "lying-state"]).ok();
    let listed = lab.run(&["evidence", "list"]).ok().stdout;
    assert_eq!(listed, "no node is convicted\n\nSet to lie, but not detected so far:\nnode 4: lying-state\n");
    let json = lab.run(&["evidence", "list", "--output", "json"]).ok().json();
    assert_eq!(json["unseen"][0]["id"], 4);
    assert_eq!(json["unseen"][0]["attack"]["kind"], "lying-state");
}

#[test]
fn a_first_primary_that_equivocates_is_convicted_and_replaced() {
    let lab = Lab::of(lying().name, 4, Mode::Processes);
    lab.start_with(&["--malicious", "1=equivocate"]).ok();
    let mut written = 0;
    let status = eventually("the convicted primary is replaced", || {
        lab.put("colour", &written.to_string());
        written += 1;
        let status = lab.status();
        let convicted = status["convicted"].as_array().unwrap().iter().any(|one| one["id"] == 1);
        let led_by_another = status["leader"].as_u64().is_some_and(|leader| leader != 1);
        (convicted && led_by_another).then_some(status)
    });
    let first = &status["nodes"][0];
    let why = first["why"][0].as_str().unwrap_or_default();
    assert!(why.starts_with("convicted: "), "the conviction is missing: {first:#}");
    // The replicas keep the evidence and stay with the new primary.
    lab.wait_until("leader");
    assert_ne!(lab.status()["leader"], 1);
}
