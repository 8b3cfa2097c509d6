//! Carries messages through their sender's uplink to the network, and tells both ends about slow messages.

use std::time::Duration;

use consensusctl_core::Message as _;
use consensusctl_core::simulation::{CheckResult, Simulated};
use consensusctl_core::transport::{LinkEvent, RoundTrip};
use consensusctl_scenario::LinkFault;

use super::uplink::{Admission, Outgoing, Packet, Part, StreamId};
use crate::world::costs::Costs;
use crate::world::event::{SimEvent, StageStep};
use crate::world::network::{Delivery, applies_to_message};
use crate::world::{Workload, World};

/// How often a node looks for messages that wait in its uplink, in microseconds: about as often as a real node.
const WATCH_INTERVAL_US: u64 = 20_000;

/// The type of a link's own heartbeats. No fault that is limited to some types of messages affects heartbeats.
const HEARTBEAT_KIND: &str = "";

impl<P: Simulated, W: Workload> World<P, W> {
    /// Hands a message to the uplink of node `from`. A message for a link that is cut takes no bandwidth.
    pub(crate) fn send_over_uplink(&mut self, from: usize, to: usize, message: Box<P::Message>) {
        if !self.network.connects(from, to) {
            return self.leave_host(self.now, from, to, message);
        }
        let size = message.size();
        let outgoing = Outgoing {
            stream: StreamId::of(to, P::lane(&message)),
            kind: message.kind(),
            size,
            ready_at: self.occupy_core(from, Costs::of_message(size)),
            throttle_us: self.network.throttle_us(from, to, message.kind(), size),
            message,
        };
        match self.nodes[from].host.uplink.send(self.now, outgoing) {
            Admission::Leaves(at, message) => self.leave_host(at, from, to, message),
            Admission::Queued => {
                self.drain_uplink(from);
                self.watch_uplink(from);
            }
            Admission::Dropped(message) => self.schedule_delivery(from, to, message, Delivery::QueueFull),
        }
    }

    /// Schedules a look at the uplink of node `n`, unless a look is scheduled already.
    fn watch_uplink(&mut self, n: usize) {
        if !std::mem::replace(&mut self.replica(n).links.watches_uplink, true) {
            self.later(n, WATCH_INTERVAL_US, StageStep::WatchUplink);
        }
    }

    /// Tells node `n` which of its messages are queued, and tells its peers which bytes have passed a throttle.
    pub(crate) fn on_watch_uplink(&mut self, n: usize) -> CheckResult {
        self.replica(n).links.watches_uplink = false;
        for part in self.nodes[n].host.uplink.take_paced(self.now) {
            self.send_part(self.now, n, part);
        }
        if self.nodes[n].host.uplink.next_packet_at().is_some() {
            self.watch_uplink(n);
        }
        let queued = self.nodes[n].host.uplink.queued(self.now);
        let connected = queued.into_iter().filter(|stream| self.network.connects(n, stream.peer()));
        let events = connected
            .map(|stream| (self.nodes[stream.peer()].id, LinkEvent::Queued { lane: stream.lane() }))
            .collect();
        self.on_link_events(n, events)
    }

    /// Lets the receiver's link report a part of a message, which leaves node `from` at the time `at`.
    fn send_part(&mut self, at: u64, from: usize, part: Part) {
        let to = part.stream.peer();
        if self.nodes[to].is_awake()
            && let Some([delay, _]) = self.network.delays(from, to, part.kind)
        {
            let event = LinkEvent::Arriving { lane: part.stream.lane(), bytes: part.bytes };
            let step = StageStep::LinkEvents(vec![(self.nodes[from].id, event)]);
            self.later(to, at + delay - self.now, step);
        }
    }

    /// Computes the round trips of heartbeats that node `n` would send to `peer` now; `None` if none would return.
    pub(crate) fn sample_round_trip(&self, n: usize, peer: usize) -> Option<RoundTrip> {
        let mut times = [self.now; 2];
        for (from, to) in [(n, peer), (peer, n)] {
            let queued = self.nodes[from].host.uplink.heartbeat_wait(self.now, to);
            let receiver = &self.nodes[to];
            let busy_until = receiver.replica.as_ref()?.core.busy_until;
            for (time, delay) in times.iter_mut().zip(self.network.delays(from, to, HEARTBEAT_KIND)?) {
                *time = receiver.host.processor.finish(busy_until.max(*time + queued + delay), 0);
            }
        }
        let [shortest, longest] = times.map(|time| Duration::from_micros(time - self.now));
        Some(RoundTrip { shortest, longest })
    }

    /// Lets the uplink of node `n` continue, unless the event for the time `at` has been replaced.
    pub(crate) fn on_uplink(&mut self, n: usize, at: u64) {
        if self.nodes[n].host.uplink_wakes_at.take_if(|wakes_at| *wakes_at == at).is_some() {
            self.drain_uplink(n);
        }
    }

    /// Sends the messages that wait for `throttle`, which was healed or replaced.
    pub(crate) fn release_throttled(&mut self, throttle: &LinkFault) {
        for from in 0..self.nodes.len() {
            let uplink = &mut self.nodes[from].host.uplink;
            uplink.release(|to, message| applies_to_message(throttle, from, to, message.kind()));
            self.drain_uplink(from);
        }
    }

    /// Drops the queued messages from and to node `n`, whose process has ended.
    pub(crate) fn break_connections(&mut self, n: usize) {
        self.nodes[n].host.uplink_wakes_at = None;
        for (sender, node) in self.nodes.iter_mut().enumerate() {
            node.host.uplink.disconnect(|peer| sender == n || peer == n);
        }
    }

    /// Sends the packets for which the interface of node `n` has room, and schedules an event for the other packets.
    fn drain_uplink(&mut self, n: usize) {
        while let Some(Packet { to, leaves_at, completes, reports }) =
            self.nodes[n].host.uplink.next_packet(self.now)
        {
            if let Some(part) = reports {
                self.send_part(leaves_at, n, part);
            }
            if let Some(message) = completes {
                self.leave_host(leaves_at, n, to, message);
            }
        }
        let host = &mut self.nodes[n].host;
        if let Some(at) = host.uplink.next_packet_at()
            && host.uplink_wakes_at.is_none_or(|wakes_at| at < wakes_at)
        {
            host.uplink_wakes_at = Some(at);
            self.queue.at(at, SimEvent::Uplink { node: n, at });
        }
    }

    /// Passes a message to the network. The last byte of the message leaves its host at the time `at`.
    fn leave_host(&mut self, at: u64, from: usize, to: usize, message: Box<P::Message>) {
        let delivery = self.network.route(at, from, to, message.kind());
        self.schedule_delivery(from, to, message, delivery);
    }
}
