//! Which statements prove something, and which do not.

use bytes::Bytes;
use consensusctl_core::{
    Configuration, Digest, Encode as _, FieldValue, Judgement, Keys, NodeId, PublicKey, Scheme, SecretKey,
    TrustedCluster,
};

use super::describe::judge_bytes;
use super::judge::Kind;
use super::memory::Memory;
use super::pool::{Added, EvidencePool};
use crate::message::{
    Commit, Evidence, NewView, Prepare, Prepared, Sequence, Signed, SignedStatement, Stable, View,
};
use crate::proof::{ConfigurationChain, Signer};
use crate::testing::{CLUSTER, Signers, assert_golden};

const A: Digest = Digest([1; 32]);
const B: Digest = Digest([2; 32]);
const BYZANTINE: u64 = 4;

fn view(number: u64) -> View {
    View(number)
}

fn at(number: u64) -> Sequence {
    Sequence(number)
}

fn commit(
    signers: &Signers,
    replica: u64,
    (view, sequence): (View, Sequence),
    digest: Digest,
) -> Signed<Commit> {
    signers.signer(replica).sign(Commit { view, sequence, digest, replica: NodeId(replica) })
}

fn judged(signers: &Signers, evidence: &Evidence) -> Result<(u64, Kind), &'static str> {
    let verdict = evidence.judge(&signers.configurations())?;
    Ok((verdict.accused.0, verdict.kind))
}

fn proves(
    signers: &Signers,
    one: SignedStatement,
    other: SignedStatement,
) -> Result<(u64, Kind), &'static str> {
    judged(signers, &Evidence::pair(one, other))
}

#[test]
fn two_different_votes_for_one_slot_convict_whatever_their_kinds() {
    let signers = Signers::new(4);
    let slot = (view(3), at(7)); // The Byzantine replica is the primary of this view.
    let votes = |digest| {
        [
            SignedStatement::PrePrepare(signers.pre_prepare(slot.0, slot.1, digest)),
            SignedStatement::Prepare(signers.prepare(BYZANTINE, slot.0, slot.1, digest)),
            SignedStatement::Commit(commit(&signers, BYZANTINE, slot, digest)),
        ]
    };
    for one in votes(A) {
        for other in votes(B) {
            assert_eq!(proves(&signers, one.clone(), other), Ok((BYZANTINE, Kind::Votes)));
        }
        for other in votes(A) {
            assert!(proves(&signers, one.clone(), other).is_err(), "they agree");
        }
    }
}

#[test]
fn votes_for_different_slots_or_from_different_replicas_do_not_convict() {
    let signers = Signers::new(4);
    let vote =
        |replica, v, n, digest| SignedStatement::Prepare(signers.prepare(replica, view(v), at(n), digest));
    let first = vote(BYZANTINE, 0, 7, A);
    assert!(proves(&signers, first.clone(), vote(BYZANTINE, 1, 7, B)).is_err(), "another view");
    assert!(proves(&signers, first.clone(), vote(BYZANTINE, 0, 8, B)).is_err(), "another number");
    assert!(proves(&signers, first.clone(), vote(3, 0, 7, B)).is_err(), "another replica");
    assert!(judged(&signers, &Evidence::single(first)).is_err(), "a single vote");
}

#[test]
fn two_different_checkpoints_for_one_number_convict() {
    let signers = Signers::new(4);
    let checkpoint = |n, digest| SignedStatement::Checkpoint(signers.checkpoint(BYZANTINE, at(n), digest));
    assert_eq!(proves(&signers, checkpoint(8, A), checkpoint(8, B)), Ok((BYZANTINE, Kind::Checkpoints)));
    assert!(proves(&signers, checkpoint(8, A), checkpoint(4, B)).is_err());
    assert!(
        proves(
            &signers,
            checkpoint(8, A),
            SignedStatement::Commit(commit(&signers, BYZANTINE, (view(0), at(8)), B))
        )
        .is_err()
    );
}

#[test]
fn two_different_view_changes_or_new_views_for_one_view_convict() {
    let signers = Signers::new(4);
    let change = |v, stable: Stable| {
        SignedStatement::ViewChange(Box::new(signers.view_change(BYZANTINE, view(v), stable, Vec::new())))
    };
    let later = signers.stable(at(4), A);
    let both = proves(&signers, change(1, Stable::default()), change(1, later.clone()));
    assert_eq!(both, Ok((BYZANTINE, Kind::ViewChanges)));
    assert!(proves(&signers, change(1, Stable::default()), change(2, later)).is_err(), "another view");
    let new_view = |replicas: [u64; 3]| {
        let all = replicas.map(|id| signers.view_change(id, view(3), Stable::default(), Vec::new()));
        SignedStatement::NewView(Box::new(signers.new_view(view(3), all.to_vec())))
    };
    assert_eq!(proves(&signers, new_view([1, 2, 4]), new_view([1, 3, 4])), Ok((BYZANTINE, Kind::NewViews)));
    assert!(proves(&signers, new_view([1, 2, 4]), new_view([1, 2, 4])).is_err(), "they are equal");
}

#[test]
fn a_view_change_that_hides_the_certificate_of_a_commit_convicts() {
    let signers = Signers::new(4);
    let committed = SignedStatement::Commit(commit(&signers, BYZANTINE, (view(1), at(6)), A));
    let change = |v, stable: Stable, prepared| {
        SignedStatement::ViewChange(Box::new(signers.view_change(BYZANTINE, view(v), stable, prepared)))
    };
    let none = Stable::default;
    let hidden = change(2, none(), Vec::new());
    assert_eq!(proves(&signers, committed.clone(), hidden), Ok((BYZANTINE, Kind::Hidden)));
    let older = change(2, none(), vec![signers.prepared(view(0), at(6), B)]);
    assert_eq!(proves(&signers, committed.clone(), older), Ok((BYZANTINE, Kind::Hidden)));
    let included = change(2, none(), vec![signers.prepared(view(1), at(6), A)]);
    assert!(proves(&signers, committed.clone(), included).is_err(), "the certificate is included");
    let newer = change(3, none(), vec![signers.prepared(view(2), at(6), B)]);
    assert!(proves(&signers, committed.clone(), newer).is_err(), "a newer certificate is included");
    let before = change(1, none(), Vec::new());
    assert!(proves(&signers, committed.clone(), before).is_err(), "the COMMIT is not from an earlier view");
    let settled = change(2, signers.stable(at(8), A), Vec::new());
    assert!(proves(&signers, committed, settled).is_err(), "the stable checkpoint covers it");
}

#[test]
fn a_commit_that_contradicts_a_certificate_convicts_under_the_fault_model() {
    let signers = Signers::new(4);
    let committed = |digest| SignedStatement::Commit(commit(&signers, BYZANTINE, (view(0), at(6)), digest));
    let certificate = signers.prepared(view(0), at(6), A);
    let against = |certificate: &Prepared| SignedStatement::Certificate(certificate.clone());
    assert_eq!(proves(&signers, committed(B), against(&certificate)), Ok((BYZANTINE, Kind::Uncertified)));
    assert!(Kind::Uncertified.depends_on_fault_model());
    assert!(proves(&signers, committed(A), against(&certificate)).is_err(), "they agree");
    let elsewhere = signers.prepared(view(1), at(6), A);
    assert!(proves(&signers, committed(B), against(&elsewhere)).is_err(), "another view");
    let mut few = certificate;
    few.prepares.pop();
    assert!(proves(&signers, committed(B), against(&few)).is_err(), "the certificate has too few votes");
}

#[test]
fn a_view_change_with_invalid_proofs_convicts_its_signer() {
    let signers = Signers::new(4);
    let change = |prepared| {
        Evidence::single(SignedStatement::ViewChange(Box::new(signers.view_change(
            BYZANTINE,
            view(2),
            Stable::default(),
            prepared,
        ))))
    };
    let certificate = signers.prepared(view(0), at(6), A);
    assert!(judged(&signers, &change(vec![certificate.clone()])).is_err(), "it is valid");
    let mut forged = certificate.clone();
    forged.prepares[0].signature.0[5] ^= 1;
    assert_eq!(judged(&signers, &change(vec![forged])), Ok((BYZANTINE, Kind::InvalidProofs)));
    let mut few = certificate;
    few.prepares.pop();
    assert_eq!(judged(&signers, &change(vec![few])), Ok((BYZANTINE, Kind::InvalidProofs)));
}

#[test]
fn a_new_view_whose_o_does_not_follow_convicts_its_primary() {
    let signers = Signers::new(4);
    let certificate = signers.prepared(view(0), at(1), A);
    let all =
        [1, 2, 4].map(|id| signers.view_change(id, view(3), Stable::default(), vec![certificate.clone()]));
    let right = signers.new_view(view(3), all.to_vec()).body;
    let signed =
        |body| Evidence::single(SignedStatement::NewView(Box::new(signers.signer(BYZANTINE).sign(body))));
    assert!(judged(&signers, &signed(right.clone())).is_err(), "it is valid");
    let mut other = right.clone();
    other.pre_prepares[0] = signers.pre_prepare(view(3), at(1), B);
    assert_eq!(judged(&signers, &signed(other)), Ok((BYZANTINE, Kind::WrongNewView)));
    let mut empty = right.clone();
    empty.pre_prepares.clear();
    assert_eq!(judged(&signers, &signed(empty)), Ok((BYZANTINE, Kind::WrongNewView)));
    let mut few = right;
    few.view_changes.truncate(1);
    assert_eq!(judged(&signers, &signed(few)), Ok((BYZANTINE, Kind::WrongNewView)));
}

#[test]
fn forged_sequence_numbers_in_a_new_view_are_cheap_to_refuse() {
    let signers = Signers::new(4);
    let far = signers.prepared(view(0), Sequence(u64::MAX / 4), A);
    let all = [1, 2, 4].map(|id| signers.view_change(id, view(3), Stable::default(), vec![far.clone()]));
    let body = NewView {
        view: view(3),
        view_changes: all.to_vec(),
        pre_prepares: Vec::new(),
        replica: NodeId(BYZANTINE),
    };
    let evidence = Evidence::single(SignedStatement::NewView(Box::new(signers.signer(BYZANTINE).sign(body))));
    assert_eq!(judged(&signers, &evidence), Ok((BYZANTINE, Kind::WrongNewView)));
}

/// A cluster with Ed25519 keys, and evidence against the Byzantine replica.
fn real_evidence() -> (TrustedCluster, Vec<u8>) {
    let key = |id: u64| SecretKey::from_seed(Scheme::Ed25519, [id as u8; 32]);
    let public: std::collections::BTreeMap<NodeId, PublicKey> =
        (1..=4).map(|id| (NodeId(id), key(id).public())).collect();
    let signer = Signer::new(NodeId(BYZANTINE), CLUSTER, &Keys::new(key(BYZANTINE), public.clone()));
    let vote = |digest| {
        SignedStatement::Prepare(signer.sign(Prepare {
            view: view(0),
            sequence: at(7),
            digest,
            replica: NodeId(BYZANTINE),
        }))
    };
    let members = (1..=4).map(NodeId).collect();
    let trusted = TrustedCluster { cluster_id: CLUSTER, members, keys: Keys::public_only(public) };
    (trusted, Evidence::pair(vote(A), vote(B)).to_bytes().to_vec())
}

#[test]
fn evidence_with_any_single_bit_flipped_is_refused() {
    let (trusted, piece) = real_evidence();
    let judgement = judge_bytes(&trusted, &Bytes::new(), &Bytes::from(piece.clone())).unwrap();
    assert_eq!((judgement.accused, judgement.epoch, judgement.index), (NodeId(BYZANTINE), Some(0), Some(7)));
    assert_eq!(judgement.charge, "two PREPAREs for view 0, sequence 7");
    for bit in 0..piece.len() * 8 {
        let mut changed = piece.clone();
        changed[bit / 8] ^= 1 << (bit % 8);
        assert!(judge_bytes(&trusted, &Bytes::new(), &Bytes::from(changed)).is_err(), "bit {bit}");
    }
    for length in 0..piece.len() {
        assert!(judge_bytes(&trusted, &Bytes::new(), &Bytes::copy_from_slice(&piece[..length])).is_err());
    }
    let elsewhere = TrustedCluster { cluster_id: CLUSTER + 1, ..trusted.clone() };
    assert!(judge_bytes(&elsewhere, &Bytes::new(), &Bytes::from(piece.clone())).is_err(), "another cluster");
    let strangers = TrustedCluster { keys: Keys::default(), ..trusted };
    assert!(judge_bytes(&strangers, &Bytes::new(), &Bytes::from(piece)).is_err(), "unknown keys");
}

#[test]
fn evidence_against_a_later_member_needs_the_proof_that_it_is_one() {
    let signers = Signers::new(5);
    let trusted = TrustedCluster {
        cluster_id: CLUSTER,
        members: (1..=4).map(NodeId).collect(),
        keys: Keys::public_only(signers.public.clone()),
    };
    let bootstrap = Configuration::without_addresses(trusted.members.iter().copied());
    let configurations = ConfigurationChain::new(CLUSTER, bootstrap, trusted.keys.clone());
    configurations.add(signers.config_certificate([1, 2, 3], &[2, 3, 4, 5], at(8)));
    let first = View::first_after(at(8));
    let vote = |digest| SignedStatement::Prepare(signers.prepare(5, first, at(9), digest));
    let piece = Evidence::pair(vote(A), vote(B)).to_bytes();
    let chain = crate::proof::encode_chain(&configurations.later_than(Sequence::ZERO));
    let judgement = judge_bytes(&trusted, &chain, &piece).unwrap();
    assert_eq!(judgement.accused, NodeId(5));
    assert!(judge_bytes(&trusted, &Bytes::new(), &piece).unwrap_err().contains("not known"));
}

#[test]
fn golden_wording_of_judgements() {
    let signers = Signers::new(4);
    let trusted =
        TrustedCluster { cluster_id: CLUSTER, members: NodeId::up_to(4).collect(), keys: signers.keys(1) };
    let certificate = signers.prepared(view(1), at(5), A);
    let leave = |id| signers.view_change(id, view(3), signers.stable(at(4), B), vec![certificate.clone()]);
    let committed = |n| SignedStatement::Commit(commit(&signers, BYZANTINE, (view(1), at(n)), B));
    let checkpoint = |digest| SignedStatement::Checkpoint(signers.checkpoint(BYZANTINE, at(8), digest));
    let pieces = [
        Evidence::pair(checkpoint(A), checkpoint(B)),
        Evidence::pair(committed(5), SignedStatement::Certificate(certificate.clone())),
        Evidence::pair(committed(6), SignedStatement::ViewChange(leave(BYZANTINE).into())),
        Evidence::single(SignedStatement::NewView(signers.new_view(view(3), vec![leave(1)]).into())),
    ];
    let mut lines = Vec::new();
    for piece in pieces {
        let Judgement { accused, charge, epoch, index, provided, statements } =
            judge_bytes(&trusted, &Bytes::new(), &piece.to_bytes()).unwrap();
        lines.push(format!("{accused} signed {charge} ({epoch:?}, {index:?})"));
        lines.extend(provided.map(|condition| format!("  provided that {condition}")));
        for statement in statements {
            lines.extend(statement.fields.into_iter().map(|field| {
                let value = match field.value {
                    FieldValue::One(value) => value,
                    FieldValue::List(values) => format!("{values:?}"),
                };
                format!("  {} {}: {value}", statement.title, field.name)
            }));
        }
    }
    assert_golden("judgements", &lines);
}

#[test]
fn the_members_in_a_file_must_be_sorted_distinct_and_limited() {
    let (trusted, piece) = real_evidence();
    let piece = Bytes::from(piece);
    let refusal = |ids: Vec<u64>| {
        let trusted = TrustedCluster { members: ids.into_iter().map(NodeId).collect(), ..trusted.clone() };
        judge_bytes(&trusted, &Bytes::new(), &piece).err()
    };
    assert_eq!(refusal((1..=1024).collect()), None);
    for ids in [vec![], vec![4, 1], vec![4, 4], (1..=1025).collect()] {
        assert_eq!(refusal(ids).as_deref(), Some("the list of members is invalid"));
    }
}

#[test]
fn a_new_view_convicts_if_any_one_rule_for_its_v_is_broken() {
    let signers = Signers::new(4);
    let charge = |signer, changes: [(u64, u64); 3]| {
        let prepared = vec![signers.prepared(view(0), at(7), A)];
        let leave = |(id, v)| signers.view_change(id, view(v), signers.stable(at(4), B), prepared.clone());
        let body = signers.new_view(view(3), changes.map(leave).into()).body;
        let new_view = signers.signer(signer).sign(NewView { replica: NodeId(signer), ..body });
        let evidence = Evidence::single(SignedStatement::NewView(new_view.into()));
        evidence.judge(&signers.configurations()).map(|verdict| verdict.charge)
    };
    assert_eq!(charge(4, [(1, 3), (2, 3), (4, 3)]), Err("the NEW-VIEW is valid"));
    let convicted = Ok("a NEW-VIEW for view 3 whose V proves nothing".to_owned());
    assert_eq!(charge(2, [(1, 3), (2, 3), (4, 3)]), convicted, "not from the primary");
    assert_eq!(charge(4, [(1, 3), (1, 3), (4, 3)]), convicted, "a duplicate");
    assert_eq!(charge(4, [(1, 3), (2, 2), (4, 3)]), convicted, "another view");
}

#[test]
fn only_statements_between_the_forgotten_slots_can_still_be_contradicted() {
    let signers = Signers::new(4);
    let certificate = |n| signers.prepared(view(0), at(n), A);
    let checkpoint = |n, digest| signers.checkpoint(BYZANTINE, at(n), digest);
    let mut memory = Memory::default();
    for n in 1..=3 {
        memory.add_certificate(&certificate(n), view(0));
        memory.add_checkpoint(checkpoint(n, A));
    }
    memory.forget(at(1));
    memory.forget_above(at(2));
    for n in 1..=3 {
        let vote = SignedStatement::Commit(commit(&signers, BYZANTINE, (view(0), at(n)), B));
        assert_eq!(memory.knows(&certificate(n)), n == 2);
        assert_eq!(memory.add_vote(vote, view(0)).is_some(), n == 2);
        assert_eq!(memory.add_checkpoint(checkpoint(n, B)).is_some(), n == 2);
    }
}

#[test]
fn views_beyond_the_next_one_are_forgotten_first_and_otherwise_the_oldest() {
    let signers = Signers::new(4);
    let certificate = |v| signers.prepared(view(v), at(1), A);
    for (now, expected) in [(2, [0, 1, 2, 3]), (3, [1, 2, 3, 4]), (4, [1, 2, 3, 4])] {
        let mut memory = Memory::default();
        for v in 0..5 {
            memory.add_certificate(&certificate(v), view(now));
        }
        let known: Vec<_> = (0..5).filter(|v| memory.knows(&certificate(*v))).collect();
        assert_eq!(known, expected, "in view {now}");
    }
}

#[test]
fn redundant_evidence_costs_no_signature_checks_and_a_former_member_stays_accused() {
    let signers = Signers::new(4);
    let chain = signers.configurations();
    let mut pool = EvidencePool::new(chain.clone());
    let vote = |n, digest| SignedStatement::Prepare(signers.prepare(BYZANTINE, view(0), at(n), digest));
    let piece = |n| Evidence::pair(vote(n, A), vote(n, B));
    assert!(matches!(pool.add(&piece(1)), Ok(Added::First(_))));
    assert!(matches!(pool.add(&piece(2)), Ok(Added::Another(_))));
    let checks = chain.latest().verifier.checks();
    assert_eq!(pool.add(&piece(3)), Ok(Added::Redundant));
    assert_eq!(chain.latest().verifier.checks(), checks);
    assert_eq!([Kind::Votes, Kind::Hidden].map(|kind| pool.wants(NodeId(BYZANTINE), kind)), [false, true]);

    chain.add(signers.config_certificate([1, 2, 3], &[1, 2, 3], at(8)));
    assert_eq!(pool.convicted().count(), 0);
    assert!(pool.accused().eq([NodeId(BYZANTINE)]));
}
