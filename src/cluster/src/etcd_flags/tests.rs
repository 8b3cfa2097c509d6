//! Tests of the translation. `tests/interop/as_etcd` runs the nodes.

use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_net::ListenAddress;

use super::*;

/// Prepares a node in `dir`. Words of the form `ETCD_NAME=value` are variables.
fn prepare(dir: &tempfile::TempDir, line: &str) -> Result<(EtcdNode, Vec<String>)> {
    consensusctl_protocols::register();
    let (variables, mut args): (Vec<_>, Vec<_>) =
        line.split(' ').map(str::to_owned).partition(|it| it.starts_with("ETCD_"));
    args.insert(0, format!("--data-dir={}/data", dir.path().display()));
    let variables = variables.iter().filter_map(|it| it.split_once('=')).map(|(a, b)| (a.into(), b.into()));
    let mut flags = EtcdFlags::parse(&args, variables)?;
    let state = StateDir::new(Some(dir.path().into()))?;
    let node = tokio::runtime::Runtime::new().unwrap().block_on(flags.prepare(Some(&state)))?;
    Ok((node, flags.warnings))
}

fn settings_of(line: &str) -> EtcdSettings {
    *prepare(&tempfile::tempdir().unwrap(), line).unwrap().0.config.etcd.unwrap()
}

#[test]
fn flags_and_variables_become_settings() {
    let line = "-name a --quota-backend-bytes -1 --unsafe-no-fsync --experimental-watch-progress-notify-interval 1m30s ETCD_MAX_TXN_OPS=9 \
                --election-timeout 5000 --auto-compaction-retention=2 --force-new-cluster=false --listen-client-urls http://:1,http://localhost:2";
    let (EtcdNode { config, .. }, warnings) = prepare(&tempfile::tempdir().unwrap(), line).unwrap();
    assert_eq!(warnings, ["--unsafe-no-fsync has no effect here"]);
    assert_eq!((config.api.watch_progress_ms, config.api.max_txn_ops), (90_000, 9));
    assert_eq!(config.quota_bytes, Some(u64::MAX / 2));
    assert_eq!(config.history.time, Some(Duration::from_hours(2)));
    assert_eq!(config.options["election_timeout_min_ms"], 5000.into());
    assert_eq!(config.members[0].client_address(), "localhost:1");
    assert_eq!(config.members[0].endpoints.client_listen.as_deref(), Some("0.0.0.0:1,127.0.0.1:2"));
}

#[test]
fn a_file_replaces_the_flags() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("etcd.yml");
    let text = "name: a\nwal-dir:\nmax-txn-ops: 9\nexperimental-watch-progress-notify-interval: 2000000000\nnmae: b\n\
                peer-transport-security:\n  auto-tls: yes\n  allowed-cn: [x, y]\nclient-transport-security:\n  key-file: k\n";
    std::fs::write(&file, text).unwrap();
    let args = ["--name=b".to_owned(), format!("--config-file={}", file.display())];
    let flags = EtcdFlags::parse(&args, std::iter::empty()).unwrap();
    let names = ["name", "max-txn-ops", "peer-auto-tls", "peer-cert-allowed-cn", "key-file"];
    assert_eq!(names.map(|name| flags.text(name)), ["a", "9", "true", "x,y", "k"]);
    assert_eq!(flags.duration("watch-progress-notify-interval").unwrap(), Some(Duration::from_secs(2)));
    assert_eq!(flags.warnings.len(), 2, "{:?}", flags.warnings);
}

#[test]
fn each_url_has_its_own_scheme() {
    let line = "--auto-tls --listen-client-urls https://10.0.0.1:1,http://localhost:1,unix:///s,https://[::]:2,http://0.0.0.0:2";
    let tcp = |address: &str| ListenAddress::Tcp(address.to_owned());
    let expected = [
        (PortKind::OpenMember, tcp("127.0.0.1:2380")),
        (PortKind::Clients, tcp("10.0.0.1:1")),
        (PortKind::PlainClients, tcp("127.0.0.1:1")),
        (PortKind::PlainClients, ListenAddress::Unix("/s".into())),
        (PortKind::PlainClients, tcp("0.0.0.0:2")),
        (PortKind::PlainClients, tcp("0.0.0.0:2")),
    ];
    assert_eq!(settings_of(line).ports.0, expected);
}

#[test]
fn a_peer_port_is_closed_only_by_tls_with_a_ca() {
    let dir = tempfile::tempdir().unwrap();
    let ca = consensusctl_net::tls::CertificateAuthority::generate().unwrap();
    let file = dir.path().join("peer.pem");
    std::fs::write(&file, ca.issue_to_client("peer", Vec::new()).unwrap()).unwrap();
    let certificate = format!("--peer-cert-file={0} --peer-key-file={0}", file.display());
    let trusted = format!("--peer-trusted-ca-file={}", file.display());
    for (schemes, flags, is_open) in [
        ("https://localhost:1", format!("{certificate} {trusted}"), false),
        ("https://localhost:1", format!("{certificate} {trusted} --peer-auto-tls"), false),
        ("https://localhost:1", format!("{trusted} --peer-auto-tls"), true),
        ("https://localhost:1", certificate.clone(), true),
        ("http://localhost:1", format!("{certificate} {trusted} --peer-client-cert-auth"), true),
        ("https://localhost:1,http://localhost:2", format!("{certificate} {trusted}"), true),
    ] {
        let line = format!("--listen-peer-urls {schemes} {flags}");
        assert_eq!(settings_of(&line).mode.peer_port_is_open, is_open, "{line}");
    }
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
fn what_is_wrong_or_unsafe_is_refused_before_any_data_is_written() {
    let dir = tempfile::tempdir().unwrap();
    for (line, why) in [
        ("--nmae a", "not a flag"),
        ("--client-cert-auth true", "not a flag"),
        ("--name", "needs a value"),
        ("--name a ETCD_NAME=a", "both"),
        ("ETCD_WAL_DIR=x", "unsafe to ignore"),
        ("--discovery-srv x", "unsafe to ignore"),
        ("--config-file missing.yml", "missing.yml"),
        ("--listen-client-urls https://localhost:1", "need --cert-file"),
        ("--listen-metrics-urls https://localhost:1", "need --cert-file"),
        ("--listen-peer-urls https://localhost:1", "need --peer-cert-file"),
        ("--listen-peer-urls ,", "no URL"),
        ("--cert-file x", "need each other"),
        (
            "--listen-peer-urls https://localhost:1 --peer-cert-file x --peer-key-file x --peer-cert-allowed-cn x",
            "needs --peer-trusted",
        ),
        ("--tls-min-version TLS1.1", "use TLS1.2"),
        ("--heartbeat-interval 500", "5 times"),
        ("--initial-cluster a=http://localhost:1", "lacks --name"),
        ("--initial-cluster default=http://localhost:1,b=http://localhost:1", "two members"),
        ("--initial-cluster default=http://localhost:1,b=unix://b:1", "Unix socket"),
        ("--initial-cluster-state existing", "no other"),
        ("--bump-revision 1", "needs --restore"),
        ("--initial-cluster default=http://[::1]:1,b=http://[::1]:2 --restore x", "cannot use the backup"),
        ("--max-txn-ops 0", "between"),
    ] {
        let error = prepare(&dir, line).unwrap_err();
        assert!(error.message.contains(why) && !dir.path().join("data/member").exists(), "{line}: {error}");
    }
    std::fs::create_dir_all(dir.path().join("data/member/wal")).unwrap();
    std::fs::write(dir.path().join("data/member/wal/0-0.wal"), "").unwrap();
    assert!(prepare(&dir, "--name a").unwrap_err().hint.unwrap().contains("snapshot save"));
}
