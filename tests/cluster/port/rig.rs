//! A node of a test, with its server and clients.

use std::time::Duration;

use consensusctl_client::proto::pb::etcdserverpb::kv_client::KvClient;
use consensusctl_client::{Client, Options};
use consensusctl_core::transport::Subject;
use consensusctl_core::{Configuration, DataId, Keys, NodeId};
use consensusctl_kv::{PutRequest, RangeRequest};
use consensusctl_net::tls::{CertificateAuthority, ClientPolicy, ClientTls, Credentials};
use consensusctl_net::transport::Connector;
use consensusctl_node::{DEFAULT_REQUEST_TIMEOUT, Member, NodeConfig};
use consensusctl_server::{Node, StoreLimits, serve};
use consensusctl_telemetry::Limit;
use consensusctl_wal::{DiskFault, WalOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

/// How long any step may take on a loaded machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// A node and its server.
pub(crate) struct Served {
    pub(crate) address: String,
    pub(super) stop: oneshot::Sender<()>,
    pub(super) server: JoinHandle<()>,
    pub(super) node: Node,
    ca: CertificateAuthority,
    _data: tempfile::TempDir,
}

impl Served {
    /// The operator's credentials.
    pub(super) fn operator(&self) -> ClientTls {
        ClientTls::issued(&self.ca.issue_to_operator().unwrap()).unwrap()
    }

    /// The credentials of another node of the cluster.
    pub(super) fn credentials_of_peer(&self) -> ClientTls {
        ClientTls::issued(&self.ca.issue_to_node(NodeId(2), ["127.0.0.1"]).unwrap()).unwrap()
    }

    /// The TLS settings of a client without a certificate.
    pub(super) fn tls_without_certificate(&self) -> ClientTls {
        ClientTls::new(self.ca.certificate(), None).unwrap()
    }

    /// The credentials of a client.
    pub(super) fn credentials_of_client(&self) -> ClientTls {
        ClientTls::issued(&self.ca.issue_to_client("alice", Vec::new()).unwrap()).unwrap()
    }
}

/// Starts the only member of a cluster, and waits until it is the leader.
pub(crate) async fn start(laboratory: bool) -> Served {
    let served = start_among(&[], laboratory).await;
    let handle = served.node.handle.clone();
    while handle.status(false).await.unwrap().replica.committed == 0 {
        tokio::task::yield_now().await;
    }
    served
}

/// Starts member 1. The other members are not running.
pub(super) async fn start_among(others: &[(u64, &str)], laboratory: bool) -> Served {
    start_for(ClientPolicy::Optional, others, laboratory).await
}

/// Starts member 1, with a port that accepts only these clients. The other members are not running.
pub(super) async fn start_for(clients: ClientPolicy, others: &[(u64, &str)], laboratory: bool) -> Served {
    let data = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let ca = CertificateAuthority::generate().unwrap();
    let issued = ca.issue_to_node(NodeId(1), ["127.0.0.1"]).unwrap();
    let members = std::iter::once((1, &*address)).chain(others.iter().copied());
    let config = NodeConfig {
        id: NodeId(1),
        cluster_name: "test".to_owned(),
        cluster_id: 7,
        members: members
            .map(|(id, address)| Member { id: NodeId(id), address: address.to_owned() })
            .collect(),
        bootstrap: Configuration::bootstrap(
            std::iter::once((1, &*address))
                .chain(others.iter().copied())
                .map(|(id, address)| (NodeId(id), address.to_owned())),
        ),
        credentials: Credentials::of(Subject::Node(NodeId(1)), &issued).unwrap(),
        clients,
        advertised: std::collections::BTreeMap::new(),
        keys: Keys::default(),
        data_dir: data.path().join("node"),
        create: Some(DataId::BOOTSTRAP),
        launch: consensusctl_node::Launch::Supervised,
        allows_joint_restore: false,
        replaced_cluster: None,
        marker: None,
        laboratory,
        record_events: true,
        request_timeout: DEFAULT_REQUEST_TIMEOUT,
        wal: WalOptions::with_segment_bytes(64 << 10),
        options: toml::Table::new(),
        blocked: Vec::new(),
        link_rules: Vec::new(),
        disk_fault: DiskFault::Ok,
        attack: None,
    };
    // The limits of the port must not depend on the machine.
    consensusctl_server::limit_call_memory(128 << 20);
    let node = (consensusctl_protocols::raft().start)(config, StoreLimits::default()).unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    let server = tokio::spawn(serve(&node, clients, listener, async {
        let _ = stopped.await;
    }));
    Served { address, stop, server, node, ca, _data: data }
}

/// The amount at which `node` reaches a limit.
pub(super) async fn capacity_of(node: &Served, limit: Limit) -> usize {
    node.node.handle.full_status(false).await.unwrap().limits[limit.row().name].capacity as usize
}

/// A client that does not repeat a call just because the machine is slow. A write that is repeated may find that its
/// reply is no longer kept.
pub(super) async fn client(node: &Served) -> Client {
    let timeout = Duration::from_mins(2);
    let options = Options { timeout, attempt_timeout: timeout, ..Options::default() };
    Client::connect(&[&node.address], options).await.unwrap()
}

pub(super) async fn kv(node: &Served) -> KvClient<Channel> {
    KvClient::connect(format!("http://{}", node.address)).await.unwrap()
}

/// A connection with TLS.
pub(super) fn secure_channel(node: &Served, tls: &ClientTls) -> Channel {
    let endpoint = tonic::transport::Endpoint::new(format!("http://{}", node.address)).unwrap();
    Connector::new(crate::support::TIMEOUT).connect_lazy(&endpoint, Some(tls.clone()))
}

pub(super) async fn channel(address: &str) -> Channel {
    tonic::transport::Endpoint::new(format!("http://{address}")).unwrap().connect().await.unwrap()
}

/// A port's response to plain HTTP: status and body. `call` is the method and the path, with more headers if needed.
pub(super) async fn http(address: &str, call: &str, body: &str) -> (u16, String) {
    let (call, headers) = call.split_once('\n').unwrap_or((call, ""));
    let mut stream = TcpStream::connect(address).await.unwrap();
    // In this version of HTTP, the response is not divided into chunks, and ends with the connection.
    let request = format!(
        "{call} HTTP/1.0\r\nHost: {address}\r\nContent-Length: {}\r\n{headers}\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let status = response.split(' ').nth(1).unwrap().parse().unwrap();
    (status, response.split_once("\r\n\r\n").unwrap().1.to_owned())
}

pub(super) fn put(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

pub(super) fn range(key: &'static str) -> RangeRequest {
    RangeRequest { key: key.into(), ..Default::default() }
}
