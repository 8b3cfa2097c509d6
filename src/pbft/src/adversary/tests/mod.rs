//! The messages that each attack sends.

mod golden;
mod members;
mod messages;
mod timing;
mod view_change;

use std::collections::BTreeMap;

use consensusctl_core::{Checked, Configuration, Digest, Keys, Lsn, Outcome, Scheme, SecretKey, WallTime};

use super::*;
use crate::Pbft;
use crate::check::Checker;
use crate::message::{
    Batch, Checkpoint, Commit, Message, NewView, PrePrepare, Prepare, Request, Sequence, Signed, State, View,
    ViewChange,
};
use crate::proof::ConfigurationChain;
use crate::testing::{CLIENT, Signers};

fn keys(of: u64, n: u64) -> Keys {
    let secret = |id: u64| SecretKey::from_seed(Scheme::Tag, [id as u8; 32]);
    Keys::new(secret(of), (1..=n).map(|id| (NodeId(id), secret(id).public())).collect())
}

/// Creates an adversary for replica 1 in a cluster of `n`. It always performs the attack with this label.
fn adversary(label: &str, n: u64) -> Adversary {
    with_attack(&Attack::from_label(label, 7), n).unwrap()
}

/// Creates an adversary that runs `attack` as replica 1 in a cluster of `n` replicas.
fn with_attack(attack: &Attack, n: u64) -> Result<Adversary, String> {
    let members: Vec<_> = (1..=n).map(NodeId).collect();
    let signer = Signer::new(NodeId(1), 1, &keys(1, n));
    Adversary::new(attack, signer, Quorum::new(&members), Options::default())
}

fn signer(id: u64) -> Signer {
    Signer::new(NodeId(id), 1, &keys(id, 4))
}

/// The checker of one of four replicas.
fn checker(id: u64) -> Checker {
    let bootstrap = Configuration::without_addresses([1, 2, 3, 4].map(NodeId));
    Checker::new(ConfigurationChain::new(1, bootstrap, keys(id, 4)), &Options::default())
}

fn to(id: u64, message: Message) -> Outgoing<Message> {
    Outgoing { to: NodeId(id), message, after: Lsn(3) }
}

fn pre_prepare(sequence: u64, batch: &Batch) -> Message {
    let digest = batch.digest();
    let body = PrePrepare { view: View(0), sequence: Sequence(sequence), digest, replica: NodeId(1) };
    Message::PrePrepare { pre_prepare: signer(1).sign(body), batch: batch.clone() }
}

fn prepare(of: u64, view: u64, digest: Digest) -> Message {
    let body = Prepare { view: View(view), sequence: Sequence(9), digest, replica: NodeId(of) };
    Message::Prepare(signer(of).sign(body))
}

fn commit(of: u64, view: u64, digest: Digest) -> Message {
    let body = Commit { view: View(view), sequence: Sequence(9), digest, replica: NodeId(of) };
    Message::Commit(signer(of).sign(body))
}

fn checkpoint(of: u64, digest: Digest) -> Message {
    Message::Checkpoint(signer(of).sign(Checkpoint {
        sequence: Sequence(8),
        digest,
        configuration: Digest::default(),
        replica: NodeId(of),
    }))
}

fn request(counter: u64) -> Signed<Request> {
    let commands = vec![(counter, bytes::Bytes::from_static(b"put"))];
    signer(4).sign(Request { client: NodeId(4), incarnation: 1, time: WallTime(0), commands })
}

fn batch(counters: &[u64]) -> Batch {
    Batch(counters.iter().map(|counter| request(*counter)).collect())
}

fn tampered(adversary: &mut Adversary, honest: Vec<Outgoing<Message>>) -> Vec<Outgoing<Message>> {
    let mut sent = Vec::new();
    adversary.tamper(honest, &mut sent);
    sent
}

/// The messages that the adversary sends in response to a message.
fn observed(adversary: &mut Adversary, from: u64, message: &Message) -> Outbox {
    let mut sent = Vec::new();
    adversary.observe(NodeId(from), message, &mut sent);
    sent
}

/// The messages that the adversary sends on its own.
fn due(adversary: &mut Adversary) -> Outbox {
    let mut sent = Vec::new();
    adversary.on_timeout(&mut sent);
    sent
}

#[test]
fn an_unknown_attack_or_an_unexpected_aim_is_refused() {
    let refused = with_attack(&Attack::new("honest", 1), 4).unwrap_err();
    assert!(refused.contains("`honest`") && refused.contains("wrong-digest"), "{refused}");
    let aimed = with_attack(&Attack::new("silent", 1).aimed_at("client=1"), 4).unwrap_err();
    assert!(aimed.contains("cannot be aimed"), "{aimed}");
}

#[test]
fn it_lies_with_the_given_probability_and_decides_once_per_slot() {
    let half = Attack { per_mille: 500, ..Attack::new("silent", 7) };
    let honest: Vec<_> =
        (1..=200).map(|sequence| to(2, pre_prepare(sequence, &batch(&[sequence])))).collect();
    let left = tampered(&mut with_attack(&half, 4).unwrap(), honest.clone());
    assert!((70..130).contains(&left.len()), "{} of 200", left.len());
    let restarted = tampered(&mut with_attack(&half, 4).unwrap(), honest);
    assert_eq!(left, restarted);
    let byzantine = with_attack(&half, 4).unwrap();
    let digest = Digest([5; 32]);
    for view in 0..20 {
        assert_eq!(
            byzantine.lies_about(&prepare(1, view, digest)),
            byzantine.lies_about(&commit(1, view, digest))
        );
    }
}

#[test]
fn it_is_honest_before_its_first_view() {
    let later = Attack { from_epoch: 3, ..Attack::new("silent", 7) };
    let mut byzantine = with_attack(&later, 4).unwrap();
    for view in 0..5 {
        byzantine.update(Time::ZERO, View(view));
        let left = tampered(&mut byzantine, vec![to(2, prepare(1, view, Digest([5; 32])))]);
        assert_eq!(left.is_empty(), view >= 3, "view {view}");
    }
}

#[test]
fn any_switches_between_attacks() {
    let sent_after = |seconds| {
        let mut byzantine = adversary("any", 4);
        byzantine.update(Time::from_origin(std::time::Duration::from_secs(seconds)), View(1));
        let digest = Digest([5; 32]);
        let honest = [prepare(1, 1, digest), pre_prepare(3, &batch(&[1])), checkpoint(1, digest)];
        tampered(
            &mut byzantine,
            honest.into_iter().flat_map(|message| [2, 3].map(|id| to(id, message.clone()))).collect(),
        )
    };
    assert_eq!(sent_after(100), sent_after(100));
    let periods: Vec<_> = (0..60).map(|period| sent_after(period * 4)).collect();
    let silent = periods.iter().filter(|sent| sent.is_empty()).count();
    assert!((1..40).contains(&silent), "{silent} of 60 periods are silent");
    assert!(periods.iter().any(|sent| !sent.is_empty() && *sent != periods[0]) && periods.len() == 60);
}

#[test]
fn silent_sends_nothing() {
    let digest = Digest([5; 32]);
    let mut silent = adversary("silent", 4);
    assert_eq!(tampered(&mut silent, vec![to(2, prepare(1, 1, digest)), to(3, commit(1, 1, digest))]), []);
}

#[test]
fn wrong_digests_are_signed_and_the_same_for_all_receivers() {
    let digest = Digest([5; 32]);
    let verifier = crate::proof::Verifier::new(1, keys(2, 4));
    let mut wrong = adversary("wrong-digest", 4);
    let honest =
        (2..=4).flat_map(|id| [to(id, prepare(1, 1, digest)), to(id, checkpoint(1, digest))]).collect();
    let sent = tampered(&mut wrong, honest);
    let digests: Vec<_> = sent
        .iter()
        .map(|outgoing| match &outgoing.message {
            Message::Prepare(signed) => verifier.verify(signed).then_some(signed.body.digest),
            Message::Checkpoint(signed) => verifier.verify(signed).then_some(signed.body.digest),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(digests.len(), 6);
    assert!(
        digests.iter().all(|found| found.is_some_and(|found| found != digest && digests[0] == Some(found)))
    );
}

#[test]
fn messages_of_others_are_relayed_unchanged() {
    let relayed = vec![to(2, commit(3, 1, Digest([5; 32])))];
    for attack_kind in TOLERATED.iter().filter(|name| **name != "silent").chain(&["accomplice"]) {
        assert_eq!(tampered(&mut adversary(attack_kind, 4), relayed.clone()), relayed, "{attack_kind}");
    }
}

/// For each backup: the digest in its PRE-PREPARE, the digest in its COMMIT, and the size of the batch.
fn proposed(sent: &[Outgoing<Message>]) -> BTreeMap<NodeId, (Digest, Digest, usize)> {
    let mut proposals: BTreeMap<NodeId, (Digest, Digest, usize)> = BTreeMap::new();
    for outgoing in sent {
        let entry = proposals.entry(outgoing.to).or_default();
        match &outgoing.message {
            Message::PrePrepare { pre_prepare: Signed { body, .. }, batch } => {
                assert_eq!(batch.digest(), body.digest, "each side gets a batch that matches the digest");
                entry.0 = body.digest;
                entry.2 = batch.0.len();
            }
            Message::Commit(signed) => entry.1 = signed.body.digest,
            other => panic!("{other:?}"),
        }
    }
    proposals
}

/// What a primary sends for one slot: its proposals, and its answers to the backups' PREPAREs.
fn ordered(primary: &mut Adversary, honest: Vec<Outgoing<Message>>) -> Vec<Outgoing<Message>> {
    let mut sent = tampered(primary, honest);
    for proposal in sent.clone() {
        let Message::PrePrepare { pre_prepare, .. } = proposal.message else {
            panic!("a vote comes too early")
        };
        let PrePrepare { view, sequence, digest, .. } = pre_prepare.body;
        let prepare = signer(proposal.to.0).sign(Prepare { view, sequence, digest, replica: proposal.to });
        sent.extend(observed(primary, proposal.to.0, &Message::Prepare(prepare)));
    }
    sent
}

#[test]
fn an_equivocating_replica_is_honest_about_housekeeping() {
    let chores = pre_prepare(9, &batch(&[1]));
    let Message::PrePrepare { pre_prepare: Signed { body, .. }, .. } = &chores else { unreachable!() };
    let to_all = |message: Message| (2..=4).map(|id| to(id, message.clone())).collect::<Vec<_>>();
    let commits = to_all(commit(1, 0, body.digest));

    let mut primary = adversary("equivocate", 4).recognizing(|_| true);
    assert_eq!(ordered(&mut primary, to_all(chores.clone())), to_all(chores.clone()));
    assert_eq!(tampered(&mut primary, commits.clone()), commits);

    let mut backup = adversary("equivocate", 4).recognizing(|_| true);
    assert_ne!(tampered(&mut backup, commits.clone()), commits, "it does not know the batch yet");
    assert_eq!(observed(&mut backup, 2, &chores), []);
    assert_eq!(tampered(&mut backup, commits.clone()), commits);
}

#[test]
fn an_equivocating_primary_sends_each_side_a_batch_and_a_matching_commit() {
    let mut byzantine = adversary("equivocate", 4);
    let mut again = adversary("equivocate", 4);
    let mut splits = std::collections::BTreeSet::new();
    for sequence in 1..40 {
        let one_or_two: Vec<_> = (sequence * 10..=sequence * 10 + sequence % 2).collect();
        let message = pre_prepare(sequence, &batch(&one_or_two));
        let honest: Vec<_> = (2..=4).map(|id| to(id, message.clone())).collect();
        let proposals = proposed(&ordered(&mut byzantine, honest.clone()));
        assert!(proposals.values().all(|(proposed, committed, _)| proposed == committed));
        let digests: Vec<_> = proposals.values().map(|(digest, ..)| *digest).collect();
        let both = digests.iter().any(|digest| *digest != digests[0]);
        assert!(both, "sequence {sequence}: neither side is empty");
        splits.insert(digests.iter().map(|digest| *digest == digests[0]).collect::<Vec<_>>());
        let later = proposed(&ordered(&mut byzantine, honest.clone()));
        assert_eq!(proposals, later, "the same when it is sent again");
        let restarted = proposed(&ordered(&mut again, honest));
        assert_eq!(proposals, restarted, "and after a restart");
    }
    assert!(splits.len() > 1, "not always the same sides: {splits:?}");
}

#[test]
fn an_equivocating_backup_sends_different_votes_to_different_replicas() {
    let digest = Digest([5; 32]);
    let mut byzantine = adversary("equivocate", 4);
    let sent = tampered(&mut byzantine, (2..=4).map(|id| to(id, prepare(1, 1, digest))).collect());
    let digests: Vec<_> = sent
        .iter()
        .filter_map(|outgoing| attack::VoteFields::of(&outgoing.message))
        .map(|vote| vote.digest)
        .collect();
    assert!(digests.contains(&digest) && digests.iter().any(|other| *other != digest), "{digests:?}");
}

#[test]
fn an_accomplice_votes_for_the_digest_that_the_receiver_votes_for() {
    let one = Digest([1; 32]);
    let two = Digest([2; 32]);
    let mut byzantine = adversary("accomplice", 4);
    // The replica's own vote is withheld.
    assert_eq!(tampered(&mut byzantine, vec![to(3, prepare(1, 1, one))]), []);
    let mut sent = Vec::new();
    byzantine.observe(NodeId(3), &prepare(3, 1, one), &mut sent);
    byzantine.observe(NodeId(4), &prepare(4, 1, two), &mut sent);
    let votes: Vec<_> = sent
        .iter()
        .map(|outgoing| (outgoing.to.0, attack::VoteFields::of(&outgoing.message).unwrap().digest))
        .collect();
    assert_eq!(votes, [(3, one), (3, one), (4, two), (4, two)]);
    // A known vote is not answered again. The replica's own vote is changed to match it.
    sent.clear();
    byzantine.observe(NodeId(4), &commit(4, 1, two), &mut sent);
    assert_eq!(sent, []);
    let changed = tampered(&mut byzantine, vec![to(4, commit(1, 1, one))]);
    assert_eq!(attack::VoteFields::of(&changed[0].message).unwrap().digest, two);
}

#[test]
fn skipped_numbers_are_the_same_for_all_receivers() {
    let mut byzantine = adversary("skip-ahead", 4);
    let mut skipped = 0;
    for sequence in 1..40 {
        let message = pre_prepare(sequence, &batch(&[sequence]));
        let sent = tampered(&mut byzantine, vec![to(2, message.clone()), to(3, message.clone())]);
        assert_eq!(sent[0].message, sent[1].message);
        skipped += usize::from(sent[0].message != message);
    }
    assert!((5..30).contains(&skipped), "{skipped} of 39");
}

#[test]
fn wrong_pieces_differ_by_one_bit() {
    let piece = bytes::Bytes::from(vec![0; 100]);
    let state =
        |sequence| State { sequence: Sequence(sequence), pieces: 40, number: 7, data: Some(piece.clone()) };
    let honest = (1..80).map(|sequence| to(2, Message::State(state(sequence)))).collect();
    let sent = tampered(&mut adversary("lying-state", 4), honest);
    let changed = |outgoing: &Outgoing<Message>| match &outgoing.message {
        Message::State(state) => state.data.iter().flatten().map(|byte| byte.count_ones()).sum::<u32>(),
        other => panic!("{other:?}"),
    };
    let lies = sent.iter().map(changed).inspect(|bits| assert!(*bits <= 1)).sum::<u32>();
    assert!((10..40).contains(&lies), "{lies} of 79");
}

#[test]
fn delayed_proposals_stay_in_order_and_below_the_request_timer() {
    let mut byzantine = adversary("delay", 4);
    let one = to(2, pre_prepare(1, &batch(&[1])));
    let two = to(2, pre_prepare(2, &batch(&[2])));
    assert_eq!(tampered(&mut byzantine, vec![one.clone(), two.clone()]), []);
    let timer = Options::default().request_timer();
    let due = byzantine.deadline().unwrap().since(Time::ZERO);
    assert!(timer / 2 < due && due < timer);
    let mut sent = Vec::new();
    byzantine.on_timeout(&mut sent);
    assert_eq!(sent, []);
    byzantine.update(Time::from_origin(due), View(0));
    byzantine.on_timeout(&mut sent);
    assert_eq!(sent, [one, two]);
    assert_eq!(byzantine.deadline(), None);
}

fn delivers(byzantine: &mut Adversary, message: Message) -> bool {
    let checker = checker(1);
    let message = Checked::new::<Pbft>(&checker, NodeId(4), message).unwrap();
    byzantine.delivers(&Input::Message { from: NodeId(4), message })
}

#[test]
fn a_censored_client_is_neither_heard_nor_answered() {
    let reply = |counter| {
        let results = vec![(counter, Outcome::Answered(bytes::Bytes::from_static(b"yes")))];
        let view = View(0);
        let client = NodeId(4);
        let replica = NodeId(1);
        to(
            4,
            Message::Reply(signer(1).sign(crate::message::Reply {
                view,
                client,
                incarnation: 1,
                results,
                replica,
                history: Digest::default(),
            })),
        )
    };
    for (aim, victim) in
        [(None, true), (Some("client=4"), true), (Some("client=3"), false), (Some("key=pu"), true)]
    {
        let attack = Attack { aim: aim.map(str::to_owned), ..Attack::new("censor", 7) };
        let mut byzantine = with_attack(&attack, 4).unwrap();
        assert_eq!(!delivers(&mut byzantine, Message::Request(request(1))), victim, "{aim:?}");
        assert_eq!(tampered(&mut byzantine, vec![reply(1)]).is_empty(), victim, "{aim:?}");
    }
    for aim in ["", "client=me", "key=", "node=1"] {
        assert!(with_attack(&Attack::new("censor", 1).aimed_at(aim), 4).is_err(), "{aim}");
    }
}

#[test]
fn a_flood_comes_in_equal_bursts_of_valid_and_invalid_messages() {
    let mut byzantine = adversary("flood", 4);
    let mut sent = Vec::new();
    byzantine.on_timeout(&mut sent);
    let burst = sent.len();
    assert!(burst > 40 && burst.is_multiple_of(3), "{burst}");
    let checker = checker(2);
    let valid = sent.iter().filter(|sent| checker.check(NodeId(1), sent.message.clone()).is_ok()).count();
    assert!(burst / 2 < valid && valid < burst);
    byzantine.on_timeout(&mut sent);
    assert_eq!(sent.len(), burst, "not before the deadline");
    byzantine.update(byzantine.deadline().unwrap(), View(0));
    byzantine.on_timeout(&mut sent);
    assert_eq!(sent.len(), burst * 2);
}

#[test]
fn a_censored_key_hides_only_its_own_answers_even_if_another_replica_proposed_it() {
    let signers = Signers::new(4);
    let attack = Attack::new("censor", 7).aimed_at("key=put");
    let mut byzantine =
        Adversary::new(&attack, signers.signer(1), signers.quorum.clone(), Options::default()).unwrap();
    let mut harmless = signers.request([3]);
    harmless.body.commands[0].1 = "get".into();
    let proposal = pre_prepare(1, &Batch(vec![signers.request([1, 2]), harmless]));
    assert!(byzantine.strategy.delivers(&byzantine.me, NodeId(2), &proposal));
    let reply = |counters| vec![to(CLIENT, Message::Reply(signers.reply(1, View(0), counters)))];
    assert_eq!(tampered(&mut byzantine, reply(&[1, 2, 3])), reply(&[3]));
}

#[test]
fn a_censor_does_not_choose_its_own_callers_as_the_victim() {
    let mut byzantine = adversary("censor", 4);
    let own = signer(1).sign(Request { client: NodeId(1), ..request(1).body });
    assert!(delivers(&mut byzantine, Message::Request(own)));
    assert!(!delivers(&mut byzantine, Message::Request(request(1))));
}

#[test]
fn unprompted_messages_go_to_the_current_members_from_the_first_view_of_the_attack() {
    for (view, expected) in [(2, &[][..]), (3, &[5, 6]), (4, &[5, 6])] {
        let mut byzantine = with_attack(&Attack { from_epoch: 3, ..Attack::new("usurp", 7) }, 4).unwrap();
        byzantine.set_members(&Quorum::new(&[1, 5, 6].map(NodeId)));
        byzantine.update(Time::ZERO, View(view));
        let receivers: Vec<_> = due(&mut byzantine).iter().map(|sent| sent.to.0).collect();
        assert_eq!(receivers, expected, "view {view}");
    }
}

#[test]
fn an_equivocating_replica_tells_its_only_peer_the_truth() {
    let honest = vec![to(2, prepare(1, 1, Digest([5; 32])))];
    assert_eq!(tampered(&mut adversary("equivocate", 2), honest.clone()), honest);
}
