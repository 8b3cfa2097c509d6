//! Tests of the store as a whole.

mod alarms;
mod auth;
mod codec;
mod deletions;
mod etcd;
mod generate;
mod leases;
mod limits;
mod model;
pub(crate) mod pinned;
mod requests;
mod sessions;
mod size;
mod snapshots;
mod withheld;

use bytes::Bytes;
use consensusctl_core::machine::{ClientTable, Restore as _, Snapshot};
use consensusctl_core::{Committed, FaultModel, RequestId, State, StateMachine};
use consensusctl_engine::{ApplyResult, apply_slot};

use super::{DeleteRangeRequest, Op, PutRequest, RangeRequest, Reply, StoreConfig};

/// A replica's full state: the key-value store, and the client table that deduplicates requests.
type Store = State<crate::Store>;

/// An empty store with this config, and the client table for this fault model.
fn store_under(config: StoreConfig, fault_model: FaultModel) -> Store {
    Store { clients: ClientTable::new(fault_model), ..crate::Store::with_config(config).into() }
}

/// Applies a slot as the engine does.
fn apply_committed(store: &mut Store, slot: &Committed) -> Vec<(RequestId, ApplyResult<Reply>)> {
    let fault_model = if store.config.trusts_nodes { FaultModel::Crash } else { FaultModel::Byzantine };
    apply_slot(store, slot, fault_model, &mut ())
}

/// Restores a snapshot into an empty store.
fn restored(empty: Store, snapshot: &dyn Snapshot) -> Store {
    let mut restore = crate::Store::restore(empty, snapshot.index(), snapshot.digest());
    for number in 0..snapshot.pieces() {
        restore.add(number, snapshot.piece(number).unwrap()).unwrap();
    }
    restore.finish().unwrap()
}

pub(crate) fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: bytes(key), value: bytes(value), ..PutRequest::default() }
}

pub(crate) fn get(key: &str) -> RangeRequest {
    RangeRequest { key: bytes(key), ..RangeRequest::default() }
}

pub(crate) fn delete(key: &str, range_end: &str) -> DeleteRangeRequest {
    DeleteRangeRequest { key: bytes(key), range_end: bytes(range_end), prev_kv: false }
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// A store with the given keys, written one after the other.
pub(crate) fn store_with(keys: &[(&str, &str)]) -> Store {
    let mut store = Store::default();
    for (key, value) in keys {
        store.execute(&Op::Put(put(key, value))).unwrap();
    }
    store
}
