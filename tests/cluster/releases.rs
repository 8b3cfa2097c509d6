//! This version reads what releases have written. `tests/release/record` makes the archives.

use std::fs;
use std::path::Path;
use std::process::Command;

use consensusctl_cluster::read_backup;
use consensusctl_kv::Store;
use sha2::{Digest as _, Sha256};

use crate::support::shell::Shell;
use crate::support::{CommandOutput, Lab, Mode, files};

/// Checks each kind of thing that `tests/release/record` has stored.
const CONTENT: &str = r#"
= as_root() { c "$@" --user root:secret --timeout 60s; }
$ test "$(as_root kv get colour)" = green
$ test "$(as_root kv get colour --revision 3)" = blue
$ ! as_root kv get colour --revision 1
$ ! as_root kv get gone
$ ! c kv get colour
$ test "$(as_root kv get large | tr -d 0)" = "" && test "$(as_root kv get large | wc -c)" -ge 1000000
$ test "$(as_root kv get large --revision 10 | head -c 3)" = 333
$ as_root config show | grep 'keep_minutes.*600'
$ test "$(as_root kv get leased)" = yes && as_root kv lease revoke 7 && ! as_root kv get leased
"#;

/// Converts the data of 0.2 as a host's operator would, and starts a node on the result.
const CONVERT_ON_HOST: &str = r"
$ c node --id 1 --data-dir data 2>&1 | grep 'cluster recover'
! c wal verify data => cluster recover
$ c doctor --data-dir data | grep 'data: not verified'
$ c doctor --data-dir data | grep 'cluster recover'
$ c cluster recover --data-dir data 2>&1 | grep 'has everything that was acknowledged'
$ mv data old && c cluster new --replace-id cluster.toml && c keys certify --config cluster.toml
$ c backup restore recovered.backup --config cluster.toml --id 1 --data-dir data --bump-revision 0 --unverified
& c node --id 1 --data-dir data
~ c wait --until ready
";

/// Checks some of what `tests/release/record-format-7` has stored before and after the snapshot.
const EARLY_CONTENT: &str = r#"
$ test "$(c kv get old/swapped --user old:secret --timeout 60s)" = yes
$ test "$(c kv get new/colour --user new:secret --timeout 60s)" = green
$ ! c kv get last
"#;

/// The archives of `tests/release/record-format-7`, each with the options that name its cluster.
const EARLY: [(&str, &str); 4] = [
    ("raft", "--cluster raft"),
    ("pbft", "--config state/pbft/cluster.toml"),
    ("host", "--data-dir data"),
    ("etcd", "--config data/cluster.toml --data-dir data/node"),
];

fn early_archive(name: &str) -> String {
    format!("{}/tests/release/fixtures/format-7/{name}.tar.gz", env!("CARGO_MANIFEST_DIR"))
}

/// A lab whose directory has the content of an early archive.
fn unpack_early(name: &str) -> Lab {
    let lab = Lab::new(1, Mode::InProcess);
    let tar = Command::new("tar").args(["-xzf", &early_archive(name)]).current_dir(lab.dir.path()).status();
    assert!(tar.unwrap().success());
    lab
}

fn run(lab: &Lab, line: &str) -> CommandOutput {
    let words: Vec<_> = line.split_whitespace().collect();
    lab.command(&words).current_dir(lab.dir.path()).output().unwrap().into()
}

/// Recovers the cluster that `options` name, and checks that the result has all that its last backup has. Returns whether
/// the result is known to be complete.
fn assert_recovers_all(lab: &Lab, options: &str) -> bool {
    let result = run(lab, &format!("cluster recover {options} --out new.backup --output json")).ok().json();
    let [converted, expected] = ["new.backup", "store.backup"]
        .map(|name| read_backup(&lab.dir.path().join(name), |file| file).unwrap().state.machine);
    let leases = |store: &Store| store.leases().renewed_after(0).collect::<Vec<_>>();
    assert!(converted.writes().iter().eq(expected.writes().iter()), "the keys or their histories differ");
    assert_eq!((converted.revision(), converted.compacted()), (expected.revision(), expected.compacted()));
    assert_eq!(leases(&converted), leases(&expected));
    assert_eq!((converted.auth(), converted.settings()), (expected.auth(), expected.settings()));
    fs::remove_file(lab.dir.path().join("new.backup")).unwrap();
    result["complete"] == true
}

/// The release and the path of each archive.
fn archives() -> Vec<(String, String)> {
    let files = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/release/fixtures")).unwrap();
    let archive = |file: fs::DirEntry| {
        let name = file.file_name().into_string().unwrap();
        let (release, _protocol) = name.strip_suffix(".tar.gz")?.split_once('-')?;
        Some((release.to_owned(), file.path().display().to_string()))
    };
    files.map(Result::unwrap).filter_map(archive).collect()
}

#[test]
fn this_release_is_recorded_for_each_protocol() {
    let (series, _patch) = env!("CARGO_PKG_VERSION").rsplit_once('.').unwrap();
    let recorded = archives().into_iter().filter(|(release, _)| *release == format!("{series}.0"));
    assert_eq!(recorded.count(), consensusctl_protocols::BUILT_IN.len(), "run tests/release/record");
}

#[test]
fn the_backups_of_each_release_are_restored() {
    for (_, archive) in archives() {
        let restore = "c backup restore store.backup --nodes 1 --port $P1 --in-process --bump-revision 0";
        Shell::new()
            .follow(&format!("$ tar -xzf '{archive}' store.backup\n$ {restore}{CONTENT}$ c cluster down"));
    }
}

#[test]
fn nodes_start_on_the_data_of_each_release_or_on_its_conversion() {
    for (release, archive) in archives() {
        // The recorded certificates will expire.
        let unpack = format!("$ tar -xzf '{archive}' && sed -i.old s/15001/$P1/ cluster.toml");
        let node = "c node --id 1 --data-dir data";
        if release.starts_with("0.2.") {
            Shell::new().follow(&format!("{unpack}{CONVERT_ON_HOST}{CONTENT}"));
            continue;
        }
        let start = format!("$ c keys certify --config cluster.toml\n& {node}\n~ c wait --until ready");
        Shell::new().follow(&format!("{unpack}\n{start}{CONTENT}"));
    }
}

#[test]
fn a_snapshot_with_a_wrong_format_number_is_not_blamed_on_another_release() {
    for (_, archive) in archives().into_iter().filter(|(release, _)| !release.starts_with("0.2.")) {
        let damage = "printf x | dd of=$(ls data/snapshots/*.snap | head -n 1) bs=1 seek=8 conv=notrunc";
        let verify = "c wal verify data | grep 'data: DAMAGED'";
        Shell::new().follow(&format!("$ tar -xzf '{archive}'\n$ {damage}\n$ {verify}"));
    }
}

#[test]
fn early_directories_are_converted_whole_and_stay_as_they_are() {
    for (name, options) in EARLY {
        let lab = unpack_early(name);
        let contents = || {
            files(lab.dir.path()).into_iter().map(|file| (fs::read(&file).unwrap(), file)).collect::<Vec<_>>()
        };
        let before = contents();
        assert!(assert_recovers_all(&lab, options), "{name}");
        assert!(contents() == before, "{name} has changed");
    }
}

#[test]
fn a_single_early_directory_is_converted_but_not_called_complete() {
    for (name, options) in &EARLY[..2] {
        let lab = unpack_early(name);
        for node in [3, 4] {
            assert!(!assert_recovers_all(&lab, &format!("{options} --from {node}")), "node {node} of {name}");
        }
    }
}

#[test]
fn an_early_directory_that_is_behind_its_rollback_marker_does_not_count() {
    let lab = unpack_early("raft");
    let dir = lab.state_dir().join("raft");
    // The directory of node 5 is the youngest, so its marker is ahead of the others.
    for node in [3, 4] {
        fs::copy(dir.join("node-5.anchor"), dir.join(format!("node-{node}.anchor"))).unwrap();
    }
    assert!(!assert_recovers_all(&lab, "--cluster raft"));
}

#[test]
fn each_refusal_of_an_early_supervised_cluster_names_the_conversion() {
    for protocol in ["raft", "pbft"] {
        Shell::new().follow(&format!(
            r"$ tar -xzf '{}' -C .. state
! c doctor => cluster recover
! c wal verify => cluster recover
$ c wal inspect | grep 'cluster recover'
$ c wal repair 3 2>&1 | grep 'cluster recover'
$ c doctor --data-dir ../state/{protocol}/node-3 | grep 'cluster recover'
! c cluster up --protocol {protocol} => cluster recover
$ c cluster recover --nodes 1 --port $P1 --in-process
= export CONSENSUSCTL_CLUSTER={protocol}-recovered
{EARLY_CONTENT}
$ c cluster down",
            early_archive(protocol)
        ));
    }
}

#[test]
fn an_early_node_on_a_host_goes_on_with_its_converted_data_and_settings() {
    let unpack = format!("$ tar -xzf '{}' && sed -i.old s/15011/$P1/ cluster.toml", early_archive("host"));
    let marker = r"
$ sed s/snapshot_bytes/snapshot_log_bytes/ cluster.toml > renamed.toml
$ c node --id 1 --config renamed.toml --data-dir data --marker marker 2>&1 | grep 'cluster recover'";
    let settings = "$ grep -A 1 'Small, for a test' cluster.toml | grep 'snapshot_log_bytes = 2000000'";
    Shell::new().follow(&format!("{unpack}{marker}{CONVERT_ON_HOST}{EARLY_CONTENT}{settings}"));
}

#[test]
fn an_early_node_under_etcds_flags_goes_on_with_its_converted_data() {
    Shell::new().follow(&format!(
        r#"$ tar -xzf '{}'
= urls="--listen-client-urls http://127.0.0.1:$P2 --advertise-client-urls http://127.0.0.1:$P2"
= ETCD="c etcd $urls --listen-peer-urls http://127.0.0.1:$P1"
$ cp -r data before
! timeout 60 $ETCD --data-dir data => cluster recover
$ diff -r before/keys data/keys
$ paste 1
& $ETCD --data-dir new --restore recovered.backup
= export CONSENSUSCTL_ENDPOINTS=127.0.0.1:$P2
~ c kv get old/swapped --user old:secret
{EARLY_CONTENT}"#,
        early_archive("etcd")
    ));
}

#[test]
fn a_backup_with_a_wrong_value_and_a_fitting_checksum_is_refused_in_each_format() {
    let lab = unpack_early("raft");
    run(&lab, "cluster recover --out current.backup").ok();
    for name in ["store.backup", "current.backup"] {
        run(&lab, &format!("backup verify {name}")).ok();
        let file = lab.dir.path().join(name);
        let mut content = fs::read(&file).unwrap();
        content.truncate(content.len() - 32);
        let value = content.windows(5).position(|bytes| bytes == b"green").unwrap();
        content[value..value + 5].copy_from_slice(b"black");
        let checksum = Sha256::digest(&content);
        fs::write(&file, [&content[..], &checksum[..]].concat()).unwrap();
        for command in ["verify", "restore"] {
            let output = run(&lab, &format!("backup {command} {name}"));
            assert!(output.code != 0 && output.stderr.contains("does not match the manifest"), "{output:#?}");
        }
    }
}
