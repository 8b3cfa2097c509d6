//! [`GatewayObserver`]: observes whether a gateway keeps up with the cluster.

use std::time::Duration;

use consensusctl_core::Time;
use tokio::time::Instant;
use tonic::Code;

use super::feed::Feed;
use crate::availability::{Availability, AvailabilityJudge, GatewayObservation, Obstacle};
use crate::node::fanout::Subscriber;
use crate::upstream::read_points::ReadPoints;

/// How long a gateway keeps retrying its stalled watch of the cluster (the [`Feed`]) while no client watches. After
/// that, the next client watch restarts the feed.
const FEED_RETRY_TIME: Duration = Duration::from_mins(1);

/// What a gateway remembers between two observations of its availability.
pub(super) struct GatewayObserver {
    judge: AvailabilityJudge,
    /// A placeholder subscription to a stalled [`Feed`], and the time at which to drop it.
    ///
    /// The subscription makes the feed keep retrying even after all client watches have ended.
    stalled_feed: Option<(Subscriber, Instant)>,
    started: Instant,
}

impl GatewayObserver {
    pub(super) fn new() -> Self {
        Self { judge: AvailabilityJudge::default(), stalled_feed: None, started: Instant::now() }
    }

    /// Determines whether the gateway keeps up, by comparing the cluster's revision with the last revision that `feed`
    /// has received.
    pub(super) async fn observe(&mut self, read_points: &ReadPoints, feed: &Feed) -> Availability {
        let now = || Time::from_origin(self.started.elapsed());
        let asked = now();
        let revision = match read_points.recent().await {
            Ok(point) => Some(point.revision.unsigned_abs()),
            // The cluster answers, but is too busy to name its revision.
            Err(error) if error.code() == Code::ResourceExhausted => Some(0),
            Err(_) => None,
        };
        let received = feed.received().map(i64::unsigned_abs);
        let availability = self.judge.gateway(now(), GatewayObservation { asked, revision, received });
        let is_stalled = availability.obstacles().contains(&Obstacle::StalledFeed);
        if is_stalled && self.stalled_feed.is_none() {
            self.stalled_feed = Some((feed.subscribe(), Instant::now() + FEED_RETRY_TIME));
        }
        self.stalled_feed.take_if(|(_, until)| !is_stalled || *until <= Instant::now());
        availability
    }
}
