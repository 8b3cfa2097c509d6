//! Read points for the callers of a replica.

use consensusctl_core::{Index, Input, ReadId};

use super::cluster::{Cluster, REQUEST_TIMEOUT};

fn read(cluster: &mut Cluster, id: u64) {
    cluster.handle(id, Input::Read(vec![ReadId(1)]));
    cluster.settle();
}

#[test]
fn a_read_takes_no_slot_and_needs_no_primary() {
    let mut cluster = Cluster::new(4);
    cluster.put(1, "a");
    cluster.crash(1);
    let records = cluster.node(2).log_length();
    read(&mut cluster, 2);
    assert_eq!(cluster.node(2).reads, [(ReadId(1), Ok(Index(1)))]);
    assert_eq!(cluster.node(2).log_length(), records);
}

#[test]
fn a_replica_that_is_behind_waits_for_a_slot_that_the_others_have_only_prepared() {
    let mut cluster = Cluster::new(4);
    cluster.isolate(4);
    (2..=3).for_each(|id| cluster.block_kind("Commit", id));
    cluster.put(1, "a");
    assert_eq!([1, 2, 3, 4].map(|id| cluster.applied(id)), [1, 0, 0, 0]);
    cluster.heal();
    read(&mut cluster, 4);
    assert_eq!(cluster.node(4).reads, []);
    cluster.wait_until("the read is served", |cluster| !cluster.node(4).reads.is_empty());
    assert!(matches!(cluster.node(4).reads[0].1, Ok(Index(1..))));
}

#[test]
fn without_reports_a_read_is_served_after_a_barrier() {
    let mut cluster = Cluster::new(4);
    cluster.lose_kind("ReadReport");
    read(&mut cluster, 2);
    cluster.wait_until("the read is served", |cluster| !cluster.node(2).reads.is_empty());
    assert_eq!(cluster.node(2).reads, [(ReadId(1), Ok(Index(1)))]);
}

#[test]
fn without_a_quorum_a_read_is_rejected() {
    let mut cluster = Cluster::new(4);
    (3..=4).for_each(|id| cluster.crash(id));
    read(&mut cluster, 2);
    cluster.advance(REQUEST_TIMEOUT.as_millis() as u64 + 1000);
    assert!(cluster.node(2).reads[0].1.is_err());
}
