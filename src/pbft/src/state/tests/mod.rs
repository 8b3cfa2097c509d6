//! The limits and timers of each part on its own. The parts belong to replica 2 of four, with the default options.

mod observers;
mod ordering;
mod peers;
mod resending;
mod storage;
mod transfer;
mod views;

use std::time::Duration;

use consensusctl_core::{Configuration, DataId, Digest, Lsn, NodeId, Setup, Time};

use super::context::{Out, Position, ReplicaContext};
use super::disk::ReplicaDisk;
use super::record::Record;
use crate::message::{Batch, Commit, Sequence, Signed, Status, View};
use crate::options::Options;
use crate::testing::{CLUSTER, Signers};

pub(crate) const DIGEST: Digest = Digest([1; 32]);

pub(crate) fn at(millis: u64) -> Time {
    Time::ZERO + Duration::from_millis(millis)
}

pub(crate) fn setup(id: u64) -> Setup<Options> {
    Setup {
        cluster_id: CLUSTER,
        keys: Signers::new(4).keys(id),
        id: NodeId(id),
        configuration: Configuration::without_addresses((1..=4).map(NodeId)),
        data: DataId::BOOTSTRAP,
        incarnation: 1,
        key_is_spent: false,
        seed: id,
        now: Time::ZERO,
        request_timeout: Duration::from_mins(1),
        options: Options::default(),
    }
}

fn context() -> ReplicaContext {
    let disk = ReplicaDisk::new(Lsn(1), usize::MAX, Time::ZERO);
    ReplicaContext::new(&setup(2), Signers::new(4).configurations(), disk)
}

/// The position in view 0, with a window of eight slots above `stable`.
fn position(stable: u64) -> Position {
    Position {
        view: View::ZERO,
        active: true,
        low_water_mark: Sequence(stable),
        high_water_mark: Sequence(stable + 8),
    }
}

pub(crate) fn status(replica: u64, committed: u64) -> Status {
    Status {
        view: View::ZERO,
        active: true,
        view_changes: 0,
        stable: Sequence::ZERO,
        committed: Sequence(committed),
        fetching: Sequence::ZERO,
        replica: NodeId(replica),
    }
}

pub(crate) fn batch(counter: u64) -> Batch {
    Batch(vec![Signers::new(4).request([counter])])
}

fn commit(replica: u64, view: u64, slot: u64, digest: Digest) -> Signed<Commit> {
    let body = Commit { view: View(view), sequence: Sequence(slot), digest, replica: NodeId(replica) };
    Signers::new(4).signer(replica).sign(body)
}

/// The record that the null request is decided in `slot`.
pub(crate) fn decided(slot: u64) -> Record {
    Record::Committed { sequence: Sequence(slot), digest: Batch::default().digest(), batch: None }
}

/// Removes the messages from `out`, and returns their receivers.
pub(crate) fn receivers(out: &mut Out) -> Vec<u64> {
    out.messages.drain(..).map(|outgoing| outgoing.to.0).collect()
}
