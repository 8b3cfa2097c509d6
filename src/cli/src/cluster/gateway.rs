//! `gateway`: serves etcd's API next to an application.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use consensusctl_client::Options;
use consensusctl_cluster::config::{ClusterConfig, LogConfig};
use consensusctl_cluster::keys::KeyClaim;
use consensusctl_cluster::{
    Connector, GatewayTlsSource, gateway_connector, is_loopback, keys, listen, serve_gateway,
};
use consensusctl_server::{MIN_CALL_MEMORY, limit_call_memory};
use serde_json::json;

use super::node::warn_beyond_loopback;
use crate::kv::connect::{to_endpoints, with_key};
use crate::shell::logging;
use crate::shell::parse::positive_duration;
use crate::shell::password::log_in_as;
use crate::shell::select::Selection;
use crate::{CliContext, CliError, CliResult, interrupted};

/// The default log filter: a gateway logs little.
const LOG: &str = "info";

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  consensusctl gateway                        on etcd's port: `etcdctl` finds it by default
  consensusctl gateway --listen 127.0.0.1:0   on a free port, which it prints
  consensusctl gateway --config cluster.toml --key client-1002.key
                                              for a cluster on other hosts

Under BFT, the gateway signs each request with a client's key and returns only answers that f + 1 \
nodes agree on, where f is the number of faults that the cluster tolerates. Callers trust the gateway instead of a \
node. Concurrent calls share a signed request. Reads are always linearizable. Each gateway needs its own key: `cluster \
up` makes four for this machine, and docs/how-to/gateway.md shows how to make one for a cluster on several hosts.

The gateway can start before the cluster, and works as soon as the cluster does. If the outcome of a write is \
unknown, it says so, and never repeats the write in a way that could execute it twice. Anyone who can reach its port \
can use its key, so it listens on a loopback address by default. For a cluster with client certificates, any other address needs \
--client-ca.

SIGTERM and Ctrl-C stop it once the calls in progress have ended. Logs go to standard error.")]
pub(crate) struct GatewayArgs {
    /// The address to listen on, as host:port; port 0 picks a free port
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:2379", value_parser = address)]
    listen: String,
    /// The client's private key, if the protocol signs messages, as PBFT does [default: one that no other gateway uses,
    /// from the cluster on this machine or from a `key_file` in the configuration]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Read changes for watches as this user, if authentication is enabled; the user must be allowed to read all keys
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    user: Option<String>,
    /// A private key and its certificates, so that callers can also use TLS; `keys certify --client` issues one
    #[arg(long, value_name = "FILE")]
    certificate: Option<PathBuf>,
    /// The private key of --certificate, if it is in a file of its own
    #[arg(long, value_name = "FILE", requires = "certificate")]
    certificate_key: Option<PathBuf>,
    /// Accept only callers with a certificate from this CA that the cluster has not revoked
    #[arg(long, value_name = "FILE", requires = "certificate")]
    client_ca: Option<PathBuf>,
    /// Of those, accept only this common name, `dns:NAME` or `uri:URI`; can be repeated
    #[arg(long, value_name = "NAME", requires = "client_ca", default_value = "*")]
    client_subject: Vec<String>,
    /// Let the callers that --client-subject names act as --user, for programs that cannot log in, such as Kubernetes
    #[arg(long, requires_all = ["user", "client_subject"])]
    share_user: bool,
    /// Timeout of a call; keep it below the 5 s timeout of etcd's tools, so that they see why a call failed
    #[arg(long, value_name = "TIME", default_value = "4s", value_parser = positive_duration)]
    timeout: Duration,
    /// The memory that calls and their messages may take [default: a part of the memory of the machine or container]
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(MIN_CALL_MEMORY..))]
    call_memory_bytes: Option<u64>,
}

/// The cluster that a gateway serves, and the connection to it.
struct Upstream {
    connector: Connector,
    /// The cluster's name, or its addresses.
    cluster: String,
    /// An exclusive claim on the gateway's signing key, held so that no other gateway uses the same key.
    _claim: Option<KeyClaim>,
}

pub(crate) async fn run(context: &mut CliContext<'_>, args: GatewayArgs) -> CliResult {
    let interrupted = interrupted()?;
    let _log = logging::start(
        context.log.as_deref(),
        &LogConfig { filter: LOG.to_owned(), ..LogConfig::default() },
    )?;
    let upstream = args.upstream(context).await?;
    let tls = args.certificate.as_deref().map(|file| tls_source(file, &args).load()).transpose()?;
    if args.client_ca.is_none() && !is_loopback(&args.listen) && context.demands_certificates()? {
        let message =
            format!("the cluster is used with client certificates, but {} would let anyone in", args.listen);
        return Err(CliError::usage(message)
            .hint("listen on a loopback address, or pass --certificate and --client-ca"));
    }
    let listener = listen("the gateway", &args.listen, "--listen ADDRESS")?;
    announce(context, &upstream, &listener)?;
    if args.client_ca.is_none() {
        warn_beyond_loopback(context, &args.listen, "anyone who can reach it can read and write the store");
    }
    listener.set_nonblocking(true).map_err(cannot_listen)?;
    let listener = tokio::net::TcpListener::from_std(listener).map_err(cannot_listen)?;
    let options = Options { timeout: args.timeout, ..Options::default() };
    let user = args.user.as_deref().map(log_in_as).transpose()?;
    let connector = upstream.connector.clone().as_user(user);
    if let Some(bytes) = args.call_memory_bytes {
        limit_call_memory(bytes);
    }
    serve_gateway(&connector, options, tls, args.share_user, listener, interrupted).await?;
    tracing::info!("stopped");
    Ok(())
}

impl GatewayArgs {
    /// Determines the cluster that the gateway forwards to, and the client key with which the gateway signs requests.
    async fn upstream(&self, context: &mut CliContext<'_>) -> CliResult<Upstream> {
        // The cluster need not be running yet.
        let dir = match context.selection()? {
            Selection::Endpoints(endpoints) => {
                for endpoint in &endpoints {
                    address(endpoint)
                        .map_err(|why| CliError::usage(format!("endpoint {endpoint:?}: {why}")))?;
                }
                let cluster = endpoints.join(",");
                let connector = to_endpoints(context, endpoints, self.key.as_deref()).await?;
                return Ok(Upstream { connector, cluster, _claim: None });
            }
            Selection::File(_) => None,
            Selection::Local(_) => Some(context.dir()?),
        };
        let file = context.config_file()?;
        let config = ClusterConfig::load(&file)?;
        let access = match &dir {
            Some(dir) => context
                .select
                .given_access()?
                .map_or_else(|| dir.access(), |given| given.with_revocations_of(&config, dir.path()))?,
            None => context.select.access_to(&config, &file)?,
        };
        let (connector, claim) = match &self.key {
            Some(key) => {
                let connector = with_key(&config, key, access)?;
                let claim = keys::claim(key)?.ok_or_else(|| {
                    CliError::failed(format!("another gateway on this machine uses {}", key.display()))
                        .hint("each gateway needs its own client key; if that one is stopping, try again in a few seconds")
                })?;
                (connector, Some(claim))
            }
            None => gateway_connector(&config, dir.as_ref(), access)?,
        };
        Ok(Upstream { connector: connector.following(&file), cluster: config.name, _claim: claim })
    }
}

fn tls_source(certificate: &Path, args: &GatewayArgs) -> GatewayTlsSource {
    GatewayTlsSource {
        certificate: certificate.to_owned(),
        key: args.certificate_key.as_deref().unwrap_or(certificate).to_owned(),
        client_ca: args.client_ca.clone(),
        client_subjects: args.client_subject.iter().cloned().collect(),
    }
}

/// Prints the gateway's address to signal that clients can connect. The gateway prints nothing else to standard output.
fn announce(context: &mut CliContext<'_>, upstream: &Upstream, listener: &TcpListener) -> CliResult {
    let address = listener.local_addr().map_err(cannot_listen)?.to_string();
    let Upstream { cluster, connector, .. } = upstream;
    let client = connector.client();
    let votes = connector.votes();
    if context.out.is_json() {
        let pid = std::process::id();
        return context.out.object(&json!({
            "cluster": cluster, "address": address, "client": client, "votes": votes, "pid": pid,
        }));
    }
    let trust = match client {
        Some(id) if votes > 1 => format!("as client {id}, and trusts answers that {votes} nodes agree on"),
        Some(id) => format!("as client {id}, and trusts the node that answers"),
        None => "and trusts the node that answers".to_owned(),
    };
    context.out.line(&format!("gateway to {cluster} listens on {address} {trust}"))
}

fn address(text: &str) -> Result<String, String> {
    let port = text.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port);
    match port.map(str::parse::<u16>) {
        Some(Ok(_)) => Ok(text.to_owned()),
        _ => Err("write it as host:port, for example 127.0.0.1:2379".to_owned()),
    }
}

#[expect(clippy::needless_pass_by_value, reason = "the signature that map_err expects")]
fn cannot_listen(error: std::io::Error) -> CliError {
    CliError::failed(format!("the gateway cannot listen: {error}"))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use clap::{Args as _, Command};

    use super::GatewayArgs;

    #[test]
    fn a_gateway_listens_on_the_loopback_address_by_default() {
        let command = GatewayArgs::augment_args(Command::new("gateway"));
        let listen = command.get_arguments().find(|argument| argument.get_id() == "listen").unwrap();
        let address: SocketAddr = listen.get_default_values()[0].to_str().unwrap().parse().unwrap();
        assert!(address.ip().is_loopback());
    }
}
