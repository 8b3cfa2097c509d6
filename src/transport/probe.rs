//! Measures round trips between peers.
//!
//! A probe is an empty call on the connection that carries the protocol's messages. The answers of the protocol itself would
//! not do: they wait for the disk, and followers do not talk to each other. Faults for all kinds of messages also delay and
//! lose probes, so that an injected delay looks like a real one. Probes are neither counted nor recorded as messages.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::faults::{Direction, FaultState, MessageInfo};
use super::filter::LinkContext;
use super::server::Shared;
use super::wire::Wire;
use crate::telemetry::Histogram;
use crate::tls::{Caller, Subject};
use crate::wire::pb::link::link_service_client::LinkServiceClient;
use crate::wire::pb::link::link_service_server::{LinkService, LinkServiceServer};
use crate::wire::pb::link::{ProbeRequest, ProbeResponse};

/// The pause before each probe: a minute has enough of them for a percentile.
const INTERVAL: Duration = Duration::from_secs(1);

/// After this time, a probe counts as lost. It is above the last bucket of the histogram.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The size limit for probes, which leaves room for fields of later versions.
const MAX_BYTES: usize = 256;

/// Probes a link until the future is dropped. Probes that fail are left out.
pub(super) async fn measure(link: &LinkContext, channel: Channel, round_trips: &Histogram) -> Infallible {
    let mut client = LinkServiceClient::new(channel).max_decoding_message_size(MAX_BYTES);
    loop {
        sleep(INTERVAL).await;
        link.run_state.wait_until_running().await;
        let began = Instant::now();
        let probe = async {
            apply_faults(link, Direction::Out).await?;
            client.probe(ProbeRequest {}).await?;
            apply_faults(link, Direction::In).await
        };
        if let Ok(Ok(())) = timeout(TIMEOUT, probe).await {
            round_trips.add(began.elapsed());
        }
    }
}

/// Waits as long as injected faults delay a probe, and fails if they lose it.
async fn apply_faults(link: &LinkContext, direction: Direction) -> Result<(), Status> {
    let (info, now) = (MessageInfo { peer: link.peer, direction, kind: "Probe", size: 0 }, Instant::now());
    let mut state = FaultState { rng: ChaCha8Rng::seed_from_u64(rand::random()), free_at: None };
    let delivery = link.faults.delivery(info, now, &mut state);
    if delivery.copies == 0 {
        return Err(Status::unavailable("lost because of an injected fault"));
    }
    // Timers round up to a millisecond, which is more than many round trips take.
    if delivery.at > now {
        sleep_until(delivery.at).await;
    }
    Ok(())
}

/// Answers the probes of peers.
pub(super) struct ProbeService<P: Wire>(Arc<Shared<P>>);

impl<P: Wire> ProbeService<P> {
    pub(super) fn server(shared: Arc<Shared<P>>) -> LinkServiceServer<Self> {
        LinkServiceServer::new(Self(shared)).max_decoding_message_size(MAX_BYTES)
    }
}

#[tonic::async_trait]
impl<P: Wire> LinkService for ProbeService<P> {
    async fn probe(&self, request: Request<ProbeRequest>) -> Result<Response<ProbeResponse>, Status> {
        let peer = match request.extensions().get::<Caller>().and_then(Caller::subject) {
            Some(Subject::Node(id)) => self.0.peers.get(id),
            _ => None,
        };
        let peer =
            peer.ok_or_else(|| Status::permission_denied("a probe needs the certificate of a peer"))?;
        apply_faults(peer.context(), Direction::In).await?;
        apply_faults(peer.context(), Direction::Out).await?;
        Ok(Response::new(ProbeResponse {}))
    }
}
