//! Tests of membership changes.

use bytes::Bytes;

use super::encoding::CHANGE_COMMAND;
use super::*;
use crate::keys::Scheme;
use crate::testing::encoding_digest;
use crate::{Digest, Epoch, Outcome, SnapshotMeta};

const OLD: DataId = DataId::BOOTSTRAP;
const NEW: DataId = DataId(7);

fn bootstrap(ids: &[u64]) -> Configuration {
    Configuration::bootstrap(ids.iter().map(|id| (NodeId(*id), address(*id))))
}

fn address(id: u64) -> String {
    format!("127.0.0.1:{}", 5000 + id)
}

/// Requests that exactly these members vote.
fn voters(now: &Configuration, ids: &[u64]) -> Configuration {
    let members = ids.iter().map(|id| (NodeId(*id), MemberSpec::new(address(*id), true))).collect();
    now.towards(&MembershipChange::new(now.index, members)).unwrap()
}

/// Formats the members as `id:role` pairs, followed by `(joint)` during joint consensus.
fn describe(configuration: &Configuration) -> String {
    let members = configuration.members().map(|(id, member)| format!("{id}:{}", member.role().name()));
    let joint = if configuration.is_joint() { " (joint)" } else { "" };
    members.collect::<Vec<_>>().join(" ") + joint
}

/// Runs a membership change to completion, and returns a description of each configuration, starting with `now`.
///
/// Asserts that the quorums of consecutive configurations overlap.
fn steps(mut now: Configuration, observe: impl Fn(NodeId) -> Observed) -> Vec<String> {
    let mut steps = vec![describe(&now)];
    while let Some(next) = now.next(&observe) {
        assert!(now.overlaps(&next), "{} has no quorum in common with {}", describe(&now), describe(&next));
        steps.push(describe(&next));
        now = next;
    }
    assert!(!now.is_joint());
    steps
}

fn healthy(id: NodeId) -> Observed {
    Observed { data: Some(if id.0 > 3 { NEW } else { OLD }), caught_up: true }
}

#[test]
fn new_members_learn_before_they_vote_and_all_votes_change_together() {
    let replaced = voters(&bootstrap(&[1, 2, 3]), &[3, 4, 5]);
    assert_eq!(
        steps(replaced, healthy),
        [
            "1:leaving 2:leaving 3:voter 4:joining 5:joining",
            "1:leaving 2:leaving 3:voter 4:joining 5:joining",
            "1:leaving 2:leaving 3:voter 4:joining 5:joining (joint)",
            "3:voter 4:voter 5:voter",
        ]
    );
}

#[test]
fn a_change_waits_until_the_new_members_have_caught_up() {
    let grown = voters(&bootstrap(&[1, 2, 3]), &[1, 2, 3, 4]);
    let silent = |id: NodeId| if id.0 == 4 { Observed::default() } else { healthy(id) };
    assert_eq!(steps(grown.clone(), silent).len(), 1);
    let behind = |id: NodeId| Observed { caught_up: id.0 != 4, ..healthy(id) };
    assert_eq!(steps(grown.clone(), behind).len(), 2);
    // The operator can still give it up.
    let given_up = voters(&grown, &[1, 2, 3]);
    assert_eq!(describe(&given_up), "1:voter 2:voter 3:voter");
}

#[test]
fn a_member_that_has_lost_its_data_leaves_the_voters_until_it_has_caught_up() {
    let wiped = |id: NodeId| Observed { data: Some(if id.0 == 2 { NEW } else { OLD }), caught_up: true };
    assert_eq!(
        steps(bootstrap(&[1, 2, 3]), wiped),
        [
            "1:voter 2:voter 3:voter",
            "1:voter 2:recovering 3:voter (joint)",
            "1:voter 2:joining 3:voter",
            "1:voter 2:joining 3:voter (joint)",
            "1:voter 2:voter 3:voter",
        ]
    );
    let all = |_| Observed { data: Some(NEW), caught_up: true };
    assert_eq!(steps(bootstrap(&[1, 2, 3]), all).len(), 1, "nobody would be left to vote");
}

#[test]
fn requests_that_cannot_be_met_are_refused() {
    let now = bootstrap(&[1, 2, 3]);
    let change = |base, members: &[(u64, bool)]| {
        let members = members.iter().map(|(id, votes)| (NodeId(*id), MemberSpec::new(address(*id), *votes)));
        MembershipChange::new(Index(base), members.collect())
    };
    assert_eq!(now.towards(&change(1, &[(1, true)])), Err(MembershipError::Outdated));
    assert_eq!(now.towards(&change(0, &[(4, false)])), Err(MembershipError::NoVoters));
    assert_eq!(now.towards(&change(0, &[(1, true), (2, false)])), Err(MembershipError::Demotion));
    let joint = voters(&now, &[1, 2]).next(healthy).unwrap();
    assert_eq!(joint.towards(&change(0, &[(1, true)])), Err(MembershipError::InProgress));
}

#[test]
fn both_groups_must_agree_while_a_change_is_in_progress() {
    let joint = voters(&bootstrap(&[1, 2, 3]), &[1]).next(healthy).unwrap();
    assert_eq!(describe(&joint), "1:voter 2:leaving 3:leaving (joint)");
    let agrees = |ids: &'static [u64]| move |id: NodeId| ids.contains(&id.0);
    assert!(joint.has_quorum(agrees(&[1, 2])));
    assert!(!joint.has_quorum(agrees(&[2, 3])), "the incoming group does not agree");
    assert!(!joint.has_quorum(agrees(&[1])), "the outgoing group does not agree");
    assert_eq!(joint.tally(agrees(&[1])), Tally { agree: 1, needed: 2, voters: 3 });
    assert_eq!(joint.quorum_index(|id| Index(10 * id.0)), Index(10));
    assert_eq!(bootstrap(&[1, 2, 3]).quorum_index(|id| Index(10 * id.0)), Index(20));
    assert_eq!(bootstrap(&[1, 2, 3, 4]).quorum_index(|id| Index(10 * id.0)), Index(20));
    assert!(!Configuration::default().has_quorum(|_| true), "nobody forms no quorum");
}

#[test]
fn configurations_and_changes_survive_encoding() {
    let joint = voters(&bootstrap(&[1, 2, 3]), &[3, 4]);
    for configuration in [Configuration::default(), joint.clone(), joint.next(healthy).unwrap()] {
        assert_eq!(Configuration::from_bytes(configuration.to_bytes()), Ok(configuration));
    }
    let operator = SecretKey::from_seed(Scheme::Ed25519, [7; 32]);
    let key = Some(operator.public());
    let members =
        [(4, MemberSpec::new(address(4), false)), (5, MemberSpec { address: address(5), votes: true, key })];
    let change = MembershipChange::new(Index(3), members.map(|(id, spec)| (NodeId(id), spec)).into())
        .sign(9, &operator);
    assert!(change.is_signed(9, &operator.public()) && !change.is_signed(8, &operator.public()));
    let other = MembershipChange { base: Index(4), ..change.clone() };
    assert!(!other.is_signed(9, &operator.public()), "the signature is for another change");
    let keys = [(NodeId::FIRST_CLIENT, None), (NodeId::OPERATOR, key)].into();
    let change = MembershipChange { keys, ..change };
    assert!(!change.is_signed(9, &operator.public()), "the signature covers the keys");
    let whole = Configuration::default().after(&change, Index(7));
    assert_eq!(Configuration::from_bytes(whole.to_bytes()), Ok(whole));
    assert_eq!(MembershipChange::from_bytes(change.to_bytes()), Ok(change.clone()));
    let command = Bytes::from([&CHANGE_COMMAND[..], &change.to_bytes()].concat());
    assert_eq!(MembershipChange::in_command(&command), Some(change));
    assert_eq!(MembershipChange::in_command(&Bytes::from_static(&[0, 1])), None);
}

#[test]
fn the_id_of_a_removed_member_is_never_used_again() {
    let change = |ids: &[u64]| {
        MembershipChange::new(
            Index::ZERO,
            ids.iter().map(|id| (NodeId(*id), MemberSpec::new(address(*id), true))).collect(),
        )
    };
    let joint = voters(&bootstrap(&[1, 2, 3]), &[1, 2]).next(healthy).unwrap();
    assert!(joint.removed().is_empty(), "node 3 still votes");
    let by_steps = joint.next(healthy).unwrap();
    let at_once = bootstrap(&[1, 2, 3]).after(&change(&[1, 2]), Index::ZERO);
    let never_voted = voters(&voters(&bootstrap(&[1, 2]), &[1, 2, 3]), &[1, 2]);
    for now in [by_steps, at_once, never_voted] {
        let now = Configuration::from_bytes(now.to_bytes()).unwrap();
        assert_eq!(now.next_id(), NodeId(4));
        assert_eq!(now.towards(&change(&[1, 2, 3])), Err(MembershipError::RemovedId));
        assert!(now.after(&change(&[1, 4]), Index(9)).removed().iter().eq(&[NodeId(2), NodeId(3)]));
    }
}

/// Checks that the encodings of membership changes, configurations, snapshot metadata and outcomes do not change,
/// because they are signed, or stored in logs and backups.
#[test]
fn the_encoding_is_pinned() {
    let [operator, tag] = [Scheme::Ed25519, Scheme::Tag].map(|scheme| SecretKey::from_seed(scheme, [7; 32]));
    let seats = [
        (NodeId(4), MemberSpec::new(address(4), false)),
        (NodeId(5), MemberSpec { address: address(5), votes: true, key: Some(tag.public()) }),
    ];
    let plain = MembershipChange::new(Index(3), seats.into());
    let keys = [(NodeId::FIRST_CLIENT, None), (NodeId::OPERATOR, Some(operator.public()))].into();
    let signed = MembershipChange { keys, ..plain.clone() }.sign(9, &operator);
    let joint = voters(&bootstrap(&[1, 2, 3]), &[1]).next(healthy).unwrap();
    let configuration = joint.after(&plain, Index(6)).after(&signed, Index(8));
    let configurations = [Configuration::default(), joint, configuration.clone()];
    let meta =
        SnapshotMeta { index: Index(1), epoch: Epoch(2), configuration, digest: Digest([3; 32]), pieces: 4 };
    let outcomes =
        [Outcome::Answered("a".into()), Outcome::Forgotten, Outcome::IncarnationEnded { newest: 5 }];
    let digests = [
        encoding_digest(&[plain, signed]),
        encoding_digest(&configurations),
        encoding_digest(&[meta]),
        encoding_digest(&outcomes),
    ];
    assert_eq!(digests, ["5fd64844e239e0ca", "ea64afab6d4afda7", "0dba2952a72c73f0", "7381b2884e0602a0"]);
}

#[test]
fn a_diff_leads_from_any_configuration_to_any_other() {
    let key = |seed| Some(SecretKey::from_seed(Scheme::Ed25519, [seed; 32]).public());
    let change = |base: &Configuration, ids: &[u64], keys: &[(u64, Option<PublicKey>)]| {
        let members = ids.iter().map(|id| (NodeId(*id), MemberSpec::new(address(*id), *id < 5))).collect();
        let keys = keys.iter().map(|(id, key)| (NodeId(*id), *key)).collect();
        base.after(
            &MembershipChange { keys, ..MembershipChange::new(base.index, members) },
            base.index.next(),
        )
    };
    let first = bootstrap(&[1, 2, 3]);
    let grown = change(&first, &[1, 2, 3, 4, 5], &[(100, key(1))]);
    let shrunk = change(&grown, &[2, 4, 5], &[(100, None), (101, key(2))]);
    let joint = voters(&first, &[1, 2]);
    let all = [Configuration::default(), first, grown, shrunk, joint];
    for base in &all {
        for configuration in &all {
            let encoded = diff::ConfigurationDiff::between(base, configuration).to_bytes();
            assert_eq!(diff::ConfigurationDiff::from_bytes(encoded).unwrap().apply(base), *configuration);
        }
    }
}
