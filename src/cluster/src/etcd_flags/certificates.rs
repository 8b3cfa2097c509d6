//! The section `[pki]` for etcd's flags, and the certificates that the flags do not provide.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;

use consensusctl_core::NodeId;
use consensusctl_core::transport::{SUBJECT_DOMAIN, Subject};
use consensusctl_net::tls::{CertificateAuthority, ClientPolicy, ID};
use toml::{Table, toml};

use super::EtcdFlags;
use crate::config::{ClusterConfig, MemberConfig, is_local};
use crate::os::files::{create_private, replace};
use crate::pki::certificates::{cannot_issue, generate_ca, open_ca};
use crate::{CredentialSource, Error, KEYS, Result, StateDir};

/// The name of a CA's key file in the state directory. All of this user's clusters with `http` peer URLs share that CA.
const SHARED_CA: &str = "etcd-peers.key";

const CA_FILE: &str = "keys/ca.crt";
const NODE_FILE: &str = "keys/node.pem";
const OPERATOR_FILE: &str = "keys/operator.pem";

/// Where the certificates of the members come from.
#[derive(PartialEq)]
enum PeerCertificates {
    None,
    Loopback,
    Certified,
}

impl EtcdFlags {
    fn peers(&self, config: &ClusterConfig) -> Result<PeerCertificates> {
        if config.members.len() == 1 {
            return Ok(PeerCertificates::None);
        }
        if self.urls("listen-peer-urls")?.uses_tls {
            return Ok(PeerCertificates::Certified);
        }
        let all =
            config.members.iter().flat_map(|member| member.endpoints.listen.iter().chain([&member.address]));
        match all.flat_map(|it| it.split(',')).find(|address| !is_local(address)) {
            None => Ok(PeerCertificates::Loopback),
            Some(address) => Err(Error::usage(format!(
                "peers without certificates must all be on loopback, but {address} is not: anyone could pose as a member"
            ))
            .hint("use https peer URLs, with --peer-cert-file, --peer-key-file and --peer-trusted-ca-file")),
        }
    }

    /// Returns the absolute path given with the TLS flag `name`. Fails if the flag is missing, because `https` URLs
    /// require it.
    fn file(&self, name: &str) -> Result<String> {
        let path = self.path(name)?.ok_or_else(|| Error::usage(format!("these https URLs need --{name}")))?;
        Ok(path.to_string_lossy().into_owned())
    }

    /// Sets `crl` in the TOML table `role` to the revocation list file that the etcd flag `flag` names. Leaves the
    /// table unchanged if the flag is not set.
    fn with_crl(&self, mut role: Table, flag: &str) -> Result<Table> {
        if !self.text(flag).is_empty() {
            role.insert("crl".to_owned(), self.file(flag)?.into());
        }
        Ok(role)
    }

    pub(super) fn pki(&self, config: &ClusterConfig) -> Result<Table> {
        let members = if self.peers(config)? == PeerCertificates::Certified {
            let members = toml! {
                ca = (self.file("peer-trusted-ca-file")?)
                cert = (self.file("peer-cert-file")?)
                key = (self.file("peer-key-file")?)
                check_address = (!self.is_set("peer-skip-client-san-verification"))
                subjects = (subjects(&config.members))
            };
            self.with_crl(members, "peer-crl-file")?
        } else {
            toml! {
                ca = CA_FILE
                cert = NODE_FILE
                key = NODE_FILE
                subject = (format!("node-{ID}{SUBJECT_DOMAIN}"))
            }
        };
        let mut pki = toml! {
            members = members
            [operators]
            ca = CA_FILE
            cert = OPERATOR_FILE
            key = OPERATOR_FILE
            subjects = [(format!("dns:{}", Subject::Operator.name()))]
        };
        if config.client_tls != ClientPolicy::Optional || !self.text("cert-file").is_empty() {
            pki.extend(toml! {
                [server]
                cert = (self.file("cert-file")?)
                key = (self.file("key-file")?)
                ca = (self.file("trusted-ca-file").or_else(|_| self.file("cert-file"))?)
            });
        }
        if config.client_tls == ClientPolicy::Certificate {
            let clients = toml! {
                ca = (self.file("trusted-ca-file")?)
                subjects = (if self.is_set("client-cert-auth") { vec!["*", "cn:*"] } else { vec!["*"] })
            };
            pki.insert("clients".to_owned(), self.with_crl(clients, "client-crl-file")?.into());
        }
        Ok(toml! { pki = pki })
    }

    /// Writes the CA, node and operator certificates to the `keys` directory in `dir`, and checks all of the node's
    /// certificates.
    pub(super) fn issue_certificates(
        &mut self,
        config: &ClusterConfig,
        id: NodeId,
        dir: &Path,
        state: Option<&StateDir>,
    ) -> Result<()> {
        let peers = self.peers(config)?;
        let ca = if peers == PeerCertificates::Loopback {
            shared_ca(
                state
                    .ok_or_else(|| {
                        Error::usage("peers without certificates need $HOME or $CONSENSUSCTL_STATE_DIR")
                    })?
                    .path(),
            )?
        } else {
            CertificateAuthority::generate().map_err(|error| cannot_issue(&error))?
        };
        create_private(&dir.join(KEYS))?;
        let node = ca.issue_to_node(id, config.member(id).map(MemberConfig::host));
        let files = [
            (CA_FILE, ca.certificate().to_owned()),
            (NODE_FILE, node.map_err(|error| cannot_issue(&error))?),
            (OPERATOR_FILE, ca.issue_to_operator().map_err(|error| cannot_issue(&error))?),
        ];
        let written = files.iter().try_for_each(|(file, text)| replace(&dir.join(file), text));
        let source = CredentialSource::new(config, id, dir);
        if let Err(error) = written {
            // A node has to start on a full disk, too.
            source.load().map_err(|_| error.clone())?;
            self.warnings.push(format!("the node keeps the certificates of its last start: {error}"));
        }
        source.read()?;
        source.load().map(drop).map_err(|error| match subjects(&config.members).get(&id.to_string()) {
            Some(name) if peers == PeerCertificates::Certified => error.hint(format!(
                "--peer-cert-file must chain to --peer-trusted-ca-file, allow client and server authentication, \
                 and have {name} among its alternative names, but no other member; and each key must fit its certificate"
            )),
            _ => error.hint("check --cert-file, --key-file and --trusted-ca-file"),
        })
    }
}

/// Maps each member's id to the subject that its certificate must have. This is the member's host, or its name if any
/// host is shared or is a loopback address.
fn subjects(members: &[MemberConfig]) -> Table {
    let host = |member: &MemberConfig| member.host().trim_matches(['[', ']']).to_owned();
    // Most certificates have these names.
    let hosts = members.iter().map(host).filter(|host| !["localhost", "127.0.0.1", "::1"].contains(&&**host));
    let by_host = hosts.collect::<BTreeSet<_>>().len() == members.len();
    let subject = |member: &MemberConfig| {
        member.endpoints.name.clone().filter(|_| !by_host).unwrap_or_else(|| host(member))
    };
    members.iter().map(|member| (member.id.to_string(), subject(member).into())).collect()
}

fn shared_ca(dir: &Path) -> Result<CertificateAuthority> {
    create_private(dir)?;
    // The members start at the same time.
    let _lock = File::open(dir)
        .and_then(|it| it.lock().map(|()| it))
        .map_err(|error| Error::at("cannot lock", dir, &error))?;
    let key = dir.join(SHARED_CA);
    if !key.exists() {
        generate_ca(&key)?;
    }
    open_ca(&key)
}
