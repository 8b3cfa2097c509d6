//! [`Forwarder`]: passes a gateway's requests to its clients of the cluster.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::{Header, Reason};
use consensusctl_client::{Client, Error};
use consensusctl_core::NodeId;
use consensusctl_kv::{AuthOp, Command, KvError, Op, Renewal};
use consensusctl_telemetry::Histogram;
use tokio::time::Instant;
use tonic::Status;

use crate::api::errors::{ExecuteResult, client_error, store_error};
use crate::api::settings::ApiSettings;
use crate::upstream::identities::UserIdentity;
use crate::upstream::read_points::ReadPointSource;

/// How often a gateway refreshes its list of members. The interval must be short enough that not all known members are
/// replaced between two refreshes.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);

/// How long a gateway waits before it retries a refused request for the member list.
///
/// The pause is long because each refusal appears as a failed call in a node's metrics.
const PAUSE_IF_REFUSED: Duration = Duration::from_secs(10);

/// The settings of a gateway.
#[derive(Clone, Debug)]
pub struct GatewayConfig {
    /// The client that passes on the requests of anonymous callers. The clients for users share its connections.
    pub client: Client,
    /// The client that watches the cluster, which may have logged in.
    pub watcher: Client,
    /// The client that forwards the requests of callers whose certificate has one of the configured subjects. With
    /// `None`, such callers are anonymous.
    pub certified: Option<Arc<Client>>,
    /// The cluster's id; 0 if it is not known.
    pub cluster_id: u64,
    /// The gateway's id as a client of the cluster; 0 if the protocol's clients have no ids.
    pub id: NodeId,
    /// How the gateway serves its own callers.
    pub settings: ApiSettings,
}

impl GatewayConfig {
    /// Whether the gateway's reads enter the log, as they do under BFT.
    pub(crate) fn orders_reads(&self) -> bool {
        // Only a gateway that signs its requests has an id.
        self.id != NodeId::ZERO
    }
}

/// Periodically fetches the cluster's members, and adds them to the nodes that the gateway uses.
///
/// Does nothing if `cluster_id` is 0 (unknown). The gateway then uses only the addresses that it was given.
pub(crate) async fn follow_members(watcher: Client, cluster_id: u64) -> ! {
    loop {
        if cluster_id != 0
            && let Err(why @ Error::Refused { reason: Some(Reason::Store(_)), .. }) =
                watcher.follow_members().await
        {
            tracing::warn!("cannot follow membership changes: {why}; with auth, the gateway needs --user");
            watcher.check_login();
            tokio::time::sleep(PAUSE_IF_REFUSED).await;
        }
        tokio::time::sleep(FOLLOW_INTERVAL).await;
    }
}

/// Passes requests to the cluster.
pub(super) struct Forwarder {
    pub(super) config: GatewayConfig,
    /// How long the cluster took to answer commands.
    pub(super) requests: Histogram,
}

impl Forwarder {
    pub(super) fn new(config: GatewayConfig) -> Self {
        Self { config, requests: Histogram::default() }
    }

    /// Returns the client that forwards requests for `identity`: its own client if it has one, or else the gateway's.
    pub(super) fn client_for<'a>(&'a self, identity: &'a UserIdentity) -> &'a Client {
        identity.client.as_deref().unwrap_or(&self.config.client)
    }

    /// Reads linearizably. `op` must not write.
    pub(super) async fn read(&self, identity: &UserIdentity, op: Op) -> ExecuteResult {
        self.execute(identity, Command { session: None, op }).await
    }

    /// Executes a command on the cluster.
    pub(super) async fn execute(&self, identity: &UserIdentity, command: Command) -> ExecuteResult {
        let began = Instant::now();
        // Each scrape of the metrics causes a shared read, which must not count as a request.
        let counts = command.op != Op::Auth(AuthOp::Status);
        let client = self.client_for(identity);
        let read = command.op.reads_one_key().then(|| command.clone());
        let mut reply = client.execute(command).await.map_err(client_error)?;
        // Other reads have used up the room of its slot. The first of each slot succeeds. Larger reads are paged.
        while let (Err(KvError::SlotResultsTooLarge), Some(read)) = (&reply, &read) {
            reply = client.execute(read.clone()).await.map_err(client_error)?;
        }
        if counts {
            self.requests.add(began.elapsed());
        }
        Ok((reply.map_err(store_error)?, self.base_header()))
    }

    /// Reads linearizably, and fails instead of receiving a result of more than `max_bytes`.
    pub(super) async fn read_within(
        &self,
        identity: &UserIdentity,
        op: Op,
        max_bytes: usize,
    ) -> ExecuteResult {
        let began = Instant::now();
        let reply = self.client_for(identity).read_within(op, max_bytes).await.map_err(client_error)?;
        self.requests.add(began.elapsed());
        Ok((reply.map_err(store_error)?, self.base_header()))
    }

    /// The remaining time of a lease.
    pub(super) async fn remaining_time(
        &self,
        identity: &UserIdentity,
        renewal: Renewal,
    ) -> Result<Duration, Status> {
        self.client_for(identity).remaining_time(renewal).await.map_err(client_error)
    }

    /// The header for the store's responses.
    pub(super) fn base_header(&self) -> Header {
        let GatewayConfig { cluster_id, id, .. } = self.config;
        // To clients, a leader with the id 0 is none.
        Header { cluster_id, member_id: id.max(NodeId::FIRST_CLIENT), epoch: 0 }
    }

    /// Builds the gateway's `MemberList` response: `members` without their client URLs, plus an entry for the gateway
    /// at `local_addr`.
    pub(super) fn members(
        &self,
        mut members: Vec<pb::Member>,
        local_addr: Option<SocketAddr>,
    ) -> pb::MemberListResponse {
        for member in &mut members {
            member.client_ur_ls.clear();
        }
        members.push(pb::Member {
            id: self.base_header().member_id.0,
            name: "gateway".to_owned(),
            client_ur_ls: local_addr.iter().map(|address| format!("http://{address}")).collect(),
            ..Default::default()
        });
        // As in etcd, the header has no revision here, since the response is not about the store.
        pb::MemberListResponse { header: Some(self.base_header().at(0)), members }
    }
}

#[tonic::async_trait]
impl ReadPointSource for Forwarder {
    async fn read_anonymously(&self, op: Op) -> ExecuteResult {
        self.read(&UserIdentity::default(), op).await
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_client::Options;
    use consensusctl_client::proto::OUTCOME;
    use tonic::Code;

    use super::*;

    /// A gateway to a cluster that is not running.
    async fn gateway() -> Forwarder {
        let options = Options { timeout: Duration::from_millis(50), ..Options::default() };
        let client = Client::connect(&["127.0.0.1:1"], options).await.unwrap();
        let watcher = client.clone();
        let config = GatewayConfig {
            client,
            watcher,
            certified: None,
            cluster_id: 7,
            id: NodeId(1002),
            settings: ApiSettings::default(),
        };
        Forwarder::new(config)
    }

    async fn read(gateway: &Forwarder) -> Status {
        gateway.read_anonymously(Op::Auth(AuthOp::Status)).await.unwrap_err()
    }

    fn outcome(status: &Status) -> &str {
        status.metadata().get(OUTCOME).unwrap().to_str().unwrap()
    }

    #[tokio::test]
    async fn without_a_cluster_calls_fail() {
        let gateway = gateway().await;
        let error = read(&gateway).await;
        assert_eq!((error.code(), outcome(&error)), (Code::Unavailable, "never-executed"));
    }

    #[tokio::test]
    async fn only_the_gateway_has_a_client_url() {
        let member =
            |id| pb::Member { id, client_ur_ls: vec!["http://node:1".to_owned()], ..Default::default() };
        let members = gateway()
            .await
            .members([1, 2, 3, 4].map(member).into(), Some("127.0.0.1:2379".parse().unwrap()))
            .members;
        let urls: Vec<_> = members.iter().flat_map(|member| &member.client_ur_ls).collect();
        assert_eq!(urls, ["http://127.0.0.1:2379"]);
        assert_eq!(members.iter().map(|member| member.id).collect::<Vec<_>>(), [1, 2, 3, 4, 1002]);
    }
}
