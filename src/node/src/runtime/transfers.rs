//! [`TransferMeter`]: adds up for how long each link has recently been occupied by slow transfers.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use consensusctl_core::transport::LinkEvent;
use consensusctl_core::{NodeId, Time};
use consensusctl_telemetry::LinkReport;

/// The unit in which time is counted. A link reports a lasting queue at least once in each slice.
const SLICE_MS: u64 = 25;

/// For how long after a peer's last message a queue counts. The queue for a silent peer says nothing about bandwidth.
const RESPONSIVE_PERIOD: Duration = Duration::from_secs(1);

/// Turns the events of the links into the measurements of a [`LinkReport`].
#[derive(Debug, Default)]
pub(crate) struct TransferMeter(BTreeMap<NodeId, Transfers>);

#[derive(Debug, Default)]
struct Transfers {
    heard: Time,
    queued: BusySlices,
    arriving: BusySlices,
}

/// The numbers of the recent slices of time in which an event has occurred, in ascending order.
#[derive(Debug, Default)]
struct BusySlices(VecDeque<u64>);

impl BusySlices {
    /// The number of slices in [`LinkReport::TRANSFER_WINDOW`].
    const PER_WINDOW: u64 = LinkReport::TRANSFER_WINDOW.as_millis() as u64 / SLICE_MS;

    fn number_at(now: Time) -> u64 {
        now.since_origin().as_millis() as u64 / SLICE_MS
    }

    fn mark(&mut self, now: Time) {
        let current = Self::number_at(now);
        if self.0.back() != Some(&current) {
            self.0.push_back(current);
        }
        if self.0.len() as u64 > Self::PER_WINDOW {
            self.0.pop_front();
        }
    }

    fn total_ms(&self, now: Time) -> u64 {
        let current = Self::number_at(now);
        self.0.iter().filter(|slice| **slice + Self::PER_WINDOW > current).count() as u64 * SLICE_MS
    }
}

impl TransferMeter {
    /// Notes that a message from `sender` has arrived.
    pub(crate) fn on_message(&mut self, now: Time, sender: NodeId) {
        if let Some(transfers) = self.0.get_mut(&sender) {
            transfers.heard = now;
        }
    }

    /// Records an event of the link to `peer`.
    pub(crate) fn on_event(&mut self, now: Time, peer: NodeId, event: LinkEvent) {
        let transfers = self.0.entry(peer).or_default();
        match event {
            LinkEvent::Arriving { .. } => transfers.arriving.mark(now),
            LinkEvent::Queued { .. } if now.since(transfers.heard) < RESPONSIVE_PERIOD => {
                transfers.queued.mark(now);
            }
            LinkEvent::Queued { .. } | LinkEvent::RoundTrip(_) => {}
        }
    }

    /// Adds the measurements to the reports of all `links`, and forgets former peers.
    pub(crate) fn complete(&mut self, now: Time, mut links: Vec<LinkReport>) -> Vec<LinkReport> {
        self.0.retain(|peer, _| links.iter().any(|link| link.peer == *peer));
        for link in &mut links {
            if let Some(transfers) = self.0.get(&link.peer) {
                link.queued_ms = transfers.queued.total_ms(now);
                link.arriving_ms = transfers.arriving.total_ms(now);
            }
        }
        links
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::transport::Lane;

    use super::*;

    #[test]
    fn only_a_lasting_and_recent_queue_for_a_responsive_peer_saturates_a_link() {
        let peer = NodeId(2);
        let at = |ms| Time::from_origin(Duration::from_millis(ms));
        for (interval_ms, responds, asked_ms, is_saturated) in [
            (10, true, 20_000, true),
            (100, true, 20_000, false),
            (10, false, 20_000, false),
            (10, true, 26_000, false),
        ] {
            let mut meter = TransferMeter::default();
            for now in (0..20_000).step_by(interval_ms).map(at) {
                meter.on_event(now, peer, LinkEvent::Queued { lane: Lane::Request(0) });
                if responds {
                    meter.on_message(now, peer);
                }
            }
            let links = meter.complete(at(asked_ms), vec![LinkReport { peer, ..LinkReport::default() }]);
            assert_eq!(links[0].is_saturated(), is_saturated, "{links:?}");
        }
    }
}
