//! Carries messages through their sender's uplink to the network.

use consensusctl_core::Message as _;
use consensusctl_core::simulation::Simulated;
use consensusctl_scenario::LinkFault;

use super::uplink::{Admission, Outgoing, Packet, StreamId};
use crate::world::costs::Costs;
use crate::world::event::SimEvent;
use crate::world::network::{Delivery, applies_to_message};
use crate::world::{Workload, World};

impl<P: Simulated, W: Workload> World<P, W> {
    /// Hands a message to the uplink of node `from`. A message for a link that is cut takes no bandwidth.
    pub(crate) fn send_over_uplink(&mut self, from: usize, to: usize, message: Box<P::Message>) {
        if !self.network.connects(from, to) {
            return self.leave_host(self.now, from, to, message);
        }
        let size = message.size();
        let outgoing = Outgoing {
            stream: StreamId::of(to, P::lane(&message)),
            size,
            ready_at: self.occupy_core(from, Costs::of_message(size)),
            throttle_us: self.network.throttle_us(from, to, message.kind(), size),
            message,
        };
        match self.nodes[from].host.uplink.send(self.now, outgoing) {
            Admission::Leaves(at, message) => self.leave_host(at, from, to, message),
            Admission::Queued => self.drain_uplink(from),
            Admission::Dropped(message) => self.schedule_delivery(from, to, message, Delivery::QueueFull),
        }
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
        while let Some(Packet { to, leaves_at, completes }) = self.nodes[n].host.uplink.next_packet(self.now)
        {
            // As on a real link, the receiver learns nothing from a part of a message.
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
