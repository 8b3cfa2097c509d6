//! [`Etcd`]: a temporary cluster of etcd, to compare with.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use consensusctl_client::NodeClient;
use consensusctl_cluster::{Access, Connector, Error, FreePorts, free_ports};
use consensusctl_kv::PutRequest;
use tokio::time::{sleep, timeout};

use super::{BenchTarget, CALL_TIMEOUT};

/// How long the cluster may take to accept its first write.
const START_TIMEOUT: Duration = Duration::from_mins(1);
/// The pause between checks of whether a newly started etcd node accepts writes.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A cluster of etcd with a process for each node, all on this machine. The processes end, and their data is deleted,
/// when this is dropped.
pub(super) struct Etcd {
    servers: Vec<Child>,
    endpoints: Vec<String>,
    _ports: FreePorts,
    dir: tempfile::TempDir,
}

impl Drop for Etcd {
    fn drop(&mut self) {
        for server in &mut self.servers {
            // It may have ended by itself.
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}

impl Etcd {
    /// Starts a cluster with this program, and waits until all nodes accept writes.
    pub(super) async fn start(program: &Path, nodes: u16, quota: Option<u64>) -> Result<Self, Error> {
        let failed = |why: &dyn std::fmt::Display| {
            Error::failed(format!("a cluster of {} does not start: {why}", program.display()))
        };
        let dir = tempfile::Builder::new().prefix("consensusctl-bench-").tempdir();
        let dir = dir.map_err(|error| failed(&error))?;
        let ports = free_ports(2 * nodes)?;
        let urls: Vec<String> = ports.ports().map(|port| format!("http://127.0.0.1:{port}")).collect();
        let (clients, peers) = urls.split_at(nodes.into());
        let members: Vec<String> =
            peers.iter().enumerate().map(|(number, url)| format!("n{number}={url}")).collect();
        let mut etcd = Self { servers: Vec::new(), endpoints: Vec::new(), _ports: ports, dir };
        for (number, (client, peer)) in clients.iter().zip(peers).enumerate() {
            let name = format!("n{number}");
            let mut server = Command::new(program);
            server.arg("--data-dir").arg(etcd.dir.path().join(&name)).args(["--name", &name]);
            server.args(["--initial-cluster", &members.join(",")]);
            server.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
            server.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
            server.args(quota.map(|bytes| format!("--quota-backend-bytes={bytes}")));
            // Otherwise, Ctrl-C would end it before the measurement.
            server.process_group(0);
            let server = server.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
            etcd.servers.push(server.map_err(|error| failed(&error))?);
            etcd.endpoints.push(client.trim_start_matches("http://").to_owned());
        }
        let ready = async {
            for endpoint in &etcd.endpoints {
                let node = NodeClient::new(endpoint, None, CALL_TIMEOUT).map_err(|error| failed(&error))?;
                while let Err(error) =
                    node.put(PutRequest { key: "ready".into(), ..PutRequest::default() }).await
                {
                    if let Some(ended) = etcd.servers.iter_mut().find_map(|server| server.try_wait().ok()?) {
                        return Err(failed(&format!("a node ended with {ended}")));
                    }
                    tracing::debug!(%error, "etcd is not ready yet");
                    sleep(RETRY_PAUSE).await;
                }
            }
            Ok(())
        };
        timeout(START_TIMEOUT, ready).await.map_err(|_| failed(&"it accepts no writes"))??;
        Ok(etcd)
    }

    /// The cluster as a target for a load.
    pub(super) fn target(&self) -> BenchTarget {
        BenchTarget {
            endpoints: self.endpoints.clone(),
            connector: Connector::to_any_node(self.endpoints.clone(), Access::default()),
            processes: self.servers.iter().map(Child::id).collect(),
        }
    }
}
