//! Messages that are refused before a replica or client handles them.

use bytes::Bytes;
use consensusctl_core::{Digest, Outcome, WallTime};

use super::*;
use crate::message::{Checkpoint, FetchBatch, FetchState, Sequence};
use crate::testing::{CLIENT, Signers};

fn checker(signers: &Signers) -> Checker {
    let options = Options { max_batch_requests: 4, max_batch_bytes: 20, window: 16, ..Options::default() };
    Checker::new(signers.configurations(), &options)
}

fn verdict(from: u64, message: Message) -> Result<(), &'static str> {
    let signers = Signers::new(4);
    let checked = checker(&signers).check(NodeId(from), message).map_err(|refused| refused.why)?;
    let is_later = matches!(checked, Message::Successors(successors) if successors.is_empty());
    if is_later { Err(LATER) } else { Ok(()) }
}

/// The outcome that these tests report for a message that may belong to a configuration the receiver does not know yet.
const LATER: &str = "it may be from later members";

fn digest() -> Digest {
    Digest([5; 32])
}

#[test]
fn a_client_sends_only_its_own_requests() {
    let signers = Signers::new(4);
    let request = Message::Request(signers.request([1, 2]));
    assert_eq!(verdict(CLIENT, request.clone()), Ok(()));
    assert_eq!(verdict(2, request.clone()), Ok(()), "relayed by a replica");
    assert_eq!(verdict(9, request), Err(LATER));
    let of_member = signers.signer(2).sign(Request { client: NodeId(2), ..signers.request([1]).body });
    assert_eq!(
        verdict(2, Message::Request(of_member.clone())),
        Ok(()),
        "a replica is the client of its callers"
    );
    let foreign = Message::Request(of_member);
    assert_eq!(verdict(CLIENT, foreign), Err("a client may send only its own requests"));
    let prepare = Message::Prepare(signers.prepare(2, View(0), Sequence(1), digest()));
    assert_eq!(verdict(CLIENT, prepare), Err("a client may send only requests and disputed replies"));
}

#[test]
fn a_client_disputes_only_replies_to_itself() {
    let signers = Signers::new(4);
    let reply = |client| {
        let results = vec![(1, Outcome::Answered(Bytes::from_static(b"a")))];
        let view = View(0);
        let client = NodeId(client);
        let replica = NodeId(3);
        signers.signer(3).sign(Reply {
            view,
            client,
            incarnation: 1,
            results,
            replica,
            history: Digest::default(),
        })
    };
    assert_eq!(verdict(CLIENT, Message::Disputed(reply(CLIENT))), Ok(()));
    assert_eq!(verdict(2, Message::Disputed(reply(2))), Ok(()), "a replica, for its callers");
    let foreign = "a client may dispute only replies to itself";
    assert_eq!(verdict(CLIENT, Message::Disputed(reply(2))), Err(foreign));
    assert_eq!(verdict(2, Message::Disputed(reply(CLIENT))), Err(foreign));
    let mut made_up = reply(CLIENT);
    made_up.body.results[0].0 = 2;
    assert_eq!(verdict(CLIENT, Message::Disputed(made_up)), Err(FORGED));
}

#[test]
fn requests() {
    let signers = Signers::new(4);
    let of = |change: fn(&mut Request)| {
        let mut body = signers.request([1, 2]).body;
        change(&mut body);
        verdict(1, Message::Request(signers.signer(CLIENT).sign(body)))
    };
    assert_eq!(of(|_| ()), Ok(()));
    assert_eq!(of(|r| r.commands.clear()), Err("a request has no commands"));
    assert_eq!(of(|r| r.commands.reverse()), Err("a request's counters are not in ascending order"));
    assert_eq!(of(|r| r.commands[1].0 = 1), Err("a request's counters are not in ascending order"));
    assert_eq!(
        of(|r| r.commands = (0..=MAX_COMMANDS as u64).map(|counter| (counter, Bytes::new())).collect()),
        Err("a request has too many commands")
    );
    assert_eq!(
        of(|r| r.commands[0].1 = vec![0; Options::default().max_request_bytes].into()),
        Err("a request is too large")
    );
    let mut forged = signers.request([1]);
    forged.body.time = WallTime(77);
    assert_eq!(verdict(1, Message::Request(forged)), Err(FORGED));
    let mut unknown = signers.request([1]);
    unknown.body.client = NodeId(1002);
    assert_eq!(verdict(1, Message::Request(unknown)), Err(LATER));
}

/// A PRE-PREPARE from the primary of view 0 for a batch.
fn proposal(digest: Digest, batch: Batch) -> Message {
    let pre_prepare = Signers::new(4).pre_prepare(View(0), Sequence(1), digest);
    Message::PrePrepare { pre_prepare, batch }
}

#[test]
fn pre_prepares_match_their_batch() {
    let signers = Signers::new(4);
    let batch = Batch(vec![signers.request([1]), signers.request([2])]);
    assert_eq!(verdict(1, proposal(batch.digest(), batch.clone())), Ok(()));
    assert_eq!(verdict(3, proposal(batch.digest(), batch.clone())), Ok(()), "passed on by a backup");
    let wrong = Err("a PRE-PREPARE's digest does not match its batch");
    assert_eq!(verdict(1, proposal(digest(), batch.clone())), wrong);
    assert_eq!(verdict(1, proposal(Batch::default().digest(), batch.clone())), wrong);
    assert_eq!(verdict(1, proposal(Batch::default().digest(), Batch::default())), Ok(()), "the null request");
    assert_eq!(
        verdict(1, proposal(batch.digest(), Batch::default())),
        Ok(()),
        "the receiver already has the batch"
    );

    let mut forged = batch;
    forged.0[1].body.time = WallTime(77);
    assert_eq!(verdict(1, proposal(forged.digest(), forged)), Err(FORGED));
    let of_a_backup =
        PrePrepare { view: View(0), sequence: Sequence(1), digest: digest(), replica: NodeId(2) };
    let pre_prepare = signers.signer(2).sign(of_a_backup);
    let message = Message::PrePrepare { pre_prepare, batch: Batch::default() };
    assert_eq!(verdict(2, message), Err("a PRE-PREPARE is not from the primary of its view"));
}

#[test]
fn only_a_single_request_may_exceed_the_limits_of_a_batch() {
    let signers = Signers::new(4);
    let batch = |requests: &[&[u64]]| {
        let requests = requests.iter().map(|counters| signers.request(counters.iter().copied())).collect();
        verdict(1, Message::Batch { sequence: Sequence(1), batch: Batch(requests) })
    };
    assert_eq!(batch(&[&[1, 2], &[3, 4]]), Ok(()));
    assert_eq!(batch(&[&[1, 2], &[3, 4], &[5]]), Err("a batch is too large"), "too many commands");
    assert_eq!(batch(&[&[1, 2, 3, 4, 5, 6, 7, 8]]), Ok(()), "otherwise it could never be ordered");
    let mut large = signers.request([1]).body;
    large.commands[0].1 = vec![0; 30].into();
    let large = signers.signer(CLIENT).sign(large);
    let message = |requests| Message::Batch { sequence: Sequence(1), batch: Batch(requests) };
    assert_eq!(verdict(1, message(vec![large.clone()])), Ok(()));
    assert_eq!(verdict(1, message(vec![large, signers.request([2])])), Err("a batch is too large"), "bytes");
}

#[test]
fn votes() {
    let signers = Signers::new(4);
    let prepare = |replica, view, sequence| {
        Message::Prepare(signers.prepare(replica, View(view), Sequence(sequence), digest()))
    };
    assert_eq!(verdict(2, prepare(2, 0, 1)), Ok(()));
    assert_eq!(verdict(3, prepare(2, 0, 1)), Ok(()), "passed on by another replica");
    assert_eq!(verdict(1, prepare(1, 0, 1)), Err("a primary must not send PREPAREs"));
    assert_eq!(verdict(2, prepare(2, 0, 0)), Err("sequence numbers start at 1"));
    assert_eq!(verdict(2, prepare(2, 0, u64::MAX)), Err("its sequence number is too high"));
    assert_eq!(verdict(2, prepare(2, u64::MAX, 1)), Err("its view is too high"));

    let commit = Commit { view: View(0), sequence: Sequence(1), digest: digest(), replica: NodeId(1) };
    let commit = signers.signer(1).sign(commit);
    assert_eq!(verdict(1, Message::Commit(commit)), Ok(()));
    let mut altered = commit;
    altered.body.sequence = Sequence(2);
    assert_eq!(verdict(1, Message::Commit(altered)), Err(FORGED));
    let by_client = Commit { replica: NodeId(CLIENT), ..commit.body };
    let by_client = Message::Commit(signers.signer(CLIENT).sign(by_client));
    assert_eq!(verdict(1, by_client), Err("its signer is not a member"));

    let checkpoint = |replica| {
        let body = Checkpoint {
            sequence: Sequence(8),
            digest: digest(),
            configuration: Digest::default(),
            replica: NodeId(replica),
        };
        verdict(1, Message::Checkpoint(signers.signer(replica).sign(body)))
    };
    assert_eq!((checkpoint(2), checkpoint(CLIENT)), (Ok(()), Err("its signer is not a member")));
}

#[test]
fn replies_statuses_and_fetches() {
    let signers = Signers::new(4);
    let reply = |results: &[u64]| {
        let results = results.iter().map(|counter| (*counter, Outcome::Answered(Bytes::new()))).collect();
        let view = View(0);
        let client = NodeId(CLIENT);
        let replica = NodeId(2);
        let body = Reply { view, client, incarnation: 1, results, replica, history: Digest::default() };
        verdict(2, Message::Reply(signers.signer(2).sign(body)))
    };
    assert_eq!(reply(&[1, 2]), Ok(()));
    assert_eq!(reply(&[]), Err("a REPLY has no results"));
    assert_eq!(reply(&[2, 2]), Err("a REPLY's counters are not in ascending order"));
    let many: Vec<u64> = (0..=MAX_RESULTS as u64).collect();
    assert_eq!(reply(&many), Err("a REPLY has too many results"));

    let status = |from, view| {
        let committed = Sequence(3);
        let view = View(view);
        let replica = NodeId(2);
        let body = Status {
            view,
            active: true,
            view_changes: 0,
            stable: Sequence::ZERO,
            committed,
            fetching: Sequence::ZERO,
            replica,
        };
        verdict(from, Message::Status(signers.signer(2).sign(body)))
    };
    assert_eq!(status(2, 0), Ok(()));
    assert_eq!(status(3, 0), Err("a STATUS is not from its sender"));
    assert_eq!(status(2, u64::MAX), Err("its view is too high"));

    let state =
        |number, data| verdict(1, Message::State(State { sequence: Sequence(8), pieces: 2, number, data }));
    assert_eq!(state(1, Some(Bytes::new())), Ok(()));
    assert_eq!(state(2, Some(Bytes::new())), Err("there is no such piece"));
    assert_eq!(state(2, None), Ok(()));
    let fetch_state = |sequence| FetchState { sequence: Sequence(sequence), number: 0, shared: Bytes::new() };
    let too_much = FetchState { shared: vec![0; 513].into(), ..fetch_state(8) };
    assert_eq!(verdict(1, Message::FetchState(too_much)), Err("it lists more parts than a state has"));
    assert_eq!(verdict(1, Message::FetchState(fetch_state(8))), Ok(()));
    assert!(verdict(1, Message::FetchState(fetch_state(0))).is_err());
    let fetch_batch = FetchBatch { sequence: Sequence::ZERO, digest: digest() };
    assert!(verdict(1, Message::FetchBatch(fetch_batch)).is_err());
}

#[test]
fn proofs() {
    let signers = Signers::new(4);
    let stable = signers.stable(Sequence(8), digest());
    assert_eq!(verdict(1, Message::Stable(stable.clone())), Ok(()));
    assert_eq!(verdict(1, Message::Stable(Stable::default())), Err("a proof does not have Q CHECKPOINTs"));
    let change =
        signers.view_change(2, View(1), stable, vec![signers.prepared(View(0), Sequence(9), digest())]);
    assert_eq!(verdict(1, Message::ViewChange(change.clone())), Ok(()));
    let mut forged = change.body;
    forged.prepared[0].prepares[1].signature.0[0] ^= 1;
    let forged = signers.signer(2).sign(forged);
    let taken = checker(&signers).check(NodeId(1), Message::ViewChange(forged.clone())).unwrap();
    assert!(matches!(taken, Message::Evidence(_)), "used only as proof against its signer: {taken:?}");
    let mut unsigned = forged;
    unsigned.signature.0[0] ^= 1;
    assert_eq!(verdict(1, Message::ViewChange(unsigned)), Err(FORGED), "it proves nothing against anyone");
}

/// Checks that validating a NEW-VIEW skips the signatures that the replica has verified before.
///
/// If the included VIEW-CHANGEs are known, only the signatures of the NEW-VIEW itself and of its PRE-PREPAREs (O in the
/// paper) remain.
#[test]
fn only_the_new_signatures_of_a_new_view_are_checked() {
    const SLOTS: u64 = 10;
    let signers = Signers::new(4);
    let stable = signers.stable(Sequence(8), digest());
    let prepared: Vec<_> =
        (9..9 + SLOTS).map(|sequence| signers.prepared(View(0), Sequence(sequence), digest())).collect();
    let change = |replica| signers.view_change(replica, View(1), stable.clone(), prepared.clone());
    let changes: Vec<_> = [1, 2, 3].map(change).into();
    let new_view = Message::NewView(signers.new_view(View(1), changes.clone()));

    // Seen before: three signatures in the checkpoint's proof, three in each certificate, and three VIEW-CHANGEs. New:
    // O and the NEW-VIEW itself.
    let seen = 3 + 3 * SLOTS + 3;
    let new = SLOTS + 1;
    let fresh = checker(&signers);
    assert!(fresh.check(NodeId(2), new_view.clone()).is_ok());
    assert_eq!(
        fresh.configurations().latest().verifier.checks(),
        seen + new,
        "each signature is checked once, however often it occurs"
    );

    let checker = checker(&signers);
    for change in changes {
        assert!(checker.check(NodeId(4), Message::ViewChange(change)).is_ok());
    }
    assert_eq!(checker.configurations().latest().verifier.checks(), seen);
    assert!(checker.clone().check(NodeId(2), new_view).is_ok());
    assert_eq!(checker.configurations().latest().verifier.checks(), seen + new);
}

#[test]
fn a_message_is_not_held_against_its_sender_if_other_members_may_explain_it() {
    let signers = Signers::new(5);
    let checker = checker(&Signers::new(4));
    let current =
        checker.configurations().add(signers.config_certificate([1, 2, 3], &[2, 3, 4, 5], Sequence(8)));
    let prepare = |after| {
        Message::Prepare(signers.prepare(3, View::first_after(Sequence(after)), Sequence(30), digest()))
    };
    let checkpoint = |sequence, configuration| {
        let body =
            Checkpoint { sequence: Sequence(sequence), digest: digest(), configuration, replica: NodeId(6) };
        Message::Checkpoint(signers.signer(6).sign(body))
    };
    let batch = |sequence, client| {
        let request =
            signers.signer(client).sign(Request { client: NodeId(client), ..signers.request([1]).body });
        Message::Batch { sequence: Sequence(sequence), batch: Batch(vec![request]) }
    };
    let cases = [
        ("a view of later members", prepare(20), true),
        ("a view that no members had", prepare(4), false),
        ("a stranger names other members", checkpoint(12, digest()), true),
        ("a stranger names the current members", checkpoint(12, current.digest), false),
        ("a stranger signs for a slot of former members", checkpoint(4, digest()), false),
        ("a request of a former member", batch(9, 1), true),
        ("a request of a stranger", batch(9, 6), false),
        ("a request from before its member joined", batch(4, 5), false),
    ];
    for (case, message, is_excused) in cases {
        let expected = is_excused.then_some(Message::Successors(Vec::new()));
        assert_eq!(checker.check(NodeId(3), message).ok(), expected, "{case}");
    }
}

#[test]
fn the_limits_of_numbers_and_shared_parts_are_exact() {
    let fetch = |sequence| {
        let shared = vec![0; MAX_SHARED_BYTES].into();
        verdict(1, Message::FetchState(FetchState { sequence: Sequence(sequence), number: 0, shared }))
    };
    assert_eq!(fetch(NUMBERS_END - 1), Ok(()));
    assert_eq!(fetch(NUMBERS_END), Err("its sequence number is too high"));
    let prepare = Signers::new(4).prepare(2, View(NUMBERS_END), Sequence(1), digest());
    assert_eq!(verdict(2, Message::Prepare(prepare)), Err("its view is too high"));
}
