//! Tests of the translation. `tests/interop/as_etcd` runs the nodes.

use super::*;

/// Prepares a node in `dir`. Words of the form `ETCD_NAME=value` are variables.
fn prepare(dir: &tempfile::TempDir, line: &str) -> Result<(EtcdNode, Vec<String>)> {
    consensusctl_protocols::register();
    let (variables, mut args): (Vec<_>, Vec<_>) =
        line.split(' ').map(str::to_owned).partition(|it| it.starts_with("ETCD_"));
    args.insert(0, format!("--data-dir={}/data", dir.path().display()));
    let variables = variables.iter().filter_map(|it| it.split_once('=')).map(|(a, b)| (a.into(), b.into()));
    let mut flags = EtcdFlags::parse(&args, variables)?;
    Ok((flags.prepare(Some(&StateDir::new(Some(dir.path().into()))?))?, flags.warnings))
}

#[test]
fn flags_and_variables_become_settings() {
    let line = "-name a --quota-backend-bytes -1 --unsafe-no-fsync --experimental-watch-progress-notify-interval 1m30s ETCD_MAX_TXN_OPS=9 \
                --election-timeout 5000 --auto-compaction-retention=2 --force-new-cluster=false --listen-client-urls http://:1,http://localhost:2";
    let (EtcdNode { config, .. }, warnings) = prepare(&tempfile::tempdir().unwrap(), line).unwrap();
    assert_eq!(
        warnings,
        ["--unsafe-no-fsync has no effect here", "--election-timeout has no effect on a single node"]
    );
    assert_eq!((config.api.watch_progress_ms, config.api.max_txn_ops), (90_000, 9));
    assert_eq!(config.quota_bytes, Some(u64::MAX / 2));
    assert_eq!(config.history.time, Some(Duration::from_hours(2)));
    assert_eq!(config.members[0].client_address(), "localhost:1");
    assert_eq!(config.members[0].endpoints.client_listen.as_deref(), Some("0.0.0.0:1,127.0.0.1:2"));
}

#[test]
fn members_agree_on_their_ids_whatever_the_order_of_the_list() {
    let ids = |line: &str| {
        let (node, _) = prepare(&tempfile::tempdir().unwrap(), line).unwrap();
        (node.start.id, node.config.cluster_id)
    };
    let (first, cluster) = ids("--name a --initial-cluster a=http://localhost:1,b=http://localhost:2");
    let second = "--name b --initial-cluster b=http://localhost:2,a=http://localhost:1";
    assert_eq!((first, ids(second)), (NodeId(1), (NodeId(2), cluster)));
    assert_ne!(ids(&format!("{second} --initial-cluster-token other")).1, cluster);
}

#[test]
fn what_is_wrong_or_unsafe_is_refused_before_anything_is_written() {
    let dir = tempfile::tempdir().unwrap();
    for (line, why) in [
        ("--nmae a", "not a flag"),
        ("--client-cert-auth true", "not a flag"),
        ("--name", "needs a value"),
        ("--name a ETCD_NAME=a", "both"),
        ("ETCD_FORCE_NEW_CLUSTER=1", "unsafe to ignore"),
        ("--peer-cert-allowed-cn x", "unsafe to ignore"),
        ("--discovery-srv x", "unsafe to ignore"),
        ("--client-cert-auth", "must be https"),
        ("--listen-client-urls https://localhost:1", "need --cert-file"),
        ("--listen-client-urls https://localhost:1,http://localhost:2", "cannot be mixed"),
        ("--initial-cluster a=http://localhost:1", "lacks --name"),
        ("--initial-cluster default=http://localhost:1,b=http://10.0.0.1:1", "10.0.0.1:1 is not"),
        (
            "--initial-cluster default=http://[::1]:1,b=http://[::1]:2 --listen-peer-urls http://[::]:1",
            "loopback",
        ),
        ("--initial-cluster-state existing", "no other"),
        ("--quota-backend-bytes 5", "at least"),
        ("--bump-revision 1", "needs --restore"),
        ("--initial-cluster default=http://[::1]:1,b=http://[::1]:2 --restore x", "cannot use the backup"),
        ("--max-txn-ops 0", "between"),
    ] {
        let error = prepare(&dir, line).unwrap_err();
        assert!(error.message.contains(why) && !dir.path().join("data").exists(), "{line}: {error}");
    }
    std::fs::create_dir_all(dir.path().join("data/member/wal")).unwrap();
    assert!(prepare(&dir, "--name a").unwrap_err().hint.unwrap().contains("import --from-etcd"));
}
