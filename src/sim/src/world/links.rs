//! The links between nodes: who calls whom, the handshakes, the rollback markers, and the end of former members.
//!
//! A message needs a connection that its sender has opened, or its receiver if it is a response. A connection lasts until
//! one end restarts or refuses the other. The whole cluster has moved since its start: the replicated configuration has
//! stale addresses for the bootstrap members, and only the hints in the nodes' files lead to them.
//!
//! Byzantine nodes have all the links that they want. They tell an honest caller that it was removed, and claim to
//! remember markers that the caller never had.

use std::collections::{BTreeMap, BTreeSet};

use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_core::transport::{Lane, LinkEvent};
use consensusctl_core::{Configuration, FaultModel, Lsn, NodeId, VecMap};
use consensusctl_engine::{
    AddressBook, CHECK_INTERVAL, Commits, Greeting, Handshake, MarkerKeeper, Markers, MemberTracker, Peering,
};
use consensusctl_wal::{RollbackMarker, SignedMarker};

use super::event::{SimEvent, StageStep};
use super::node::{Availability, NodeCrash};
use super::round_trips::RoundTrips;
use super::{Workload, World};
use crate::invariants::misfits::check_misfits;
use crate::invariants::quorums::max_liars;

/// How often a node calls the peers to which it has no connection, in microseconds.
const TICK_US: u64 = 250_000;

/// The number of ticks between a simulated node's writes of its rollback markers.
///
/// A rollback marker lets a node detect that its disk was replaced by an older copy.
const WRITE_TICKS: u64 = MarkerKeeper::INTERVAL.as_micros() as u64 / TICK_US;

/// The number of ticks between two rounds of the consistency check.
const CHECK_TICKS: u64 = CHECK_INTERVAL.as_micros() as u64 / TICK_US;

/// After how many ticks a node probes its connections: as often as a real node.
const PROBE_TICKS: u64 = 4;

/// How often a liar trickles bytes in each tick: often enough to hold a timer of 100 ms.
const TRICKLES_PER_TICK: u64 = 3;

/// The links of a running node.
pub(crate) struct NodeLinks {
    /// The node's stored rollback markers. They record how far its log and its peers' logs had got, which reveals a
    /// disk that was replaced by an older copy.
    pub(super) markers: MarkerKeeper,
    handshake: Handshake,
    pub(crate) commits: Commits,
    addresses: AddressBook,
    /// The members that are listed in the node's configuration file.
    listed: BTreeSet<NodeId>,
    members: MemberTracker,
    cut_off: BTreeSet<NodeId>,
    /// The peers that have said that this node was removed.
    reporting: BTreeSet<NodeId>,
    /// The connections that this node has opened, keyed by the peer's index in the list of nodes.
    ///
    /// Each value is the number of times the peer had crashed when the connection was opened.
    connections: VecMap<usize, u32>,
    /// The address that each calling peer gave for itself in its handshake, so that it can be called back.
    named: BTreeMap<NodeId, String>,
    /// The durable log position that each peer reported in its last complete handshake. The simulator records this
    /// independently of the code under test.
    told: BTreeMap<usize, RollbackMarker>,
    ticks: u64,
    /// The round trips to each peer, by the peer's position.
    round_trips: VecMap<usize, RoundTrips>,
    /// Whether a look at the node's uplink is scheduled.
    pub(super) watches_uplink: bool,
}

impl NodeLinks {
    /// The links of node `me`, which has just recovered `replica`. The node's cluster file lists the members `listed`.
    pub(super) fn new<P: Simulated>(
        me: NodeId,
        peering: Peering,
        listed: BTreeSet<NodeId>,
        replica: &P,
    ) -> Self {
        let Peering { handshake, commits, markers, members } = peering;
        let cut_off = replica.decided_configuration().removed().clone();
        let mut addresses = AddressBook::new(me, listed.iter().map(|id| (*id, address_of(*id))).collect());
        addresses.follow(members.configuration());
        addresses.cut_off(&cut_off);
        Self {
            markers,
            handshake,
            commits,
            addresses,
            listed,
            members,
            cut_off,
            reporting: BTreeSet::new(),
            connections: VecMap::new(),
            named: BTreeMap::new(),
            told: BTreeMap::new(),
            ticks: 0,
            round_trips: VecMap::new(),
            watches_uplink: false,
        }
    }

    /// Checks that node `me` would connect to each other member at the address that the cluster's configuration lists
    /// for that member.
    ///
    /// Members that `me` knows to have been removed are skipped.
    fn check_addresses(&self, me: NodeId, configuration: &Configuration) -> CheckResult {
        let mut others = configuration.members().filter(|(id, _)| *id != me && !self.cut_off.contains(id));
        let has = |id, address| self.addresses.peers().get(&id).is_some_and(|known| known.contains(address));
        let Some((id, member)) = others.find(|(id, member)| !has(*id, &member.address)) else {
            return Ok(());
        };
        let detail = format!("node {me} does not call node {id} at its address `{}`", member.address);
        Err(Violation::new("members-are-called", detail))
    }
}

/// Where a node listens.
pub(crate) fn address_of(id: NodeId) -> String {
    format!("n{id}")
}

impl<P: Simulated, W: Workload> World<P, W> {
    /// Runs a round of the task that saves the rollback markers of node `n`. If the disk fails, the node is down
    /// afterwards.
    pub(super) fn write_markers(&mut self, n: usize) -> CheckResult {
        let NodeLinks { markers, handshake, commits, .. } = &mut self.replica(n).links;
        let current = markers.current(handshake, commits);
        match markers.save_round(current) {
            Ok(saved) => handshake.on_stored(saved),
            Err(error) => return self.disk_failed(n, &error),
        }
        Ok(())
    }

    /// Whether there is a connection that can carry `message` from node `from` to node `to`.
    ///
    /// If the sender must first open its own connection to the receiver, this also schedules a connection attempt, so
    /// that later messages get through.
    pub(super) fn has_link(&mut self, from: usize, to: usize, message: &P::Message) -> bool {
        let lane = P::lane(message);
        let id = self.nodes[to].id;
        let NodeLinks { addresses, named, .. } = &mut self.replica(from).links;
        if addresses.call_back(id, lane, || named.remove(&id)) {
            self.later(from, 0, StageStep::Dial);
        }
        let (caller, target) = if matches!(lane, Lane::Request(_)) { (from, to) } else { (to, from) };
        self.is_open(caller, target)
    }

    /// Whether `caller` has a connection to `target` that both ends accept.
    fn is_open(&self, caller: usize, target: usize) -> bool {
        let links = |n: usize| self.nodes[n].replica.as_ref().map(|replica| &replica.links);
        let refuses = |n: usize, peer: usize| {
            !self.nodes[n].byzantine && links(n).is_some_and(|it| it.cut_off.contains(&self.nodes[peer].id))
        };
        let is_open =
            self.nodes[caller].byzantine || self.nodes[target].byzantine || self.is_connected(caller, target);
        is_open && !refuses(caller, target) && !refuses(target, caller)
    }

    fn is_connected(&self, caller: usize, target: usize) -> bool {
        let opened = self.nodes[caller].replica.as_ref().and_then(|it| it.links.connections.get(&target));
        opened.is_some_and(|incarnation| self.nodes[target].runs(*incarnation))
    }

    /// Adjusts the links of node `n` after a batch of its core. Returns whether the node must end as a former member.
    pub(super) fn follow_members(&mut self, n: usize) -> bool {
        let now = self.nodes[n].clock.at(self.now);
        let replica = self.replica(n);
        let links = &mut replica.links;
        let changes = links.members.follow(now, replica.sequencer.protocol(), || links.reporting.clone());
        if let Some(configuration) = &changes.configuration {
            links.addresses.follow(configuration);
            links
                .connections
                .retain(|peer, _| links.addresses.peers().contains_key(&NodeId::from_position(*peer)));
            self.later(n, 0, StageStep::Dial);
        }
        if let Some(removed) = changes.cut_off {
            let links = &mut self.replica(n).links;
            links.addresses.cut_off(&removed);
            links.cut_off = removed;
        }
        changes.is_removed && !self.nodes[n].byzantine
    }

    /// Queues the round trip from node `n` to `peer` for the next batch, if the round trip has changed. Also schedules
    /// the bytes that a lying peer trickles until the next tick.
    fn observe_link(&mut self, n: usize, peer: usize) {
        let id = self.nodes[peer].id;
        let is_known = self.replica(n).links.addresses.peers().contains_key(&id);
        if id == self.nodes[n].id || !is_known || !self.nodes[peer].is_awake() || !self.is_open(n, peer) {
            return;
        }
        let Some(measured) = self.sample_round_trip(n, peer) else { return };
        let lies = self.nodes[peer].is_lying();
        let sample = self.plan.link_forgery.round_trip.filter(|_| lies).unwrap_or(measured);
        let now = self.now;
        let replica = self.replica(n);
        if let Some(round_trip) = replica.links.round_trips.entry(peer).or_default().add(now, sample) {
            replica.loops.core.push_link_event(id, LinkEvent::RoundTrip(round_trip));
        }
        if lies && !self.plan.link_forgery.trickle.is_empty() {
            for number in 0..TRICKLES_PER_TICK {
                let events = self.plan.link_forgery.trickle.iter().map(|event| (id, *event)).collect();
                self.later(n, number * TICK_US / TRICKLES_PER_TICK, StageStep::LinkEvents(events));
            }
        }
    }

    /// Runs the periodic work of node `n`: observes links, wakes idle threads, writes rollback markers and dials peers.
    pub(super) fn on_links_tick(&mut self, n: usize) -> CheckResult {
        self.later(n, TICK_US, StageStep::Links);
        for peer in 0..self.plan.participants.nodes {
            self.observe_link(n, peer);
        }
        // The tasks of a real node wake the core regularly, by asking for its status.
        self.run_batch(n)?;
        let id = self.nodes[n].id;
        let Some(replica) = self.nodes[n].replica.as_mut() else { return Ok(()) };
        replica.links.ticks += 1;
        let ticks = replica.links.ticks;
        replica.links.check_addresses(id, replica.sequencer.protocol().configuration())?;
        let floor = Markers::superseded(&replica.executor.state().clients, (id, replica.core.incarnation));
        self.on_log_timer(n);
        if self.nodes[n].byzantine {
            return Ok(());
        } else if floor.is_some() {
            return self.start_again(n, floor);
        }
        if (ticks - 1).is_multiple_of(WRITE_TICKS) {
            self.write_markers(n)?;
        }
        // A session shows no state that could diverge, and its program must be small.
        if !W::IS_INTERACTIVE && ticks.is_multiple_of(CHECK_TICKS) && self.nodes[n].replica.is_some() {
            self.check_consistency(n)?;
        }
        self.dial_all(n, ticks.is_multiple_of(PROBE_TICKS))
    }

    /// Connects node `n` to the peers to which it has no connection. If `probes` is set, also repeats the handshake on
    /// the existing connections.
    pub(super) fn dial_all(&mut self, n: usize, probes: bool) -> CheckResult {
        for peer in 0..self.plan.participants.nodes {
            if probes || !self.is_connected(n, peer) {
                self.dial(n, peer)?;
            }
        }
        Ok(())
    }

    /// Whether node `caller` can currently connect to node `target`.
    ///
    /// Both must be running, unpaused and able to exchange messages. In addition, `caller` must be honest and know the
    /// correct address of `target`.
    fn reaches(&self, caller: usize, target: usize) -> bool {
        let id = self.nodes[target].id;
        let addresses =
            self.nodes[caller].replica.as_ref().and_then(|it| it.links.addresses.peers().get(&id));
        !self.nodes[caller].byzantine
            && self.nodes[caller].is_awake()
            && self.nodes[target].is_awake()
            && self.hear_each_other(caller, target)
            && addresses.is_some_and(|addresses| addresses.contains(&address_of(id)))
    }

    fn dial(&mut self, caller: usize, target: usize) -> CheckResult {
        if !self.reaches(caller, target) {
            return Ok(());
        }
        let ids = [caller, target].map(|n| self.nodes[n].id);
        let incarnation = self.nodes[target].incarnation;
        let is_new = !self.is_connected(caller, target);
        self.replica(caller).links.connections.remove(&target);
        if self.nodes[target].byzantine {
            self.deceive(caller, target);
        } else if self.replica(target).links.cut_off.contains(&ids[0]) {
            self.replica(caller).links.reporting.insert(ids[1]);
        } else if (!is_new || self.greet(caller, target, true)?) && self.greet(caller, target, false)? {
            let links = &mut self.replica(caller).links;
            links.connections.insert(target, incarnation);
            links.reporting.remove(&ids[1]);
            if is_new {
                self.queue.immediately(SimEvent::Node { node: target, incarnation, step: StageStep::Dial });
            }
        }
        for n in [caller, target] {
            if self.replica(n).links.handshake.witness().is_some() {
                self.start_again(n, None)?;
            }
        }
        Ok(())
    }

    fn handshake(&mut self, n: usize) -> &mut Handshake {
        let durable = self.nodes[n].storage.highest_lsn.min(self.replica(n).log.last_lsn);
        let handshake = &mut self.replica(n).links.handshake;
        handshake.on_durable(durable);
        handshake
    }

    /// One exchange of greetings. Returns whether both ends accept the other.
    fn greet(&mut self, caller: usize, target: usize, is_first: bool) -> CheckResult<bool> {
        let [(from, sent_at), (to, received_at)] =
            [caller, target].map(|n| (self.nodes[n].id, self.nodes[n].clock.at(self.now)));
        let greeting = self.handshake(caller).greeting(to, sent_at, is_first);
        let Ok(answer) = self.handshake(target).answer(from, "", &greeting, received_at) else {
            return Ok(false);
        };
        if !is_first && !self.replica(target).links.told.contains_key(&caller) {
            check_misfits(self.handshake(target), from, &greeting, &answer, received_at)?;
        }
        self.replica(target).links.named.insert(from, greeting.address);
        if self.handshake(caller).verify(to, "", &answer, sent_at).is_err() {
            return Ok(false);
        }
        for (n, peer, reached) in [(target, caller, greeting.reached), (caller, target, answer.reached)] {
            self.replica(n).links.told.extend(reached.filter(|_| !is_first).map(|it| (peer, it.marker)));
        }
        Ok(true)
    }

    /// Lets the Byzantine node `target` lie in a handshake with the honest `caller`. It claims that the caller was
    /// removed, and that the caller's log was once longer.
    fn deceive(&mut self, caller: usize, target: usize) {
        if !self.nodes[target].is_lying() || W::IS_INTERACTIVE {
            return;
        }
        let liar = self.nodes[target].id;
        let now = self.nodes[caller].clock.at(self.now);
        let greeting = self.handshake(caller).greeting(liar, now, false);
        let further = |it: SignedMarker| SignedMarker {
            marker: RollbackMarker { last_lsn: Lsn(u64::MAX), ..it.marker },
            ..it
        };
        let remembered = greeting.reached.map(further);
        let answer = Greeting { remembered, reached: None, is_recent: false, ..greeting };
        let _ = self.handshake(caller).verify(liar, "", &answer, now);
        self.replica(caller).links.reporting.insert(liar);
    }

    /// Finds a peer that can reveal that node `n`'s disk was rolled back to an older copy.
    ///
    /// The peer must remember a later log position of `n` than the copy has, and be able to call `n` as soon as `n`
    /// starts.
    pub(super) fn witness_against(&self, n: usize) -> Option<usize> {
        let node = &self.nodes[n];
        let (data, last_lsn) = node.storage.rolled_back?;
        let is_later = node.storage.marker.is_some_and(|last| last.incarnation < self.wall_time(n).0);
        if !is_later || node.storage.full || node.storage.armed.is_some() || node.pause.faults > 0 {
            return None;
        }
        (0..self.plan.participants.nodes).find(|peer| {
            let Some(replica) = self.nodes[*peer].replica.as_ref() else { return false };
            let addresses = replica.links.addresses.peers().get(&node.id);
            replica.links.told.get(&n).is_some_and(|told| told.data_id == data && told.last_lsn > last_lsn)
                && addresses.is_some_and(|addresses| addresses.contains(&address_of(node.id)))
                && self.nodes[*peer].pause.faults == 0
                && self.hear_each_other(*peer, n)
                && self.observed.members.committed.get(self.nodes[*peer].id).is_some()
        })
    }

    /// Checks that node `n`, whose marker shows an older copy, opens no link before it has heard the peer `witness`.
    pub(super) fn check_isolated(&mut self, n: usize, witness: usize) -> CheckResult {
        for peer in (0..self.plan.participants.nodes).filter(|peer| ![n, witness].contains(peer)) {
            if self.reaches(peer, n) && self.greet(peer, n, true)? && self.greet(peer, n, false)? {
                let [name, peer] = [n, peer].map(|n| self.nodes[n].name());
                let detail =
                    format!("{name} opens a link to {peer}, although its marker shows an older copy");
                return Err(Violation::new("old-copies-are-noticed", detail));
            }
        }
        Ok(())
    }

    /// Checks that node `n` stops when the peer `witness` calls it and reveals that its data was rolled back.
    ///
    /// Used when the node's whole host was restored from an older copy, so that the node cannot detect this alone.
    pub(super) fn expose(&mut self, n: usize, witness: usize) -> CheckResult {
        // The node has called first, but the connection broke before the answer.
        let [(id, sent_at), (to, received_at)] =
            [n, witness].map(|n| (self.nodes[n].id, self.nodes[n].clock.at(self.now)));
        let greeting = self.handshake(n).greeting(to, sent_at, true);
        let _ = self.handshake(witness).answer(id, "", &greeting, received_at);
        self.dial(witness, n)?;
        if self.nodes[n].replica.is_none() {
            return Ok(());
        }
        let name = self.nodes[n].name();
        let witness = self.nodes[witness].name();
        let detail = format!("{name} keeps running with an older copy, although {witness} remembers more");
        Err(Violation::new("old-copies-are-noticed", detail))
    }

    /// Restarts a node that has learned from a peer that its data was rolled back, or that its incarnation number is
    /// too low. Fails if the node has not actually lost anything.
    fn start_again(&mut self, n: usize, floor: Option<u64>) -> CheckResult {
        let is_old_copy = self.replica(n).links.handshake.remembered().old_copy.is_some();
        let storage = &self.nodes[n].storage;
        if storage.rolled_back.is_none() && storage.forgotten.is_none() {
            let detail =
                format!("{} believes that it has forgotten something, but it has not", self.nodes[n].name());
            return Err(Violation::new("restarts-have-causes", detail));
        }
        let NodeLinks { markers, handshake, commits, .. } = &mut self.replica(n).links;
        let current = markers.current(handshake, commits);
        // If this fails, it learns it again.
        let is_saved = markers.save_for_restart(current, floor).is_ok();
        self.nodes[n].storage.is_exposed |= is_saved && is_old_copy;
        let why = if is_old_copy {
            "a peer shows that it has an older copy"
        } else {
            "it needs a higher incarnation"
        };
        self.crash(n, &NodeCrash { disk: None, away: 10_000, why });
        Ok(())
    }

    pub(super) fn end_removed(&mut self, n: usize) -> CheckResult {
        if !self.observed.members.committed.removed().contains(&self.nodes[n].id) {
            let detail = format!("{} ends as a former member, but it was not removed", self.nodes[n].name());
            return Err(Violation::new("removals-are-real", detail));
        }
        self.crash(n, &NodeCrash { disk: None, away: 0, why: "it was removed" });
        self.nodes[n].availability = Availability::Removed;
        Ok(())
    }

    /// Returns a violation if a removed node is still running, although it can reach enough of `members` to learn of
    /// its removal.
    ///
    /// Under crash faults, one member is enough. Under BFT, f + 1 members are needed, where f is based on the total
    /// number of simulated nodes. A member then counts only if the removed node has it in its configuration file and
    /// knows it as a voter.
    pub(super) fn unfinished_removal(&self, members: &[usize]) -> Option<Violation> {
        let is_told = |n: &usize| {
            let Some(replica) = &self.nodes[*n].replica else { return false };
            let is_known = |id| {
                replica.links.listed.contains(&id)
                    && replica.sequencer.protocol().decided_configuration().is_voter(id)
            };
            let is_witness = |peer: &&usize| {
                self.reaches(*n, **peer)
                    && (P::FAULT_MODEL == FaultModel::Crash || is_known(self.nodes[**peer].id))
            };
            members.iter().filter(is_witness).count()
                > max_liars(P::FAULT_MODEL, self.plan.participants.nodes)
        };
        let mut removed = self.observed.members.committed.removed().iter().map(|id| id.position());
        let name = self.nodes[removed.find(is_told)?].name();
        Some(Violation::new("removed-nodes-end", format!("{name} was removed, but keeps running")))
    }
}
