//! Evidence of attacks: a running cluster finds it, a file carries it elsewhere, and a change of any byte is detected.

use std::path::Path;

use bytes::Bytes;
use consensusctl_cluster::VerifiedEvidence;
use consensusctl_cluster::config::{ClusterConfig, Draft};
use consensusctl_core::{Digest, Encode, Keys, NodeId, Scheme, SecretKey};
use consensusctl_pbft::{Evidence, Prepare, Sequence, SignedStatement, Signer, View};
use serde_json::Value;

use crate::support::{Lab, Mode, eventually};

fn secret(id: u64) -> SecretKey {
    SecretKey::from_seed(Scheme::Ed25519, [id as u8; 32])
}

/// A configuration with the public keys of four members, and a piece of evidence against the fourth.
fn sample() -> (ClusterConfig, VerifiedEvidence) {
    consensusctl_protocols::register();
    let member = |id: u64| {
        let key = secret(id).public();
        format!("[[member]]\nid = {id}\naddress = \"127.0.0.1:{}\"\npublic_key = \"{key}\"\n", 6000 + id)
    };
    let members: String = (1..=4).map(member).collect();
    let text = format!("name = \"lab\"\nprotocol = \"pbft\"\n{members}");
    let config = Draft::parse(&text, Path::new("cluster.toml"), None).unwrap().into_new();
    let keys = Keys::new(secret(4), std::collections::BTreeMap::default());
    let signer = Signer::new(NodeId(4), config.cluster_id, &keys);
    let vote = |byte| {
        let digest = Digest([byte; 32]);
        SignedStatement::Prepare(signer.sign(Prepare {
            view: View(0),
            sequence: Sequence(7),
            digest,
            replica: NodeId(4),
        }))
    };
    let piece = Evidence::pair(vote(1), vote(2)).to_bytes();
    let evidence = VerifiedEvidence::judge(&config, Bytes::new(), piece).unwrap();
    (config, evidence)
}

#[test]
fn a_file_is_refused_after_any_single_byte_is_changed() {
    let (config, evidence) = sample();
    let file = evidence.to_file(&config).into_bytes();
    assert_eq!(VerifiedEvidence::read(&config, &file).unwrap().judgement, evidence.judgement);
    for at in 0..file.len() {
        for change in [1, 0x20, 0x80] {
            let mut changed = file.clone();
            changed[at] ^= change;
            assert!(VerifiedEvidence::read(&config, &changed).is_err(), "byte {at} xor {change:#x}");
        }
    }
    for length in 0..file.len() {
        assert!(VerifiedEvidence::read(&config, &file[..length]).is_err(), "cut to {length} bytes");
    }
    assert!(VerifiedEvidence::read(&config, &[&file[..], b"\n"].concat()).is_err(), "one byte more");
}

#[test]
fn a_file_shows_the_content_of_its_proof_as_text() {
    let (config, evidence) = sample();
    let file: Value = serde_json::from_str(&evidence.to_file(&config)).unwrap();
    assert_eq!(file["accused"], 4);
    assert_eq!(file["charge"], "two PREPAREs for view 0, sequence 7");
    assert_eq!(file["messages"][0]["message"], "PREPARE");
    assert_eq!(file["messages"][1]["sequence"], "7");
    let mut other = config;
    other.cluster_id += 1;
    let refused = VerifiedEvidence::read(&other, evidence.to_file(&other).as_bytes());
    assert!(refused.is_err(), "signatures are valid in one cluster only");
}

/// Each of the other replicas proves that a replica voted for the wrong digest.
#[test]
fn a_cluster_proves_which_replica_lies_and_the_proof_can_be_verified_elsewhere() {
    let lab = Lab::new(4, Mode::InProcess);
    lab.start_with(&["--protocol", "pbft", "--malicious", "4=wrong-digest"]).ok();
    for number in 0..8 {
        lab.put(&format!("k{number}"), "v");
    }
    let status = eventually("all honest nodes hold evidence", || {
        let status = lab.status();
        let held_by = status["convicted"][0]["held_by"].as_array().map_or(0, Vec::len);
        (held_by == 3).then_some(status)
    });
    let convicted = status["convicted"].as_array().unwrap();
    assert_eq!((convicted.len(), &convicted[0]["id"]), (1, &Value::from(4)), "{status:#}");
    let shown = lab.run(&["status"]).stdout;
    assert!(shown.contains("\nnode 4 is convicted: a COMMIT for view 0"), "{shown}");

    let proofs = lab.dir.path().join("proofs");
    let listed = lab.run(&["evidence", "list", "--save", proofs.to_str().unwrap()]).ok();
    assert!(listed.stdout.starts_with("N  ID"), "{listed:#?}");
    let json = lab.run(&["evidence", "list", "--output", "json"]).ok().json();
    let all = json["convictions"].as_array().unwrap();
    assert!(!all.is_empty() && all.iter().all(|piece| piece["accused"] == 4), "{json:#}");
    let shown = lab.run(&["evidence", "show", "1"]).ok().stdout;
    assert!(shown.starts_with("node 4 is convicted: ") && shown.contains("\nCOMMIT\n"), "{shown}");
    let hint = format!("hint: list all evidence with: consensusctl evidence list {}", lab.choice());
    let unknown = format!("error: there is no evidence \"nothing\", and no such file\n{hint}");
    lab.run(&["evidence", "show", "nothing"]).fails(1, &unknown);
    if all.len() > 1 {
        let ambiguous = format!("error: … of … pieces have an id that begins with \"\"\n{hint}");
        lab.run(&["evidence", "show", ""]).fails(2, &ambiguous);
    }

    // A restart keeps the evidence.
    lab.run(&["cluster", "restart"]).ok();
    let again = lab.run(&["evidence", "list", "--output", "json"]).ok().json();
    assert!(again["convictions"].as_array().unwrap().len() >= all.len(), "{again:#}");

    // Without the cluster, only with its configuration.
    let config = lab.dir.path().join("public.toml");
    std::fs::copy(lab.state_dir().join(&lab.name).join("cluster.toml"), &config).unwrap();
    lab.run(&["cluster", "down", "--wipe"]).ok();
    let config = config.to_str().unwrap();
    for file in crate::support::files(&proofs) {
        let verify = ["evidence", "verify", file.to_str().unwrap(), "--config", config];
        let verified = lab.run(&verify).ok().stdout;
        assert!(verified.starts_with("node 4 is convicted: "), "{verified}");
        let text = std::fs::read_to_string(&file).unwrap();
        std::fs::write(&file, text.replace("\"accused\": 4", "\"accused\": 3")).unwrap();
        let refused = format!(
            "error: {} proves nothing: its content does not match its proof: the file was changed",
            file.display()
        );
        lab.run(&verify).fails(3, &refused);
    }
}

/// Checks that evidence against a replica that joined later can be verified. The configuration file has only the
/// initial members' keys, so the evidence must carry the later membership.
#[test]
fn a_replica_that_joined_later_can_be_convicted_by_its_own_key() {
    let lab = Lab::new(4, Mode::InProcess);
    lab.start_with(&["--protocol", "pbft"]).ok();
    lab.run(&["member", "replace", "1"]).ok();
    lab.run(&["byzantine", "set", "5", "wrong-digest"]).ok();
    let convicted = eventually("there is evidence", || {
        lab.put("a", "1");
        let listed = lab.run(&["evidence", "list", "--output", "json"]).ok().json();
        let convictions = listed["convictions"].as_array().cloned().unwrap_or_default();
        (!convictions.is_empty()).then_some(convictions)
    });
    assert!(convicted.iter().all(|piece| piece["accused"] == 5), "{convicted:#?}");
    let file = lab.dir.path().join("proof.json");
    let file = file.to_str().unwrap();
    lab.run(&["evidence", "show", "1", "--out", file]).ok();
    assert!(lab.run(&["evidence", "verify", file]).ok().stdout.starts_with("node 5 is convicted: "));
    let text = std::fs::read_to_string(file).unwrap();
    let mut parsed: Value = serde_json::from_str(&text).unwrap();
    parsed["later_members"] = "".into();
    std::fs::write(file, serde_json::to_string_pretty(&parsed).unwrap()).unwrap();
    let refused = format!("error: {file} proves nothing: the members at that time are not known");
    lab.run(&["evidence", "verify", file]).fails(3, &refused);
}

#[test]
fn without_adversaries_no_node_is_convicted() {
    let lab = Lab::new(4, Mode::InProcess);
    lab.start_with(&["--protocol", "pbft"]).ok();
    lab.put("a", "1");
    lab.run(&["kill", "primary"]).ok();
    lab.put("b", "2");
    lab.run(&["cluster", "restart"]).ok();
    lab.put("c", "3");
    assert_eq!(lab.status()["convicted"], Value::Array(Vec::new()));
    assert!(lab.run(&["evidence", "list"]).ok().stdout.starts_with("no node is convicted"));
}
