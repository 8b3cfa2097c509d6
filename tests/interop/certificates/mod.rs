//! etcd and consensusctl get the same certificates, revocation lists and flags. Both accept the same callers.

mod chains;
mod peers;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

use chains::{Holder, SOUND, chains};
use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::pb::etcdserverpb::auth_client::AuthClient;
use consensusctl_client::proto::pb::etcdserverpb::kv_client::KvClient;
use rcgen::DnType;
use tokio::runtime::Runtime;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};

use crate::support::{Gateway, Lab, Mode, Running, eventually, is_installed};

/// etcd and a node of consensusctl, which read the same files.
struct Servers {
    processes: Vec<Running>,
    runtime: Runtime,
    lab: Lab,
    ca: Holder,
    /// The key and certificate of the servers, and of a client whom they accept.
    sound: String,
    etcd: String,
    ours: String,
}

impl Servers {
    /// Starts etcd and the node with these further CAs and flags.
    fn start(trusted: &str, flags: &[&str]) -> Self {
        let lab = Lab::new(4, Mode::Processes);
        let ca = Holder::ca(None, SOUND);
        let mut servers = Self {
            processes: Vec::new(),
            runtime: Runtime::new().unwrap(),
            sound: Holder::leaf(Some(&ca), SOUND).pem(&[]),
            etcd: lab.address(1),
            ours: lab.address(2),
            lab,
            ca,
        };
        servers.write("sound.pem", &servers.sound);
        servers.write("trusted.crt", servers.ca.certificate.clone() + trusted);
        servers.reset_list();
        for (id, mut command) in [(1, Command::new("etcd")), (2, servers.lab.command(&["etcd"]))] {
            let url = format!("https://{}", servers.lab.address(id));
            command
                .current_dir(servers.lab.dir.path())
                .args(["--data-dir", &format!("data-{id}")])
                .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
                .args(["--listen-peer-urls", &format!("http://{}", servers.lab.address(id + 2))])
                .args(["--cert-file", "sound.pem", "--key-file", "sound.pem"])
                .args(["--trusted-ca-file", "trusted.crt", "--client-crl-file", "list.crl"])
                .args(flags)
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            servers.processes.push(Running(command.spawn().unwrap()));
        }
        servers.wait_until_both_accept(&servers.sound);
        servers
    }

    fn path(&self, name: &str) -> String {
        self.lab.dir.path().join(name).to_str().unwrap().to_owned()
    }

    fn write(&self, name: &str, contents: impl AsRef<[u8]>) {
        let new = self.path("new");
        fs::write(&new, contents).unwrap();
        fs::set_permissions(&new, Permissions::from_mode(0o600)).unwrap();
        fs::rename(new, self.path(name)).unwrap();
    }

    fn reset_list(&self) {
        self.write("list.crl", self.ca.revoke(&Holder::leaf(None, SOUND)).pem().unwrap());
    }

    fn channel(&self, address: &str, pem: &str) -> Channel {
        let _entered = self.runtime.enter();
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(&self.ca.certificate))
            .identity(Identity::from_pem(pem, pem));
        Channel::from_shared(format!("https://{address}")).unwrap().tls_config(tls).unwrap().connect_lazy()
    }

    /// Whether the holder of a PEM file can read a key on a new connection.
    fn accepts(&self, address: &str, pem: &str) -> bool {
        let request = pb::RangeRequest { key: "k".into(), ..Default::default() };
        self.runtime.block_on(KvClient::new(self.channel(address, pem)).range(request)).is_ok()
    }

    fn wait_until_both_accept(&self, pem: &str) {
        for address in [&self.etcd, &self.ours] {
            eventually("the certificate is accepted", || self.accepts(address, pem).then_some(()));
        }
    }

    /// Enables auth, so that only `root` can read.
    fn enable_auth(&self, address: &str) {
        let mut auth = AuthClient::new(self.channel(address, &self.sound));
        let root = || "root".to_owned();
        self.runtime.block_on(async {
            auth.user_add(pb::AuthUserAddRequest { name: root(), password: root(), ..Default::default() })
                .await
                .unwrap();
            auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: root(), role: root() }).await.unwrap();
            auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
        });
    }

    /// A gateway to our node, which accepts the same CAs.
    fn gateway(&self) -> Gateway {
        let own = self.path("sound.pem");
        let trusted = self.path("trusted.crt");
        let upstream = ["--endpoints", &self.ours, "--cacert", &trusted, "--cert", &own];
        let port = ["--certificate", &own, "--client-ca", &trusted, "--timeout", "30s"];
        let gateway = Gateway::start(&self.lab, &[upstream, port].concat());
        eventually("the gateway serves", || self.accepts(&gateway.address, &self.sound).then_some(()));
        gateway
    }
}

#[test]
fn nodes_and_gateways_judge_chains_as_etcd_does() {
    if !is_installed("etcd", "etcd-server") {
        return;
    }
    let chains = chains();
    let trusted: String = chains.iter().map(|chain| chain.trusted.as_str()).collect();
    let mut differences = Vec::new();
    for flags in [&[][..], &["--client-cert-auth"]] {
        let servers = Servers::start(&trusted, flags);
        let mut compare = |port: &str, address: &str| {
            for chain in &chains {
                let theirs = servers.accepts(&servers.etcd, &chain.presented);
                let ours = servers.accepts(address, &chain.presented);
                if ours != theirs {
                    differences.push(format!("{port} with {flags:?}, {}: we accept it: {ours}", chain.name));
                }
            }
        };
        if flags.is_empty() {
            compare("node", &servers.ours);
            compare("gateway", &servers.gateway().address);
        }
        servers.enable_auth(&servers.etcd);
        servers.enable_auth(&servers.ours);
        compare("node with auth", &servers.ours);
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
fn a_node_refuses_whom_the_revocation_list_of_etcd_refuses() {
    if !is_installed("etcd", "etcd-server") {
        return;
    }
    let servers = Servers::start("", &["--client-cert-auth"]);
    let mut issuer = Holder::ca(Some(&servers.ca), SOUND);
    let victim = Holder::leaf(Some(&issuer), SOUND);
    let pem = victim.pem(&[&issuer]);
    let plain = issuer.revoke(&victim);
    issuer.params.distinguished_name.remove(DnType::OrganizationName);
    let as_pem = |list: &rcgen::CertificateRevocationList| Some(list.pem().unwrap().into_bytes());
    for (case, list) in [
        ("PEM", as_pem(&plain)),
        ("DER", Some(plain.der().to_vec())),
        ("the intermediate is revoked", as_pem(&servers.ca.revoke(&issuer))),
        ("the issuer is spelt differently", as_pem(&issuer.revoke(&victim))),
        ("another issuer", as_pem(&Holder::ca(None, SOUND).revoke(&victim))),
        ("damaged", Some(plain.der()[..40].to_vec())),
        ("missing", None),
    ] {
        servers.reset_list();
        servers.wait_until_both_accept(&pem);
        match list {
            Some(list) => servers.write("list.crl", list),
            None => fs::remove_file(servers.path("list.crl")).unwrap(),
        }
        assert!(!servers.accepts(&servers.etcd, &pem), "{case}");
        eventually(case, || (!servers.accepts(&servers.ours, &pem)).then_some(()));
        let [theirs, ours] = [&servers.etcd, &servers.ours].map(|it| servers.accepts(it, &servers.sound));
        assert_eq!(ours, theirs, "{case}: another certificate");
    }
}

#[test]
fn a_list_reaches_gateways_or_doctor_says_that_it_matches_no_ca() {
    if !is_installed("etcd", "etcd-server") {
        return;
    }
    let mut servers = Servers::start("", &[]);
    let gateway = servers.gateway();
    let victim = Holder::leaf(Some(&servers.ca), SOUND);
    let second = Holder::leaf(Some(&servers.ca), SOUND);
    assert!(servers.accepts(&gateway.address, &victim.pem(&[])));
    servers.ca.params.distinguished_name.remove(DnType::OrganizationName);
    servers.write("list.crl", servers.ca.revoke(&victim).der());
    eventually("the gateway refuses it", || {
        (!servers.accepts(&gateway.address, &victim.pem(&[]))).then_some(())
    });

    let config = servers.path("data-2/cluster.toml");
    let is_reported = || {
        servers
            .lab
            .run(&["doctor", "--config", &config, "--output", "json"])
            .stdout
            .contains("list.crl matches no CA")
    };
    assert!(!is_reported());
    assert!(servers.accepts(&gateway.address, &second.pem(&[])));
    servers.write("list.crl", Holder::ca(None, SOUND).revoke(&second).der());
    eventually("the gateway refuses what the node refuses", || {
        (!servers.accepts(&gateway.address, &second.pem(&[]))).then_some(())
    });
    eventually("doctor names the list", || is_reported().then_some(()));
}
