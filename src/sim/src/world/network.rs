//! The network between the nodes: partitions, and links that lose, delay, duplicate and reorder messages.

use std::collections::BTreeSet;

use consensusctl_core::NodeId;
use consensusctl_core::simulation::Rng;
use consensusctl_core::transport::throttle_time;
use consensusctl_scenario::{self as scenario, FaultKind, LinkEffect, Partition};

use crate::nemesis::schedule::Injection;

/// The rate of a fault that affects every message, in thousandths.
const ALWAYS: u64 = 1000;

/// From this rate on, in thousandths, a fault is expected to strike one of a link's recent heartbeats.
const FREQUENT: u64 = 100;

/// What the network does with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The message is lost.
    Lost(FaultKind),
    /// The message is dropped, because there is no connection.
    Unconnected,
    /// The message is dropped, because its sender's queue is full.
    QueueFull,
    /// The message arrives at this time, in microseconds of the run.
    At(u64),
    /// The message arrives twice, at these times.
    Twice(u64, u64),
}

/// The simulated network, with a separate link for each direction between two nodes.
#[derive(Debug)]
pub(crate) struct Network {
    nodes: usize,
    rng: Rng,
    /// The shortest and the longest delay on a healthy link, in microseconds.
    delay: (u64, u64),
    /// The number of active network partitions that block each link, indexed by `from * nodes + to`.
    cut: Vec<u16>,
    /// When the last message of each link arrives. A healthy link keeps the order.
    last: Vec<u64>,
    link_faults: Vec<LinkFault>,
    /// The faults that throttle streams, each with its rate in bytes per second.
    throttles: Vec<(scenario::LinkFault, u64)>,
    /// The number of messages so far.
    pub(crate) sent: u64,
    /// The number of delayed messages.
    pub(crate) delayed: u64,
    /// The number of messages that arrive out of order.
    pub(crate) reordered: u64,
}

/// A fault that affects some links.
#[derive(Debug)]
struct LinkFault {
    number: usize,
    fault: FaultKind,
    links: Vec<bool>,
    /// The types of messages that the fault affects; all if this is empty.
    kinds: BTreeSet<String>,
    /// How many messages in a thousand are affected.
    per_mille: u64,
    /// The lower and upper bound of the random delay that the fault adds to a message, in microseconds.
    delay: (u64, u64),
    until: u64,
}

impl LinkFault {
    fn affects(&self, link: usize, kind: &str) -> bool {
        self.links[link] && (self.kinds.is_empty() || self.kinds.contains(kind))
    }
}

/// Whether a fault affects messages of this kind, from the node at position `from` to the node at position `to`.
pub(super) fn applies_to_message(fault: &scenario::LinkFault, from: usize, to: usize, kind: &str) -> bool {
    fault.affects(NodeId::from_position(from), NodeId::from_position(to))
        && (fault.kinds.is_empty() || fault.kinds.contains(kind))
}

impl Network {
    pub(crate) fn new(nodes: usize, mut rng: Rng) -> Self {
        let low = *rng.pick(&[50, 100, 200, 1000]);
        let high = low * rng.between(2, 6);
        Self {
            nodes,
            rng,
            delay: (low, high),
            cut: vec![0; nodes * nodes],
            last: vec![0; nodes * nodes],
            link_faults: Vec::new(),
            throttles: Vec::new(),
            sent: 0,
            delayed: 0,
            reordered: 0,
        }
    }

    /// A network for interactive sessions. Its delays vary little, and are long enough to be visible on the scale of a
    /// heartbeat interval.
    pub(crate) fn calm(nodes: usize, rng: Rng) -> Self {
        Self { delay: (3_000, 5_000), ..Self::new(nodes, rng) }
    }

    /// A local network for scenarios about performance, whose expectations must not depend on a random distance.
    pub(crate) fn local(nodes: usize, rng: Rng) -> Self {
        Self { delay: (100, 400), ..Self::new(nodes, rng) }
    }

    /// Replaces the random generator, so that message delays differ from now on.
    pub(crate) fn fork(&mut self, rng: Rng) {
        self.rng = rng;
    }

    /// Whether messages from one node can reach another.
    pub(crate) fn connects(&self, from: usize, to: usize) -> bool {
        self.cut[from * self.nodes + to] == 0
    }

    /// How long a message of `size` bytes occupies the throttle of its stream, in microseconds. As on a real link, the
    /// times of several throttles add up.
    pub(crate) fn throttle_us(&self, from: usize, to: usize, kind: &str, size: usize) -> u64 {
        let applying = self.throttles.iter().filter(|(fault, _)| applies_to_message(fault, from, to, kind));
        applying.map(|(_, rate)| throttle_time(size, *rate).as_nanos().div_ceil(1000) as u64).sum()
    }

    /// The active throttles that are not among `faults`.
    pub(crate) fn throttles_except(&self, faults: &[scenario::LinkFault]) -> Vec<scenario::LinkFault> {
        let active = self.throttles.iter().map(|(fault, _)| fault);
        active.filter(|fault| !faults.contains(fault)).cloned().collect()
    }

    /// The shortest and the longest usual delay of messages of this kind, in microseconds; `None` if none gets through.
    pub(crate) fn delays(&self, from: usize, to: usize, kind: &str) -> Option<[u64; 2]> {
        let link = from * self.nodes + to;
        let (mut shortest, mut longest) = self.delay;
        for active in self.link_faults.iter().filter(|active| active.affects(link, kind)) {
            match (active.fault, active.per_mille) {
                (FaultKind::Clog, _) | (FaultKind::Loss, ALWAYS) => return None,
                (FaultKind::Delay | FaultKind::Reorder, ALWAYS) => {
                    shortest += active.delay.0;
                    longest += active.delay.1;
                }
                (FaultKind::Delay | FaultKind::Reorder, FREQUENT..) => longest += active.delay.1,
                _ => {}
            }
        }
        self.connects(from, to).then_some([shortest, longest])
    }

    /// Determines what happens to a message.
    pub(crate) fn route(&mut self, now: u64, from: usize, to: usize, kind: &str) -> Delivery {
        let link = from * self.nodes + to;
        if self.cut[link] > 0 {
            return Delivery::Lost(FaultKind::Isolate);
        }
        let mut at = now + self.rng.between(self.delay.0, self.delay.1);
        let mut keeps_order = true;
        let mut again = None;
        for link_fault in &self.link_faults {
            if !link_fault.affects(link, kind) {
                continue;
            }
            if link_fault.fault == FaultKind::Clog {
                at = at.max(link_fault.until);
                self.delayed += 1;
                continue;
            }
            if !self.rng.chance(link_fault.per_mille) {
                continue;
            }
            match link_fault.fault {
                FaultKind::Loss => return Delivery::Lost(FaultKind::Loss),
                FaultKind::Duplicate => {
                    again = Some(self.rng.between(link_fault.delay.0, link_fault.delay.1));
                }
                _ => {
                    at += self.rng.between(link_fault.delay.0, link_fault.delay.1);
                    keeps_order = false;
                    self.delayed += 1;
                }
            }
        }
        if keeps_order {
            at = at.max(self.last[link]);
            self.last[link] = at;
        } else {
            self.reordered += 1;
        }
        again.map_or(Delivery::At(at), |later| Delivery::Twice(at, at + later))
    }

    /// Activates the network fault `injection`. Its parameters, such as the loss rate or the delay, are drawn from the
    /// injection's seed.
    pub(crate) fn begin(&mut self, injection: &Injection, node: usize) {
        let mut rng = Rng::new(injection.seed, 0);
        let links = self.links_of(injection.fault, node, &mut rng);
        let (mut per_mille, most_ms) = match injection.fault {
            FaultKind::Loss => (*rng.pick(&[20, 100, 300, 700]), 1),
            FaultKind::Duplicate => (*rng.pick(&[50, 200, 500]), *rng.pick(&[5, 100, 2000])),
            FaultKind::Reorder => (*rng.pick(&[200, 600]), *rng.pick(&[5, 20, 60])),
            _ => (*rng.pick(&[20, 100, 400]), *rng.pick(&[50, 400, 1000, 3000])),
        };
        let mut delay = (1, most_ms * 1000);
        if injection.fault == FaultKind::Duplicate && rng.chance(300) {
            // Everything arrives again in the same order, such as all pieces of a snapshot.
            let later = rng.between(100_000, 4_000_000);
            per_mille = 1000;
            delay = (later, later);
        }
        if is_partition(injection.fault) {
            links.iter().zip(&mut self.cut).filter(|(struck, _)| **struck).for_each(|(_, cut)| *cut += 1);
        }
        self.link_faults.push(LinkFault {
            number: injection.number,
            fault: injection.fault,
            links,
            kinds: BTreeSet::new(),
            per_mille: if is_partition(injection.fault) { 0 } else { per_mille },
            delay,
            until: injection.at + injection.lasts,
        });
    }

    /// Replaces all network faults with a scenario's `partition` and link `faults`.
    ///
    /// Node ids in the arguments start at 1, so id 1 means the simulated node at position 0.
    pub(crate) fn set(&mut self, partition: &Partition, faults: &[scenario::LinkFault]) {
        let ids = NodeId::up_to(self.nodes as u64);
        let links = || ids.clone().flat_map(|from| ids.clone().map(move |to| (from, to)));
        let is_cut = |(from, to)| {
            let cuts = |it: &scenario::LinkFault| {
                it.effect == LinkEffect::CUT && it.kinds.is_empty() && it.affects(from, to)
            };
            partition.blocked(from).contains(&to) || faults.iter().any(cuts)
        };
        self.cut = links().map(|link| is_cut(link).into()).collect();
        let us = |ms: u64| ms.min(u32::MAX.into()) * 1000;
        let link_fault = |it: &scenario::LinkFault| {
            let (fault, per_mille, delay) = match it.effect {
                LinkEffect::Lose(per_mille) => (FaultKind::Loss, per_mille, (0, 0)),
                LinkEffect::Duplicate(per_mille) => (FaultKind::Duplicate, per_mille, (1, 1000)),
                LinkEffect::Reorder { per_mille, by_ms } => {
                    (FaultKind::Reorder, per_mille, (us(by_ms), us(by_ms)))
                }
                LinkEffect::Delay { by_ms, jitter_ms } => {
                    (FaultKind::Delay, 1000, (us(by_ms), us(by_ms) + us(jitter_ms)))
                }
                LinkEffect::Throttle(_) => return None,
            };
            let links = links().map(|(from, to)| it.affects(from, to)).collect();
            Some(LinkFault {
                number: 0,
                fault,
                links,
                kinds: it.kinds.clone(),
                per_mille: per_mille.into(),
                delay,
                until: 0,
            })
        };
        self.link_faults = faults.iter().filter_map(link_fault).collect();
        let throttle = |fault: &scenario::LinkFault| match fault.effect {
            LinkEffect::Throttle(rate) => Some((fault.clone(), rate)),
            _ => None,
        };
        self.throttles = faults.iter().filter_map(throttle).collect();
    }

    /// Ends the fault with this number.
    pub(crate) fn end(&mut self, number: usize) {
        let (ended, rest): (Vec<_>, Vec<_>) = std::mem::take(&mut self.link_faults)
            .into_iter()
            .partition(|link_fault| link_fault.number == number);
        self.link_faults = rest;
        for link_fault in ended.iter().filter(|link_fault| is_partition(link_fault.fault)) {
            let struck = link_fault.links.iter().zip(&mut self.cut).filter(|(struck, _)| **struck);
            struck.for_each(|(_, cut)| *cut -= 1);
        }
    }

    /// Ends all faults.
    pub(crate) fn heal(&mut self) {
        self.link_faults.clear();
        self.throttles.clear();
        self.cut.fill(0);
    }

    /// Cuts a node off permanently.
    pub(crate) fn isolate(&mut self, node: usize) {
        for other in (0..self.nodes).filter(|other| *other != node) {
            self.cut[node * self.nodes + other] += 1;
            self.cut[other * self.nodes + node] += 1;
        }
    }

    /// The links that a fault affects.
    fn links_of(&self, fault: FaultKind, node: usize, rng: &mut Rng) -> Vec<bool> {
        let mut order: Vec<usize> = (0..self.nodes).collect();
        rng.shuffle(&mut order);
        let mut place = vec![0; self.nodes];
        order.iter().enumerate().for_each(|(position, node)| place[*node] = position);
        let half = rng.between(1, (self.nodes as u64 - 1).max(1)) as usize;
        let towards = rng.chance(500);
        let is_affected = |from: usize, to: usize| match fault {
            FaultKind::Halves => (place[from] < half) != (place[to] < half),
            FaultKind::Isolate => from == node || to == node,
            FaultKind::Bridge => from != node && to != node && (place[from] < half) != (place[to] < half),
            FaultKind::Ring => {
                let apart = place[from].abs_diff(place[to]);
                apart != 1 && apart != self.nodes - 1
            }
            FaultKind::OneWay if towards => to == node && place[from] < half,
            FaultKind::OneWay => from == node && place[to] < half,
            FaultKind::SeesAll => from != node && to != node,
            FaultKind::Clog => from == node && place[to] == place[node].wrapping_add(1) % self.nodes,
            // All other faults affect either all links or those of one node.
            _ => half.is_multiple_of(2) || from == node || to == node,
        };
        let links = (0..self.nodes).flat_map(|from| (0..self.nodes).map(move |to| (from, to)));
        links.map(|(from, to)| from != to && is_affected(from, to)).collect()
    }
}

/// Whether the fault cuts links.
pub(crate) fn is_partition(fault: FaultKind) -> bool {
    matches!(
        fault,
        FaultKind::Halves
            | FaultKind::Isolate
            | FaultKind::Bridge
            | FaultKind::Ring
            | FaultKind::OneWay
            | FaultKind::SeesAll
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nemesis::schedule::Target;

    fn network(fault: FaultKind, node: usize) -> Network {
        let mut network = Network::new(5, Rng::new(1, 1));
        let injection = Injection {
            number: 0,
            at: 0,
            trigger: None,
            lasts: 1_000_000,
            fault,
            target: Target::Node(node),
            seed: 9,
        };
        network.begin(&injection, node);
        network
    }

    fn connected(network: &Network, node: usize) -> usize {
        (0..5).filter(|other| *other != node && network.connects(node, *other)).count()
    }

    #[test]
    fn partitions_have_their_shapes() {
        let isolated = network(FaultKind::Isolate, 2);
        assert_eq!((connected(&isolated, 2), connected(&isolated, 0)), (0, 3));
        let ring = network(FaultKind::Ring, 0);
        assert!((0..5).all(|node| connected(&ring, node) == 2));
        let hub = network(FaultKind::SeesAll, 3);
        assert_eq!((connected(&hub, 3), connected(&hub, 0)), (4, 1));
        let bridge = network(FaultKind::Bridge, 1);
        assert_eq!(connected(&bridge, 1), 4);
        assert!((0..5).any(|node| connected(&bridge, node) < 4));
    }

    #[test]
    fn an_ended_partition_leaves_nothing_behind() {
        for fault in [FaultKind::Halves, FaultKind::OneWay, FaultKind::Bridge] {
            let mut network = network(fault, 1);
            assert!((0..5).any(|node| connected(&network, node) < 4), "{fault:?}");
            network.end(0);
            assert!((0..5).all(|node| connected(&network, node) == 4), "{fault:?}");
        }
    }

    #[test]
    fn a_healthy_link_keeps_the_order_and_a_clogged_one_holds_back() {
        let mut healthy = Network::new(2, Rng::new(1, 1));
        let times: Vec<_> = (0..100).map(|now| healthy.route(now, 0, 1, "")).collect();
        let at = |delivery: &Delivery| {
            if let Delivery::At(at) = delivery { *at } else { panic!("lost or duplicated: {delivery:?}") }
        };
        assert!(times.windows(2).all(|pair| at(&pair[0]) <= at(&pair[1])));
        let mut clogged = Network::new(2, Rng::new(1, 1));
        let fault = FaultKind::Clog;
        let lasts = 500_000;
        clogged.begin(
            &Injection { number: 0, at: 0, trigger: None, lasts, fault, target: Target::Node(0), seed: 0 },
            0,
        );
        assert!(at(&clogged.route(0, 0, 1, "")) >= lasts);
    }
}
