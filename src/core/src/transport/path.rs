//! [`Paths`]: what a protocol knows about the network between its node and each peer.
//!
//! A message that takes a second on a narrow link looks like a second of silence, unless the link reports that the
//! message is under way. Links therefore pass [`LinkEvent`]s to the protocol. The events affect only timers. Safety never
//! depends on them, and a protocol may ignore them.

use std::time::Duration;

use super::{Lane, LinkEvent, RoundTrip};
use crate::{NodeId, Time, VecMap};

/// How long a message is under way before its link reports the message, and the least time between two such reports.
pub const TRANSFER_REPORT_INTERVAL: Duration = Duration::from_millis(10);

/// What the link to one peer has reported.
#[derive(Clone, Debug, Default)]
pub struct Path {
    round_trip: RoundTrip,
    arriving: VecMap<Lane, Time>,
    queued: VecMap<Lane, Time>,
}

/// The path to a peer whose link has reported nothing.
static UNKNOWN_PATH: Path = Path {
    round_trip: RoundTrip { shortest: Duration::ZERO, longest: Duration::ZERO },
    arriving: VecMap::new(),
    queued: VecMap::new(),
};

impl Path {
    /// The latest measurement; zero until the link has reported one.
    pub const fn round_trip(&self) -> RoundTrip {
        self.round_trip
    }

    /// When a part of a message last arrived on `lane`.
    pub fn last_arriving(&self, lane: Lane) -> Option<Time> {
        self.arriving.get(&lane).copied()
    }

    /// When a message was last seen waiting to leave on `lane`.
    pub fn last_queued(&self, lane: Lane) -> Option<Time> {
        self.queued.get(&lane).copied()
    }
}

/// The [`Path`] to each peer.
#[derive(Clone, Debug, Default)]
pub struct Paths(VecMap<NodeId, Path>);

impl Paths {
    /// Records an event of the link to `peer`.
    pub fn on_event(&mut self, now: Time, peer: NodeId, event: LinkEvent) {
        let path = self.0.entry(peer).or_default();
        match event {
            LinkEvent::Arriving { lane, .. } => {
                path.arriving.insert(lane, now);
            }
            LinkEvent::Queued { lane } => {
                path.queued.insert(lane, now);
            }
            LinkEvent::RoundTrip(round_trip) => path.round_trip = round_trip,
        }
    }

    /// The path to `peer`, which is empty if the link has reported nothing.
    pub fn to(&self, peer: NodeId) -> &Path {
        self.0.get(&peer).unwrap_or(&UNKNOWN_PATH)
    }

    /// Forgets the paths to former peers.
    pub fn retain(&mut self, is_peer: impl Fn(NodeId) -> bool) {
        self.0.retain(|id, _| is_peer(*id));
    }
}
