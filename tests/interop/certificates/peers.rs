//! The comparison at peer URLs. etcd and consensusctl each run one member of two, and `curl` poses as the other member.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use rcgen::SanType;

use super::chains::{Holder, SOUND, chains};
use crate::support::{Lab, Mode, Running, eventually, is_installed};

/// The address that all certificates name.
const NAMED: &str = "127.0.0.1";

/// A server, as the number of its client port in the lab. Its peer port is the next port.
#[derive(Clone, Copy, Debug)]
enum Server {
    Etcd = 1,
    Ours = 3,
}

const BOTH: [Server; 2] = [Server::Etcd, Server::Ours];

struct Setup {
    lab: Lab,
    peer_ca: Holder,
    client_ca: Holder,
}

fn name_first_member(params: &mut rcgen::CertificateParams) {
    params.subject_alt_names[1] = SanType::DnsName("first".try_into().unwrap());
}

impl Setup {
    /// Writes the files. Peers may also have certificates from `further_cas`.
    fn new(further_cas: &str) -> Option<Self> {
        if !is_installed("etcd", "etcd-server") || !is_installed("curl", "curl") {
            return None;
        }
        let setup = Self {
            lab: Lab::new(5, Mode::Processes),
            peer_ca: Holder::ca(None, SOUND),
            client_ca: Holder::ca(None, SOUND),
        };
        setup.write("peers.crt", &(setup.peer_ca.certificate.clone() + further_cas));
        setup.write("peer.pem", &Holder::leaf(Some(&setup.peer_ca), name_first_member).pem(&[]));
        setup.write("clients.crt", &setup.client_ca.certificate);
        setup.write("server.pem", &Holder::leaf(Some(&setup.client_ca), SOUND).pem(&[]));
        Some(setup)
    }

    fn write(&self, name: &str, contents: &str) {
        let path = self.lab.dir.path().join(name);
        fs::write(&path, contents).unwrap();
        fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
    }

    fn url(&self, port: u64) -> String {
        format!("https://{}", self.lab.address(port))
    }

    fn start(&self, server: Server, flags: &[&str]) -> Running {
        let mut command = match server {
            Server::Etcd => Command::new("etcd"),
            Server::Ours => self.lab.command(&["etcd"]),
        };
        let client_url = self.url(server as u64);
        let peer_url = self.url(server as u64 + 1);
        command
            .current_dir(self.lab.dir.path())
            .args(["--name", "first", "--data-dir", &format!("{server:?}")])
            .args(["--listen-client-urls", &client_url, "--advertise-client-urls", &client_url])
            .args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url])
            .args(["--initial-cluster", &format!("first={peer_url},app.example.org={}", self.url(5))])
            .args([
                "--cert-file",
                "server.pem",
                "--key-file",
                "server.pem",
                "--trusted-ca-file",
                "clients.crt",
            ])
            .args(["--peer-cert-file", "peer.pem", "--peer-key-file", "peer.pem"])
            .args(["--peer-trusted-ca-file", "peers.crt", "--peer-client-cert-auth"])
            .args(flags);
        Running(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
    }

    /// Whether the holder of a PEM file gets a page when it calls from the address `source`.
    fn gets(&self, url: &str, pem: &str, source: &str) -> bool {
        self.write("caller.pem", pem);
        let mut curl = Command::new("curl");
        curl.args(["--fail", "--http1.1", "--insecure", "--cert", "caller.pem", "--interface", source, url]);
        curl.current_dir(self.lab.dir.path()).output().unwrap().status.success()
    }

    fn is_peer(&self, server: Server, pem: &str, source: &str) -> bool {
        let page = match server {
            Server::Etcd => "members",
            Server::Ours => "metrics",
        };
        self.gets(&format!("{}/{page}", self.url(server as u64 + 1)), pem, source)
    }

    fn wait_for_peer(&self, server: Server, pem: &str, source: &str) {
        eventually(&format!("{server:?} accepts a peer"), || self.is_peer(server, pem, source).then_some(()));
    }
}

#[test]
fn peer_urls_judge_chains_as_etcd_does() {
    let chains = chains();
    let trusted: String = chains.iter().map(|chain| chain.trusted.as_str()).collect();
    let Some(setup) = Setup::new(&trusted) else { return };
    let _running = BOTH.map(|server| setup.start(server, &[]));
    let sound = Holder::leaf(Some(&setup.peer_ca), SOUND).pem(&[]);
    for server in BOTH {
        setup.wait_for_peer(server, &sound, NAMED);
    }
    for chain in &chains {
        let [theirs, ours] = BOTH.map(|server| setup.is_peer(server, &chain.presented, NAMED));
        assert_eq!(ours, theirs, "{}", chain.name);
    }
}

#[test]
#[cfg(target_os = "linux")]
fn a_peer_calls_from_an_address_that_its_certificate_names() {
    let Some(setup) = Setup::new("") else { return };
    let peer = Holder::leaf(Some(&setup.peer_ca), SOUND).pem(&[]);
    for server in BOTH {
        let running = setup.start(server, &[]);
        setup.wait_for_peer(server, &peer, NAMED);
        assert!(!setup.is_peer(server, &peer, "127.0.0.9"), "{server:?}");
        drop(running);
        let _running = setup.start(server, &["--experimental-peer-skip-client-san-verification"]);
        setup.wait_for_peer(server, &peer, "127.0.0.9");
    }
}

#[test]
fn the_flags_for_clients_do_not_apply_to_peers() {
    let Some(setup) = Setup::new("") else { return };
    let peer = Holder::leaf(Some(&setup.peer_ca), SOUND);
    let client = Holder::leaf(Some(&setup.client_ca), SOUND).pem(&[]);
    setup.write("clients.crl", &setup.peer_ca.revoke(&peer).pem().unwrap());
    let _running = BOTH.map(|server| setup.start(server, &["--client-crl-file", "clients.crl"]));
    for server in BOTH {
        setup.wait_for_peer(server, &peer.pem(&[]), NAMED);
        assert!(!setup.is_peer(server, &client, NAMED), "{server:?}");
    }
    // etcd serves no client URL without a quorum.
    let metrics = format!("{}/metrics", setup.url(Server::Ours as u64));
    assert!(setup.gets(&metrics, &client, NAMED));
    assert!(!setup.gets(&metrics, &Holder::leaf(Some(&setup.peer_ca), SOUND).pem(&[]), NAMED));
}
