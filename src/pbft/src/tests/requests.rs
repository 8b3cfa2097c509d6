//! Requests of honest and faulty clients (TOCS §4.2).

use bytes::Bytes;
use consensusctl_core::transport::{Lane, LinkEvent};
use consensusctl_core::{Input, NodeId, Outcome, RequestId, WallTime};

use super::cluster::Cluster;
use crate::message::{Message, Reply, Request, View, lanes};
use crate::testing::CLIENT;

#[test]
fn a_repeated_request_gets_the_same_answer_and_is_not_executed_again() {
    let mut cluster = Cluster::new(4);
    cluster.put(1, "a");
    cluster.put(2, "b");
    cluster.replies.clear();
    let first = cluster.sign(1, "a");
    cluster.send_to_all(&first);
    cluster.settle();
    assert_eq!(cluster.answered(1), 4, "every replica still has the answer");
    assert_eq!(cluster.applied(1), 2, "it did not use a slot");
    cluster.assert_equal(&["a", "b"]);
}

#[test]
fn a_request_that_is_repeated_after_a_view_change_is_not_executed_again() {
    let mut cluster = Cluster::new(4);
    let request = cluster.sign(1, "a");
    cluster.send_to_all(&request);
    cluster.deliver_kinds(&["PrePrepare", "Prepare"]);
    cluster.crash(1);
    cluster.send_to_all(&request);
    cluster.wait_until("the execution of the request", |cluster| {
        (2..=4).all(|id| cluster.executed(id).len() == 1)
    });
    cluster.send_to_all(&request);
    cluster.advance(2000);
    cluster.assert_equal(&["a"]);
    assert_eq!(cluster.answered(1), 3);
}

#[test]
fn a_backup_forwards_requests_to_the_primary() {
    let mut cluster = Cluster::new(4);
    let request = cluster.sign(1, "a");
    cluster.send(3, &request);
    cluster.settle();
    cluster.assert_equal(&["a"]);
}

#[test]
fn two_requests_with_the_same_id_do_no_harm() {
    let mut cluster = Cluster::new(4);
    let one = cluster.sign(1, "a");
    let other = cluster.sign(1, "b");
    // Each replica receives one of them.
    for (to, request) in [(1, &one), (2, &other), (3, &one), (4, &other)] {
        cluster.send(to, request);
    }
    cluster.settle();
    cluster.advance(3000);
    assert!((1..=4).all(|id| cluster.executed(id).len() == 1), "one of them is executed");
    assert!((1..=4).all(|id| cluster.view(id) == 0), "and no replica waits for the other");
    assert!((1..=4).all(|id| cluster.detail(id, "waiting_requests") == 0));
}

#[test]
fn if_requests_overlap_each_id_is_executed_once() {
    let mut cluster = Cluster::new(4);
    let request = |cluster: &Cluster, counters: &[u64], word: &str| {
        let command = |counter: &u64| (*counter, Bytes::from(format!("{word}{counter}")));
        let commands = counters.iter().map(command).collect();
        let body = Request { client: NodeId(CLIENT), incarnation: 1, time: WallTime(0), commands };
        cluster.signers.signer(CLIENT).sign(body)
    };
    let first = request(&cluster, &[1, 2], "a");
    let second = request(&cluster, &[2, 3, u64::MAX], "b");
    cluster.send_to_all(&first);
    cluster.send_to_all(&second);
    cluster.settle();
    cluster.advance(3000);
    let count = cluster.executed(1).len();
    assert_eq!(count, 4, "{:?}", cluster.executed(1));
    assert!((1..=4).all(|id| cluster.executed(id) == cluster.executed(1)));
    assert!((1..=4).all(|id| cluster.detail(id, "waiting_requests") == 0));
}

#[test]
fn a_flooding_client_is_limited_but_others_are_not() {
    let mut cluster = Cluster::with_options(4, |options| options.max_client_requests = 3);
    cluster.isolate(1);
    for counter in 1..=20 {
        let request = cluster.sign(counter, "flood");
        cluster.send(1, &request);
    }
    assert!(cluster.node(1).traced("of this client"));
    let waiting = cluster.detail(1, "waiting_requests");
    assert!(waiting <= 3 + 4, "{waiting} wait, including those in flight");
    cluster.heal();
    let request = cluster.propose(1, "other");
    cluster.settle();
    assert!(cluster.node(1).answers.iter().any(|(id, _)| *id == request));
}

#[test]
fn a_primary_that_ignores_one_client_is_replaced_even_if_it_serves_others() {
    let mut cluster = Cluster::new(4);
    let censored = cluster.sign(1, "censored");
    let mut others = 0;
    for _ in 0..100 {
        // The client sends its request to the backups, and the primary ignores the forwarded requests.
        (2..=4).for_each(|id| cluster.send(id, &censored));
        let is_censored =
            |message: &Message| matches!(message, Message::Request(request) if *request == censored);
        cluster.lose(|envelope| envelope.to == 1 && is_censored(&envelope.message));
        if cluster.view(2) == 0 {
            cluster.propose(2, "served");
            others += 1;
        }
        cluster.advance(50);
        if cluster.executed(2).contains(&"censored".to_owned()) {
            assert!(others > 5, "others were served in the meantime");
            assert!(cluster.view(2) > 0);
            return;
        }
    }
    panic!("the client is ignored forever: {:?}", cluster.status(2));
}

#[test]
fn a_disputed_reply_is_compared_with_the_stores_answer() {
    let mut cluster = Cluster::new(4);
    cluster.put(1, "a");
    let id = RequestId { origin: NodeId(CLIENT), incarnation: 1, counter: 1 };
    let right = Outcome::Answered(cluster.replies[&id][&3].clone());
    let mut dispute = |to, counter, result| {
        let client = NodeId(CLIENT);
        let replica = NodeId(4);
        let body = Reply {
            view: View::ZERO,
            client,
            incarnation: 1,
            results: vec![(counter, result)],
            replica,
            history: consensusctl_core::Digest::default(),
        };
        let reply = cluster.signers.signer(4).sign(body);
        cluster.inject(CLIENT, to, Message::Disputed(reply));
        cluster.settle();
        let suspicions = cluster.status(to).suspicions;
        suspicions.iter().map(|suspicion| (suspicion.id.0, suspicion.what.to_string())).collect::<Vec<_>>()
    };
    let lie = Outcome::Answered(Bytes::from_static(b"lie"));
    assert_eq!(dispute(2, 1, right), [], "a correct reply is not suspicious, even if a client disputes it");
    assert_eq!(dispute(2, 1, Outcome::Forgotten), [], "nor is a forgotten result");
    assert_eq!(dispute(2, 9, lie.clone()), [], "nor is a result that this replica does not have");
    assert_eq!(dispute(4, 1, lie.clone()), [], "a replica does not suspect itself");
    assert_eq!(dispute(2, 1, lie), [(4, "wrong replies".into())]);
}

#[test]
fn a_reply_contains_the_last_installed_view() {
    let mut cluster = Cluster::new(4);
    cluster.put(1, "a");
    cluster.lose_kind("NewView");
    cluster.crash(1);
    let request = cluster.sign(2, "b");
    cluster.send_to_all(&request);
    cluster.wait_until("the view change", |cluster| !cluster.is_active(3));
    let again = cluster.sign(1, "a");
    let kept = cluster.reply_view(3, &again);
    assert_eq!(kept, Some(0), "replica 3 has not entered another view yet");
}

/// If one of four replicas is silent and another one is ahead, the remaining two must be able to leave a primary that
/// withholds messages from them. Otherwise no request would ever be served.
#[test]
fn a_replica_that_is_behind_still_judges_the_primary() {
    let mut cluster =
        Cluster::with_options(4, |options| (options.checkpoint_interval, options.window) = (64, 128));
    for kind in ["PrePrepare", "Prepare", "Commit"] {
        cluster.block_kind(kind, 4);
    }
    for counter in 1..=20 {
        let request = cluster.sign(counter, "word");
        cluster.send_to_all(&request);
        cluster.settle();
    }
    assert_eq!((cluster.applied(1), cluster.applied(4)), (20, 0));
    cluster.wait_until("replica 4 to leave the view", |cluster| !cluster.is_active(4));
}

#[test]
fn a_replica_answers_its_callers_from_its_own_execution_or_from_replies() {
    for (id, missing) in [(1, "Reply"), (3, "Reply"), (3, "Commit")] {
        let mut cluster = Cluster::new(4);
        cluster.block_kind(missing, id);
        cluster.propose(id, "a");
        cluster.settle();
        assert_eq!(cluster.node(id).answers.len(), 1, "replica {id} gets no {missing}");
    }
}

/// A cluster whose replicas have heard each other's STATUS, and in which replica 3 has had its spot-checked command.
fn cluster_in_step() -> Cluster {
    let mut cluster = Cluster::new(4);
    cluster.propose(3, "spot-checked");
    cluster.advance(200);
    assert_eq!(cluster.node(3).answers.len(), 1);
    cluster
}

#[test]
fn a_replica_that_was_left_out_gets_replies_at_once() {
    let mut cluster = cluster_in_step();
    for kind in ["PrePrepare", "Batch"] {
        cluster.block_kind(kind, 3);
    }
    cluster.propose(3, "a");
    cluster.settle();
    assert_eq!((cluster.applied(3), cluster.node(3).answers.len()), (1, 2));
}

#[test]
fn a_replica_that_has_voted_gets_replies_only_by_repeating_its_request() {
    let mut cluster = cluster_in_step();
    cluster.block_kind("Commit", 3);
    cluster.propose(3, "a");
    cluster.settle();
    assert_eq!((cluster.applied(1), cluster.node(3).answers.len()), (2, 1));
    cluster.wait_until("an answer", |cluster| cluster.node(3).answers.len() == 2);
    assert_eq!(cluster.applied(3), 1);
}

#[test]
fn a_result_that_the_cache_may_drop_is_sent_at_once() {
    let mut cluster = cluster_in_step();
    cluster.block_kind("Commit", 3);
    cluster.propose(3, &"x".repeat(2000));
    cluster.settle();
    assert_eq!((cluster.applied(3), cluster.node(3).answers.len()), (1, 2));
}

#[test]
fn a_replica_gets_no_copies_of_a_huge_result() {
    let mut cluster = cluster_in_step();
    cluster.block_kind("Commit", 3);
    cluster.propose(3, &"x".repeat((1 << 20) + 1));
    cluster.settle();
    assert_eq!((cluster.applied(1), cluster.node(3).answers.len()), (2, 1));
}

/// No time passes in this test, so no retry can help.
#[test]
fn a_handover_loses_no_request_wherever_and_whenever_it_arrives() {
    let phases = ["Request", "ViewChange", "NewView"];
    for id in 1..=4 {
        for delivered in 0..=phases.len() {
            let mut cluster = Cluster::new(4);
            cluster.propose(id, "sample");
            cluster.settle();
            cluster.propose(id, "lost");
            cluster.lose(|_| true);
            let before = cluster.sign(1, "before");
            cluster.send(id, &before);
            cluster.handle(1, Input::TransferLeadership(None));
            cluster.deliver_kinds(&phases[..delivered]);
            cluster.propose(id, "own");
            let during = cluster.sign(2, "during");
            cluster.send(id, &during);
            cluster.settle();
            assert_eq!((cluster.view(id), cluster.executed(id).len()), (1, 5), "at {id}, phase {delivered}");
        }
    }
}

/// Lets time pass while replica `id` sees `event` on its link to `peer`. Loses all messages, and counts the requests.
fn count_requests(cluster: &mut Cluster, id: u64, peer: u64, event: LinkEvent, millis: u64) -> usize {
    let count = std::cell::Cell::new(0);
    for _ in 0..millis / 10 {
        cluster.pause(10);
        cluster.handle(id, Input::Link { peer: NodeId(peer), event });
        cluster.lose(|envelope| {
            count.set(count.get() + usize::from(matches!(envelope.message, Message::Request(_))));
            true
        });
    }
    count.get()
}

const ARRIVING: LinkEvent = LinkEvent::Arriving { lane: Lane::Request(lanes::PRE_PREPARE), bytes: 10_000 };
const UNRELATED: LinkEvent = LinkEvent::Queued { lane: Lane::Request(lanes::EVIDENCE) };

#[test]
fn a_transfer_holds_the_retry_of_a_large_request_but_not_of_a_small_one() {
    let queued = |lane| LinkEvent::Queued { lane: Lane::Request(lane) };
    for (id, peer, event) in
        [(3, 1, ARRIVING), (3, 1, queued(lanes::REQUEST)), (1, 3, queued(lanes::PRE_PREPARE))]
    {
        let mut cluster = Cluster::new(4);
        cluster.propose(id, &"x".repeat(40_000));
        assert_eq!(count_requests(&mut cluster, id, peer, event, 1000), usize::from(id != 1), "{event:?}");
        assert!(count_requests(&mut cluster, id, peer, UNRELATED, 400) >= 3, "the transfer has ended");

        let mut cluster = Cluster::new(4);
        cluster.propose(id, "small");
        assert!(count_requests(&mut cluster, id, peer, event, 310) >= 6, "a sample and a retry");
    }
}

#[test]
fn an_arriving_proposal_holds_the_relay_of_a_large_request() {
    let mut cluster = Cluster::new(4);
    count_requests(&mut cluster, 3, 1, ARRIVING, 10);
    let request = cluster.sign(1, &"x".repeat(40_000));
    cluster.send(3, &request);
    assert_eq!(count_requests(&mut cluster, 3, 1, ARRIVING, 200), 0);
    assert!(count_requests(&mut cluster, 3, 1, UNRELATED, 280) > 0);
}

#[test]
fn a_new_primary_does_not_send_the_batches_of_decided_slots_again() {
    let mut cluster = Cluster::new(4);
    cluster.put(1, "a");
    cluster.handle(1, Input::TransferLeadership(None));
    cluster.deliver_kinds(&["ViewChange", "ViewChange", "NewView"]);
    let proposals = std::cell::Cell::new(0);
    cluster.lose(|envelope| {
        if let Message::PrePrepare { batch, .. } = &envelope.message {
            assert!(batch.is_null());
            proposals.set(proposals.get() + 1);
        }
        false
    });
    assert_eq!(proposals.get(), 3);
}
