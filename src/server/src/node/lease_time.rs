//! [`LeaseClocks`]: asks the nodes that will end a lease how much time the lease has left.
//!
//! A node's own measure is too long if the node has restarted or was cut off since the last renewal.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use consensusctl_client::proto::pb::control::GetLeaseTimeRequest;
use consensusctl_client::proto::pb::control::control_service_client::ControlServiceClient;
use consensusctl_coordination::LeaseTimePoll;
use consensusctl_core::NodeId;
use consensusctl_kv::Renewal;
use consensusctl_telemetry::SILENCE;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, timeout_at};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::Handle;
use crate::etcd::errors::{deadline_exceeded, node_error};

/// How long to wait for the remaining answers once there are enough.
const STRAGGLERS: Duration = Duration::from_millis(100);

/// The size limit for an answer, which is one number.
const MAX_ANSWER_BYTES: usize = 64;

/// A member, and one of its addresses.
type Peer = (NodeId, String);

/// The connections over which a node asks its peers.
#[derive(Debug, Default)]
pub(super) struct LeaseClocks(Mutex<BTreeMap<Peer, Channel>>);

impl LeaseClocks {
    /// How much of a renewal's time is left.
    pub(super) async fn remaining_time(&self, node: &Handle, renewal: Renewal) -> Result<Duration, Status> {
        let leader = node.status(false).await.map_err(node_error)?.replica.leader.map(NodeId);
        let mut poll = LeaseTimePoll::new(node.fault_model(), &node.configuration(), leader);
        self.channels().retain(|(id, _), _| poll.deciders().contains(id));
        let mut answers: FuturesUnordered<_> =
            poll.deciders().iter().map(|id| self.ask(node, *id, renewal)).collect();
        let mut deadline = Instant::now() + node.request_timeout();
        while let Ok(Some(answer)) = timeout_at(deadline, answers.next()).await {
            if let Some(remaining) = answer {
                poll.on_answer(remaining);
            }
            if poll.remaining().is_some() {
                deadline = deadline.min(Instant::now() + STRAGGLERS);
            }
        }
        poll.remaining().ok_or_else(|| deadline_exceeded(leader.is_none(), false))
    }

    async fn ask(&self, node: &Handle, id: NodeId, renewal: Renewal) -> Option<Duration> {
        if id == node.id() {
            return node.measured_time(renewal).await.ok();
        }
        let ask_at = |address| self.ask_peer(node, (id, address), renewal);
        let answers: FuturesUnordered<_> = node.addresses_of(id).into_iter().map(ask_at).collect();
        answers.filter_map(std::future::ready).next().await
    }

    async fn ask_peer(&self, node: &Handle, peer: Peer, renewal: Renewal) -> Option<Duration> {
        let mut client =
            ControlServiceClient::new(self.channel(node, &peer)?).max_decoding_message_size(MAX_ANSWER_BYTES);
        let request = GetLeaseTimeRequest { lease: renewal.lease, renewal: renewal.number, ttl: renewal.ttl };
        match client.get_lease_time(request).await {
            Ok(answer) => Some(Duration::from_millis(answer.get_ref().remaining_ms)),
            // During a rolling upgrade, a peer may not have the call yet.
            Err(error) if error.code() == Code::Unimplemented => node.measured_time(renewal).await.ok(),
            Err(_) => {
                // This node's certificate may have changed.
                self.channels().remove(&peer);
                None
            }
        }
    }

    fn channel(&self, node: &Handle, peer @ (id, address): &Peer) -> Option<Channel> {
        let mut channels = self.channels();
        if let Some(channel) = channels.get(peer) {
            return Some(channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("https://{address}")).ok()?;
        let timeout = node.request_timeout();
        let endpoint =
            endpoint.connect_timeout(timeout).http2_keep_alive_interval(SILENCE).keep_alive_timeout(timeout);
        let (endpoint, _) = node.credentials().to_node(*id, endpoint).ok()?;
        Some(channels.entry(peer.clone()).or_insert(endpoint.connect_lazy()).clone())
    }

    fn channels(&self) -> MutexGuard<'_, BTreeMap<Peer, Channel>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
