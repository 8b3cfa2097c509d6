//! What a single replica reports and sends.

use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::{Index, Lsn, Outcome, Recovered, RequestId, RequestStatus, SnapshotSize};

use super::*;
use crate::check::Checker;
use crate::message::{ReadReport, ReadRound, Stable, Status};
use crate::proof::ChainLink;
use crate::protocol::Pbft;
use crate::state::record::Record;
use crate::state::tests::{DIGEST, at, batch, decided, receivers, setup, status};
use crate::testing::{CLIENT, Signers};

fn recover(id: u64, records: Vec<Record>) -> Replica {
    let recovered = Recovered {
        preview: Box::new(drop),
        snapshot: None,
        snapshot_size: SnapshotSize::default(),
        next_lsn: Lsn(records.len() as u64 + 1),
        records: Box::new((1..).map(Lsn).zip(records)),
        execute: Box::new(drop),
    };
    Replica::recover(&setup(id), recovered).unwrap()
}

fn accepted(slot: u64) -> Record {
    let pre_prepare = Signers::new(4).pre_prepare(View::ZERO, Sequence(slot), batch(slot).digest());
    Record::PrePrepare { pre_prepare, batch: Some(batch(slot)) }
}

fn id(counter: u64) -> RequestId {
    RequestId { origin: NodeId(CLIENT), incarnation: 1, counter }
}

#[test]
fn the_status_shows_the_progress_and_the_timer_of_a_waiting_request() {
    let mut replica = recover(2, vec![decided(1), decided(2), accepted(3)]);
    let out = &mut Out::default();
    assert_eq!(replica.working_primary(), None);
    assert_eq!(replica.status().why, ["hears 1 of 4 replicas, itself included; a quorum is 3"]);
    (3..=4).for_each(|peer| replica.on_status(NodeId(peer), status(peer, 0), out));
    for counter in [8, 9] {
        replica.on_request(NodeId(CLIENT), Signers::new(4).request([counter]), out).unwrap();
        replica.handle(at(0), Input::RequestStatuses(vec![(id(counter), RequestStatus::NotExecuted)]), out);
    }
    assert_eq!((replica.admitted_requests(), replica.waiting_requests().len()), (2, 2));
    replica.on_applied(Index(1), vec![(id(8), Outcome::Forgotten)], out);
    // Each null request is followed by a checkpoint, and one output has room for only one.
    replica.execute_decided(&mut Out::default());
    let shown = replica.status();
    assert_eq!((shown.last, shown.committed, shown.applied, replica.applied().0), (3, 2, 1, 1));
    assert_eq!([shown.leader, replica.working_primary()], [Some(NodeId(1)); 2]);
    assert!(shown.why.is_empty() && !shown.abstains);

    let inspection = replica.inspection(at(100));
    assert_eq!(inspection.slots.iter().map(|slot| slot.index.0).collect::<Vec<_>>(), [1, 2, 3]);
    assert_eq!(
        inspection.timer.map(|timer| (timer.name, timer.left.as_millis())),
        Some(("request timer", 400))
    );
    assert_eq!(replica.timed_request(), Some((2, Duration::from_millis(500))));
    for (now, is_in_time) in [(249, true), (250, false), (500, false)] {
        replica.ctx.now = at(now);
        assert_eq!(replica.serves_in_time(), is_in_time);
    }
    assert_eq!(replica.status().why[1..], ["a request has been waiting to be ordered for 0.5 s"]);
    replica.ctx.options.window = 2;
    assert_eq!(replica.status().why[1], "the window is full: no new checkpoint has become stable");
}

#[test]
fn during_a_view_change_the_status_shows_no_leader_and_where_each_peer_is() {
    let own = Signers::new(4).view_change(2, View(2), Stable::default(), Vec::new());
    let mut replica = recover(2, vec![Record::ViewChange(own)]);
    assert_eq!((replica.status().leader, replica.votes_kept()), (None, (0, 1)));
    for (view, active, state) in [
        (1, true, "in an earlier view"),
        (2, false, "waiting for this view"),
        (2, true, "in this view"),
        (3, true, "in a later view"),
    ] {
        replica.on_status(
            NodeId(1),
            Status { view: View(view), active, ..status(1, 0) },
            &mut Out::default(),
        );
        assert_eq!(replica.status().peers[0].state, state);
    }
}

#[test]
fn a_primary_whose_key_is_spent_abstains() {
    let mut replica = recover(1, Vec::new());
    replica.ctx.key_is_spent = true;
    let shown = replica.status();
    assert!(shown.abstains && shown.needs_key && shown.leader.is_none());
    assert!(!replica.is_primary() && !replica.ctx.is_voter() && !replica.ctx.is_member());
}

#[test]
fn only_the_primary_hands_over_and_only_to_the_next_primary() {
    for (id, successor, view) in [(1, None, 1), (1, Some(2), 1), (1, Some(3), 0), (2, None, 0)] {
        let mut replica = recover(id, Vec::new());
        replica.handle(at(0), Input::TransferLeadership(successor.map(NodeId)), &mut Out::default());
        assert_eq!(replica.view(), View(view));
    }
}

#[test]
fn answers_are_split_into_replies_of_one_mebibyte() {
    let mut out = Out::default();
    let answers = [1025, 512, 512, 1, 1].map(|kib| Outcome::Answered(Bytes::from(vec![0; kib << 10])));
    recover(2, Vec::new()).on_applied(Index(1), (1..).map(id).zip(answers).collect(), &mut out);
    let counts = out.messages.iter().map(|outgoing| match &outgoing.message {
        Message::Reply(reply) => reply.body.results.len(),
        _ => 0,
    });
    assert_eq!(counts.collect::<Vec<_>>(), [1, 2, 2]);
}

#[test]
fn recovery_drops_the_slots_that_are_neither_due_soon_nor_near_the_checkpoint() {
    let mut records = [256, 257, 488, 489].map(accepted).to_vec();
    records.push(Record::Stable(Signers::new(4).stable(Sequence(1000), DIGEST)));
    let replica = recover(2, records);
    assert_eq!(replica.slots().keys().map(|slot| slot.0).collect::<Vec<_>>(), [256, 489]);
    assert_eq!((replica.horizon(), replica.low_water_mark()), (Sequence(488), Sequence(1000)));
}

#[test]
fn peers_with_former_members_are_told_about_the_change_and_do_not_count_for_reads() {
    let certificate = Signers::new(4).config_certificate([1, 2, 3], &[1, 2, 3], Sequence(8));
    let mut replica = recover(2, vec![Record::Members(certificate)]);
    let out = &mut Out::default();
    assert_eq!((replica.status().adopted, replica.membership_changes()), (Some(8), vec![Sequence(8)]));
    replica.invite_silent_members(out);
    replica.help_with_members(&status(4, 0), out);
    replica.help_with_members(&Status { view: replica.view(), ..status(3, 8) }, out);
    assert_eq!(receivers(out), [1, 3, 4]);
    for (from, configuration, counts) in [(1, 8, true), (1, 0, false), (4, 8, false)] {
        let round = ReadRound { incarnation: 1, number: 1 };
        let report = ReadReport { round, configuration: Sequence(configuration), prepared: Sequence(8) };
        assert_eq!(replica.on_read_report(NodeId(from), report).is_ok(), counts);
    }
}

#[test]
fn a_replica_that_catches_up_on_many_configurations_introduces_itself_only_in_the_newest() {
    let signers = Signers::new(4);
    let change = |number: u64| {
        let members: &[u64] = if number.is_multiple_of(2) { &[1, 2, 3, 4] } else { &[1, 2, 3] };
        signers.config_certificate_after(number - 1, [1, 2, 3], members, Sequence(number))
    };
    let out = &mut Out::default();
    recover(2, Vec::new()).on_successors(NodeId(1), (1..=10).map(change).collect(), out).unwrap();
    let introductions = out.messages.iter().filter_map(|sent| match &sent.message {
        Message::Successors(changes) => Some((sent.to, changes.len())),
        _ => None,
    });
    assert_eq!(introductions.collect::<Vec<_>>(), [(NodeId(4), 10)]);
}

#[test]
fn announced_members_are_requested_from_each_announcer_with_backoff() {
    let mut replica = recover(2, Vec::new());
    let out = &mut Out::default();
    for (now, from) in [(0, 1), (49, 1), (49, 3), (50, 1), (149, 1)] {
        replica.ctx.now = at(now);
        replica.on_successors(NodeId(from), Vec::new(), out).unwrap();
    }
    assert_eq!(receivers(out), [1, 3, 1]);
}

#[test]
fn a_full_pool_is_blamed_on_the_client_and_not_on_the_replica_that_relays() {
    for (from, is_blamed) in [(CLIENT, true), (3, false)] {
        let mut replica = recover(1, Vec::new());
        replica.ctx.options.max_pending_requests = 0;
        let handled = replica.on_request(NodeId(from), Signers::new(4).request([1]), &mut Out::default());
        assert_eq!(handled.is_err(), is_blamed);
    }
}

#[test]
fn recovery_reads_configurations_in_any_order_up_to_a_gap() {
    let signers = Signers::new(6);
    let first = signers.config_certificate([1, 2, 3], &[2, 3, 4, 5], Sequence(8));
    let second = signers.config_certificate_after(8, [2, 3, 5], &[3, 4, 5, 6], Sequence(20));
    let first_copy = Record::MembersCopy(ChainLink::new(None, &first));
    let second_copy = Record::MembersCopy(ChainLink::new(Some(&first.configuration), &second));
    // The log was truncated in the middle of one series of copies.
    let replica = recover(3, vec![second_copy.clone(), first_copy, second_copy.clone()]);
    assert_eq!(replica.context().configurations.later_than(Sequence::ZERO), [first, second.clone()]);
    for after_gap in [second_copy, Record::Members(second)] {
        assert_eq!(recover(3, vec![after_gap]).membership_changes(), []);
    }
}

/// Hands `message` to the replica `to` through its checks, and returns what the replica does.
fn deliver(to: &mut Replica, from: u64, message: Message) -> Out {
    let checker = Checker::new(to.ctx.configurations.clone(), &to.ctx.options);
    let message = Checked::new::<Pbft>(&checker, NodeId(from), message).unwrap();
    let mut out = Out::default();
    to.on_message(NodeId(from), message, &mut out);
    out
}

#[test]
fn a_replica_learns_the_configurations_of_a_gap_from_a_peer_and_skips_none() {
    let signers = Signers::new(6);
    let first = signers.config_certificate([1, 2, 3], &[2, 3, 4, 5], Sequence(8));
    let second = signers.config_certificate_after(8, [2, 3, 4], &[3, 4, 5, 6], Sequence(20));
    let mut peer = recover(4, vec![Record::Members(first.clone()), Record::Members(second.clone())]);
    let mut log = vec![Record::MembersCopy(ChainLink::new(Some(&first.configuration), &second))];
    let mut replica = recover(3, log.clone());

    // The replica's snapshot has the second configuration, whose signers are also a quorum of the bootstrap members.
    replica.ctx.successor = Some(second.configuration.clone());
    replica.follow_successor(&second.stable, &mut Out::default());
    assert_eq!(replica.membership_changes(), []);

    let report = signers.signer(4).sign(Status { view: peer.view(), ..status(4, 20) });
    let fetch = deliver(&mut replica, 4, Message::Status(report)).messages.remove(0).message;
    let members = deliver(&mut peer, 3, fetch).messages.remove(0).message;
    let written = deliver(&mut replica, 4, members).records;
    log.extend(written.into_iter().map(|(_, record)| record));
    for replica in [replica, recover(3, log)] {
        assert_eq!(replica.ctx.configurations.later_than(Sequence::ZERO), [first.clone(), second.clone()]);
        assert_eq!(replica.view(), peer.view());
    }
}

/// What the first members have ordered above the snapshot is void, so the replica must not resume with them.
#[test]
fn a_replica_that_learns_only_a_part_of_a_gap_still_waits_for_the_members_of_its_snapshot() {
    let signers = Signers::new(6);
    let first = signers.config_certificate([1, 2, 3], &[2, 3, 4, 5], Sequence(8));
    let second = signers.config_certificate_after(8, [2, 3, 4], &[3, 4, 5, 6], Sequence(20));
    let mut replica = recover(3, Vec::new());
    replica.ctx.successor = Some(second.configuration.clone());

    replica.on_successors(NodeId(4), vec![first], &mut Out::default()).unwrap();
    // These signers are a quorum only of the bootstrap members.
    let weak = signers.config_certificate_after(8, [1, 2, 3], &[3, 4, 5, 6], Sequence(20));
    replica.follow_successor(&weak.stable, &mut Out::default());
    assert_eq!(replica.ctx.successor, Some(second.configuration.clone()));
    replica.on_successors(NodeId(4), vec![second], &mut Out::default()).unwrap();
    assert_eq!(replica.ctx.successor, None);
}
