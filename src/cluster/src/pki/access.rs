//! [`Access`]: how commands on this machine authenticate to a cluster's nodes.

use std::path::{Path, PathBuf};

use consensusctl_client::{ControlClient, Error as ClientError};
use consensusctl_core::NodeId;
use consensusctl_core::transport::Subject;
use consensusctl_net::tls::{
    ClientFiles, ClientPolicy, ClientTls, InvalidCredentials, plain_pem, revoked_in,
};

use crate::config::ClusterConfig;
use crate::config::key_file::read_private;
use crate::config::pki::{Pki, read_pair};
use crate::pki::certificates::{ca_file, operator_file};
use crate::{Error, Result};

/// How to connect to a cluster's nodes.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// The TLS settings for calls to the key-value API; `None` to connect without TLS.
    pub store: Option<ClientTls>,
    /// The TLS settings for status, evidence and faults. These calls need the operator's certificate.
    pub control: Option<ClientTls>,
    /// The certificate files that the user has given explicitly, if any.
    named: Option<Box<ClientSource>>,
}

impl Access {
    /// Loads the TLS settings for the cluster of `config`, from the directory `keys` in `dir`. Without the operator's
    /// certificate there, nodes refuse the calls that are reserved for the operator.
    pub fn of(config: &ClusterConfig, dir: &Path) -> Result<Self> {
        let operator = operator_file(dir);
        let ca = ca_file(dir);
        let source = if let Some(pki) = &config.pki {
            Some(ClientSource::new(pki.server_ca(), pki.operator_files()))
        } else if operator.exists() {
            Some(ClientSource::Issued(operator))
        } else {
            ca.exists().then(|| ClientSource::new(&ca, None))
        };
        let control = source.map(|source| source.open(RevocationSource::of(config, dir))).transpose()?;
        let store = if config.client_tls == ClientPolicy::Optional { None } else { control.clone() };
        if store.is_none() && config.client_tls != ClientPolicy::Optional {
            return Err(Error::usage(format!(
                "the nodes of {} accept only clients that use TLS, but there is no {}",
                config.name,
                ca.display()
            ))
            .hint("copy the file from the directory in which `cluster new` has written the configuration, or name it with \
                   --cacert FILE"));
        }
        Ok(Self { store, control, named: None })
    }

    /// Loads TLS settings from files. `ca` holds the certificate of the cluster's CA, and `own` a client's private key
    /// and certificate.
    pub fn with_files(ca: Option<&Path>, own: Option<&Path>) -> Result<Self> {
        match (ca, own) {
            (None, None) => Ok(Self::default()),
            (Some(ca), own) => Self::with_pair(ca, own.zip(own)),
            (None, Some(own)) => {
                Self::with_source(ClientSource::Issued(own.to_owned()), RevocationSource::None)
            }
        }
    }

    /// Loads TLS settings from the CA certificate `ca`. `own` gives the paths of a client's certificate and private
    /// key, which may be the same file.
    pub fn with_pair(ca: &Path, own: Option<(&Path, &Path)>) -> Result<Self> {
        Self::with_source(ClientSource::new(ca, own), RevocationSource::None)
    }

    /// Applies the certificate revocations of `config`, whose files are in `dir`.
    ///
    /// This has an effect only if the user has named the TLS files explicitly. Otherwise, `self` is returned unchanged.
    pub fn with_revocations_of(self, config: &ClusterConfig, dir: &Path) -> Result<Self> {
        match self.named {
            Some(source) => Self::with_source(*source, RevocationSource::of(config, dir)),
            None => Ok(self),
        }
    }

    fn with_source(source: ClientSource, revocations: RevocationSource) -> Result<Self> {
        let tls = Some(source.clone().open(revocations)?);
        Ok(Self { store: tls.clone(), control: tls, named: Some(Box::new(source)) })
    }

    /// A client for the control calls of a node. Must be called within a tokio runtime.
    pub fn control_client(&self, address: &str) -> std::result::Result<ControlClient, ClientError> {
        ControlClient::new(address, self.control.as_ref())
    }

    /// A client for calls that tell the node `id` a secret. Needs the cluster's own CA, and a tokio runtime.
    pub(crate) fn confidential_client(
        &self,
        id: NodeId,
        address: &str,
    ) -> std::result::Result<ControlClient, String> {
        let tls = self.control.clone().ok_or("the operator has no certificate")?;
        ControlClient::new(address, Some(&tls.expecting(Subject::Node(id)))).map_err(ClientError::of_one_node)
    }
}

/// Where the certificates of a client are.
#[derive(Clone, Debug)]
enum ClientSource {
    /// The path of a credentials file that the cluster's own CA issued. The file includes the CA's certificate.
    Issued(PathBuf),
    /// The CA's certificate, and perhaps the client's certificate and private key.
    Separate { ca: PathBuf, own: Option<(PathBuf, PathBuf)> },
}

/// Where a client looks for certificate revocations, in addition to its own certificate files.
enum RevocationSource {
    None,
    /// Revocations are read from the certificate file of the cluster's own CA. A missing or unreadable file counts as
    /// empty.
    CaFile(PathBuf),
    Pki(Box<Pki>),
}

impl RevocationSource {
    fn of(config: &ClusterConfig, dir: &Path) -> Self {
        config.pki.clone().map_or_else(|| Self::CaFile(ca_file(dir)), Self::Pki)
    }
}

impl ClientSource {
    fn new(ca: &Path, own: Option<(&Path, &Path)>) -> Self {
        Self::Separate { ca: ca.to_owned(), own: own.map(|(cert, key)| (cert.to_owned(), key.to_owned())) }
    }

    /// Loads a client's TLS settings from this source. The returned settings reload the source's files while they are
    /// in use.
    fn open(self, revocations: RevocationSource) -> Result<ClientTls> {
        let tls = ClientTls::of(self.read(&revocations)?).map_err(|error| self.unusable(&error))?;
        Ok(tls.following(move || self.read(&revocations).map_err(|error| error.message)))
    }

    fn read(&self, revocations: &RevocationSource) -> Result<ClientFiles> {
        let mut files = match self {
            Self::Issued(file) => {
                ClientFiles::issued(&read_private(file)?).map_err(|error| self.unusable(&error))?
            }
            Self::Separate { ca, own } => {
                let ca = std::fs::read_to_string(ca)
                    .map_err(|error| Error::usage(format!("{}: {error}", ca.display())))?;
                let own = own.as_ref().map(|(cert, key)| read_pair(cert, key)).transpose()?;
                ClientFiles::new(&plain_pem(&ca), own.as_ref().map(|text| text.as_str()))
            }
        };
        match revocations {
            RevocationSource::None => {}
            RevocationSource::CaFile(file) => {
                files
                    .revoked
                    .extend(revoked_in(&plain_pem(&std::fs::read_to_string(file).unwrap_or_default())));
            }
            RevocationSource::Pki(pki) => pki.add_revocations(&mut files)?,
        }
        Ok(files)
    }

    fn unusable(&self, error: &InvalidCredentials) -> Error {
        match self {
            _ if matches!(error, InvalidCredentials::NoCrl(_)) => Error::usage(error.to_string()),
            Self::Issued(file)
            | Self::Separate { own: Some((file, _)), .. }
            | Self::Separate { ca: file, own: None } => unusable(file, error),
        }
    }
}

pub(crate) fn unusable(file: &Path, error: &InvalidCredentials) -> Error {
    Error::usage(format!("{} cannot be used for TLS: {error}", file.display()))
}
