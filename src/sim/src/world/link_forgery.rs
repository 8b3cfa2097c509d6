//! [`LinkForgery`]: how Byzantine nodes mislead the links of their peers.
//!
//! A link cannot check the times in a peer's heartbeats, or the bytes of an incomplete message. So a liar can pretend
//! any distance, and can send messages that never end. Timers may allow for both only by a bounded amount.

use std::time::Duration;

use consensusctl_core::simulation::Rng;
use consensusctl_core::transport::{Lane, LinkEvent, RoundTrip};

/// In how many runs of a thousand the liars forge their round trips.
const ROUND_TRIP_PER_MILLE: u64 = 200;

/// The forged round trips, in milliseconds: none at all, one just below the usual timeouts, and an absurd one.
const ROUND_TRIPS_MS: [u64; 3] = [0, 400, 3_600_000];

/// In how many runs of a thousand the liars trickle bytes. Such runs are rare, because they take many steps.
const TRICKLE_PER_MILLE: u64 = 100;

/// On how many lanes of a thousand the liars trickle bytes.
const LANE_PER_MILLE: u64 = 400;

/// The bytes in each report of a trickle: almost nothing, or as much as an honest narrow link carries.
const TRICKLED_BYTES: [usize; 2] = [1, 16 << 10];

/// What the links to each lying node report in one run. The default forges nothing.
#[derive(Debug, Default)]
pub(super) struct LinkForgery {
    /// The round trip that replaces the true one.
    pub(super) round_trip: Option<RoundTrip>,
    /// The events that the links repeat until the end of the run.
    pub(super) trickle: Vec<LinkEvent>,
}

impl LinkForgery {
    /// Draws the forgery of a run whose protocol has this number of RPCs.
    pub(super) fn draw(mut rng: Rng, rpcs: usize) -> Self {
        let mut forgery = Self::default();
        if rng.chance(ROUND_TRIP_PER_MILLE) {
            let longest = Duration::from_millis(*rng.pick(&ROUND_TRIPS_MS));
            let shortest = *rng.pick(&[Duration::ZERO, longest]);
            forgery.round_trip = Some(RoundTrip { shortest, longest });
        }
        if rng.chance(TRICKLE_PER_MILLE) {
            let bytes = *rng.pick(&TRICKLED_BYTES);
            let lanes = (0..rpcs).flat_map(|rpc| [Lane::Request(rpc), Lane::Response(rpc)]);
            let chosen = lanes.filter(|_| rng.chance(LANE_PER_MILLE));
            forgery.trickle = chosen.map(|lane| LinkEvent::Arriving { lane, bytes }).collect();
        }
        forgery
    }
}
