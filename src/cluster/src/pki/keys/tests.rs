use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use consensusctl_protocols::pbft;

use super::*;
use crate::StateDir;

fn dir(temp: &Path) -> ClusterDir {
    let dir = StateDir::new(Some(temp.to_owned())).unwrap().cluster("lab").unwrap();
    dir.create().unwrap();
    dir
}

/// A cluster of two nodes with keys.
fn with_keys(dir: &ClusterDir) -> ClusterConfig {
    let mut config = ClusterConfig::defaults(pbft());
    config.set_local_members(6001, 2);
    complete(&mut config, dir).unwrap();
    config
}

#[test]
fn keys_are_generated_for_members_and_local_clients_and_kept() {
    let temp = tempfile::tempdir().unwrap();
    let dir = dir(temp.path());
    let config = with_keys(&dir);
    let expected = [1, 2, 1001, 1002, 1003, 1004, 1005, NodeId::OPERATOR.0].map(NodeId);
    assert_eq!(config.public_keys().into_keys().collect::<Vec<_>>(), expected);
    for name in ["node-1.key", "node-2.key", "client-1001.key", "client-1005.key"] {
        let meta = fs::metadata(dir.keys().join(name)).unwrap();
        assert_eq!(meta.mode() & 0o777, 0o600, "{name}");
    }
    assert_eq!(fs::metadata(dir.keys()).unwrap().mode() & 0o777, 0o700);
    check(&config, &dir, false, "up --fresh").unwrap();
    // If `up` is interrupted before it writes the configuration, the next one uses the keys that it generated.
    assert_eq!(with_keys(&dir).public_keys(), config.public_keys());

    let keys = ring(&config, NodeId(2), &file_of(&config, dir.path(), NodeId(2))).unwrap();
    assert_eq!(keys.secret().unwrap().public(), config.members[1].public_key.unwrap());
    assert_eq!(keys.ids().take(3).collect::<Vec<_>>(), [NodeId(1), NodeId(2), NodeId(1001)]);

    fs::write(dir.keys().join("notes.txt"), "mine").unwrap();
    wipe(&dir).unwrap();
    let left: Vec<_> = fs::read_dir(dir.keys()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["notes.txt"]);
    fs::remove_file(dir.keys().join("notes.txt")).unwrap();
    wipe(&dir).unwrap();
    assert!(!dir.keys().exists());
    assert_ne!(with_keys(&dir).members, config.members, "the keys were not replaced");
}

#[test]
fn a_wrong_key_is_refused_and_its_owner_named() {
    let temp = tempfile::tempdir().unwrap();
    let dir = dir(temp.path());
    let config = with_keys(&dir);
    fs::copy(dir.key(NodeId(1)), dir.key(NodeId(2))).unwrap();
    let error = check(&config, &dir, false, "up --fresh").unwrap_err();
    assert!(error.message.ends_with("holds the private key of node 1, not of node 2"), "{error}");
    fs::remove_file(dir.key(NodeId(2))).unwrap();
    key_file::create(&dir.key(NodeId(2)), "node 2").unwrap();
    let error = check(&config, &dir, false, "up --fresh").unwrap_err();
    assert!(error.message.contains("of an unknown owner, not of node 2"), "{error}");
}

#[test]
fn a_missing_or_readable_key_is_refused_with_a_hint() {
    let temp = tempfile::tempdir().unwrap();
    let dir = dir(temp.path());
    let config = with_keys(&dir);
    fs::set_permissions(dir.key(NodeId(1)), Permissions::from_mode(0o644)).unwrap();
    let error = check(&config, &dir, false, "up --fresh").unwrap_err();
    assert!(error.message.contains("others can access it"), "{error}");
    fs::remove_file(dir.key(NodeId(1))).unwrap();
    let error = check(&config, &dir, false, "up --fresh").unwrap_err();
    assert!(error.message.contains("the private key of node 1 is missing"), "{error}");
    assert!(error.hint.unwrap().contains("--fresh"));
}

/// A fresh start deletes the keys in the cluster's directory, so configured keys must be elsewhere.
#[test]
fn configured_public_keys_need_key_files_for_a_fresh_start() {
    let temp = tempfile::tempdir().unwrap();
    let dir = dir(temp.path());
    let mut config = with_keys(&dir);
    let error = check(&config, &dir, true, "up --fresh").unwrap_err();
    assert!(error.hint.unwrap().contains("`key_file`"), "{}", error.message);
    for member in &mut config.members {
        let file = temp.path().join(file_name(member.id));
        fs::copy(dir.key(member.id), &file).unwrap();
        member.key_file = Some(file);
    }
    check(&config, &dir, true, "up --fresh").unwrap();
    // The private key of a client may be elsewhere.
    fs::remove_file(dir.key(NodeId(1001))).unwrap();
    check(&config, &dir, true, "up --fresh").unwrap();
}

#[test]
fn a_claimed_key_is_reserved_until_it_is_released() {
    let temp = tempfile::tempdir().unwrap();
    let dir = dir(temp.path());
    with_keys(&dir);
    let claimed = claim(&dir.key(NodeId(1002))).unwrap();
    assert!(claimed.is_some());
    assert!(claim(&dir.key(NodeId(1002))).unwrap().is_none(), "the key was claimed twice");
    assert!(claim(&dir.key(NodeId(1003))).unwrap().is_some());
    key_file::read(&dir.key(NodeId(1002))).unwrap();
    drop(claimed);
    assert!(claim(&dir.key(NodeId(1002))).unwrap().is_some());
    assert!(claim(&dir.key(NodeId(1999))).unwrap_err().message.contains("client-1999.key"));
}
