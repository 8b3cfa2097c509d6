//! Keys and adversaries on the command line: how they are made, and when they are refused.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use consensusctl_server::registry::Entry;
use serde_json::Value;

use crate::support::{Lab, Mode, ONLY_CRASHES, files, unknown_attack};

#[test]
fn keys_are_generated_once_and_only_their_owner_can_read_them() {
    let lab = Lab::new(1, Mode::Processes);
    let out = lab.dir.path().join("keys");
    let args = ["keys", "generate", "--nodes", "4", "--clients", "2", "--out", out.to_str().unwrap()];
    let output = lab.run(&args).ok();
    assert_eq!(output.stdout.matches("[[member]]").count(), 4, "{output:#?}");
    assert_eq!(output.stdout.matches("[[client]]").count(), 2, "{output:#?}");
    let made = files(&out);
    assert_eq!(made.len(), 7, "with that of the operator");
    for file in &made {
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600, "{}", file.display());
    }
    let before: Vec<_> = made.iter().map(|file| std::fs::read(file).unwrap()).collect();
    let exists = format!(
        "error: {} already exists; no keys were generated\n\
         hint: a lost key cannot be restored: choose another directory",
        out.join("node-1.key").display()
    );
    lab.run(&args).fails(1, &exists);
    let after: Vec<_> = made.iter().map(|file| std::fs::read(file).unwrap()).collect();
    assert_eq!(before, after, "a key was overwritten");
}

#[test]
fn json_output_of_generated_keys_contains_no_private_keys() {
    let lab = Lab::new(1, Mode::Processes);
    let out = lab.dir.path().join("keys");
    let output = lab
        .run(&["keys", "generate", "--nodes", "1", "--out", out.to_str().unwrap(), "--output", "json"])
        .ok();
    let json = output.json();
    assert_eq!(json["members"][0]["id"], 1);
    assert_eq!(json["clients"][0]["id"], 1001);
    let text = std::fs::read_to_string(out.join("node-1.key")).unwrap();
    assert!(text.contains(json["members"][0]["public_key"].as_str().unwrap()));
    let seed = text.lines().find_map(|line| line.strip_prefix("ed25519: ")).unwrap();
    assert!(!output.stdout.contains(seed) && !output.stderr.contains(seed), "the private key was printed");
}

#[test]
fn a_protocol_without_signatures_refuses_keys_and_adversaries() {
    let lab = Lab::new(3, Mode::Processes);
    lab.start_with(&["--malicious", "3"]).fails(2, ONLY_CRASHES);
    lab.start_with(&["--malicious", "x=silent"]).fails(
        2,
        "error: invalid value 'x=silent' for '--malicious <ID[=ATTACK]>': use ID or ID=ATTACK, for example 4 or \
         4=equivocate, or `none`",
    );
    let config = lab.config();
    let config = config.to_str().unwrap();
    let out = lab.dir.path().join("keys");
    let no_keys = format!(
        "error: {config} configures a raft cluster, which does not use keys\n\
         hint: set `protocol = \"pbft\"` in it"
    );
    lab.run(&["keys", "generate", "--config", config, "--out", out.to_str().unwrap()]).fails(2, &no_keys);
    assert!(!out.exists());
    lab.run(&["cluster", "new", config]).ok();
    lab.run(&["node", "--id", "1", "--config", config, "--key", "/dev/null"])
        .fails(2, "error: raft does not use keys: remove --key");
    lab.run(&["node", "--id", "1", "--config", config, "--malicious", "silent"]).fails(2, ONLY_CRASHES);
    lab.write_config("[[client]]\nid = 1001\npublic_key = \"00\"\n");
    lab.start().fails(2, &format!("error: {config}:13: raft does not use keys: remove them"));
    assert!(!lab.node_dir(1).exists(), "something was made");
}

/// The protocol that signs messages.
fn signing() -> &'static Entry {
    consensusctl_protocols::pbft()
}

fn lab(nodes: usize, mode: Mode) -> Lab {
    Lab::of(signing().name, nodes, mode)
}

/// The configuration that the running cluster uses.
fn effective(lab: &Lab) -> toml::Table {
    let path = lab.state_dir().join(&lab.name).join("cluster.toml");
    std::fs::read_to_string(path).unwrap().parse().unwrap()
}

fn public_keys(config: &toml::Table) -> Vec<String> {
    let all = ["member", "client"].iter().flat_map(|kind| config[*kind].as_array().unwrap());
    all.map(|section| section["public_key"].as_str().unwrap().to_owned()).collect()
}

fn key(lab: &Lab, name: &str) -> PathBuf {
    lab.state_dir().join(&lab.name).join("keys").join(name)
}

#[test]
fn keys_survive_down_and_up_and_a_fresh_start_makes_new_ones() {
    let lab = lab(4, Mode::Processes);
    lab.start().ok();
    let first = public_keys(&effective(&lab));
    let id = effective(&lab)["cluster_id"].clone();
    assert_eq!(first.len(), 4 + 5, "one for each node, one for `kv`, and one for each of four gateways");
    for name in ["node-1.key", "node-4.key", "client-1001.key"] {
        let mode = key(&lab, name).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{name}");
    }
    lab.run(&["cluster", "down"]).ok();
    lab.start().ok();
    assert_eq!(public_keys(&effective(&lab)), first);
    lab.run(&["cluster", "down"]).ok();
    lab.start_with(&["--fresh"]).ok();
    let fresh = public_keys(&effective(&lab));
    assert!(first.iter().all(|key| !fresh.contains(key)), "a fresh cluster has an old key");
    assert_ne!(effective(&lab)["cluster_id"], id);
    lab.run(&["cluster", "down", "--wipe"]).ok();
    assert_eq!(files(&lab.state_dir()), Vec::<PathBuf>::new(), "files are left");
}

#[test]
fn a_wrong_private_key_is_refused_before_anything_starts() {
    let lab = lab(4, Mode::InProcess);
    lab.start().ok();
    lab.run(&["cluster", "down"]).ok();
    let one = key(&lab, "node-1.key");
    let two = key(&lab, "node-2.key");
    let aside = key(&lab, "aside");
    let refused = |error: &str| {
        lab.start().fails(1, error);
        assert_eq!(lab.processes(), Vec::<u32>::new(), "something was started");
    };
    std::fs::rename(&two, &aside).unwrap();
    let path = two.display();
    refused(&format!(
        "error: the private key of node 2 is missing, but its public_key is configured\n\
         hint: restore it to {path}, or name its file with `key_file`; without it, the data cannot be used. To delete \
         the data and start over, run: consensusctl cluster up --fresh --config {} {}",
        lab.config().display(),
        lab.choice()
    ));
    std::fs::copy(&one, &two).unwrap();
    refused(&format!(
        "error: {path} holds the private key of node 1, not of node 2\nhint: the configured public_key is {}",
        public_keys(&effective(&lab))[1]
    ));
    std::fs::copy(&aside, &two).unwrap();
    std::fs::set_permissions(&two, Permissions::from_mode(0o644)).unwrap();
    refused(&format!(
        "error: key file {path}: others can access it (its mode is 644)\nhint: run: chmod 600 {path}"
    ));
    std::fs::rename(&aside, &two).unwrap();
    lab.start().ok();
}

#[test]
fn a_key_that_does_not_match_the_data_is_refused_with_a_hint() {
    let lab = lab(4, Mode::InProcess);
    lab.start().ok();
    lab.run(&["cluster", "down"]).ok();
    let out = lab.dir.path().join("keys");
    let bare = lab.config();
    let args = ["keys", "generate", "--config", bare.to_str().unwrap(), "--out", out.to_str().unwrap()];
    let sections = lab.run(&args).ok().stdout;
    let (id, sections) = sections.split_once("\n\n").unwrap();
    assert!(id.starts_with("cluster_id = 0x"), "{id}");
    let head = format!("name = \"{}\"\nprotocol = \"{}\"\n", lab.name, signing().name);
    std::fs::write(&bare, head + sections).unwrap();
    let path = bare.display();
    let has_keys = format!(
        "error: {path} already contains public keys\nhint: to generate new ones, remove them from the file first"
    );
    lab.run(&args).fails(2, &has_keys);
    let wanted: toml::Table = std::fs::read_to_string(&bare).unwrap().parse().unwrap();
    let other_key = format!(
        "error: the cluster lab in {} already exists with the public key {} for node 1, not {}\n\
         hint: to keep the data, use the old value or choose another --name; to delete the data: consensusctl cluster \
         up --fresh --config {path} {}",
        lab.state_dir().join("lab").display(),
        public_keys(&effective(&lab))[0],
        public_keys(&wanted)[0],
        lab.choice()
    );
    lab.start().fails(1, &other_key);
    lab.start_with(&["--fresh"]).ok();
    let keys = public_keys(&effective(&lab));
    // The keys of gateways are not in the configuration, so they were generated.
    let (configured, generated) = keys.split_at(5);
    assert!(
        configured.iter().all(|key| sections.contains(key)),
        "the keys are not those in the configuration"
    );
    assert_eq!(generated.len(), 4);
    lab.run(&["cluster", "down"]).ok();
    lab.start().ok();
}

#[test]
fn a_node_without_a_supervisor_needs_its_own_private_key() {
    let lab = lab(4, Mode::Processes);
    let config = lab.config();
    let config = config.to_str().unwrap();
    let node = |more: &[&str]| lab.run(&[&["node", "--id", "2", "--config", config], more].concat());
    lab.run(&["cluster", "new", config]).ok();
    node(&[]).fails(
        2,
        "error: pbft nodes sign their messages, but node 2 has no private key\n\
         hint: name its file with --key FILE or `key_file` in the configuration; generate keys with: consensusctl keys \
         generate --config FILE --out DIR",
    );
    let out = lab.dir.path().join("keys");
    let out = out.to_str().unwrap();
    let sections = lab.run(&["keys", "generate", "--config", config, "--out", out]).ok().stdout;
    assert!(!sections.contains("cluster_id"), "the file has an id already");
    let one = format!("{out}/node-1.key");
    let two = format!("{out}/node-2.key");
    node(&["--key", &two]).fails(
        2,
        "error: the configuration has no public_key for node 2\n\
         hint: generate keys with: consensusctl keys generate --config FILE --out DIR",
    );
    let head = format!("name = \"{}\"\nprotocol = \"{}\"\n", lab.name, signing().name);
    std::fs::write(config, head + &sections).unwrap();
    lab.run(&["cluster", "new", config]).ok();
    let configured: toml::Table = std::fs::read_to_string(config).unwrap().parse().unwrap();
    let wrong = format!(
        "error: {one} holds the private key of node 1, not of node 2\nhint: the configured public_key is {}",
        public_keys(&configured)[1]
    );
    node(&["--key", &one]).fails(1, &wrong);
    node(&["--key", "/nowhere"])
        .fails(1, "error: key file /nowhere: cannot be read: No such file or directory (os error 2)");
    let attack_kind = signing().attacks[0].name;
    node(&["--key", &two, "--malicious", attack_kind])
        .fails(2, "error: --malicious requires --laboratory, which allows faults on a node");
    node(&["--key", &two, "--malicious", "rude", "--laboratory"])
        .fails(2, &unknown_attack("rude", signing()));
}

#[test]
fn adversaries_are_shown_and_kept_until_they_are_changed() {
    for mode in [Mode::Processes, Mode::InProcess] {
        let lab = lab(4, mode);
        let first = signing().attacks[0].name;
        let other = signing().attacks[1].name;
        let lies = || -> Vec<Value> {
            let nodes = lab.status()["nodes"].as_array().unwrap().clone();
            nodes.into_iter().map(|node| node["attack"]["kind"].clone()).collect()
        };
        let honest = Value::Null;
        let up = lab.start_with(&["--malicious", "4"]).ok();
        let summary = format!(
            "the cluster lab is up\n\
             a cluster of 4 nodes tolerates 1 fault (fewer than a third of the nodes may lie or crash)\n\
             node 4 lies: {first}\n"
        );
        // With an adversary, the status at that moment may be unhealthy. That it becomes healthy is checked below.
        assert_eq!(up.stderr.split("warning: the cluster is not healthy").next(), Some(&*summary));
        assert_eq!(lies(), [honest.clone(), honest.clone(), honest.clone(), first.into()]);
        let table = lab.run(&["status"]).stdout;
        assert!(table.contains("ATTACK") && table.contains(first), "{table}");
        lab.wait_until("healthy");
        let list = lab.run(&["cluster", "list", "--output", "json"]).ok().json();
        assert_eq!((&list[0]["adversaries"]["4"], &list[0]["tolerates"]), (&first.into(), &1.into()));

        lab.start_with(&["--malicious", "4"]).ok();
        lab.start_with(&["--malicious", "1"]).fails(
            1,
            "error: the cluster lab is running, so --malicious cannot take effect; nothing was changed\nhint: …",
        );
        lab.run(&["cluster", "down"]).ok();
        lab.start().ok();
        assert_eq!(lies()[3], first, "down and up made the node honest");
        lab.run(&["cluster", "down"]).ok();
        lab.start_with(&["--malicious", &format!("4={other}")]).ok();
        assert_eq!(lies()[3], other);
        lab.run(&["cluster", "down"]).ok();
        lab.start_with(&["--malicious", "none"]).ok();
        assert_eq!(lies(), [const { Value::Null }; 4]);
    }
}

#[test]
fn unknown_adversaries_are_refused_and_too_many_cause_a_warning() {
    let lab = lab(4, Mode::InProcess);
    lab.start_with(&["--malicious", "9"])
        .fails(2, "error: there is no node 9\nhint: the nodes are 1, 2, 3, 4");
    lab.start_with(&["--malicious", "4=rude"]).fails(2, &unknown_attack("rude", signing()));
    lab.start_with(&["--malicious", "none,4"])
        .fails(2, "error: --malicious none cannot be combined with Byzantine nodes");
    let warning = "2 of 4 replicas lie: outside the fault model, which tolerates 1";
    let up = lab.start_with(&["--malicious", "3,4"]).ok();
    // With two liars, a warning about the cluster's health may follow.
    assert!(up.stderr.contains(&format!("\nwarning: {warning}\n")), "{up:#?}");
    assert_eq!(lab.status()["warnings"][0], warning);
    assert!(lab.run(&["status"]).stdout.contains(warning));
}

#[test]
fn a_cluster_that_is_too_small_says_that_it_tolerates_no_fault() {
    let lab = lab(3, Mode::InProcess);
    let up = lab.start().ok();
    assert_eq!(
        up.stderr,
        "the cluster lab is up\n\
         a cluster of 3 nodes tolerates no faults; it takes 4 nodes to tolerate one (fewer than a third of the nodes \
         may lie or crash)\n"
    );
    lab.run(&["kill", "backup"]).ok();
    lab.run(&["kill", "chief"]).fails(
        2,
        "error: invalid value 'chief' for '<TARGET>...': unknown target `chief`; use an id, `leader`, `follower`, \
         `all`, or a list like 1,2 (`primary` and `backup` also work)",
    );
}
