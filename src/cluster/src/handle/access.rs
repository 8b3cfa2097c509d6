//! [`Access`]: how commands on this machine authenticate to a cluster's nodes.

use std::path::Path;

use consensusctl_client::{ControlClient, Error as ClientError};
use consensusctl_net::tls::{ClientPolicy, ClientTls, InvalidCredentials};

use crate::config::ClusterConfig;
use crate::config::key_file::read_private;
use crate::config::pki::{read_pair, read_public};
use crate::pki::certificates::{ca_file, operator_file};
use crate::{Error, Result};

/// How to connect to a cluster's nodes.
#[derive(Clone, Debug, Default)]
pub struct Access {
    /// For the store; `None` without TLS.
    pub store: Option<ClientTls>,
    /// For status, evidence and faults. They need the operator's certificate.
    pub control: Option<ClientTls>,
}

impl Access {
    /// The access to the cluster of a configuration, with the certificates in the directory `keys` next to it. If the
    /// operator's certificate is not there, nodes refuse what only the operator can do.
    pub fn of(config: &ClusterConfig, dir: &Path) -> Result<Self> {
        let (operator, ca) = (operator_file(dir), ca_file(dir));
        let control = if let Some(pki) = &config.pki {
            let (ca, own) = (pki.server_ca(), pki.read_operator()?);
            let tls = ClientTls::new(&read_public(ca)?, own.as_ref().map(|text| text.as_str()));
            Some(tls.map_err(|error| {
                Error::usage(format!(
                    "the files in [pki.operators] or {} cannot be used: {error}",
                    ca.display()
                ))
            })?)
        } else if operator.exists() {
            Some(ClientTls::issued(&read_private(&operator)?).map_err(|error| unusable(&operator, &error))?)
        } else if ca.exists() {
            Some(Self::checking(&ca, None)?)
        } else {
            None
        };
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
        Ok(Self { store, control })
    }

    /// The access with these files: the certificate of the cluster's CA, and a client's private key with its
    /// certificate.
    pub fn with_files(ca: Option<&Path>, own: Option<&Path>) -> Result<Self> {
        let tls = match (ca, own) {
            (None, None) => None,
            (Some(ca), own) => Some(Self::checking(ca, own)?),
            // A file that the cluster's CA has issued contains the CA's certificate.
            (None, Some(own)) => {
                Some(ClientTls::issued(&read_private(own)?).map_err(|error| unusable(own, &error))?)
            }
        };
        Ok(Self { store: tls.clone(), control: tls })
    }

    /// The access with the certificate of a CA, and perhaps a client's certificate and private key, in one file or two.
    pub fn with_pair(ca: &Path, own: Option<(&Path, &Path)>) -> Result<Self> {
        let private = own.map(|(cert, key)| read_pair(cert, key)).transpose()?;
        let tls = ClientTls::new(&read_public(ca)?, private.as_ref().map(|text| text.as_str()));
        let tls = Some(tls.map_err(|error| unusable(own.map_or(ca, |(cert, _)| cert), &error))?);
        Ok(Self { store: tls.clone(), control: tls })
    }

    fn checking(ca: &Path, own: Option<&Path>) -> Result<ClientTls> {
        let text = std::fs::read_to_string(ca)
            .map_err(|error| Error::usage(format!("{}: {error}", ca.display())))?;
        let private = own.map(read_private).transpose()?;
        let file = own.unwrap_or(ca);
        ClientTls::new(&text, private.as_ref().map(|text| text.as_str()))
            .map_err(|error| unusable(file, &error))
    }

    /// A client for the control calls of a node. Must be called within a tokio runtime.
    pub fn control_client(&self, address: &str) -> std::result::Result<ControlClient, ClientError> {
        ControlClient::new(address, self.control.as_ref())
    }
}

fn unusable(file: &Path, error: &InvalidCredentials) -> Error {
    Error::usage(format!("{} cannot be used for TLS: {error}", file.display()))
}
