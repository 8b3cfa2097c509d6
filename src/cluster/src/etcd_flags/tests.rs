//! Tests of the translation. `tests/interop/as_etcd` runs the nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_net::ListenAddress;

use super::parse::{IGNORED_FLAGS, IGNORED_SWITCHES, PROTECTIONS};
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
    let node = tokio::runtime::Runtime::new().unwrap().block_on(flags.prepare(Some(&state), &|_| Ok(())))?;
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
    let text = "name: a\nwal-dir:\nmax-txn-ops: 9\nexperimental-watch-progress-notify-interval: 2000000000\ncolour: b\n\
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
fn a_file_does_not_replace_the_only_directory_with_data() {
    let dir = tempfile::tempdir().unwrap();
    let [file, named, listed] = ["etcd.yml", "named", "listed"].map(|name| dir.path().join(name));
    std::fs::write(&file, format!("data-dir: {}\n", listed.display())).unwrap();
    let args = [format!("--data-dir={}", named.display()), format!("--config-file={}", file.display())];
    let data_dir = || EtcdFlags::parse(&args, std::iter::empty())?.data_dir();
    assert_eq!(data_dir().unwrap(), listed);
    std::fs::create_dir_all(named.join("member")).unwrap();
    assert!(data_dir().unwrap_err().message.ends_with("would be left behind"));
    std::fs::create_dir_all(listed.join("member")).unwrap();
    assert_eq!(data_dir().unwrap(), listed);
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
        ("https://localhost:1", "--peer-auto-tls".to_owned(), true),
        ("https://localhost:1", certificate.clone(), true),
        ("http://localhost:1", certificate.clone(), true),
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
        (
            "--listen-client-urls https://localhost:1,http://0.0.0.0:2 --cert-file x --key-file x --trusted-ca-file x",
            "does not protect http://0.0.0.0:2",
        ),
        ("--auth-token jwt,priv-key=k,tll=3s", "its options are"),
        ("--auth-token jwt,priv-key=k,ttl=soon", "ttl: "),
        ("--auth-token jwt,pub-key=k", "without priv-key"),
        ("--auth-token opaque", "must begin"),
        ("ETCD_CLIENT_CERT_AUHT=true", "resembles --client-cert-auth"),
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

#[test]
fn a_token_has_the_shortest_lifetime_that_the_flags_name() {
    for (line, seconds) in [
        ("--auth-token simple", 86_400),
        ("--auth-token jwt,priv-key=k,sign-method=RS256", 300),
        ("--auth-token jwt,priv-key=k,ttl=1.5h", 5400),
        ("--auth-token jwt,priv-key=k,ttl=10m --auth-token-ttl 20", 20),
        ("--auth-token jwt,priv-key=k,ttl=3s --auth-token-ttl 20", 3),
    ] {
        let (node, _) = prepare(&tempfile::tempdir().unwrap(), line).unwrap();
        assert_eq!(node.config.api.token_lifetime_seconds, seconds, "{line}");
    }
}

/// The flags that the node may ignore, each group with the reason why that lets nobody in.
const HARMLESS: [(&str, &str); 4] = [
    (
        "tunes storage, Raft or sockets",
        "backend-* bootstrap-defrag-threshold-megabytes compaction-* downgrade-check-time max-snapshots max-wals \
         raft-read-timeout raft-write-timeout snapshot-catch* snapshot-count wait-cluster-ready-timeout feature-gates \
         enable-lease-checkpoint* initial-election-tick-advance memory-mlock pre-vote socket-reuse-* \
         stop-grpc-service-on-defrag txn-mode-write-with-shared-buffer",
    ),
    (
        "concerns logs, metrics or traces",
        "distributed-tracing-* log-output log-outputs log-package-levels log-rotation-config-json logger metrics \
         warning-* debug enable-distributed-tracing enable-log-rotation",
    ),
    (
        "belongs to something that the node never does",
        "discovery-* discovery-insecure-* proxy-* enable-v2 enable-v2v3 v2-deprecation enable-pprof unsafe-no-fsync \
         client-cert-file client-key-file",
    ),
    (
        "the node always does this: it refuses foreign web pages, compares its data, and limits each connection",
        "cors compact-hash-check-enabled compact-hash-check-time corrupt-check-time initial-corrupt-check \
         grpc-keepalive-* max-concurrent-streams",
    ),
];

#[test]
fn no_ignored_flag_names_a_protection() {
    let words = |lists: &[&'static str]| -> BTreeSet<_> {
        lists.iter().flat_map(|it| it.split_whitespace()).collect()
    };
    assert_eq!(words(&[IGNORED_FLAGS, IGNORED_SWITCHES]), words(&HARMLESS.map(|(_, flags)| flags)));
}

/// A value with which a protection restricts something. `pem` is a file with a key and certificates.
fn restricting_value<'a>(flag: &str, pem: &'a str) -> &'a str {
    match flag {
        "client-cert-auth" | "peer-client-cert-auth" => "true",
        "enable-grpc-gateway" => "false",
        "tls-min-version" => "TLS1.3",
        "tls-max-version" => "TLS1.2",
        "cipher-suites" => "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
        "auth-token" => "jwt,priv-key=k,ttl=3s",
        "auth-token-ttl" | "bcrypt-cost" | "self-signed-cert-validity" => "14",
        _ if flag.ends_with("-file") => pem,
        _ if flag.contains("-allowed-") => "example.org",
        _ => panic!("--{flag} needs a value here"),
    }
}

/// Prepares a node from `settings`, given as flags, as variables, and in a file. Returns what the node enforces in each
/// case, or `None` if it refuses to start.
fn enforced(dir: &tempfile::TempDir, settings: &[(&str, &str)]) -> [Option<String>; 3] {
    consensusctl_protocols::register();
    let data = dir.path().join("data");
    let settings = [settings, &[("data-dir", data.to_str().unwrap())]].concat();
    let variable = |name: &str| format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
    let file = dir.path().join("etcd.yml");
    let lines: Vec<_> = settings.iter().map(|(name, value)| format!("{name}: {value}")).collect();
    std::fs::write(&file, lines.join("\n")).unwrap();
    let flags: Vec<_> = settings.iter().map(|(name, value)| format!("--{name}={value}")).collect();
    let sources = [
        EtcdFlags::parse(&flags, std::iter::empty()),
        EtcdFlags::parse(&[], settings.iter().map(|(name, value)| (variable(name), (*value).to_owned()))),
        EtcdFlags::parse(&[format!("--config-file={}", file.display())], std::iter::empty()),
    ];
    sources.map(|flags| {
        let mut flags = flags.ok()?;
        let api = flags.settings().ok()?.api;
        let tls = flags.tls(&flags.node_urls().unwrap(), &data).ok()?;
        Some(format!("{api:?} {tls:?}"))
    })
}

#[test]
fn every_protection_is_enforced_or_refused() {
    let dir = tempfile::tempdir().unwrap();
    let pem = "/etc/etcd/all.pem";
    let urls = [("listen-client-urls", "https://localhost:1"), ("listen-peer-urls", "https://localhost:2")];
    let generated = [&urls[..], &[("auto-tls", "true"), ("peer-auto-tls", "true")]].concat();
    let files = ["cert-file", "key-file", "peer-cert-file", "peer-key-file"].map(|flag| (flag, pem));
    let own = [&urls[..], &files].concat();
    let trusting = [&own[..], &[("trusted-ca-file", pem), ("peer-trusted-ca-file", pem)]].concat();
    for base in [&[][..], &files, &generated, &own, &trusting] {
        let [without, ..] = enforced(&dir, base);
        assert!(without.is_some(), "{base:?}");
        for flag in PROTECTIONS.split(' ').chain(["host-whitelist"]) {
            // The CA of the peers already turns their check on.
            let is_on = |(given, _): &(&str, &str)| {
                *given == flag || (*given, flag) == ("peer-trusted-ca-file", "peer-client-cert-auth")
            };
            if base.iter().any(is_on) {
                continue;
            }
            let value = if flag == "host-whitelist" { "example.org" } else { restricting_value(flag, pem) };
            let [flags, variables, file] = enforced(&dir, &[base, &[(flag, value)]].concat());
            assert_ne!(flags, without, "--{flag} is ignored with {base:?}");
            assert_eq!((&variables, &file), (&flags, &flags), "{flag} with {base:?}");
        }
    }

    let file = dir.path().join("other.yml");
    std::fs::write(&file, "name: a").unwrap();
    for flag in PROTECTIONS.split(' ') {
        let args = [
            format!("--{flag}={}", restricting_value(flag, pem)),
            format!("--config-file={}", file.display()),
        ];
        let error = EtcdFlags::parse(&args, std::iter::empty()).unwrap_err();
        assert!(error.message.contains("restricts access"), "{error}");
    }
    for flag in ["--restore=saved", "--bump-revision=5", "--initial-cluster-state=existing"] {
        let args = [flag.to_owned(), format!("--config-file={}", file.display())];
        let error = EtcdFlags::parse(&args, std::iter::empty()).unwrap_err();
        assert!(error.message.contains("where the data comes from"), "{error}");
    }
}

#[test]
fn a_file_is_read_as_its_author_meant_it_or_refused() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("etcd.yml");
    let read = |text: &str| {
        std::fs::write(&file, text).unwrap();
        EtcdFlags::parse(&[format!("--config-file={}", file.display())], std::iter::empty())
    };
    for text in [
        "\u{feff}data-dir: d\r\nname: a\r\n",
        "\u{feff}# our store\ndata-dir: d",
        "---\nData-Dir: d\n---\n",
        "data-dir: d\ndatadir: d\ncolour: green\nsocket-options:\n  reuse-port: true",
        "data-dir: d\nclient-transport-security:\n  ca-file: ''\n  allowed-cn: []\npeer-transport-security:",
    ] {
        assert_eq!(read(text).unwrap().text("data-dir"), "d", "{text:?}");
    }
    for (text, why) in [
        ("# data-dir: d\n", "no settings"),
        ("data_dir: d", "resembles --data-dir"),
        ("name: a\n\u{feff}data-dir: d", "resembles --data-dir"),
        ("client-transport-security:\n\u{a0}\u{a0}client-cert-auth: true", "resembles --client-cert-auth"),
        ("name: a\n---\ndata-dir: d", "several documents"),
        ("client-transport-securty:\n  client-cert-auth: true", "not a section"),
        ("client-transport-security:\n  ca-file: ca.crt", "not a setting of"),
        ("peer-transport-security:\nallowed-cn: a", "belongs into"),
        ("client-transport-security:\n  client-cert-auth: true\nclient-cert-auth: false", "set twice"),
        ("data-dir: d\ndata-dir: e", "duplicate"),
    ] {
        let error = read(text).unwrap_err();
        assert!(error.message.contains(why), "{text:?}: {error}");
    }
}
