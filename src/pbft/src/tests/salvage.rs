//! Disaster recovery from the logs of four replicas.

use consensusctl_core::{
    Configuration, DataId, Digest, DisasterRecovery as _, Epoch, Incomplete, Index, Keys, Lsn, NodeId,
    PublicKey, Remains, Salvaged, SnapshotMeta, Tally, TrustedCheckpoint, TrustedCluster,
};

use super::cluster::{sequence, view};
use crate::message::{Batch, View};
use crate::options::MAX_DECODED_BYTES;
use crate::proof::ChainLink;
use crate::protocol::Pbft;
use crate::state::record::Record;
use crate::testing::{CLUSTER, Signers};

fn batch(counter: u64) -> Batch {
    Batch(vec![Signers::new(4).request([counter])])
}

/// The records of a replica at which a batch has prepared.
fn prepared(view: View, slot: u64, batch: Batch) -> Vec<Record> {
    let prepared = Signers::new(4).prepared(view, sequence(slot), batch.digest());
    vec![
        Record::PrePrepare { pre_prepare: prepared.pre_prepare, batch: Some(batch) },
        Record::Prepared(prepared),
    ]
}

fn decided(slot: u64, batch: Batch) -> Vec<Record> {
    vec![Record::Committed { sequence: sequence(slot), digest: batch.digest(), batch: Some(batch) }]
}

/// Builds the salvage input for replica `id`: an undamaged log that contains `records`, and no snapshot.
fn log(id: u64, records: &[Vec<Record>]) -> Remains<Record> {
    Remains {
        id: NodeId(id),
        intact: Some(DataId::BOOTSTRAP),
        key: Signers::new(4).public.get(&NodeId(id)).copied(),
        snapshot: None,
        records: (1..).map(Lsn).zip(records.concat()).collect(),
    }
}

/// Runs disaster recovery on `logs`, and returns the result for the first log.
fn salvage(logs: Vec<Remains<Record>>) -> Salvaged {
    let keys = Keys::public_only(Signers::new(4).public);
    let trusted = TrustedCluster { cluster_id: CLUSTER, members: (1..=4).map(NodeId).collect(), keys };
    Pbft::salvage(&trusted, logs).remove(0).unwrap()
}

fn counters(salvaged: &Salvaged) -> Vec<u64> {
    salvaged.slots.iter().flat_map(|slot| &slot.proposals).map(|proposal| proposal.id.counter).collect()
}

#[test]
fn slots_that_no_log_has_decided_come_from_the_latest_certificates_of_all_logs() {
    let salvaged = salvage(vec![
        log(1, &[decided(1, batch(1)), prepared(view(0), 2, batch(9))]),
        log(2, &[prepared(view(1), 2, batch(2)), prepared(view(1), 3, Batch::default())]),
        log(3, &[prepared(view(1), 4, batch(4)), prepared(view(1), 6, batch(6))]),
    ]);
    assert_eq!(
        (counters(&salvaged), salvaged.committed, salvaged.incomplete),
        (vec![1, 2, 4], Index(1), None)
    );
}

#[test]
fn a_byzantine_log_adds_nothing_to_the_results_of_others() {
    let honest = prepared(view(0), 1, batch(1));
    let mut forged = prepared(view(1), 1, batch(7));
    let Record::Prepared(certificate) = &mut forged[1] else { unreachable!() };
    certificate.prepares[0].signature.0[0] ^= 1;
    let mut stable = Signers::new(4).stable(sequence(8), Digest([1; 32]));
    stable.checkpoints[0].signature.0[0] ^= 1;
    let wrong_batch =
        Record::Committed { sequence: sequence(1), digest: batch(1).digest(), batch: Some(batch(8)) };
    let lies = [forged, decided(2, batch(9)), vec![wrong_batch, Record::Stable(stable)]];
    let salvaged = salvage(vec![log(1, &[]), log(2, &lies), log(3, &[honest])]);
    assert_eq!((counters(&salvaged), salvaged.incomplete), (vec![1], None));
}

#[test]
fn only_a_quorum_of_intact_logs_with_the_members_keys_has_everything() {
    let too_few = Some(Incomplete::NoQuorum(Tally { agree: 2, needed: 3, voters: 4 }));
    let damaged = Remains { intact: None, ..log(3, &[]) };
    let with_new_key = Remains { key: log(4, &[]).key, ..log(3, &[]) };
    for third in [damaged, with_new_key, log(5, &[])] {
        assert_eq!(salvage(vec![log(1, &[]), log(2, &[]), third]).incomplete, too_few);
    }
}

#[test]
fn a_result_is_incomplete_if_another_log_proves_that_the_cluster_got_further() {
    let stable = vec![Record::Stable(Signers::new(4).stable(sequence(8), Digest([1; 32])))];
    let without_batch = prepared(view(0), 2, batch(2)).split_off(1);
    for proof in [stable, without_batch] {
        let salvaged = salvage(vec![log(1, &[decided(1, batch(1))]), log(2, &[]), log(3, &[proof])]);
        assert_eq!(salvaged.incomplete, Some(Incomplete::After(Index(1))));
    }
}

#[test]
fn the_members_change_with_their_slot_and_what_former_members_ordered_above_it_is_void() {
    let members =
        vec![Record::Members(Signers::new(4).config_certificate([1, 2, 3], &[1, 2, 3, 4], sequence(1)))];
    let salvaged = salvage(vec![
        log(1, &[decided(1, batch(1))]),
        log(2, &[members, prepared(View::first_after(sequence(1)), 2, batch(2))]),
        log(3, &[prepared(view(0), 2, batch(8)), prepared(view(0), 3, batch(9))]),
    ]);
    assert_eq!((counters(&salvaged), salvaged.incomplete), (vec![1, 2], None));
    assert_eq!(salvaged.slots[0].configuration.as_ref().map(|next| next.index), Some(Index(1)));
}

/// Disaster recovery must ignore the configurations and slots that a cluster's sole founder forges later.
///
/// In this test, node 1 founds the cluster, and three other nodes join after slot 2.
#[test]
fn a_bootstrap_member_that_once_was_alone_forges_neither_members_nor_slots() {
    let alone = Signers::new(1);
    let all = Signers::new(4);
    let grown = all.config_certificate([1], &[1, 2, 3, 4], sequence(2));
    let checkpoint = alone.configurations().add(grown.clone()).checkpoint();
    let salvage = |checkpoint: TrustedCheckpoint, logs| {
        let keys = Keys::public_only(alone.public.clone()).trusting(checkpoint);
        let trusted = TrustedCluster { cluster_id: CLUSTER, members: vec![NodeId(1)], keys };
        let salvaged = Pbft::salvage(&trusted, logs).remove(0).unwrap();
        (counters(&salvaged), salvaged.incomplete)
    };
    let forged = |view, slot| {
        let prepared = alone.prepared(view, sequence(slot), batch(9).digest());
        vec![
            Record::PrePrepare { pre_prepare: prepared.pre_prepare, batch: Some(batch(9)) },
            Record::Prepared(prepared),
        ]
    };
    let members = vec![Record::Members(all.config_certificate([1], &[1], sequence(1)))];
    let byzantine = log(1, &[members, forged(view(0), 2), forged(View::first_after(sequence(1)), 3)]);
    let honest = [decided(1, batch(1)), vec![Record::Members(grown)], decided(2, batch(2))];

    let logs = vec![log(2, &honest), log(3, &honest), byzantine.clone()];
    assert_eq!(salvage(checkpoint, logs), (vec![1, 2], None));
    let behind = vec![log(2, &honest[..2]), log(3, &honest), byzantine.clone()];
    assert_eq!(salvage(checkpoint, behind), (vec![1], Some(Incomplete::After(Index(1)))));
    assert_eq!(salvage(checkpoint, vec![byzantine]), (vec![], Some(Incomplete::UnprovenMembers)));
}

#[test]
fn the_members_in_a_snapshot_do_not_make_it_complete() {
    let configuration = Signers::new(4).config_certificate([1], &[1], sequence(8)).configuration;
    let meta = SnapshotMeta {
        index: Index(8),
        epoch: Epoch::ZERO,
        configuration: (*configuration).clone(),
        digest: Digest([1; 32]),
        pieces: 1,
    };
    let salvaged = salvage(vec![Remains { snapshot: Some(meta), ..log(1, &[]) }]);
    assert_eq!(salvaged.incomplete, Some(Incomplete::NoQuorum(Tally { agree: 1, needed: 3, voters: 4 })));
}

/// The records of `length` membership changes that follow the configuration `before`.
fn chain(mut before: Configuration, length: u64) -> Vec<Record> {
    let signers = Signers::new(4);
    let mut links = Vec::new();
    for slot in 1..=length {
        let next = signers.config_certificate_of(&before, [1, 2, 3], &[1, 2, 3, 4], sequence(slot));
        links.push(Record::MembersCopy(ChainLink::new((slot > 1).then_some(&before), &next)));
        before = Configuration::clone(&next.configuration);
    }
    links
}

/// Whether recovery uses a chain. The chain then proves that the cluster got further than the first log.
fn counts(chain: &[Record]) -> bool {
    let logs = vec![log(1, &[]), log(2, &[chain.to_vec()]), log(3, &[])];
    salvage(logs).incomplete == Some(Incomplete::After(Index::ZERO))
}

#[test]
fn a_chain_of_large_configurations_that_takes_too_much_memory_is_ignored() {
    const ENCODED_KEY_BYTES: usize = 42;
    // Each configuration inherits these revoked keys, and so takes a hundredth of the limit.
    let revoked = (MAX_DECODED_BYTES / 100 / (ENCODED_KEY_BYTES + size_of::<PublicKey>())) as u64;
    let mut before = Configuration::default();
    before.keys = (2000..2000 + revoked).map(|id| (NodeId(id), None)).collect();
    let links = chain(before, 105);
    assert!(counts(&links[..95]));
    assert!(!counts(&links));
}

#[test]
fn a_chain_of_small_configurations_that_takes_too_much_memory_is_ignored() {
    const LEAST_BYTES_IN_MEMORY: usize = 4096;
    let links = chain(Configuration::default(), (MAX_DECODED_BYTES / LEAST_BYTES_IN_MEMORY) as u64);
    assert!(counts(&links[..100]));
    assert!(!counts(&links));
}
