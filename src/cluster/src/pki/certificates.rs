//! The certificates with which a cluster's nodes authenticate each other.
//!
//! The certificates are in the directory `keys` next to the configuration:
//!
//! | file | contents | needed by |
//! |---|---|---|
//! | `authority.key` | the private key of the cluster's CA | whoever issues certificates |
//! | `authority.crt` | the CA's certificate and the revoked serial numbers, which are public | clients that use TLS |
//! | `operator.pem` | the operator's private key and certificate, and the CA's | whoever injects faults |
//! | `client-NAME.pem` | the same for a client | this client |
//! | `clients.txt` | the serial number and name of each client's certificate, and which are revoked | whoever issues certificates |
//! | `node-N.pem` | the private key and certificate of a node, and the CA's certificate | this node |
//!
//! While the CA is being [replaced](rotate), there is also a file for the other CA.
//!
//! `up` issues all certificates anew, so they always fit the configuration. For clusters that span several hosts,
//! `cluster new` and `keys certify` do this.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_core::transport::Subject;
use consensusctl_net::tls::{
    CertificateAuthority, CredentialFiles, Credentials, DEFAULT_VALIDITY, Issued, REVOKED, plain_pem,
};
use consensusctl_telemetry::NodeStatus;
use consensusctl_wal::final_name;

use crate::config::key_file::read_private;
use crate::config::{ClusterConfig, MemberConfig, Pki, host_of};
use crate::os::files::{create_private, remove_if_there, replace};
use crate::{Access, Error, KEYS, Result};

/// The name of the file with the private key of the cluster's CA, in the directory `keys`.
pub const CA_KEY: &str = "authority.key";
const CA_CERTIFICATE: &str = "authority.crt";
/// The name of the file with the private key of the CA that will replace the current one.
const NEXT_KEY: &str = "next-authority.key";
/// The name of the file with the certificate of the CA that was replaced, while some nodes may still need it.
const PREVIOUS_CA_FILE: &str = "previous-authority.crt";
/// The beginning of the names of clients' certificates.
const CLIENT_PREFIX: &str = "client-";
/// The name of the file that lists the client certificates that were issued.
///
/// Each certificate has a line `SERIAL NAME`. Each revocation is recorded in a line with [`REVOKED`].
const CLIENTS_FILE: &str = "clients.txt";
/// The command that issues certificates.
const CERTIFY_COMMAND: &str = "consensusctl keys certify";

/// The host names and the validity period of certificates that are about to be issued.
#[derive(Clone, Debug, Default)]
pub struct CertificateTerms {
    /// Extra DNS names and IP addresses to include in a certificate, so that clients can use them to reach the
    /// certificate's holder.
    pub hosts: Vec<String>,
    /// Whether a node keeps the names and addresses of its last certificate.
    pub keeps_hosts: bool,
    /// For how long the certificates are valid, instead of [`DEFAULT_VALIDITY`].
    pub validity: Option<Duration>,
}

impl CertificateTerms {
    /// Returns terms for reissuing the nodes' certificates with the same host names.
    ///
    /// The validity is the longest time that any node's current certificate in `dir` has left.
    pub fn unchanged(config: &ClusterConfig, dir: &Path) -> Self {
        let last = config.members.iter().filter_map(|member| issued(&certificate_file(dir, member.id)));
        Self {
            hosts: Vec::new(),
            keeps_hosts: true,
            validity: last.map(|it| it.time_left()).filter(|it| !it.is_zero()).max(),
        }
    }

    /// Returns the terms for a new certificate that covers the same shared host names as the certificates of `members`.
    ///
    /// These are the names that all of those certificates list besides the member's own host, such as the name of a
    /// load balancer.
    pub(crate) fn like<'a>(members: impl IntoIterator<Item = &'a MemberConfig>, dir: &Path) -> Self {
        let further = |member: &MemberConfig| {
            let mut hosts = issued(&certificate_file(dir, member.id))?.hosts;
            hosts.retain(|host| host != member.host().trim_matches(['[', ']']));
            Some(BTreeSet::from_iter(hosts))
        };
        let common = members.into_iter().filter_map(further).reduce(|one, other| &one & &other);
        Self { hosts: common.into_iter().flatten().collect(), ..Self::default() }
    }
}

/// The file with the certificate of a node. `dir` is the directory of the cluster's configuration.
pub fn certificate_file(dir: &Path, id: NodeId) -> PathBuf {
    dir.join(KEYS).join(format!("node-{id}.pem"))
}

/// The file with the CA's certificate.
pub(crate) fn ca_file(dir: &Path) -> PathBuf {
    dir.join(KEYS).join(CA_CERTIFICATE)
}

/// The file with the operator's certificate.
pub fn operator_file(dir: &Path) -> PathBuf {
    dir.join(KEYS).join("operator.pem")
}

/// The path of the CA's certificate, for a configuration in `dir`.
pub fn ca_certificate_file(dir: &Path) -> PathBuf {
    dir.join(KEYS).join(CA_CERTIFICATE)
}

/// Issues new certificates for all members and the operator, and writes them next to the configuration in `dir`. The
/// CA is generated if there is none. Does nothing with an external PKI.
pub fn certify(config: &ClusterConfig, dir: &Path, terms: &CertificateTerms) -> Result<()> {
    if config.pki.is_some() {
        return Ok(());
    }
    refuse_foreign_ca(dir)?;
    create_private(&dir.join(KEYS))?;
    if !dir.join(KEYS).join(CA_KEY).exists() {
        generate_ca(&dir.join(KEYS).join(CA_KEY))?;
    }
    let ca = load_ca(dir, terms)?;
    replace(&ca_file(dir), &with_revocations(dir, ca.trusted())?)?;
    let issued = ca.issue_to_operator().map_err(|error| cannot_issue(&error))?;
    replace(&operator_file(dir), &with_revocations(dir, &issued)?)?;
    // A member that was added elsewhere has no last certificate here.
    let mut terms = terms.clone();
    if terms.keeps_hosts {
        terms.hosts.extend(CertificateTerms::like(&config.members, dir).hosts);
    }
    config.members.iter().try_for_each(|member| certify_node(dir, member, &terms))
}

/// Fails if the file for the CA's certificate holds a certificate that this program has not made.
pub fn refuse_foreign_ca(dir: &Path) -> Result<()> {
    match std::fs::read(ca_file(dir)) {
        Ok(file) if !CertificateAuthority::has_made(&file) => Err(Error::usage(format!(
            "{} has the certificate of an external CA; nothing was changed",
            ca_file(dir).display()
        ))
        .hint("to use that CA, name it in a section [pki]: see docs/how-to/pki.md; otherwise, move the file aside")),
        _ => Ok(()),
    }
}

/// Issues a new certificate for one member; see [`certify`].
pub(crate) fn certify_node(dir: &Path, member: &MemberConfig, terms: &CertificateTerms) -> Result<()> {
    let last = issued(&certificate_file(dir, member.id)).filter(|_| terms.keeps_hosts);
    let further = last.iter().flat_map(|last| &last.hosts).chain(&terms.hosts);
    let hosts =
        [member.host(), host_of(member.client_address())].into_iter().chain(further.map(String::as_str));
    let certificate = load_ca(dir, terms)?.issue_to_node(member.id, hosts);
    let certificate = certificate.map_err(|error| cannot_issue(&error))?;
    replace(&certificate_file(dir, member.id), &with_revocations(dir, &certificate)?)
}

/// Returns `pem` preceded by one line for each certificate that `dir` records as revoked.
///
/// Other programs ignore these lines when they read the PEM file. The lines come first so that a truncated copy cannot
/// keep the certificates but lose the revocations.
fn with_revocations(dir: &Path, pem: &str) -> Result<String> {
    let clients = clients(dir)?;
    let revoked = clients.split_inclusive('\n').filter(|line| line.starts_with(REVOKED));
    Ok(revoked.chain([pem]).collect())
}

/// A step of replacing the CA of a running cluster. After each step, all nodes get their new certificates. Nodes with
/// old and new certificates can authenticate each other throughout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rotation {
    /// Nodes begin to trust the new CA.
    Introduced,
    /// Nodes get certificates from the new CA.
    Switched,
    /// Nodes no longer trust the old CA.
    Completed,
}

/// Whether the CA of the cluster in `dir` is being replaced.
pub fn is_rotating(dir: &Path) -> bool {
    [NEXT_KEY, PREVIOUS_CA_FILE].iter().any(|name| dir.join(KEYS).join(name).exists())
}

/// Takes the next step of replacing the CA, and issues new certificates; see [`certify`].
pub fn rotate(config: &ClusterConfig, dir: &Path, terms: &CertificateTerms) -> Result<Rotation> {
    let key = dir.join(KEYS).join(CA_KEY);
    let next = dir.join(KEYS).join(NEXT_KEY);
    let previous = dir.join(KEYS).join(PREVIOUS_CA_FILE);
    let current = load_ca(dir, terms)?;
    // If this was interrupted between two files, both exist, and the old CA is still in use.
    let step = if next.exists() {
        replace(&previous, current.certificate())?;
        std::fs::rename(&next, &key).map_err(|error| Error::at("cannot rename", &next, &error))?;
        Rotation::Switched
    } else if previous.exists() {
        remove_if_there(&previous)?;
        Rotation::Completed
    } else {
        generate_ca(&next)?;
        Rotation::Introduced
    };
    certify(config, dir, terms)?;
    Ok(step)
}

/// Issues a certificate to the client `name`, and returns the path of the new PEM file.
///
/// `terms.hosts` may be empty unless the client also acts as a server.
pub fn certify_client(dir: &Path, name: &str, terms: &CertificateTerms) -> Result<PathBuf> {
    let pem = load_ca(dir, terms)?
        .issue_to_client(name, terms.hosts.clone())
        .map_err(|error| cannot_issue(&error))?;
    let file = dir.join(KEYS).join(format!("{CLIENT_PREFIX}{name}.pem"));
    let both = issued(&file).into_iter().chain(Issued::read(&pem));
    record(dir, both.map(|certificate| format!("{} {name}", certificate.serial)))?;
    replace(&file, &pem)?;
    Ok(file)
}

/// Revokes all certificates that have been issued to the client `name`, and returns how many there are.
///
/// The nodes learn of the revocation with their next certificates, or from each other.
pub fn revoke_client(dir: &Path, name: &str) -> Result<usize> {
    load_ca(dir, &CertificateTerms::default())?;
    let known = clients(dir)?;
    let suffix = format!(" {name}");
    let mut serials: BTreeSet<_> =
        known.lines().filter_map(|line| line.strip_suffix(&suffix)).map(str::to_owned).collect();
    serials.extend(issued(&dir.join(KEYS).join(format!("{CLIENT_PREFIX}{name}.pem"))).map(|it| it.serial));
    if serials.is_empty() {
        return Err(Error::usage(format!("no certificate was issued to a client named {name}")));
    }
    record(dir, serials.iter().map(|serial| format!("{REVOKED}{serial}"))).map(|()| serials.len())
}

/// Records in `dir` the certificate revocations that most nodes report. `dir` may lack them if it is an old copy.
pub(crate) fn adopt_revocations<'a>(dir: &Path, reports: impl Iterator<Item = &'a NodeStatus>) -> Result<()> {
    let known: Vec<BTreeSet<&String>> = reports.map(|report| report.revoked.iter().collect()).collect();
    let is_agreed = |serial: &&&String| {
        serial.chars().all(|c| c.is_ascii_hexdigit())
            && 2 * known.iter().filter(|it| it.contains(*serial)).count() > known.len()
    };
    let mut lines =
        known.iter().flatten().filter(is_agreed).map(|serial| format!("{REVOKED}{serial}")).peekable();
    if lines.peek().is_some() && dir.join(KEYS).join(CA_KEY).exists() { record(dir, lines) } else { Ok(()) }
}

fn clients(dir: &Path) -> Result<String> {
    let file = dir.join(KEYS).join(CLIENTS_FILE);
    match std::fs::read_to_string(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(Error::at("cannot read", &file, &error)),
        Ok(text) => Ok(plain_pem(&text).to_string()),
    }
}

/// Adds lines to [`CLIENTS_FILE`].
fn record(dir: &Path, new: impl Iterator<Item = String>) -> Result<()> {
    // The directory is locked, because the file is replaced.
    let keys = dir.join(KEYS);
    let _lock = std::fs::File::open(&keys)
        .and_then(|it| it.lock().map(|()| it))
        .map_err(|error| Error::at("cannot lock", &keys, &error))?;
    let lines: BTreeSet<_> =
        clients(dir)?.lines().map(str::to_owned).chain(new).map(|line| line + "\n").collect();
    replace(&keys.join(CLIENTS_FILE), &String::from_iter(lines))
}

pub(crate) fn generate_ca(key_file: &Path) -> Result<()> {
    let ca = CertificateAuthority::generate().map_err(|error| cannot_issue(&error))?;
    replace(key_file, &ca.to_pem())
}

/// The CA of the cluster in `dir`. While one CA is replacing another, both CAs are trusted.
fn load_ca(dir: &Path, terms: &CertificateTerms) -> Result<CertificateAuthority> {
    refuse_foreign_ca(dir)?;
    let keys = dir.join(KEYS);
    let key_file = keys.join(CA_KEY);
    let next = keys.join(NEXT_KEY);
    let previous = keys.join(PREVIOUS_CA_FILE);
    if !key_file.exists() {
        return Err(Error::usage(format!("there is no CA key {}", key_file.display())).hint(
            "run this where `cluster new` or `cluster up` has written the configuration and its keys",
        ));
    }
    let ca = open_ca(&key_file)?.valid_for(terms.validity.unwrap_or(DEFAULT_VALIDITY));
    if next.exists() {
        return Ok(ca.trusting(open_ca(&next)?.certificate()));
    }
    if previous.exists() {
        return Ok(ca.trusting(&read_private(&previous)?));
    }
    Ok(ca)
}

pub(crate) fn open_ca(key_file: &Path) -> Result<CertificateAuthority> {
    CertificateAuthority::from_pem(&read_private(key_file)?).map_err(|error| {
        let hint = "restore it; or move it and all certificates aside, and give all nodes new ones from `keys certify`";
        Error::failed(format!("{} is not a CA key: {error}", key_file.display())).hint(hint)
    })
}

pub(crate) fn cannot_issue(error: &rcgen::Error) -> Error {
    Error::failed(format!("cannot issue certificates: {error}"))
}

/// Where the credentials of a node are.
#[derive(Clone, Debug)]
pub struct CredentialSource {
    id: NodeId,
    /// The file with the node's certificate.
    pub file: PathBuf,
    pki: Option<Box<Pki>>,
}

impl CredentialSource {
    /// Selects where node `id` loads its TLS credentials from.
    ///
    /// If `config` has a `[pki]` section, the files named there are used. Otherwise the node uses `issued`, a file from
    /// the cluster's own CA.
    pub fn new(config: &ClusterConfig, id: NodeId, issued: &Path) -> Self {
        let file = config.pki.as_ref().map_or_else(|| issued.to_owned(), |pki| pki.member_certificate(id));
        Self { id, file, pki: config.pki.clone() }
    }

    /// The sources of those members of `config` whose certificates are on this host. `issued` gives the file that the
    /// cluster's own CA has issued for a member.
    pub fn on_this_host(config: &ClusterConfig, issued: impl Fn(NodeId) -> PathBuf) -> Vec<Self> {
        let sources = config.members.iter().map(|member| Self::new(config, member.id, &issued(member.id)));
        let mut here: Vec<Self> = sources.filter(|source| source.file.exists()).collect();
        // The same file may be named for all.
        if here.len() > 1 {
            here.retain(|source| source.load().is_ok());
        }
        here
    }

    /// The member whose credentials these are.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// How to connect to nodes with the member's certificate.
    pub fn access(&self) -> Result<Access> {
        match &self.pki {
            Some(pki) => Access::with_pair(pki.server_ca(), Some((&self.file, &pki.member_key(self.id)))),
            None => Access::with_files(None, Some(&self.file)),
        }
    }

    /// Reads and checks the credentials.
    pub fn load(&self) -> Result<Credentials> {
        let credentials =
            Credentials::new(Subject::Node(self.id), &self.read()?).map_err(|why| self.invalid(why))?;
        Ok(if self.pki.is_some() { credentials } else { credentials.stored_in(&self.file) })
    }

    pub(crate) fn read(&self) -> Result<CredentialFiles> {
        match &self.pki {
            Some(pki) => pki.read(self.id),
            None if matches!(self.file.try_exists(), Ok(false)) => {
                Err(Error::usage(format!("there is no certificate {}", self.file.display())).hint(format!(
                    "issue certificates with `{CERTIFY_COMMAND} --config FILE`, and copy each to the host of its node"
                )))
            }
            None => CredentialFiles::issued(&read_private(&self.file)?).map_err(|why| self.invalid(why)),
        }
    }

    pub(super) fn invalid(&self, why: impl std::fmt::Display) -> Error {
        let error = Error::failed(format!("{}: {why}", self.file.display()));
        let hint = "it must be followed by its intermediates, chain to the `ca` in [pki.members], have the member's subject as a DNS \
                    name, and allow client authentication; see docs/how-to/pki.md";
        Error { hint: self.pki.is_some().then(|| hint.to_owned()), ..error }
    }
}

/// Reads the details of the certificate in `file`. Returns `None` if the file cannot be read or parsed.
pub(crate) fn issued(file: &Path) -> Option<Issued> {
    Issued::read(&read_private(file).ok()?)
}

/// Whether a file in the directory of keys was written by [`certify`].
pub(crate) fn is_certificate(name: &str) -> bool {
    let name = final_name(name);
    let owner = name.strip_suffix(".pem").unwrap_or_default();
    let id = owner.strip_prefix("node-").map(str::parse::<NodeId>);
    [CA_CERTIFICATE, CA_KEY, CLIENTS_FILE, NEXT_KEY, PREVIOUS_CA_FILE].contains(&name)
        || owner == "operator"
        || owner.starts_with(CLIENT_PREFIX)
        || matches!(id, Some(Ok(_)))
}
