//! Narrow links and late timers. The simulator's shadows judge every step of these tests.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use consensusctl_core::transport::{Lane, LinkEvent, Wire as _};
use consensusctl_core::{
    FailureDetection as _, Input, Message as _, NodeId, Pressure, Proposal, RejectReason, Role, Shortage,
};

use super::cluster::{Cluster, Envelope};
use crate::message::lanes::{
    APPEND_ENTRIES, FORWARD, INSTALL_SNAPSHOT, READ_INDEX, REQUEST_VOTE, TIMEOUT_NOW,
};
use crate::{Body, Raft};

const MEGABYTE: usize = 1_000_000;
const TICK_MS: u64 = 10;
/// What an uplink of 5 Mbit/s carries in one tick.
const TICK_BYTES: usize = 6250;

/// The messages of one lane to one receiver, each with its unsent bytes.
type Stream = VecDeque<(Envelope, usize)>;

/// Uplinks that are shared evenly among each host's busy streams.
#[derive(Default)]
struct Uplinks {
    streams: BTreeMap<(u64, u64, Lane), Stream>,
    /// The bytes sent, by sender and receiver.
    sent: BTreeMap<(u64, u64), usize>,
}

impl Uplinks {
    fn run(&mut self, cluster: &mut Cluster, millis: u64) {
        for _ in 0..millis / TICK_MS {
            for envelope in cluster.network.drain(..) {
                let size = envelope.message.size();
                let key = (envelope.from, envelope.to, Raft::lane(&envelope.message));
                *self.sent.entry((envelope.from, envelope.to)).or_default() += size;
                self.streams.entry(key).or_default().push_back((envelope, size));
            }
            cluster.now = cluster.now + Duration::from_millis(TICK_MS);
            self.carry(cluster);
            (1..=3).for_each(|id| cluster.handle(id, Input::Timeout));
        }
    }

    fn carry(&mut self, cluster: &mut Cluster) {
        self.streams.retain(|_, stream| !stream.is_empty());
        let senders: Vec<u64> = self.streams.keys().map(|key| key.0).collect();
        for (&(from, to, lane), stream) in &mut self.streams {
            let mut bytes = TICK_BYTES / senders.iter().filter(|sender| **sender == from).count();
            while let Some((envelope, unsent)) = stream.pop_front_if(|(_, unsent)| *unsent <= bytes) {
                bytes -= unsent;
                cluster.deliver(envelope);
            }
            if let Some((_, unsent)) = stream.front_mut() {
                *unsent -= bytes;
                report(cluster, from, to, LinkEvent::Queued { lane });
                report(cluster, to, from, LinkEvent::Arriving { lane, bytes });
            }
        }
    }
}

fn report(cluster: &mut Cluster, id: u64, peer: u64, event: LinkEvent) {
    cluster.handle(id, Input::Link { peer: NodeId(peer), event });
}

fn arriving(rpc: usize) -> LinkEvent {
    LinkEvent::Arriving { lane: Lane::Request(rpc), bytes: 1 }
}

fn propose_megabyte(cluster: &mut Cluster, id: u64) {
    let proposal = Proposal { command: vec![b'x'; MEGABYTE].into(), ..cluster.proposal(id, "") };
    cluster.handle(id, Input::Propose(vec![proposal]));
}

fn oversleep(cluster: &mut Cluster, id: u64) {
    cluster.now = cluster.now + Duration::from_millis(700);
    cluster.handle(id, Input::Timeout);
}

#[test]
fn a_large_proposal_crosses_each_narrow_link_once_and_causes_no_election() {
    let mut cluster = Cluster::shadowed(|_| {});
    let mut uplinks = Uplinks::default();
    propose_megabyte(&mut cluster, 2);
    uplinks.run(&mut cluster, 2_000);
    cluster.read(1, 1);
    uplinks.run(&mut cluster, 2_000);
    assert!(cluster.node(1).status().peers.iter().all(|peer| peer.active));
    assert!(cluster.node(1).reads.is_empty(), "signs of life confirm no read");
    uplinks.run(&mut cluster, 2_000);
    assert_eq!((cluster.raft(1).term().0, cluster.commit(2)), (1, 2));
    assert!(cluster.node(1).reads[0].1.is_ok());
    assert!(uplinks.sent.values().all(|bytes| *bytes < 2 * MEGABYTE), "{:?}", uplinks.sent);
}

#[test]
fn a_stall_is_tolerated_only_after_a_slow_message_and_stops_the_leases() {
    for (transfer_ms, is_tolerated) in [(200, false), (500, true)] {
        let mut cluster = Cluster::shadowed(|_| {});
        propose_megabyte(&mut cluster, 1);
        Uplinks::default().run(&mut cluster, transfer_ms);
        cluster.isolate(1);
        cluster.advance(700);
        assert!((1..=3).all(|id| cluster.raft(id).working_leader() != Some(NodeId(1))));
        for (millis, stays) in [(500, is_tolerated), (1_800, is_tolerated), (1_500, false)] {
            cluster.advance(millis);
            assert_eq!(cluster.role(1) == Role::Leader, stays);
            assert_eq!(cluster.raft(2).term().0 == 1, stays);
        }
    }
}

#[test]
fn a_pre_candidate_gives_up_when_a_stalled_message_continues() {
    let mut cluster = Cluster::shadowed(|_| {});
    cluster.isolate(2);
    cluster.advance(500);
    assert_eq!(cluster.role(2), Role::PreCandidate);
    report(&mut cluster, 2, 1, arriving(APPEND_ENTRIES));
    assert_eq!(cluster.role(2), Role::Follower);
}

#[test]
fn transfers_give_calls_at_most_one_more_timeout() {
    let mut cluster = Cluster::shadowed(|_| {});
    let timeout = cluster.raft(2).server.clients.timeout;
    let end = cluster.now + timeout * 2;
    cluster.isolate(2);
    cluster.propose(2, "a");
    cluster.read(2, 1);
    while cluster.now < end {
        assert!(cluster.node(2).rejected.is_empty() && cluster.node(2).reads.is_empty());
        report(&mut cluster, 2, 1, arriving(APPEND_ENTRIES));
        cluster.advance(100);
    }
    assert_eq!((cluster.node(2).rejected.len(), cluster.node(2).reads.len()), (1, 1));
}

#[test]
fn an_overloaded_leader_uses_half_of_its_uplink_for_calls_that_succeed() {
    for pause in [500, 2_000] {
        let mut cluster = Cluster::shadowed(|_| {});
        let mut uplinks = Uplinks::default();
        let calls = 40_000 / pause;
        for _ in 0..calls {
            propose_megabyte(&mut cluster, 1);
            uplinks.run(&mut cluster, pause);
        }
        uplinks.run(&mut cluster, 5_000);
        let rejected = &cluster.node(1).rejected;
        assert!(rejected.iter().any(|(_, rejection)| rejection.reason == RejectReason::TooManyRequests));
        // In 45 s, the uplink carries 14 MB to each of the two followers.
        assert!(calls - rejected.len() as u64 >= 7, "{rejected:?}");
        assert_eq!(cluster.raft(1).term().0, 1);
    }
}

#[test]
fn no_request_is_sent_again_while_a_copy_is_queued() {
    type Begin = fn(&mut Cluster);
    let snapshot: Begin = |cluster| {
        cluster.isolate(2);
        cluster.propose_batch(1, 20);
        cluster.settle();
        cluster.finish_checkpoint(1);
        cluster.heal();
    };
    let full_disk: Begin = |cluster| {
        cluster.storage(2, Pressure::Full(Shortage::Disk));
        propose_megabyte(cluster, 1);
        cluster.advance(60);
    };
    let campaign: Begin = |cluster| {
        cluster.isolate(2);
        cluster.campaign(2);
    };
    let transfer: Begin = |cluster| cluster.handle(1, Input::TransferLeadership(Some(NodeId(2))));
    for (rpc, name) in Raft::LANES.iter().enumerate() {
        let (from, to, millis, begin): (u64, u64, u64, Begin) = match rpc {
            REQUEST_VOTE => (2, 1, 130, campaign),
            APPEND_ENTRIES => (1, 2, 2_000, full_disk),
            INSTALL_SNAPSHOT => (1, 2, 2_000, snapshot),
            TIMEOUT_NOW => (1, 2, 200, transfer),
            FORWARD => (2, 1, 2_000, |cluster| _ = cluster.propose(2, "a")),
            READ_INDEX => (2, 1, 2_000, |cluster| cluster.read(2, 1)),
            _ => panic!("the lane {name} needs a case"),
        };
        let mut cluster = Cluster::shadowed(|options| {
            options.snapshot_log_bytes = 300;
            options.keep_log_bytes = 0;
        });
        begin(&mut cluster);
        let lane = Lane::Request(rpc);
        let mut count_requests = |millis: u64, is_queued: bool| {
            let mut requests = 0;
            for _ in 0..millis / TICK_MS {
                cluster.now = cluster.now + Duration::from_millis(TICK_MS);
                if is_queued {
                    report(&mut cluster, from, to, LinkEvent::Queued { lane });
                }
                (1..=3).for_each(|id| cluster.handle(id, Input::Timeout));
                while let Some(envelope) = cluster.network.pop_front() {
                    let message = &envelope.message;
                    let is_heartbeat =
                        matches!(&message.body, Body::AppendEntries(it) if it.entries.is_empty());
                    if (envelope.from, envelope.to, Raft::lane(message)) == (from, to, lane) && !is_heartbeat
                    {
                        requests += 1;
                    } else {
                        cluster.deliver(envelope);
                    }
                }
            }
            requests
        };
        count_requests(60, true);
        assert_eq!(count_requests(millis, true), 0, "{name}");
        assert!(count_requests(millis, false) > 0, "{name}");
    }
}

#[test]
fn a_large_probe_is_not_sent_again_while_the_follower_writes_it() {
    let mut cluster = Cluster::shadowed(|_| {});
    cluster.isolate(2);
    propose_megabyte(&mut cluster, 1);
    cluster.settle();
    cluster.heal();
    cluster.node_mut(2).disk_on = false;
    let mut uplinks = Uplinks::default();
    uplinks.run(&mut cluster, 3_000);
    assert_eq!(uplinks.sent[&(1, 2)] / MEGABYTE, 1);
}

#[test]
fn a_new_leader_stays_while_its_first_message_arrives() {
    let mut cluster = Cluster::shadowed(|_| {});
    cluster.handle(1, Input::TransferLeadership(Some(NodeId(2))));
    while cluster.deliver_if(|envelope| envelope.message.kind() != "AppendEntries") {}
    cluster.block(2, 1);
    cluster.block(2, 3);
    for _ in 0..100 {
        report(&mut cluster, 3, 2, arriving(APPEND_ENTRIES));
        cluster.advance(30);
    }
    assert_eq!((cluster.role(2), cluster.raft(3).term().0), (Role::Leader, 2));
}

#[test]
fn the_queue_of_a_deposed_leader_blocks_no_election() {
    let mut cluster = Cluster::shadowed(|_| {});
    cluster.block(2, 1);
    cluster.block(3, 1);
    for _ in 0..100 {
        (2..=3).for_each(|id| report(&mut cluster, id, 1, arriving(APPEND_ENTRIES)));
        cluster.advance(30);
    }
    assert!((2..=3).any(|id| cluster.role(id) == Role::Leader));
}

#[test]
fn forwarded_bytes_keep_a_leader_only_for_a_while() {
    let mut cluster = Cluster::shadowed(|_| {});
    cluster.isolate(1);
    for (ticks, leads) in [(80, true), (20, false)] {
        for _ in 0..ticks {
            report(&mut cluster, 1, 2, arriving(FORWARD));
            cluster.advance(TICK_MS);
        }
        assert_eq!(cluster.role(1) == Role::Leader, leads);
    }
}

#[test]
fn a_late_server_excuses_its_peers_once() {
    for (id, role) in [(1, Role::Leader), (2, Role::Follower)] {
        let mut cluster = Cluster::shadowed(|_| {});
        oversleep(&mut cluster, id);
        assert_eq!(cluster.role(id), role);
        oversleep(&mut cluster, id);
        assert_ne!(cluster.role(id), role);
    }
}

#[test]
fn a_late_leader_prolongs_its_transfer_once() {
    let mut cluster = Cluster::shadowed(|_| {});
    cluster.handle(1, Input::TransferLeadership(Some(NodeId(2))));
    for has_failed in [false, true] {
        oversleep(&mut cluster, 1);
        assert_eq!(cluster.journal.contains("transfer failed"), has_failed);
    }
}

#[test]
fn a_leaders_read_that_began_while_messages_were_blocked_is_served() {
    let mut cluster = Cluster::shadowed(|options| options.snapshot_log_bytes = 1);
    cluster.node_mut(1).disk_on = false;
    cluster.finish_checkpoint(1);
    cluster.block(2, 3);
    cluster.block(3, 2);
    cluster.advance(310);
    cluster.read(1, 1);
    cluster.sync(1);
    cluster.advance(100);
    assert!(cluster.node(1).reads[0].1.is_ok());
}
