//! [`LinkEvents`]: the observations of a replica's links that its protocol has not yet seen.

use std::sync::{Mutex, MutexGuard, PoisonError};

use consensusctl_core::NodeId;
use consensusctl_core::transport::LinkEvent;
use tokio::sync::Notify;

/// The waiting events of a replica's links. Events of the same peer, kind and lane are merged, which bounds the list.
#[derive(Debug, Default)]
pub struct LinkEvents {
    waiting: Mutex<Vec<(NodeId, LinkEvent)>>,
    transfer_reported: Notify,
}

impl LinkEvents {
    fn lock(&self) -> MutexGuard<'_, Vec<(NodeId, LinkEvent)>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn push(&self, peer: NodeId, event: LinkEvent) {
        let mut waiting = self.lock();
        if !waiting.iter_mut().any(|(id, earlier)| *id == peer && merge(earlier, event)) {
            waiting.push((peer, event));
        }
        drop(waiting);
        if !matches!(event, LinkEvent::RoundTrip(_)) {
            self.transfer_reported.notify_one();
        }
    }

    /// Takes the waiting events, each with its peer.
    pub fn take(&self) -> Vec<(NodeId, LinkEvent)> {
        std::mem::take(&mut *self.lock())
    }

    /// Waits until a transfer has been reported since the previous wait. A round trip is not urgent, and wakes nobody.
    pub async fn wait_for_transfer(&self) {
        self.transfer_reported.notified().await;
    }
}

/// Merges `later` into `earlier`. Returns `false` if the events differ in their kind or lane.
fn merge(earlier: &mut LinkEvent, later: LinkEvent) -> bool {
    match (earlier, later) {
        (LinkEvent::Arriving { lane, bytes }, LinkEvent::Arriving { lane: other, bytes: more })
            if *lane == other =>
        {
            *bytes = bytes.saturating_add(more);
            true
        }
        (LinkEvent::Queued { lane }, LinkEvent::Queued { lane: other }) => *lane == other,
        (LinkEvent::RoundTrip(round_trip), LinkEvent::RoundTrip(latest)) => {
            *round_trip = latest;
            true
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::transport::{Lane, RoundTrip};
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn events_are_merged_by_peer_kind_and_lane() {
        let distinct = |bytes| {
            [
                (NodeId(1), LinkEvent::Arriving { lane: Lane::Request(0), bytes }),
                (NodeId(2), LinkEvent::Arriving { lane: Lane::Request(0), bytes }),
                (NodeId(1), LinkEvent::Arriving { lane: Lane::Response(0), bytes }),
                (NodeId(1), LinkEvent::Queued { lane: Lane::Request(0) }),
                (NodeId(1), LinkEvent::Queued { lane: Lane::Request(1) }),
                (NodeId(1), LinkEvent::RoundTrip(RoundTrip::default())),
            ]
        };
        let events = LinkEvents::default();
        for (peer, event) in distinct(1).into_iter().chain(distinct(2)) {
            events.push(peer, event);
        }
        assert_eq!(events.take(), distinct(3));
        assert_eq!(events.take(), []);
    }

    #[test]
    fn only_a_transfer_ends_the_wait() {
        let events = LinkEvents::default();
        events.push(NodeId(1), LinkEvent::RoundTrip(RoundTrip::default()));
        assert!(events.wait_for_transfer().now_or_never().is_none());
        events.push(NodeId(1), LinkEvent::Queued { lane: Lane::Request(0) });
        assert!(events.wait_for_transfer().now_or_never().is_some());
    }
}
