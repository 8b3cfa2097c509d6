//! The section `[pki]` for etcd's flags, and the certificates that the flags do not provide.

use std::collections::BTreeSet;
use std::fs::File;
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_core::transport::{SUBJECT_DOMAIN, Subject};
use consensusctl_net::tls::{
    AllowedNames, CertificateAuthority, ClientPolicy, Credentials, DEFAULT_VALIDITY, ID, MemberProof,
    TlsLimits, TlsVersions,
};
use toml::{Table, toml};

use super::EtcdFlags;
use super::urls::{NodeUrls, Url};
use crate::config::key_file::check_mode;
use crate::config::{EtcdTls, Pki, host_of};
use crate::os::files::{create_private, replace};
use crate::pki::certificates::{cannot_issue, generate_ca, open_ca};
use crate::{Error, KEYS, Result, StateDir};

/// The name of a CA's key file in the state directory. All of this user's nodes that listen only on loopback share that CA.
const SHARED_CA: &str = "etcd-peers.key";

const CA_FILE: &str = "keys/ca.crt";
const NODE_FILE: &str = "keys/node.pem";
const OPERATOR_FILE: &str = "keys/operator.pem";

/// What the flags say about TLS.
#[derive(Debug)]
pub(super) struct Tls {
    /// The section `[pki]`, for the file from which the operator's commands learn how to reach the node.
    pub(super) section: Table,
    /// The TLS settings that the node itself uses. They include flags for which `[pki]` has no setting.
    pub(super) pki: Pki,
    /// What the client URLs with TLS demand.
    pub(super) clients: ClientPolicy,
    /// Whether the peer URLs with TLS demand a certificate.
    pub(super) checks_peers: bool,
    /// For how long the generated certificates are valid.
    pub(super) validity: Duration,
}

impl Tls {
    /// Reads and checks the files, as a node that does not know its id.
    pub(super) fn credentials(&self) -> Result<Credentials> {
        Credentials::new(Subject::Node(NodeId::ZERO), &self.pki.read(NodeId::ZERO)?).map_err(|why| {
            Error::usage(format!("a certificate in the flags cannot be used: {why}")).hint(
                "check that each *-cert-file fits its *-key-file, and that each *-ca-file has a certificate",
            )
        })
    }
}

/// The paths of a certificate, its key, and a CA that vouches for the certificate.
struct Files {
    cert: String,
    key: String,
    ca: String,
}

impl Files {
    /// The certificate that each start generates.
    fn generated() -> Self {
        Self { cert: NODE_FILE.to_owned(), key: NODE_FILE.to_owned(), ca: CA_FILE.to_owned() }
    }
}

impl EtcdFlags {
    /// Translates the flags for TLS. The generated certificates will be in `dir`.
    pub(super) fn tls(&mut self, urls: &NodeUrls, dir: &Path) -> Result<Tls> {
        let has_tls = |urls: &[Url]| urls.iter().any(|url| url.uses_tls);
        let peer_files = self.files("peer-", has_tls(&urls.peers))?;
        let serves_tls = has_tls(&urls.clients) || has_tls(&urls.metrics);
        let server_files = self.files("", serves_tls)?;
        let checks_peers = self.demands_certificate("peer-", has_tls(&urls.peers), &urls.peers)?;
        let checks_clients = self.demands_certificate("", serves_tls, &urls.clients)?;

        let Files { cert, key, ca } = peer_files.unwrap_or_else(Files::generated);
        let members = toml! {
            ca = ca
            cert = cert
            key = key
            check_address = (!self.is_set("peer-skip-client-san-verification"))
            subject = (format!("node-{ID}{SUBJECT_DOMAIN}"))
        };
        let mut section = toml! {
            members = (self.with_crl(members, checks_peers.then_some("peer-crl-file"))?)
            [operators]
            ca = CA_FILE
            cert = OPERATOR_FILE
            key = OPERATOR_FILE
            subjects = [(format!("dns:{}", Subject::Operator.name()))]
        };
        if let Some(Files { cert, key, ca }) = server_files.or_else(|| serves_tls.then(Files::generated)) {
            section.insert("server".to_owned(), toml! { ca = ca cert = cert key = key }.into());
        }
        if checks_clients {
            let clients = toml! {
                ca = (self.file("trusted-ca-file")?)
                subjects = (if self.is_set("client-cert-auth") { vec!["*", "cn:*"] } else { vec!["*"] })
            };
            section.insert("clients".to_owned(), self.with_crl(clients, Some("client-crl-file"))?.into());
        }
        let etcd = EtcdTls {
            member_proof: if checks_peers {
                MemberProof::AnyCertificate(self.peer_names()?)
            } else {
                MemberProof::Nothing
            },
            client_names: AllowedNames {
                common_names: Vec::new(),
                hosts: self.list("client-cert-allowed-hostname"),
            },
            limits: self.limits()?,
            caller: self.pair("peer-client-")?,
        };
        let clients = match (serves_tls, checks_clients) {
            (false, _) => ClientPolicy::Optional,
            (true, false) => ClientPolicy::Required,
            (true, true) => ClientPolicy::Certificate,
        };
        let validity = match self.value::<NonZeroU16>("self-signed-cert-validity")? {
            Some(years) => Duration::from_hours(365 * 24 * u64::from(years.get())),
            None => DEFAULT_VALIDITY,
        };
        Ok(Tls { pki: Pki::of_etcd(section.clone(), etcd, dir), section, clients, checks_peers, validity })
    }

    /// The certificate and the key in the flags that begin with `prefix`. Warns if others can read the key.
    fn pair(&mut self, prefix: &str) -> Result<Option<(PathBuf, PathBuf)>> {
        match (self.path(&format!("{prefix}cert-file"))?, self.path(&format!("{prefix}key-file"))?) {
            (Some(cert), Some(key)) => {
                let exposed = key.metadata().ok().and_then(|metadata| check_mode(&key, &metadata).err());
                self.warnings.extend(exposed.map(|problem| problem.to_string()));
                Ok(Some((cert, key)))
            }
            (None, None) => Ok(None),
            _ => Err(Error::usage(format!("--{prefix}cert-file and --{prefix}key-file need each other"))),
        }
    }

    /// The files in the flags that begin with `prefix`; `None` if the node must generate a certificate.
    fn files(&mut self, prefix: &str, has_tls_url: bool) -> Result<Option<Files>> {
        let Some((cert, key)) = self.pair(prefix)? else {
            if has_tls_url && !self.is_set(&format!("{prefix}auto-tls")) {
                return Err(Error::usage(format!(
                    "URLs with TLS need --{prefix}cert-file and --{prefix}key-file, or --{prefix}auto-tls"
                )));
            }
            return Ok(None);
        };
        // Without a CA, the operator's commands trust the certificate itself.
        let ca = self.path(&format!("{prefix}trusted-ca-file"))?.unwrap_or_else(|| cert.clone());
        let [cert, key, ca] = [cert, key, ca].map(|path| path.to_string_lossy().into_owned());
        Ok(Some(Files { cert, key, ca }))
    }

    /// Whether the flags that begin with `prefix` make the callers at `urls` show a certificate.
    ///
    /// Fails if a flag asks for that, but callers would get in without one. Only a URL without TLS that is local to this
    /// machine may stay open next to the others.
    fn demands_certificate(&self, prefix: &str, has_tls_url: bool, urls: &[Url]) -> Result<bool> {
        let checks: &[_] = match prefix {
            "" => &["client-cert-auth", "client-cert-allowed-hostname", "client-crl-file", "trusted-ca-file"],
            _ => &[
                "peer-client-cert-auth",
                "peer-cert-allowed-cn",
                "peer-cert-allowed-hostname",
                "peer-crl-file",
                "peer-trusted-ca-file",
            ],
        };
        let is_given = |name: &str| !["", "false"].contains(&self.text(name));
        let Some(flag) = checks.iter().find(|name| is_given(name)) else { return Ok(false) };
        let refusal = |problem: String, remedy: String| {
            let hint = format!("{remedy}; or remove --{flag} to admit callers without a certificate");
            Err(Error::usage(format!("--{flag} {problem}")).hint(hint))
        };
        if !has_tls_url {
            return refusal("needs a URL with TLS".to_owned(), "listen at an https URL".to_owned());
        }
        for needed in [format!("{prefix}cert-file"), format!("{prefix}trusted-ca-file")] {
            if !is_given(&needed) {
                return refusal(format!("needs --{needed}"), "name that file".to_owned());
            }
        }
        if let Some(open) = urls.iter().find(|url| !url.uses_tls && !url.is_local()) {
            let remedy = "change that URL to https, or to a loopback address";
            return refusal(format!("does not protect {open}"), remedy.to_owned());
        }
        Ok(true)
    }

    fn peer_names(&self) -> Result<AllowedNames> {
        let common_names = self.list("peer-cert-allowed-cn");
        let hosts = self.list("peer-cert-allowed-hostname");
        if !common_names.is_empty() && !hosts.is_empty() {
            return Err(Error::usage(
                "--peer-cert-allowed-cn and --peer-cert-allowed-hostname exclude each other",
            ));
        }
        Ok(AllowedNames { common_names, hosts })
    }

    fn limits(&self) -> Result<TlsLimits> {
        let cipher_suites = self.list("cipher-suites");
        if let Some(unknown) = cipher_suites.iter().find(|suite| !suite.starts_with("TLS_")) {
            return Err(self.invalid("cipher-suites", format!("{unknown} is not a cipher suite")));
        }
        let versions = match (self.text("tls-min-version"), self.text("tls-max-version")) {
            ("TLS1.2", "TLS1.3") => TlsVersions::Both,
            ("TLS1.2", "TLS1.2") => TlsVersions::Tls12,
            ("TLS1.3", "TLS1.3") => TlsVersions::Tls13,
            ("TLS1.3", "TLS1.2") => {
                return Err(self.invalid("tls-min-version", "it is above --tls-max-version"));
            }
            ("TLS1.2" | "TLS1.3", _) => return Err(self.invalid("tls-max-version", "use TLS1.2 or TLS1.3")),
            _ => return Err(self.invalid("tls-min-version", "use TLS1.2 or TLS1.3")),
        };
        if versions == TlsVersions::Tls13 && !cipher_suites.is_empty() {
            return Err(self.invalid("tls-min-version", "--cipher-suites is only for TLS 1.2"));
        }
        Ok(TlsLimits { versions, cipher_suites })
    }

    /// The absolute path in a flag, or an empty text.
    fn file(&self, name: &str) -> Result<String> {
        Ok(self.path(name)?.unwrap_or_default().to_string_lossy().into_owned())
    }

    /// Adds the revocation list in `flag`, if there is one, to the settings of a `role`.
    fn with_crl(&self, mut role: Table, flag: Option<&str>) -> Result<Table> {
        if let Some(flag) = flag.filter(|flag| !self.text(flag).is_empty()) {
            role.insert("crl".to_owned(), self.file(flag)?.into());
        }
        Ok(role)
    }
}

/// Writes a CA's certificate, the node's and the operator's to the directory `keys` in `dir`.
pub(super) fn issue_certificates(
    urls: &NodeUrls,
    validity: Duration,
    dir: &Path,
    state: Option<&StateDir>,
) -> Result<()> {
    // The state directory of a container may be missing or read-only.
    let shared = state.filter(|_| urls.are_local()).and_then(|state| shared_ca(state.path()).ok());
    let ca = shared.map_or_else(CertificateAuthority::generate, Ok).map_err(|error| cannot_issue(&error))?;
    let ca = ca.valid_for(validity);
    let addresses =
        urls.for_peers.iter().chain(&urls.for_clients).chain(&urls.clients).filter_map(Url::address);
    let hosts = addresses.map(|address| host_of(&address).trim_matches(['[', ']']).to_owned());
    let hosts: BTreeSet<_> = hosts.chain(["localhost", "127.0.0.1", "::1"].map(str::to_owned)).collect();
    let node = ca.issue_to_client("node", hosts.into_iter().collect());
    let files = [
        (CA_FILE, ca.certificate().to_owned()),
        (NODE_FILE, node.map_err(|error| cannot_issue(&error))?),
        (OPERATOR_FILE, ca.issue_to_operator().map_err(|error| cannot_issue(&error))?),
    ];
    create_private(&dir.join(KEYS))?;
    files.iter().try_for_each(|(file, text)| replace(&dir.join(file), text))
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
