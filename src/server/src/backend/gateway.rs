//! [`Gateway`]: etcd's API, served by a client of the cluster next to an application.
//!
//! A gateway returns only what its client accepts: under BFT, only what at least f + 1 replicas agree
//! on. This decides which parts of etcd's responses it can fill in:
//!
//! - The revision is part of the vote.
//! - Term and index differ between honest replicas, so each would only be one replica's claim. They are zero. The
//!   gateway names itself as the responding member and as the leader, because it accepts writes.
//! - Sizes, hashes and members are [asked of all replicas](consensusctl_client::Maintenance).
//! - The members have no client URLs, so that clients that look for more endpoints
//!   do not bypass the gateway. The gateway itself is in the list too, with the URL at which the caller reached it.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use consensusctl_client::proto::pb::etcdserverpb as pb;
use consensusctl_client::proto::{Header, Reason};
use consensusctl_client::{Client, Error};
use consensusctl_core::NodeId;
use consensusctl_kv::{AuthOp, Command, KvError, Op, RangeRequest, Renewal, Response, Token};
use consensusctl_telemetry::Histogram;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use tonic::Status;

use super::gateway_feed::Feed;
use crate::api::errors::{ExecuteResult, client_error, store_error, too_many_requests};
use crate::api::settings::ApiSettings;

/// The limit of concurrent calls, in units of [`UNIT_BYTES`]. A short call takes one unit. The limit is several times
/// what a replica keeps for one client. Commands above the limit wait, and other calls are refused.
const MAX_UNITS: usize = 4096;

/// The size of a unit of a gateway's call limit, in bytes. A call takes one unit, and one more for each unit that its
/// request fills. In total, at most 64 MiB of requests are in progress.
const UNIT_BYTES: usize = 16 * 1024;

/// How often a gateway asks for the members. At least one known member must still be there at the next request.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);

/// How long a gateway waits before it asks for the members again after a refusal. Each refusal counts as a failed call
/// in the metrics of a node.
const PAUSE_IF_REFUSED: Duration = Duration::from_secs(10);

fn units_of(bytes: usize) -> u32 {
    1 + (bytes / UNIT_BYTES) as u32
}

/// The settings of a gateway.
#[derive(Clone, Debug)]
pub struct GatewayConfig {
    /// The client that passes on the requests of anonymous callers. The clients for users share its connections.
    pub client: Client,
    /// The client that watches the cluster, which may have logged in.
    pub watcher: Client,
    /// The client for callers whose certificate has a listed subject, if they are not to be anonymous.
    pub certified: Option<Arc<Client>>,
    /// The cluster's id; 0 if it is not known.
    pub cluster_id: u64,
    /// The client's id; 0 if clients have no id.
    pub id: NodeId,
    /// How the gateway serves its own callers.
    pub settings: ApiSettings,
}

/// A gateway. Clones share the limit of concurrent calls.
#[derive(Clone, Debug)]
pub(crate) struct Gateway(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    config: GatewayConfig,
    feed: Feed,
    units: Semaphore,
    requests: Histogram,
}

impl Gateway {
    pub(crate) fn new(config: GatewayConfig) -> Self {
        let feed = Feed::new(config.watcher.clone());
        Self(Arc::new(Shared {
            config,
            feed,
            units: Semaphore::new(MAX_UNITS),
            requests: Histogram::default(),
        }))
    }

    /// The client for a caller who has this token.
    pub(crate) fn client_for(&self, token: &Token) -> Client {
        self.0.config.client.acting_for(Some(token))
    }

    /// Executes a command on the cluster, with the caller's client if they have one.
    pub(crate) async fn execute(
        &self,
        client: Option<&Client>,
        command: Command,
        bytes: usize,
    ) -> ExecuteResult {
        let _permit = self.0.units.acquire_many(units_of(bytes)).await;
        let began = Instant::now();
        // Each scrape of the metrics causes a shared read, which must not count as a request.
        let counts = command.op != Op::Auth(AuthOp::Status);
        let client = client.unwrap_or(&self.0.config.client);
        let read = command.op.reads_one_key().then(|| command.clone());
        let mut reply = client.execute(command).await.map_err(client_error)?;
        // Other reads have used up the room of its slot. The first of each slot succeeds. Larger reads are paged.
        while let (Err(KvError::SlotResultsTooLarge), Some(read)) = (&reply, &read) {
            reply = client.execute(read.clone()).await.map_err(client_error)?;
        }
        if counts {
            self.0.requests.add(began.elapsed());
        }
        Ok((reply.map_err(store_error)?, self.base_header()))
    }

    /// Reads a range; `None` if the read needs [`execute`](Self::execute), because the result may be large.
    pub(crate) async fn read_if_small(
        &self,
        client: Option<&Client>,
        range: RangeRequest,
    ) -> Result<Option<(Response, Header)>, Status> {
        let began = Instant::now();
        let range =
            client.unwrap_or(&self.0.config.client).get_if_small(range).await.map_err(client_error)?;
        self.0.requests.add(began.elapsed());
        Ok(range.map(|range| (Response::Range(range), self.base_header())))
    }

    /// How long the cluster took to answer commands.
    pub(crate) fn requests(&self) -> &Histogram {
        &self.0.requests
    }

    /// The remaining time of a lease.
    pub(crate) async fn remaining_time(
        &self,
        client: Option<&Client>,
        renewal: Renewal,
    ) -> Result<Duration, Status> {
        let _permit = self.admit(0)?;
        client.unwrap_or(&self.0.config.client).remaining_time(renewal).await.map_err(client_error)
    }

    /// The id of the gateway's client; 0 if clients have no id.
    pub(crate) fn id(&self) -> NodeId {
        self.0.config.id
    }

    pub(crate) fn settings(&self) -> ApiSettings {
        self.0.config.settings
    }

    /// The changes of the cluster.
    pub(crate) fn feed(&self) -> &Feed {
        &self.0.feed
    }

    fn admit(&self, bytes: usize) -> Result<SemaphorePermit<'_>, Status> {
        self.0.units.try_acquire_many(units_of(bytes)).map_err(|_| too_many_requests())
    }

    /// The header for the store's responses.
    pub(crate) fn base_header(&self) -> Header {
        let GatewayConfig { cluster_id, id, .. } = self.0.config;
        // To clients, a leader with the id 0 is none.
        Header { cluster_id, member_id: id.max(NodeId::FIRST_CLIENT), epoch: 0 }
    }

    /// The client for callers without a token.
    pub(crate) fn anonymous(&self) -> &Client {
        &self.0.config.client
    }

    /// See [`GatewayConfig::certified`].
    pub(crate) fn certified(&self) -> Option<&Arc<Client>> {
        self.0.config.certified.as_ref()
    }

    /// Follows the membership changes of the cluster. If only some of the cluster's addresses were given, no others are
    /// trusted.
    pub(crate) async fn follow_members(self) -> Infallible {
        let GatewayConfig { cluster_id, watcher, .. } = &self.0.config;
        loop {
            if *cluster_id != 0
                && let Err(why @ Error::Refused { reason: Some(Reason::Store(_)), .. }) =
                    watcher.follow_members().await
            {
                tracing::warn!(
                    "cannot follow membership changes: {why}; with auth, the gateway needs --user"
                );
                watcher.check_login();
                tokio::time::sleep(PAUSE_IF_REFUSED).await;
            }
            tokio::time::sleep(FOLLOW_INTERVAL).await;
        }
    }

    /// The members of the cluster, and the gateway, which the caller reached at `local_addr`.
    pub(crate) fn members(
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

#[cfg(test)]
mod tests {
    use consensusctl_client::Options;
    use consensusctl_client::proto::OUTCOME;
    use tonic::Code;

    use super::*;

    /// A gateway to a cluster that is not running.
    async fn gateway() -> Gateway {
        let options = Options { timeout: Duration::from_millis(50), ..Options::default() };
        let client = Client::connect(&["127.0.0.1:1"], options).await.unwrap();
        let watcher = client.clone();
        Gateway::new(GatewayConfig {
            client,
            watcher,
            certified: None,
            cluster_id: 7,
            id: NodeId(1002),
            settings: ApiSettings::default(),
        })
    }

    async fn read(gateway: &Gateway) -> Status {
        gateway.execute(None, Command { session: None, op: Op::Auth(AuthOp::Status) }, 0).await.unwrap_err()
    }

    fn outcome(status: &Status) -> &str {
        status.metadata().get(OUTCOME).unwrap().to_str().unwrap()
    }

    #[tokio::test]
    async fn calls_in_progress_are_bounded_by_number_and_by_bytes() {
        let gateway = gateway().await;
        let large = gateway.admit(MAX_UNITS / 2 * UNIT_BYTES).unwrap();
        let short: Vec<_> = std::iter::from_fn(|| gateway.admit(100).ok()).collect();
        assert_eq!(short.len(), MAX_UNITS / 2 - 1);
        assert!(futures_util::FutureExt::now_or_never(read(&gateway)).is_none());
        let refused = gateway.admit(0).unwrap_err();
        assert_eq!((refused.code(), outcome(&refused)), (Code::ResourceExhausted, "never-executed"));
        assert_eq!(refused.message(), "etcdserver: too many requests");
        drop(large);
        assert!(gateway.admit(100).is_ok());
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
