//! Attacks that corrupt, replay or change messages, answers and states.

use bytes::Bytes;
use consensusctl_core::{Message as _, NodeId, Outcome, Time};

use super::*;
use crate::message::{FetchState, Reply, Status};

fn reply(counter: u64) -> Message {
    let answered = |answer| Outcome::Answered(Bytes::from_static(answer));
    let results = vec![(counter, answered(b"one")), (counter + 1, answered(b"two"))];
    let body = Reply {
        view: View(1),
        client: NodeId(1001),
        incarnation: 1,
        results,
        replica: NodeId(1),
        history: consensusctl_core::Digest::default(),
    };
    Message::Reply(signer(1).sign(body))
}

fn status(view: u64) -> Message {
    let body = Status {
        view: View(view),
        active: true,
        view_changes: 0,
        stable: Sequence(8),
        committed: Sequence(9),
        fetching: Sequence::ZERO,
        replica: NodeId(1),
    };
    Message::Status(signer(1).sign(body))
}

#[test]
fn corrupt_signatures_are_refused() {
    let checker = checker(2);
    let digest = Digest([5; 32]);
    let mut refused = 0;
    let mut passed = 0;
    // Leaves out the views in which replica 1 is the primary, because a primary sends no PREPAREs.
    for view in (1..26).filter(|view| view % 4 != 0) {
        let mut byzantine = adversary("corrupt-signature", 4);
        byzantine.update(Time::ZERO, View(view));
        for message in [prepare(1, view, digest), commit(1, view, digest), status(view), reply(view)] {
            let [left] = tampered(&mut byzantine, vec![to(2, message.clone())]).try_into().unwrap();
            if left.message == message {
                passed += 1;
            } else {
                refused += 1;
                assert_eq!(left.message.kind(), message.kind());
                let refused = checker.check(NodeId(1), left.message).unwrap_err();
                assert!(refused.why.contains("signature"), "{}", refused.why);
            }
        }
    }
    assert!(refused > 20 && passed > 5, "{refused} refused, {passed} passed");
}

#[test]
fn signatures_of_others_do_not_fit_what_they_are_used_for() {
    let checker = checker(2);
    let digest = Digest([5; 32]);
    let mut byzantine = adversary("recombine", 4);
    let votes: Vec<_> = (1..200).filter(|view| view % 4 != 2).map(|view| prepare(3, view, digest)).collect();
    let mut sent = Vec::new();
    for vote in &votes {
        checker.check(NodeId(3), vote.clone()).unwrap();
        byzantine.observe(NodeId(3), vote, &mut sent);
    }
    // Some changes choose the value that the field already has.
    sent.retain(|sent| !votes.contains(&sent.message));
    assert!(sent.len() > 20, "{} votes", sent.len());
    for changed in sent {
        assert!(checker.check(NodeId(1), changed.message.clone()).is_err(), "{:?}", changed.message);
    }
}

#[test]
fn old_messages_are_replayed_unchanged() {
    let mut byzantine = adversary("replay", 4);
    let mut arrived = Vec::new();
    let mut sent = Vec::new();
    for number in 0..2000 {
        let message = prepare(2 + number % 3, number + 1, Digest([5; 32]));
        arrived.push(message.clone());
        byzantine.observe(NodeId(2), &message, &mut sent);
    }
    assert!((400..600).contains(&sent.len()), "a fourth of 2000: {}", sent.len());
    assert!(sent.iter().all(|outgoing| arrived.contains(&outgoing.message) && outgoing.to != NodeId(1)));
    let view =
        |outgoing: &Outgoing<Message>| attack::VoteFields::of(&outgoing.message).unwrap().view.unwrap().0;
    let late = sent.iter().skip(300).map(view);
    assert!(late.clone().any(|view| view < 500), "some are very old");
    let own = to(3, commit(1, 1, Digest([5; 32])));
    assert_eq!(tampered(&mut byzantine, vec![own.clone()]), [own]);
}

#[test]
fn a_wrong_reply_has_a_valid_signature() {
    let checker = checker(2);
    for counter in 1..20 {
        let honest = reply(counter);
        let sent = tampered(
            &mut adversary("wrong-reply", 4),
            vec![to(1001, honest.clone()), to(1001, honest.clone())],
        );
        assert_eq!(sent[0].message, sent[1].message, "the same when it is sent again");
        assert_ne!(sent[0].message, honest);
        assert!(checker.check(NodeId(1), sent[0].message.clone()).is_ok());
    }
}

#[test]
fn some_mutated_messages_pass_the_check() {
    let checker = checker(2);
    let digest = Digest([5; 32]);
    let mut byzantine = adversary("mutate", 4);
    let mut same = 0;
    let mut accepted = 0;
    let mut refused = 0;
    for view in 1..200 {
        for message in [commit(1, view, digest), checkpoint(1, digest), status(view)] {
            let [left] =
                tampered(&mut byzantine, vec![to(2 + view % 3, message.clone())]).try_into().unwrap();
            assert_eq!(left.message.kind(), message.kind());
            if left.message == message {
                same += 1;
            } else if checker.check(NodeId(1), left.message).is_ok() {
                accepted += 1;
            } else {
                refused += 1;
            }
        }
    }
    assert!(
        same > 300 && accepted > 50 && refused > 10,
        "{same} same, {accepted} accepted, {refused} refused"
    );
}

#[test]
fn messages_of_others_are_not_mutated() {
    let mut byzantine = adversary("mutate", 4);
    for view in 1..40 {
        let relayed = to(2, commit(3, view, Digest([5; 32])));
        assert_eq!(tampered(&mut byzantine, vec![relayed.clone()]), [relayed]);
    }
}

#[test]
fn a_state_is_wrong_endless_late_or_gone() {
    let honest = |sequence| State {
        sequence: Sequence(sequence),
        pieces: 3,
        number: 1,
        data: Some(Bytes::from_static(b"piece")),
    };
    let mut gone = 0;
    let mut endless = 0;
    let mut late = 0;
    for sequence in 1..60 {
        let mut byzantine = adversary("lying-state", 4);
        let sent = tampered(&mut byzantine, vec![to(2, Message::State(honest(sequence)))]);
        let Some(Outgoing { message: Message::State(state), .. }) = sent.first() else {
            let deadline = byzantine.deadline().expect("a held piece has a deadline");
            byzantine.update(deadline, View(0));
            let mut released = Vec::new();
            byzantine.on_timeout(&mut released);
            assert_eq!(released, [to(2, Message::State(honest(sequence)))]);
            assert_eq!(byzantine.deadline(), None);
            late += 1;
            continue;
        };
        gone += usize::from(state.data.is_none());
        if state.pieces > 3 {
            endless += 1;
            let mut answers = Vec::new();
            let fetch = FetchState { sequence: Sequence(sequence), number: 777, shared: Bytes::new() };
            byzantine.observe(NodeId(2), &Message::FetchState(fetch), &mut answers);
            assert!(matches!(
                &answers[..],
                [Outgoing { message: Message::State(State { number: 777, .. }), .. }]
            ));
        }
    }
    assert!(gone > 3 && endless > 3 && late > 3, "{gone} gone, {endless} endless, {late} late");
}

#[test]
fn a_fetched_batch_is_incomplete() {
    let batch = batch(&[1, 2]);
    let message = Message::Batch { sequence: Sequence(3), batch: batch.clone() };
    let sent = tampered(&mut adversary("lying-state", 4), vec![to(2, message)]);
    assert!(matches!(&sent[0].message, Message::Batch { batch: other, .. } if *other != batch));
}
