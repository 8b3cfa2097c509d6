//! This version reads what releases have written. `tests/release/record` makes the archives.

use std::fs;
use std::path::Path;

use crate::support::shell::Shell;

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

/// A backup of 0.2 is not called genuine, and its data is not called damaged.
///
/// Early builds kept the data of `consensusctl etcd` in the folder `node`.
const AFTER_0_2: &str = r"
$ c backup verify store.backup 2>&1 | grep 'only its checksum was verified'
! c wal verify data => the release that has written
$ c doctor --data-dir data | grep 'data: not verified'
$ mkdir old.etcd && mv data old.etcd/node
! c etcd --data-dir old.etcd --listen-client-urls http://127.0.0.1:$P2 --advertise-client-urls http://127.0.0.1:$P2 => backup save
";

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
fn nodes_start_on_the_data_of_each_release_since_0_3_and_refuse_older_data() {
    for (release, archive) in archives() {
        // The recorded certificates will expire.
        let unpack = format!("$ tar -xzf '{archive}' && sed -i.old s/15001/$P1/ cluster.toml");
        let node = "c node --id 1 --data-dir data";
        if release.starts_with("0.2.") {
            Shell::new().follow(&format!("{unpack}\n$ {node} 2>&1 | grep 'backup restore'\n{AFTER_0_2}"));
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
