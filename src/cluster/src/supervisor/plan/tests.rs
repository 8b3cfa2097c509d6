use super::*;
use crate::StateDir;

fn dir(temp: &Path) -> ClusterDir {
    let dir = StateDir::new(Some(temp.to_owned())).unwrap().cluster("lab").unwrap();
    dir.create().unwrap();
    dir
}

fn options(nodes: Option<usize>, port: Option<u16>) -> LaunchOptions {
    consensusctl_protocols::register();
    LaunchOptions { nodes, port, ..LaunchOptions::default() }
}

#[test]
fn missing_options_come_from_the_data_or_else_from_the_defaults() {
    let temp = tempfile::tempdir().unwrap();
    let dir = dir(temp.path());
    let first = options(Some(3), Some(7001)).plan(&dir, None).unwrap();
    assert_eq!((first.name.as_str(), first.members.len()), ("lab", 3));
    let again = LaunchOptions::default().plan(&dir, Some(&first)).unwrap();
    assert_eq!(again, first);
    let moved = options(None, Some(8001)).plan(&dir, Some(&first)).unwrap();
    assert_eq!(moved.members[2].address, "127.0.0.1:8003");
    assert_eq!(moved.cluster_id, first.cluster_id, "a new address does not make a new cluster");
    let other = LaunchOptions::default().plan(&dir, None).unwrap();
    assert_ne!(other.cluster_id, LaunchOptions::default().plan(&dir, None).unwrap().cluster_id);
}

#[test]
fn options_that_contradict_the_existing_data_are_refused_with_a_hint() {
    let temp = tempfile::tempdir().unwrap();
    let dir = dir(temp.path());
    let data = options(Some(5), None).plan(&dir, None).unwrap();
    let error = options(Some(3), None).plan(&dir, Some(&data)).unwrap_err();
    assert!(error.message.contains("already exists with 5 nodes, not 3"), "{error}");
    assert!(error.hint.unwrap().contains("--fresh"));
    let other = ClusterConfig { protocol: "other", ..data.clone() };
    let error = LaunchOptions::default().check_same_cluster(&dir, &other, &data).unwrap_err();
    assert!(error.message.contains("the protocol other, not raft"), "{error}");
}

#[test]
fn flags_take_precedence_over_the_file() {
    let temp = tempfile::tempdir().unwrap();
    let dir = dir(temp.path());
    let path = temp.path().join("my.toml");
    fs::write(&path, "name = \"mine\"\nnodes = 3\nbase_port = 7001\ncluster_id = 77\n").unwrap();
    let options = LaunchOptions { config: Some(path), ..options(None, Some(9001)) };
    assert_eq!(options.default_name().unwrap(), "mine");
    let config = options.plan(&dir, None).unwrap();
    assert_eq!((config.members[0].address.as_str(), config.cluster_id), ("127.0.0.1:9001", 77));
    let unknown = LaunchOptions { protocol: Some("paxos".to_owned()), ..LaunchOptions::default() };
    assert!(unknown.plan(&dir, None).unwrap_err().message.contains("known protocols: raft"));
}

#[tokio::test]
async fn only_processes_of_the_killed_supervisor_are_killed() {
    let temp = tempfile::tempdir().unwrap();
    let dir = dir(temp.path());
    let mut orphan = std::process::Command::new("sleep").arg("60").spawn().unwrap();
    let orphan_id = ProcessId::of(orphan.id()).unwrap();
    // The pid of this test, but with another start time.
    let unrelated = ProcessId { started: "before".to_owned(), ..ProcessId::current() };
    let children = serde_json::to_string(&[orphan_id.clone(), unrelated]).unwrap();
    fs::write(dir.children(), children).unwrap();
    assert_eq!(reap(&dir).await.unwrap(), [orphan_id]);
    assert!(!dir.children().exists());
    orphan.wait().unwrap();
}

#[tokio::test]
async fn wiping_removes_only_our_own_files() {
    let temp = tempfile::tempdir().unwrap();
    let dir = dir(temp.path());
    fs::create_dir_all(dir.node_dir(NodeId(12)).join("wal")).unwrap();
    for path in [dir.node_log(NodeId(12)), dir.supervisor_log(), dir.config(), dir.served(), dir.children()] {
        fs::write(path, "x").unwrap();
    }
    let notes = dir.path().join("node-notes.txt");
    fs::write(&notes, "mine").unwrap();
    remove(&dir).await.unwrap();
    let left: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!(left, [notes.as_path()]);
    fs::remove_file(notes).unwrap();
    remove(&dir).await.unwrap();
    assert!(!dir.path().exists());
}

#[tokio::test]
async fn nothing_is_wiped_if_a_node_directory_contains_other_files() {
    let temp = tempfile::tempdir().unwrap();
    let dir = dir(temp.path());
    fs::create_dir_all(dir.node_dir(NodeId(1)).join("wal")).unwrap();
    fs::write(dir.served(), "").unwrap();
    let thesis = dir.node_dir(NodeId(2)).join("thesis.tex");
    fs::create_dir_all(dir.node_dir(NodeId(2)).join("wal")).unwrap();
    fs::write(dir.node_dir(NodeId(2)).join("identity"), "").unwrap();
    fs::write(&thesis, "years").unwrap();
    let error = remove(&dir).await.unwrap_err();
    assert!(error.message.contains("node-2 is not a data directory: it holds thesis.tex"), "{error}");
    assert!(thesis.exists() && dir.node_dir(NodeId(1)).exists() && dir.served().exists());

    fs::remove_dir_all(dir.node_dir(NodeId(2))).unwrap();
    let elsewhere = temp.path().join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    std::os::unix::fs::symlink(&elsewhere, dir.node_dir(NodeId(2))).unwrap();
    let error = remove(&dir).await.unwrap_err();
    assert!(error.message.contains("node-2 is a symbolic link"), "{error}");
    assert!(elsewhere.exists() && dir.node_dir(NodeId(1)).exists() && dir.served().exists());
}
