//! What a start, or the salvage of a stopped cluster, makes of data that may be incomplete.

use consensusctl_core::testing::SingleNode;
use consensusctl_core::{NoOptions, Scheme, SecretKey, TrustedCluster};
use consensusctl_wal::{Identity, OwnMarker, RollbackMarker, mark_spent};

use super::*;

fn key() -> SecretKey {
    SecretKey::from_seed(Scheme::Tag, [1; 32])
}

#[test]
fn an_older_copy_spends_its_key_but_a_new_directory_does_not() {
    let disk = FaultyDisk::new();
    let ahead = RollbackMarker::beyond(DataId::BOOTSTRAP);
    for (marker, is_old) in [(ahead, false), (RollbackMarker::default(), false), (ahead, true)] {
        let mut config = config::<SingleNode>(NoOptions::default());
        config.keys = Keys::new(key(), [].into());
        config.known = Some((marker, DataId::new(90, 1)));
        let recovery = open(Arc::new(disk.clone()), config, Store::new()).unwrap().recovery;
        assert_eq!((recovery.is_old_copy, recovery.key_is_spent, recovery.records), (is_old, is_old, 0));
    }
}

fn survivor(id: u64) -> Survivor {
    Survivor { id: NodeId(id), dir: "/node".into(), marker: "/marker".into(), key: Some(key().public()) }
}

fn salvaged(disk: &FaultyDisk, survivors: &[Survivor]) -> Salvage<Store> {
    let trusted = TrustedCluster { cluster_id: 7, members: vec![NodeId(1)], keys: Keys::default() };
    salvage::<Raft, _>(disk, survivors, (&trusted, &Store::new()), &mut |_, _| {}).unwrap()
}

#[test]
fn a_salvaged_state_is_complete_only_if_its_node_has_forgotten_nothing() {
    let owner = Identity { cluster_id: 7, node: NodeId(1), protocol: "raft".to_owned() };
    let node = survivor(1);
    for (lost_records, is_spent, may_be_behind) in [(0, false, false), (1, false, true), (0, true, true)] {
        let disk = FaultyDisk::new();
        let mut replica = Replica::leading(&disk);
        replica.propose("a", "1");
        replica.settle();
        let last_lsn = Lsn(replica.stages.sequencer.durable().0 + lost_records);
        let marker = RollbackMarker { data_id: DataId::BOOTSTRAP, incarnation: 1, last_lsn };
        OwnMarker::from(marker).write(&disk, &node.marker, &owner).unwrap();
        if is_spent {
            mark_spent(&disk, &node.dir, &owner, &key().public()).unwrap();
        }
        let state = salvaged(&disk.crash(&Crash::Lose), &[survivor(1)]);
        assert_eq!(
            (state.digest, state.origin.may_be_behind),
            (replica.stages.executor.digest(), may_be_behind)
        );
    }
}

#[test]
fn equal_states_are_counted_and_the_first_one_is_kept() {
    let disk = FaultyDisk::new();
    let survivors = [1, 2, 3].map(|id| Survivor { dir: format!("/node-{id}").into(), ..survivor(id) });
    for node in &survivors {
        let config = EngineConfig { id: node.id, data_dir: node.dir.clone(), ..config(Options::default()) };
        open::<Raft, _>(Arc::new(disk.clone()), config, Store::new()).unwrap();
    }
    let state = salvaged(&disk, &survivors);
    assert_eq!((state.id, state.agree), (NodeId(1), 3));
}
