//! [`Peers`]: the connections over which a node makes control calls to other members.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use consensusctl_client::proto::pb::control::control_service_client::ControlServiceClient;
use consensusctl_core::NodeId;
use consensusctl_telemetry::SILENCE_TIMEOUT;
use futures_util::future::{BoxFuture, FutureExt as _};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use super::Handle;

/// A member, and one of its addresses.
type Peer = (NodeId, String);

/// Connections to peers, each opened by its first call.
#[derive(Default)]
pub(super) struct Peers(Mutex<BTreeMap<Peer, PeerConnection>>);

impl fmt::Debug for Peers {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_list().entries(self.channels().keys()).finish()
    }
}

struct PeerConnection {
    channel: Channel,
    /// Whether the member's last call was answered on this connection.
    has_answered: bool,
    /// Completes when the peer's certificate is no longer accepted.
    distrusted: BoxFuture<'static, ()>,
}

impl Peers {
    /// Closes the connections to all members but `ids`, and to those whose certificates are no longer accepted.
    pub(super) fn retain(&self, ids: &[NodeId]) {
        self.channels().retain(|(id, _), connection| {
            ids.contains(id) && connection.distrusted.as_mut().now_or_never().is_none()
        });
    }

    /// Makes a `call` to the member `id` where it has answered last, or else at all its addresses. Returns the first answer.
    pub(super) async fn ask<T, F>(
        &self,
        node: &Handle,
        id: NodeId,
        call: impl Fn(ControlServiceClient<Channel>) -> F,
    ) -> Option<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let call = &call;
        let ask_at = |address| async move {
            let peer = (id, address);
            let answer = call(ControlServiceClient::new(self.channel(node, &peer)?)).await;
            let mut channels = self.channels();
            if answer.is_err() {
                // This node's certificate may have changed.
                channels.remove(&peer);
            } else if let Some(connection) = channels.get_mut(&peer) {
                connection.has_answered = true;
            }
            Some(answer.ok()?.into_inner())
        };
        let mut addresses = node.addresses_of(id);
        if let Some(address) = addresses.iter().find(|address| self.take_answered(&(id, (*address).clone())))
        {
            addresses = [address.clone()].into();
        }
        let mut answers: FuturesUnordered<_> = addresses.into_iter().map(ask_at).collect();
        loop {
            if let Some(answer) = answers.next().await? {
                return Some(answer);
            }
        }
    }

    /// Whether `peer` has answered the last call. Forgets that, because the next call may get no answer.
    fn take_answered(&self, peer: &Peer) -> bool {
        self.channels().get_mut(peer).is_some_and(|connection| std::mem::take(&mut connection.has_answered))
    }

    fn channel(&self, node: &Handle, peer @ (id, address): &Peer) -> Option<Channel> {
        let mut channels = self.channels();
        if let Some(connection) = channels.get(peer) {
            return Some(connection.channel.clone());
        }
        let endpoint = Endpoint::from_shared(format!("https://{address}")).ok()?;
        let timeout = node.request_timeout();
        let endpoint = endpoint
            .connect_timeout(timeout)
            .http2_keep_alive_interval(SILENCE_TIMEOUT)
            .keep_alive_timeout(timeout);
        let (endpoint, distrusted) = node.credentials().to_node(*id, endpoint).ok()?;
        let channel = endpoint.connect_lazy();
        channels.insert(
            peer.clone(),
            PeerConnection { channel: channel.clone(), has_answered: false, distrusted: distrusted.boxed() },
        );
        Some(channel)
    }

    fn channels(&self) -> MutexGuard<'_, BTreeMap<Peer, PeerConnection>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
