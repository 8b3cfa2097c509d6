//! Nodes authenticate each other with certificates, and clients may use TLS.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use consensusctl_client::ControlClient;
use consensusctl_cluster::Access;
use consensusctl_net::tls::{ClientTls, DEFAULT_VALIDITY, Issued};

use crate::support::{Gateway, Lab, Mode, Node, eventually, is_installed};

#[test]
fn a_node_needs_its_own_certificate_and_errors_say_how_to_get_it() {
    let lab = Lab::new(2, Mode::Processes);
    let path = lab.config();
    let data = lab.dir.path().join("data");
    let config = path.to_str().unwrap();
    let keys = lab.dir.path().join("keys");
    let own = keys.join("node-1.pem");
    let other = keys.join("node-2.pem");
    let node = |more: &[&str]| {
        let args =
            ["node", "--id", "1", "--config", config, "--data-dir", data.to_str().unwrap(), "--create"];
        lab.run(&[&args[..], more].concat())
    };
    lab.run(&["cluster", "new", config]).ok();
    let issued = fs::read(&own).unwrap();
    node(&["--certificate", other.to_str().unwrap()])
        .fails(1, &format!("error: {}: it does not contain the certificate of node-1", other.display()));
    fs::set_permissions(&own, Permissions::from_mode(0o644)).unwrap();
    node(&[]).fails(
        1,
        &format!(
            "error: key file {0}: others can access it (its mode is 644)\nhint: run: chmod 600 {0}",
            own.display()
        ),
    );
    fs::remove_file(&own).unwrap();
    node(&[]).fails(
        2,
        &format!(
            "error: there is no certificate {}\n\
             hint: issue certificates with `consensusctl keys certify --config FILE`, and copy each to the host of its node",
            own.display()
        ),
    );
    assert!(!data.exists(), "no start was counted");

    let certify = ["keys", "certify", "--config", config];
    let authority = keys.join("authority.key");
    let kept = fs::read(&authority).unwrap();
    fs::remove_file(&authority).unwrap();
    lab.run(&certify).fails(
        1,
        &format!(
            "error: {} exists, but not the key of its CA\n\
             hint: issue certificates on the host that has the CA's key, or remove all old ones first",
            other.display()
        ),
    );
    fs::write(&authority, kept).unwrap();
    fs::set_permissions(&authority, Permissions::from_mode(0o600)).unwrap();
    let output = lab.run(&certify).ok().stdout;
    assert_eq!(
        output,
        format!("issued 2 certificates in {}: copy each node-N.pem to the host of node N\n", keys.display())
    );
    assert_ne!(fs::read(&own).unwrap(), issued);
    // A new certificate and an old one from the same CA work together.
    fs::write(&own, issued).unwrap();
    let nodes = [1, 2].map(|id| {
        let data = lab.dir.path().join(format!("host-{id}"));
        Node::start(&lab, id, &path, &data, &["--create"])
    });
    lab.run(&["kv", "put", "a", "1", "--config", config, "--timeout", "30s"]).ok();
    drop(nodes);
}

#[test]
fn clients_may_use_tls_on_the_same_port() {
    if !is_installed("etcdctl", "etcd-client") {
        return;
    }
    for protocol in ["raft", "pbft"] {
        let lab = Lab::of(protocol, 4, Mode::Processes);
        lab.start().ok();
        let authority = lab.state_dir().join(&lab.name).join("keys/authority.crt");
        let etcdctl = |endpoint: String, more: &[&str]| {
            let mut command = Command::new("etcdctl");
            command.env("ETCDCTL_API", "3").args(["--endpoints", &endpoint]).args(more);
            let output = command.output().unwrap();
            assert!(output.status.success(), "{output:?}");
            String::from_utf8(output.stdout).unwrap()
        };
        let trust = ["--cacert", authority.to_str().unwrap()];
        let by_address = format!("https://127.0.0.1:{}", lab.ports[0]);
        let by_name = format!("https://localhost:{}", lab.ports[1]);
        let members = etcdctl(by_address.clone(), &[&trust[..], &["member", "list"]].concat());
        assert_eq!(members.matches("https://127.0.0.1:").count(), 8, "for peers and clients: {members}");
        assert_eq!(etcdctl(by_address, &[&trust[..], &["put", "a", "1"]].concat()), "OK\n");
        assert_eq!(etcdctl(by_name, &[&trust[..], &["get", "a"]].concat()), "a\n1\n");
        assert_eq!(etcdctl(lab.address(2), &["get", "a"]), "a\n1\n");
    }
}

#[test]
fn the_ca_of_a_running_cluster_can_be_rotated() {
    let lab = Lab::up(3, Mode::Processes);
    let config = lab.state_dir().join(&lab.name).join("cluster.toml");
    let operator = lab.operator();
    let old = lab.dir.path().join("old.pem");
    fs::copy(&operator, &old).unwrap();
    let pids = lab.pids();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let stolen = ClientTls::issued(&fs::read_to_string(&old).unwrap()).unwrap();
    let thief = runtime.block_on(async {
        ControlClient::new(&lab.address(1), Some(&stolen)).unwrap().with_timeout(crate::support::TIMEOUT)
    });
    runtime.block_on(thief.status(true)).unwrap();
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut writes = 0;
            while !is_done.load(Ordering::Relaxed) {
                lab.put("a", &writes.to_string());
                writes += 1;
            }
            writes
        });
        for step in 1..=3 {
            let rotated = lab.run(&["keys", "rotate", "--config", config.to_str().unwrap()]).ok().stdout;
            assert!(rotated.starts_with(&format!("step {step} of 3: ")), "{rotated}");
        }
        is_done.store(true, Ordering::Relaxed);
        assert!(writer.join().unwrap() > 0);
    });
    lab.wait_until("healthy");
    assert_eq!(lab.pids(), pids, "no node was restarted");
    eventually("a connection with an old certificate ends", || runtime.block_on(thief.status(true)).err());
    let address = lab.address(1);
    let status =
        |cert: &Path| lab.run(&["status", "--endpoints", &address, "--cert", cert.to_str().unwrap()]);
    status(&operator).ok();
    let refused = status(&old);
    assert!(refused.stderr.contains("its certificate is from another cluster's CA"), "{refused:#?}");
}

#[test]
fn a_supervisor_renews_certificates_long_before_they_expire() {
    let lab = Lab::up(1, Mode::InProcess);
    lab.run(&["keys", "renew", "--valid-for", "30days", "--host", "store.example.org"]).ok();
    let half = DEFAULT_VALIDITY.as_secs() / (2 * 24 * 60 * 60);
    eventually("a renewal", || {
        lab.status()["nodes"][0]["certificate_days"].as_u64().filter(|days| *days > half)
    });
    let renewed =
        Issued::read(&fs::read_to_string(lab.operator().with_file_name("node-1.pem")).unwrap()).unwrap();
    assert!(renewed.hosts.contains(&"store.example.org".to_owned()), "{renewed:?}");
}

/// Both nodes have a certificate for the same host.
#[test]
fn a_new_private_key_is_sent_only_to_its_own_node() {
    let lab = Lab::up(2, Mode::InProcess);
    let dir = consensusctl_cluster::StateDir::new(Some(lab.state_dir())).unwrap().cluster(&lab.name).unwrap();
    let mut config = consensusctl_cluster::config::ClusterConfig::load(&dir.config()).unwrap();
    config.members[0].address = config.members[1].address.clone();
    let handing = consensusctl_cluster::hand_out_certificates(&config, dir.path());
    let failed = tokio::runtime::Runtime::new().unwrap().block_on(handing).unwrap();
    let [(id, why)] = Vec::from_iter(failed).try_into().unwrap();
    assert_eq!(id.0, 1);
    assert!(
        why.contains("its certificate is that of node-2"),
        "the handshake fails, and not the call: {why}"
    );
}

/// A leaked CA key must not stay in use because the command that replaces it was interrupted.
#[test]
fn an_interrupted_ca_rotation_is_repeated() {
    let lab = Lab::new(1, Mode::Processes);
    let config = lab.config();
    lab.run(&["cluster", "new", config.to_str().unwrap()]).ok();
    let keys = lab.dir.path().join("keys");
    let rotate = |step: u32| {
        let rotated =
            lab.run(&["keys", "rotate", "--offline", "--config", config.to_str().unwrap()]).ok().stdout;
        assert!(rotated.starts_with(&format!("step {step} of 3: ")), "{rotated}");
    };
    let old = fs::read(keys.join("authority.key")).unwrap();
    rotate(1);
    lab.run(&["keys", "rotate", "--config", config.to_str().unwrap()])
        .fails(1, "error: too few nodes confirm the members, …\nhint: start all nodes first, …");
    // The second step writes this file first.
    fs::copy(keys.join("authority.crt"), keys.join("previous-authority.crt")).unwrap();
    rotate(2);
    assert_ne!(fs::read(keys.join("authority.key")).unwrap(), old);
    rotate(3);
}

#[test]
fn a_connection_ends_when_its_certificate_is_revoked_or_expires() {
    let lab = Lab::up(1, Mode::Processes);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let connect = |name: &str, validity| {
        eventually("the client connects", || {
            lab.run(&["keys", "certify", "--client", name, "--valid-for", validity]).ok();
            let pem =
                fs::read_to_string(lab.operator().with_file_name(format!("client-{name}.pem"))).unwrap();
            let _entered = runtime.enter();
            let client =
                ControlClient::new(&lab.address(1), Some(&ClientTls::issued(&pem).unwrap())).unwrap();
            Some(client.with_timeout(crate::support::TIMEOUT))
                .filter(|client| runtime.block_on(client.ping()).is_ok())
        })
    };
    let ending = [connect("alice", "1h"), connect("alice", "1h"), connect("bob", "3s")];
    let other = connect("carol", "1h");
    assert_eq!(
        lab.run(&["keys", "revoke", "--client", "alice"]).ok().stdout,
        "revoked 2 certificates of alice\n"
    );
    for client in &ending {
        eventually("it is refused", || runtime.block_on(client.ping()).err());
    }
    runtime.block_on(other.ping()).unwrap();
    lab.run(&["cluster", "down"]).ok();
    lab.start().ok();
    connect("alice", "1h");
    assert!(runtime.block_on(ending[0].ping()).is_err(), "a revocation lasts");
}

#[test]
fn a_revocation_reaches_gateways_and_their_clients() {
    for (protocol, nodes) in [("raft", 1), ("pbft", 4)] {
        let lab = Lab::of(protocol, nodes, Mode::InProcess);
        lab.start().ok();
        // The gateway's host has only copies from before the revocation.
        let copy = |name: &str| {
            let copy = lab.dir.path().join(name);
            fs::copy(lab.operator().with_file_name(name), &copy).unwrap();
            copy.to_str().unwrap().to_owned()
        };
        let certify = |name: &str| {
            lab.run(&["keys", "certify", "--client", name, "--host", "127.0.0.1"]).ok();
            copy(&format!("client-{name}.pem"))
        };
        let [own, stolen, other] = ["gateway", "stolen", "other"].map(certify);
        let old_ca = copy("authority.crt");
        let config = lab.dir.path().join("gateway.toml");
        fs::copy(lab.state_dir().join(&lab.name).join("cluster.toml"), &config).unwrap();
        let key = lab.operator().with_file_name("client-1002.key");
        let mut options =
            vec!["--config", config.to_str().unwrap(), "--certificate", &own, "--client-ca", &old_ca];
        options.extend(["--timeout", "30s"]);
        if protocol == "pbft" {
            options.extend(["--key", key.to_str().unwrap()]);
        }
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let connect = |gateway: &Gateway, pem: &str| {
            let ca = lab.operator().with_file_name("authority.crt");
            let tls = Access::with_files(Some(&ca), Some(Path::new(pem))).unwrap().store;
            let _entered = runtime.enter();
            ControlClient::new(&gateway.address, tls.as_ref()).unwrap().with_timeout(crate::support::TIMEOUT)
        };
        let read = |client: &ControlClient| runtime.block_on(client.members());

        let gateway = Gateway::start(&lab, &options);
        let thief = connect(&gateway, &stolen);
        let honest = connect(&gateway, &other);
        eventually("the thief reads", || read(&thief).ok());
        lab.run(&["keys", "revoke", "--client", "stolen"]).ok();
        eventually("only the thief's connection ends", || read(&thief).err().and(read(&honest).ok()));

        drop(gateway);
        let gateway = Gateway::start(&lab, &options);
        let thief = connect(&gateway, &stolen);
        let honest = connect(&gateway, &other);
        eventually("the restarted gateway serves", || {
            assert!(read(&thief).is_err(), "{protocol}");
            read(&honest).ok()
        });

        lab.run(&["keys", "revoke", "--client", "gateway"]).ok();
        eventually("a client leaves a revoked server", || {
            read(&honest).err().filter(|error| error.to_string().contains("its certificate is revoked"))
        });
        certify("gateway");
        eventually("the gateway uses its new certificate", || read(&honest).ok());
    }
}
