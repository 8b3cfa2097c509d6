//! Whom a gateway trusts: it follows its own files, and the revocations of its cluster.
//!
//! Nobody keeps a list of gateways, so a revocation cannot be sent to them. Each gateway asks the nodes instead.
//!
//! 1. After its start, a gateway admits no caller's certificate until enough nodes have answered.
//! 2. A running gateway never forgets what the nodes have reported, so a node with an old file undoes no revocation.
//! 3. A file that cannot be used delays no revocation, and nodes that do not answer delay no file.

use std::collections::BTreeSet;
use std::path::PathBuf;

use consensusctl_client::Client;
use consensusctl_net::tls::{
    ClientTls, RELOAD_INTERVAL, RevocationSync, Revocations, ServerTls, Subjects, TrustPolicy, revoked_in,
};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

use crate::config::{read_pair, read_public};
use crate::pki::access::unusable;
use crate::{Access, Result};

/// Where the certificates for a gateway's port are.
#[derive(Clone, Debug)]
pub struct GatewayTlsSource {
    /// The certificate that callers see.
    pub certificate: PathBuf,
    /// The file with the gateway's private TLS key. It may be the same file as `certificate`.
    pub key: PathBuf,
    /// The CA from which callers need a certificate, if they need one.
    pub client_ca: Option<PathBuf>,
    /// The [subjects](Subjects::clients) that the callers' certificates may have.
    pub client_subjects: BTreeSet<String>,
}

/// The contents of the files of a [`GatewayTlsSource`].
#[derive(Clone, PartialEq)]
struct TlsFileContents {
    own: Zeroizing<String>,
    client_ca: Option<String>,
}

/// What a gateway's port uses for TLS.
pub struct GatewayTls {
    pub(crate) port: ServerTls,
    source: GatewayTlsSource,
    /// The contents of the TLS files when they were last loaded successfully.
    files: TlsFileContents,
    /// The revocations that the nodes have reported; `None` until the nodes have answered.
    revocations: Option<Revocations>,
}

impl GatewayTlsSource {
    /// Reads and validates the gateway's TLS certificates and private key.
    pub fn load(self) -> Result<GatewayTls> {
        let files = self.read()?;
        let port = ServerTls::new(&files.own, self.policy(&files, None))
            .map_err(|error| unusable(&self.certificate, &error))?;
        Ok(GatewayTls { port, source: self, files, revocations: None })
    }

    fn read(&self) -> Result<TlsFileContents> {
        let client_ca = self.client_ca.as_deref().map(read_public).transpose()?;
        Ok(TlsFileContents { own: read_pair(&self.certificate, &self.key)?, client_ca })
    }

    fn policy(&self, files: &TlsFileContents, revocations: Option<&Revocations>) -> Option<TrustPolicy> {
        let ca = files.client_ca.as_ref()?;
        Some(TrustPolicy {
            client_ca: Some(ca.clone()),
            subjects: Some(Subjects { clients: self.client_subjects.clone(), ..Subjects::default() }),
            revoked: revoked_in(ca).collect(),
            learned: revocations.cloned().unwrap_or_default(),
            sync: if revocations.is_some() { RevocationSync::Complete } else { RevocationSync::Starting },
            ..TrustPolicy::default()
        })
    }
}

impl GatewayTls {
    /// Keeps the gateway's TLS settings up to date. Never returns.
    ///
    /// Periodically reloads the certificate files. Also applies certificate revocations from two sources: the cluster's
    /// nodes (`reported`), and the TLS settings with which the gateway connects to them (`upstream`).
    async fn follow(
        mut self,
        mut reported: watch::Receiver<Option<Revocations>>,
        upstream: Option<&ClientTls>,
    ) -> ! {
        let mut last_problem = None;
        loop {
            let _ = timeout(RELOAD_INTERVAL, reported.changed()).await;
            let mut revocations = reported.borrow().clone();
            if let (Some(revocations), Some(upstream)) = (&mut revocations, upstream) {
                revocations.merge(&upstream.revocations().await);
            }
            let revoked = self.apply(self.files.clone(), revocations);
            let problem = revoked.and(self.reload().await).err();
            if problem != last_problem
                && let Some(problem) = &problem
            {
                tracing::warn!("keeps its certificates: {problem}");
            }
            last_problem = problem;
        }
    }

    async fn reload(&mut self) -> Result<()> {
        let source = self.source.clone();
        // This fails only if the runtime is shutting down.
        let Ok(files) = spawn_blocking(move || source.read()).await else { return Ok(()) };
        self.apply(files?, self.revocations.clone())
    }

    fn apply(&mut self, files: TlsFileContents, revocations: Option<Revocations>) -> Result<()> {
        if files != self.files || revocations != self.revocations {
            let policy = self.source.policy(&files, revocations.as_ref());
            self.port
                .replace(&files.own, policy)
                .map_err(|error| unusable(&self.source.certificate, &error))?;
            self.files = files;
            self.revocations = revocations;
        }
        Ok(())
    }
}

/// Keeps both sides of a gateway up to date: its port, and its connections to the nodes.
pub(crate) async fn follow_trust(tls: Option<GatewayTls>, client: Client, access: Access) {
    let reported = watch::Sender::new(None);
    let checks_certificates =
        access.store.is_some() || tls.as_ref().is_some_and(|tls| tls.port.checks_callers());
    let ask_nodes = async {
        if checks_certificates {
            follow_nodes(&client, access.store.as_ref(), &reported).await;
        }
    };
    let update_port = async {
        if let Some(tls) = tls {
            tls.follow(reported.subscribe(), access.control.as_ref()).await;
        }
    };
    tokio::join!(ask_nodes, update_port);
}

async fn follow_nodes(
    client: &Client,
    upstream: Option<&ClientTls>,
    reported: &watch::Sender<Option<Revocations>>,
) -> ! {
    let mut known = Revocations::default();
    let mut was_answered = true;
    loop {
        let answer = match client.maintenance().await {
            Ok(cluster) => cluster.revocations(&known).await,
            Err(_) => None,
        };
        if let Some(revocations) = &answer {
            if known.merge(revocations) {
                tracing::info!("has learned of revoked certificates from the nodes");
                upstream.inspect(|tls| tls.revoke(&known));
            }
            reported.send_replace(Some(known.clone()));
        } else if was_answered {
            tracing::warn!("too few nodes say which certificates are revoked");
        }
        was_answered = answer.is_some();
        sleep(RELOAD_INTERVAL).await;
    }
}
