//! Backups: everything in a store is saved to a file, and a new cluster starts with it.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use consensusctl_cluster::{free_ports, read_backup};
use consensusctl_core::{NodeId, Scheme, SecretKey};
use consensusctl_engine::{BackupOrigin, write_attestation, write_backup};

use crate::support::{Lab, Mode, Running, eventually, files, free_port, signal};

#[test]
fn a_new_cluster_starts_with_everything_in_a_backup() {
    let lab = Lab::up(3, Mode::Processes);
    lab.put("a", "old");
    lab.put("a", "new");
    lab.run(&["user", "add", "anna", "--no-password"]).ok();
    let file = lab.dir.path().join("monday.backup");
    let file = file.to_str().unwrap_or_default();
    let here = ["--cluster", "lab"];
    let saved = lab.run(&["backup", "save", file]).ok().stdout;
    assert!(saved.starts_with(&format!("saved {file}: 1 key and 0 leases at revision 3")), "{saved}");
    let mode = fs::metadata(file).map(|found| found.permissions().mode() & 0o777);
    assert_eq!(mode.ok(), Some(0o600), "others must not read it");
    lab.run(&["backup", "save", file])
        .fails(2, &format!("error: {file} exists already\nhint: choose another name"));
    lab.put("a", "newest");

    let ports = free_ports(3).unwrap_or_else(|error| panic!("{error}"));
    let port = ports.first().to_string();
    let restore = |name: &str| {
        lab.run(&[
            "backup",
            "restore",
            file,
            "--name",
            name,
            "--port",
            &port,
            "--nodes",
            "3",
            "--mark-compacted=false",
        ])
    };
    restore("lab").fails(
        1,
        &format!(
            "error: the cluster lab exists already; nothing was changed\n\
             hint: choose another name for the new cluster, or delete the existing one with its data: consensusctl \
             cluster down --wipe {}",
            lab.choice()
        ),
    );
    restore("copy").ok();
    let copy = ["--cluster", "copy"];
    let status = crate::support::eventually("it is healthy", || {
        Some(lab.run(&[&["status", "--output", "json"][..], &copy].concat()).json())
            .filter(|it| it["healthy"] == true)
    });
    assert_eq!(status["nodes"].as_array().map(Vec::len), Some(3));
    assert_eq!(status["configuration"]["index"], 2, "the first leader's entry has all members");
    for (cluster, newest) in [(here, "newest\n"), (copy, "new\n")] {
        let run = |args: &[&str]| lab.run(&[args, &cluster].concat()).ok().stdout;
        assert_eq!(run(&["kv", "get", "a"]), newest);
        assert_eq!(run(&["kv", "get", "a", "--revision", "2"]), "old\n");
        assert_eq!(run(&["user", "list"]), "anna\n");
    }
    lab.run(&[&["cluster", "restart"][..], &copy].concat()).ok();
    assert_eq!(lab.run(&[&["kv", "get", "a"][..], &copy].concat()).ok().stdout, "new\n");
    lab.run(&[&["cluster", "down"][..], &copy].concat()).ok();
    restore("copy")
        .fails(1, "error: the cluster copy exists already; nothing was changed\nhint: choose another …");
    lab.run(&["backup", "restore", file, "--anew", "--name", "anew", "--port", &port, "--nodes", "1"]).ok();
    let run = |args: &[&str]| lab.run(&[args, &["--cluster", "anew"]].concat()).ok();
    let a = run(&["kv", "get", "a", "--output", "json"]).json();
    assert_eq!(
        (a["value"].as_str(), a["mod_revision"].as_u64(), a["version"].as_u64()),
        (Some("new"), Some(2), Some(1))
    );
    assert_eq!(run(&["user", "list"]).stdout, "anna\n");
    run(&["cluster", "down"]);
}

#[test]
fn of_several_saves_under_one_name_exactly_one_succeeds() {
    let lab = Lab::up(1, Mode::InProcess);
    lab.put("a", "1");
    let dir = lab.dir.path().join("backups");
    fs::create_dir(&dir).unwrap();
    let file = dir.join("monday");
    let name = file.to_str().unwrap();
    lab.run(&["kill", "1"]).ok();
    let mut saves = [(); 3]
        .map(|()| Running(lab.command(&["backup", "save", name, "--timeout", "60s"]).spawn().unwrap()));
    eventually("each save has a file of its own", || (files(&dir).len() == 3).then_some(()));
    signal(saves[0].0.id(), "TERM");
    assert_eq!(saves[0].0.wait().unwrap().code(), Some(1));
    lab.run(&["cluster", "restart", "1"]).ok();
    let mut codes = saves.map(|mut save| save.0.wait().unwrap().code());
    codes.sort_unstable();
    assert_eq!(codes, [0, 1, 2].map(Some));
    assert!(lab.run(&["backup", "verify", name]).ok().stdout.contains("1 key"));
    assert_eq!(files(&dir), [file]);
}

#[test]
fn other_files_are_refused() {
    let lab = Lab::new(1, Mode::InProcess);
    let file = lab.dir.path().join("file");
    let file = file.to_str().unwrap_or_default();
    lab.run(&["backup", "verify", file])
        .fails(2, &format!("error: cannot use the backup {file}: No such file or directory (os error 2)"));
    assert!(fs::write(file, "a letter").is_ok());
    for command in ["verify", "restore"] {
        lab.run(&["backup", command, file])
            .fails(2, &format!("error: cannot use the backup {file}: it is not a backup"));
    }
}

#[test]
fn replicas_agree_on_a_backup_which_can_start_a_cluster_of_another_protocol() {
    let lab = Lab::of("pbft", 4, Mode::InProcess);
    lab.start_with(&["--malicious", "2=wrong-reply"]).ok();
    lab.put("a", "old");
    lab.put("a", "new");
    let file = lab.dir.path().join("pbft.backup");
    let file = file.to_str().unwrap_or_default();
    let saved = lab.run(&["backup", "save", file]).ok().stdout;
    assert!(saved.contains("1 key and 0 leases at revision 3, from the pbft cluster"), "{saved}");
    lab.run(&["cluster", "down"]).ok();
    for protocol in ["raft", "pbft"] {
        let port = free_port();
        let new = ["--in-process", "--nodes", "1", "--port", &port, "--protocol", protocol];
        lab.run(
            &[&["backup", "restore", file, "--name", protocol, "--bump-revision", "0"], &new[..]].concat(),
        )
        .ok();
        for (revision, value) in [("3", "new\n"), ("2", "old\n")] {
            let get = ["kv", "get", "a", "--revision", revision, "--cluster", protocol];
            assert_eq!(lab.run(&get).ok().stdout, value);
        }
        lab.run(&["cluster", "down", "--cluster", protocol]).ok();
    }
}

#[test]
fn a_bootstrap_member_that_once_was_alone_cannot_attest_a_backup() {
    let lab = Lab::of("pbft", 1, Mode::InProcess);
    lab.start().ok();
    let path = |name: &str| lab.dir.path().join(name).display().to_string();
    let config = lab.node_dir(1).with_file_name("cluster.toml").display().to_string();
    // Node 1 could have made up this history, and the keys of the signers with it.
    lab.run(&["cluster", "scale", "4"]).ok();
    lab.run(&["backup", "save", &path("grown")]).ok();
    lab.run(&["backup", "verify", &path("grown"), "--config", &config]).ok();
    // So it proves nothing to an operator whose node 1 has named other members.
    let mut other = consensusctl_cluster::config::ClusterConfig::load(config.as_ref()).unwrap();
    for (seed, member) in (1..).zip(&mut other.members[1..]) {
        member.public_key = Some(SecretKey::from_seed(Scheme::Ed25519, [seed; 32]).public());
    }
    other.checkpoint.as_mut().unwrap().digest.0[0] ^= 1;
    fs::write(path("other.toml"), other.to_toml()).unwrap();
    lab.run(&["backup", "verify", &path("grown"), "--config", &path("other.toml")])
        .fails(1, "error: the backup's signers are not proved to be members: …\nhint: …");
}

#[test]
fn a_backup_is_verified_with_only_the_bootstrap_members() {
    let lab = Lab::of("pbft", 4, Mode::InProcess);
    lab.start().ok();
    let path = |name: &str| lab.dir.path().join(name).display().to_string();
    let bootstrap = path("founding.toml");
    let first = path("first");
    let second = path("second");
    fs::copy(lab.node_dir(1).with_file_name("cluster.toml"), &bootstrap).unwrap();
    lab.run(&["backup", "save", &first]).ok();
    lab.run(&["member", "recover", "2"]).ok();
    lab.put("a", "1");
    lab.run(&["backup", "save", &second]).ok();
    lab.run(&["cluster", "scale", "7"]).ok();
    let grown = lab.node_dir(1).with_file_name("cluster.toml").display().to_string();
    lab.run(&["backup", "verify", &first, "--config", &grown])
        .fails(1, "error: the backup is signed by 2 nodes, but 2 of the current members may lie\nhint: …");
    lab.run(&["cluster", "down"]).ok();
    let verify = |file: &str| lab.run(&["backup", "verify", file, "--config", &bootstrap]);
    for file in [&first, &second] {
        assert!(verify(file).ok().stdout.contains(", signed by nodes "));
    }
    assert!(lab.run(&["backup", "verify", &first]).ok().stderr.contains("its signatures were not checked"));

    let read = |file: &str| read_backup(file.as_ref(), |input| input).unwrap();
    // Learners are in the file, but do not raise the number of signatures that it takes.
    let mut learning = consensusctl_cluster::config::ClusterConfig::load(bootstrap.as_ref()).unwrap();
    learning.checkpoint = Some(learning.trusted());
    learning.keep_bootstrap_members();
    learning
        .members
        .extend((5..=7).map(|id| consensusctl_cluster::config::MemberConfig::new(NodeId(id), "learner:1")));
    consensusctl_cluster::check_attestation(&learning, &read(&first)).unwrap();

    let mut state = read(&first);
    let mut forged = fs::File::create(path("forged")).unwrap();
    write_backup(&state.origin, &*state.state.snapshot(), &mut forged).unwrap();
    verify(&path("forged")).fails(1, "error: the backup is not signed\nhint: …");
    // A restore finds the keys in the cluster that was saved, or in its configuration with a new id.
    fs::copy(&bootstrap, path("new.toml")).unwrap();
    lab.run(&["cluster", "new", "--replace-id", &path("new.toml")]).ok();
    let key = lab.operator().with_file_name("node-1.key").display().to_string();
    let certificate = lab.operator().with_file_name("node-1.pem").display().to_string();
    let expected = |error: &str| format!("error: {error}; nothing was restored\nhint: …--unverified");
    let is_refused_on_host = |file: &str, error: &str| {
        let on_host =
            ["--config", &path("new.toml"), "--id", "1", "--key", &key, "--state-dir", &path("elsewhere")];
        lab.run(&[&["backup", "restore", &path(file)], &on_host[..]].concat()).fails(1, &expected(error));
    };
    let is_refused = |local_error: &str, host_error: &str| {
        let forged = path("forged");
        let on_host =
            ["--config", &path("new.toml"), "--id", "1", "--key", &key, "--certificate", &certificate];
        let ways = [
            vec!["backup", "restore", &forged, "--name", "new"],
            vec!["import", "--from-etcd", &forged, "--name", "new"],
            [&["node", "--restore", &forged], &on_host[..]].concat(),
            [&["node", "init", "--restore", &forged], &on_host[..]].concat(),
        ];
        for way in ways {
            lab.run(&way).fails(1, &expected(local_error));
        }
        let etcd = lab.run(&["etcd", "--restore", &forged, "--data-dir", &path("etcd")]);
        etcd.fails(1, &format!("…error: {local_error}; nothing was restored\nhint: …"));
        is_refused_on_host("forged", host_error);
    };
    // A forger gains nothing by passing the file off as one of those that are never signed.
    let origin = BackupOrigin { may_be_behind: true, ..state.origin.clone() };
    write_backup(&origin, &*state.state.snapshot(), &mut fs::File::create(path("behind")).unwrap()).unwrap();
    fs::copy("tests/release/fixtures/format-7-raft.backup", path("raft")).unwrap();
    for file in ["behind", "raft"] {
        is_refused_on_host(file, "the backup is not signed");
    }
    is_refused("the backup is not signed", "the backup is not signed");
    write_attestation(&read(&second).attestation.unwrap(), &mut forged).unwrap();
    verify(&path("forged"))
        .fails(1, "error: the backup has 0 valid signatures, but needs 2: it may be forged");
    // The saved cluster has grown since, and no longer trusts so few signers.
    is_refused(
        "the backup's signers are not proved to be members: …",
        "the backup has 0 valid signatures, …",
    );
    let port = free_port();
    let new = ["--nodes", "1", "--in-process", "--port", &port];
    for (file, choice) in [(&first, &["--signed-by", &bootstrap][..]), (&path("forged"), &["--unverified"])] {
        lab.run(&[&["backup", "restore", file, "--name", "new"], choice, &new].concat()).ok();
        lab.run(&["cluster", "down", "--wipe", "--name", "new"]).ok();
    }
}

/// Restores backups that a version with snapshot format 7 has saved. The digest of the PBFT backup is signed by the
/// replicas.
#[test]
fn backups_of_the_previous_format_are_restored() {
    for protocol in ["raft", "pbft"] {
        let lab = Lab::new(1, Mode::InProcess);
        let file = format!("tests/release/fixtures/format-7-{protocol}.backup");
        let port = lab.ports[0].to_string();
        let file = fs::canonicalize(file).unwrap_or_default().display().to_string();
        lab.run(&["backup", "restore", &file, "--name", &lab.name, "--port", &port, "--nodes", "1"]).ok();
        assert_eq!(lab.run(&["kv", "get", "colour", "--user", "root:secret"]).ok().stdout, "green\n");
    }
}
