//! The section `[pki]`: certificates from a CA that is not the cluster's own. See `docs/how-to/pki.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use consensusctl_core::NodeId;
use consensusctl_net::tls::{ClientFiles, CredentialFiles, CrlFile, ID, Subjects, TrustPolicy, plain_pem};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::EtcdTls;
use super::key_file::{read_private, read_secret};
use crate::{Error, Result};

/// The `[pki]` section of the configuration: the certificate issuers, subjects and files for members, operators and
/// clients.
///
/// Paths may contain the placeholder `{id}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Pki {
    #[serde(default)]
    crls: Vec<PathBuf>,
    #[serde(default)]
    revoked: Vec<String>,
    members: Members,
    operators: Operators,
    clients: Option<Clients>,
    server: Option<Server>,
    #[serde(skip)]
    etcd: Option<EtcdTls>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Members {
    ca: PathBuf,
    crl: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    check_address: bool,
    subject: Option<String>,
    #[serde(default)]
    subjects: BTreeMap<String, String>,
    cert: PathBuf,
    key: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Operators {
    ca: PathBuf,
    subjects: BTreeSet<String>,
    cert: PathBuf,
    key: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Clients {
    ca: PathBuf,
    crl: Option<PathBuf>,
    subjects: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Server {
    ca: PathBuf,
    cert: PathBuf,
    key: PathBuf,
}

impl Pki {
    /// Validates the subject names and revoked serial numbers in the `[pki]` section. Each member in `ids` must have a
    /// subject.
    pub(super) fn check(&self, mut ids: impl Iterator<Item = NodeId>) -> std::result::Result<(), String> {
        let Members { subject, subjects, .. } = &self.members;
        let clients = self
            .clients
            .iter()
            .flat_map(|clients| &clients.subjects)
            .filter(|name| !["*", "cn:*"].contains(&name.as_str()));
        let mut names =
            subject.iter().chain(subjects.values()).chain(&self.operators.subjects).chain(clients);
        if let Some(name) = names.find(|name| name.is_empty() || name.contains('*')) {
            Err(format!("the subject {name:?} is not a name: wildcards are not supported"))
        } else if subject.as_ref().is_some_and(|pattern| pattern.matches(ID).count() != 1) {
            Err(format!("the members' `subject` must contain {ID} once"))
        } else if let Some(id) = subjects.keys().find(|id| id.parse::<NodeId>().is_err()) {
            Err(format!("`{id}` in the members' `subjects` is not an id"))
        } else if subjects.values().map(|name| name.to_ascii_lowercase()).collect::<BTreeSet<_>>().len()
            < subjects.len()
        {
            Err("two members have the same subject".to_owned())
        } else if let Some(id) = ids.find(|id| subject.is_none() && !subjects.contains_key(&id.to_string())) {
            Err(format!("member {id} has no subject: add it to `subjects` in [pki.members]"))
        } else if let Some(invalid) = self.revoked.iter().find(|text| serial(text).is_none()) {
            Err(format!("{invalid:?} in `revoked` is not a hexadecimal serial number"))
        } else {
            Ok(())
        }
    }

    /// Returns the paths of all certificates, keys and revocation lists that a node needs.
    ///
    /// This includes the CA of the server certificates, which a node needs when it connects to other nodes as a client.
    fn node_paths(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        let Self { crls, members: Members { ca, crl, cert, key, .. }, operators, clients, server, .. } = self;
        let server = server.iter_mut().flat_map(|Server { ca, cert, key }| [ca, cert, key]);
        [ca, cert, key, &mut operators.ca]
            .into_iter()
            .chain(crls)
            .chain(crl)
            .chain(clients.iter_mut().flat_map(|it| it.crl.iter_mut().chain([&mut it.ca])))
            .chain(server)
    }

    /// Creates the settings of a node that runs with etcd's flags. `section` is the content of `[pki]`, whose paths are
    /// relative to `dir`.
    pub(crate) fn of_etcd(section: toml::Table, etcd: EtcdTls, dir: &Path) -> Self {
        let mut pki: Self = section.try_into().expect("the flags were translated into a valid section");
        pki.resolve(dir);
        Self { etcd: Some(etcd), ..pki }
    }

    /// Makes all paths absolute, given the directory of the configuration.
    pub(super) fn resolve(&mut self, dir: &Path) {
        let resolve = |path: &mut PathBuf| *path = std::path::absolute(dir.join(&*path)).unwrap_or_default();
        self.node_paths().for_each(resolve);
        [&mut self.operators.cert, &mut self.operators.key].into_iter().for_each(resolve);
    }

    /// The files that the host of a node needs.
    pub(crate) fn files_of(&self, id: NodeId) -> BTreeSet<PathBuf> {
        self.clone().node_paths().map(|path| for_node(path, id)).collect()
    }

    pub(crate) fn member_certificate(&self, id: NodeId) -> PathBuf {
        for_node(&self.members.cert, id)
    }

    pub(crate) fn member_key(&self, id: NodeId) -> PathBuf {
        for_node(&self.members.key, id)
    }

    /// Reads the files of a node.
    pub(crate) fn read(&self, id: NodeId) -> Result<CredentialFiles> {
        let Self { crls, revoked, members, operators, clients, server, etcd } = self;
        let public = |path: &PathBuf| read_public(&for_node(path, id));
        let pair = |cert: &PathBuf, key: &PathBuf| match etcd {
            // etcd takes a key with any mode.
            Some(_) => Ok([&*read_public(cert)?, &read_secret(key)?].join("\n").into()),
            None => read_pair(&for_node(cert, id), &for_node(key, id)),
        };
        let listed =
            members.subjects.iter().filter_map(|(id, name)| Some((id.parse::<NodeId>().ok()?, name.clone())));
        let subjects = Subjects {
            member_pattern: members.subject.clone(),
            members: listed.collect(),
            operators: operators.subjects.clone(),
            clients: clients.as_ref().map_or_default(|clients| clients.subjects.clone()),
        };
        // The policy says what follows if the list of a role is missing.
        let role_crl = |path: &PathBuf| {
            let path = for_node(path, id);
            read_crl(&path).unwrap_or(CrlFile { path, contents: Vec::new() })
        };
        let mut policy = TrustPolicy {
            member_ca: public(&members.ca)?,
            operator_ca: public(&operators.ca)?,
            client_ca: clients.as_ref().map(|clients| public(&clients.ca)).transpose()?,
            subjects: Some(subjects),
            crls: crls.iter().map(|path| read_crl(&for_node(path, id))).collect::<Result<_>>()?,
            member_crl: members.crl.as_ref().map(role_crl),
            client_crl: clients.as_ref().and_then(|clients| clients.crl.as_ref()).map(role_crl),
            checks_member_address: members.check_address,
            revoked: revoked.iter().filter_map(|text| serial(text)).collect(),
            ..TrustPolicy::default()
        };
        let server = server.as_ref().map(|server| pair(&server.cert, &server.key)).transpose()?;
        let mut caller = None;
        if let Some(etcd) = etcd {
            policy.member_proof = etcd.member_proof.clone();
            policy.client_names = etcd.client_names.clone();
            policy.limits = etcd.limits.clone();
            caller = etcd.caller.as_ref().map(|(cert, key)| pair(cert, key)).transpose()?;
        }
        Ok(CredentialFiles { member: pair(&members.cert, &members.key)?, server, caller, policy })
    }

    /// Adds the configured revoked serial numbers and certificate revocation lists to a client's TLS `files`.
    ///
    /// Lists whose files do not exist on this host are skipped.
    pub(crate) fn add_revocations(&self, files: &mut ClientFiles) -> Result<()> {
        files.revoked.extend(self.revoked.iter().filter_map(|text| serial(text)));
        for path in self.crls.iter().filter(|path| path.exists()) {
            files.crls.push(read_crl(path)?);
        }
        // The members' list matters only if clients see the members' certificates. The nodes report an invalid list.
        let member_list = self.members.crl.as_ref().filter(|_| self.server.is_none());
        files.crls.extend(member_list.and_then(|path| read_crl(path).ok()).filter(CrlFile::is_valid));
        Ok(())
    }

    /// Whether the section says which clients may connect.
    pub(super) fn lists_clients(&self) -> bool {
        self.clients.is_some()
    }

    /// The CA with which clients check nodes.
    pub(crate) fn server_ca(&self) -> &Path {
        self.server.as_ref().map_or(&self.members.ca, |server| &server.ca)
    }

    /// Whether the operator's key is on this host.
    pub fn has_operator(&self) -> bool {
        self.operators.key.exists()
    }

    /// The files with the operator's certificate and private key, if the key is on this host.
    pub(crate) fn operator_files(&self) -> Option<(&Path, &Path)> {
        self.has_operator().then_some((&self.operators.cert, &self.operators.key))
    }
}

/// A path with the id of a node in place of `{id}`.
pub fn for_node(path: &Path, id: NodeId) -> PathBuf {
    path.to_str().map_or_else(|| path.to_owned(), |path| path.replace(ID, &id.to_string()).into())
}

/// Normalizes a certificate's serial number to lowercase hexadecimal without colons or leading zeros. `None` if it is
/// zero or not hexadecimal.
fn serial(text: &str) -> Option<String> {
    let digits = text.trim_start_matches("0x").replace(':', "").trim_start_matches('0').to_ascii_lowercase();
    (!digits.is_empty() && digits.chars().all(|c| c.is_ascii_hexdigit())).then_some(digits)
}

fn read_crl(path: &Path) -> Result<CrlFile> {
    let contents = std::fs::read(path).map_err(|error| Error::at("cannot read", path, &error))?;
    Ok(CrlFile { path: path.to_owned(), contents })
}

/// Reads a PEM file that holds public data, such as a certificate. Fails if the file is unreadable or not in PEM
/// format.
pub fn read_public(path: &Path) -> Result<String> {
    match std::fs::read_to_string(path) {
        Ok(text) if text.contains("-----END") => Ok(plain_pem(&text).to_string()),
        Err(error) if error.kind() != std::io::ErrorKind::InvalidData => {
            Err(Error::at("cannot read", path, &error))
        }
        _ => Err(Error::failed(format!("{} is not a PEM file", path.display()))),
    }
}

/// Reads a certificate and its private key, which may be in the same PEM file. Fails if others can read the key.
pub fn read_pair(cert: &Path, key: &Path) -> Result<Zeroizing<String>> {
    if cert == key {
        return Ok(read_private(key)?);
    }
    Ok([&*read_public(cert)?, &read_private(key)?].join("\n").into())
}
