//! Who proves later members, and whose keys count when.

use consensusctl_core::MemberSpec;

use super::*;
use crate::check::Checker;
use crate::message::Message;
use crate::options::Options;
use crate::testing::{CLIENT, CLUSTER, Signers, secret};

/// The ids of the test cluster's initial members. Later configurations replace node 1 with node 5, and then node 2 with
/// node 6.
const FIRST: [u64; 4] = [1, 2, 3, 4];
const SECOND: [u64; 4] = [2, 3, 4, 5];
const THIRD: [u64; 4] = [3, 4, 5, 6];

fn founded(signers: &Signers) -> ConfigurationChain {
    let bootstrap = Configuration::without_addresses(FIRST.map(NodeId));
    ConfigurationChain::new(CLUSTER, bootstrap, Keys::public_only(signers.public.clone()))
}

#[test]
fn only_a_quorum_of_the_latest_members_can_name_the_next_ones() {
    let signers = Signers::new(6);
    let configurations = founded(&signers);
    let second = signers.config_certificate([1, 2, 3], &SECOND, Sequence(8));
    assert!(
        configurations.latest().proves(&signers.config_certificate([2, 3, 5], &SECOND, Sequence(8))).is_err(),
        "node 5 is no member yet"
    );
    let other = signers.config_certificate([1, 2, 3], &THIRD, Sequence(8));
    let mixed = ConfigurationCertificate { configuration: other.configuration, ..second.clone() };
    assert!(configurations.latest().proves(&mixed).is_err(), "the proof names other members");
    configurations.latest().proves(&second).unwrap();
    configurations.add(second.clone());
    assert!(configurations.latest().proves(&second).is_err(), "it is known");
    assert!(
        configurations
            .latest()
            .proves(&signers.config_certificate_after(8, [1, 2, 3], &THIRD, Sequence(20)))
            .is_err(),
        "node 1 has left"
    );
    configurations
        .latest()
        .proves(&signers.config_certificate_after(8, [2, 3, 5], &THIRD, Sequence(20)))
        .unwrap();
}

#[test]
fn each_slot_and_view_has_its_own_members_and_keys() {
    let signers = Signers::new(6);
    let configurations = founded(&signers);
    configurations.add(signers.config_certificate([1, 2, 3], &SECOND, Sequence(8)));
    let members = |config_index: Arc<VerifiedConfiguration>| config_index.quorum.members().to_vec();
    assert_eq!(members(configurations.of_slot(Sequence(8))), FIRST.map(NodeId));
    assert_eq!(members(configurations.of_slot(Sequence(9))), SECOND.map(NodeId));
    assert_eq!(members(configurations.of_view(View(3)).unwrap()), FIRST.map(NodeId));
    assert_eq!(members(configurations.of_view(View::first_after(Sequence(8))).unwrap()), SECOND.map(NodeId));
    assert!(configurations.of_view(View::first_after(Sequence(9))).is_none());
    assert!(configurations.latest().verifier.key(NodeId(1)).is_none(), "the key of a former member is void");
}

#[test]
fn all_changes_can_be_learnt_from_a_stranger_who_cannot_change_a_bit_of_them() {
    let signers = Signers::new(6);
    let configurations = founded(&signers);
    configurations.add(signers.config_certificate([1, 2, 3], &SECOND, Sequence(8)));
    configurations.add(signers.config_certificate_after(8, [2, 3, 5], &THIRD, Sequence(20)));
    let bytes = encode_chain(&configurations.later_than(Sequence::ZERO));
    let trusted = trusting(&signers, TrustedCheckpoint::default());
    let learnt = ConfigurationChain::proven(&trusted, &bytes).unwrap();
    assert_eq!(encode_chain(&learnt.later_than(Sequence::ZERO)), bytes);
    assert_eq!(learnt.latest().quorum.members(), THIRD.map(NodeId));
    for bit in 0..bytes.len() * 8 {
        let mut changed = bytes.to_vec();
        changed[bit / 8] ^= 1 << (bit % 8);
        assert!(ConfigurationChain::proven(&trusted, &changed.into()).is_err(), "bit {bit}");
    }
}

fn trusting(signers: &Signers, checkpoint: TrustedCheckpoint) -> TrustedCluster {
    let keys = Keys::public_only(signers.public.clone()).trusting(checkpoint);
    TrustedCluster { cluster_id: CLUSTER, members: FIRST.map(NodeId).into(), keys }
}

#[test]
fn a_replica_that_once_was_the_only_voter_proves_nothing_but_the_checkpoint() {
    let signers = Signers::new(6);
    let alone = signers.config_certificate([1, 2, 3], &[1], Sequence(8));
    let genuine = [alone.clone(), signers.config_certificate_after(8, [1], &SECOND, Sequence(20))];
    let proven = |chain: &[ConfigurationCertificate], checkpoint| {
        ConfigurationChain::proven(&trusting(&signers, checkpoint), &encode_chain(chain))
    };
    let checkpoint = proven(&genuine, TrustedCheckpoint::default()).unwrap().latest().checkpoint();
    assert_eq!((checkpoint.index, checkpoint.min_faults), (Index(20), 1));
    let joiner = signers.configurations();
    let joiner = ConfigurationChain::new(
        CLUSTER,
        Configuration::without_addresses(FIRST.map(NodeId)),
        joiner.keys.trusting(checkpoint),
    );
    assert!(proven(&genuine, checkpoint).is_ok() && joiner.check_chain(&genuine).is_ok());

    let forged =
        |sequence| vec![alone.clone(), signers.config_certificate_after(8, [1], &THIRD, Sequence(sequence))];
    let detour = vec![
        alone.clone(),
        signers.config_certificate_after(8, [1], &[1], Sequence(9)),
        signers.config_certificate_after(9, [1], &SECOND, Sequence(20)),
    ];
    for chain in [forged(19), forged(20), forged(21), detour] {
        assert!(proven(&chain, checkpoint).is_err() && joiner.check_chain(&chain).is_err(), "{chain:?}");
    }
    assert!(joiner.check_chain(&[alone]).is_err(), "it ends before the checkpoint");
    let earlier = TrustedCheckpoint { min_faults: 1, ..TrustedCheckpoint::default() };
    assert!(proven(&genuine, earlier).is_err(), "nothing tells it from a forgery");
}

#[test]
fn a_replica_that_joins_takes_nothing_but_the_chain_from_members_before_its_checkpoint() {
    let alone = Signers::new(1);
    let grown = Signers::new(4).config_certificate([1], &FIRST, Sequence(8));
    let joiner = alone.configurations();
    joiner.trust(alone.configurations().add(grown.clone()).checkpoint());
    let checker = Checker::new(joiner.clone(), &Options::default());
    let check = |message| checker.check(NodeId(1), message).unwrap();

    let far_ahead = Message::Stable(alone.stable(Sequence(1 << 30), Digest([1; 32])));
    assert!(
        matches!(check(far_ahead), Message::Successors(chain) if chain.is_empty()),
        "it asks for the chain"
    );
    assert!(matches!(check(Message::Members(vec![grown.clone()])), Message::Members(_)));
    joiner.add(grown);
    let genuine = Message::Stable(Signers::new(4).stable(Sequence(16), Digest([1; 32])));
    assert!(matches!(check(genuine), Message::Stable(_)));
}

#[test]
fn a_batch_changes_the_members_only_if_the_change_keeps_every_rule() {
    type Edit = fn(&mut MembershipChange);
    const OPERATOR: u64 = NodeId::OPERATOR.0;
    let mut signers = Signers::new(6);
    signers.public.insert(NodeId::OPERATOR, secret(OPERATOR).public());
    let chain = founded(&signers);
    chain.add(signers.config_certificate_of(&chain.latest().configuration, [1, 2, 3], &SECOND, Sequence(8)));
    let next_index = |sequence, signer, edit: Edit| {
        let spec =
            |id| MemberSpec { address: format!("host:{id}"), votes: true, key: Some(secret(id).public()) };
        let mut change = MembershipChange::new(Index(8), (2..=6).map(|id| (NodeId(id), spec(id))).collect());
        edit(&mut change);
        let mut request = signers.request([1]);
        request.body.commands[0].1 = change.sign(CLUSTER, &secret(signer)).to_command();
        chain.configuration_after(Sequence(sequence), &Batch(vec![request])).map(|next| next.index.0)
    };
    assert_eq!(next_index(9, OPERATOR, |_| ()), Some(9));
    assert_eq!(next_index(9, OPERATOR, |change| change.keys.extend([(NodeId(CLIENT), None)])), Some(9));
    assert_eq!(next_index(7, OPERATOR, |_| ()), None, "a slot of former members");
    assert_eq!(next_index(9, CLIENT, |_| ()), None, "not signed by the operator");
    let cases: [(&str, Edit); 7] = [
        ("an outdated base", |change| change.base = Index::ZERO),
        ("no voters", |change| change.members.values_mut().for_each(|spec| spec.votes = false)),
        ("no keys", |change| change.members.values_mut().for_each(|spec| spec.key = None)),
        ("a reused id", |change| drop(change.members.insert(NodeId(1), change.members[&NodeId(6)].clone()))),
        ("a member's key among the clients' keys", |change| change.keys.extend([(NodeId(2), None)])),
        ("no operator", |change| change.keys.extend([(NodeId::OPERATOR, None)])),
        ("a voter leaves at once", |change| drop(change.members.remove(&NodeId(2)))),
    ];
    for (case, edit) in cases {
        assert_eq!(next_index(9, OPERATOR, edit), None, "{case}");
    }
}

#[test]
fn members_that_tolerate_just_enough_faults_prove_their_successors() {
    let signers = Signers::new(6);
    let trusted = trusting(&signers, TrustedCheckpoint { min_faults: 1, ..TrustedCheckpoint::default() });
    let shrunk = encode_chain(&[signers.config_certificate([1, 2, 3], &[1], Sequence(8))]);
    let chain = ConfigurationChain::proven(&trusted, &shrunk).unwrap();
    assert!(chain.admits(&chain.of_slot(Sequence(8))));
    assert!(!chain.admits(&chain.latest()));
}

#[test]
fn a_long_history_holds_no_copies_of_keys_or_of_former_members() {
    let signers = Signers::new(6);
    let configurations = founded(&signers);
    let extend = |sequence| {
        let latest = &configurations.latest().configuration;
        configurations.add(signers.config_certificate_of(latest, [2, 3, 4], &SECOND, Sequence(sequence)))
    };
    let second = extend(8);
    let third = extend(16);
    assert!(std::ptr::eq(second.configuration.removed(), third.configuration.removed()));
    assert!(std::ptr::eq(second.verifier.key(NodeId(2)).unwrap(), third.verifier.key(NodeId(2)).unwrap()));
    assert!(Arc::ptr_eq(&configurations.later_than(Sequence(8))[0].configuration, &third.configuration));
}

#[test]
fn a_link_restores_its_certificate_and_does_not_grow_with_the_history() {
    let signers = Signers::new(4);
    let configurations = founded(&signers);
    let spec = |id: u64| {
        let key = Some(secret(id).public());
        (NodeId(id), MemberSpec { address: format!("node-{id}.example.org:2380"), votes: id <= 4, key })
    };
    for learner in 200..400 {
        let before = Arc::clone(&configurations.latest().configuration);
        let change =
            MembershipChange::new(before.index, FIRST.into_iter().chain([learner]).map(spec).collect());
        let configuration = Arc::new(before.after(&change, Index(learner)));
        let mut stable = signers.stable(Sequence(learner), Digest([7; 32]));
        stable
            .checkpoints
            .iter_mut()
            .for_each(|signed| signed.body.configuration = digest_of(&configuration));
        configurations.add(ConfigurationCertificate { configuration, stable });
    }
    let links = configurations.links();
    // The first link must not depend on the bootstrap members, whose addresses may change.
    let mut before = Arc::new(Configuration::without_addresses([NodeId(9)]));
    for (link, certificate) in links.iter().zip(configurations.later_than(Sequence::ZERO)) {
        assert_eq!(link.certificate(&before).as_ref(), Some(&certificate));
        before = certificate.configuration;
    }
    assert_eq!(links[1].certificate(&before), None, "the link follows another configuration");
    let sizes: Vec<usize> = links.iter().map(|link| link.to_bytes().len()).collect();
    assert_eq!(sizes[1..], [sizes[1]; 199]);
    assert!(sizes[1] < 400, "a link takes {} bytes", sizes[1]);
}
