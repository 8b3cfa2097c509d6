//! The model's keys and leases.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;
use consensusctl_core::NodeId;
use imbl::OrdMap;

use super::Model;
use crate::mvcc::lease::MAX_LEASES_WITHOUT_KEYS;
use crate::{
    Change, Compare, CompareResult, CompareTarget, DeleteRangeRequest, DeleteRangeResponse, ExpiryVote,
    KeyRange, KeyValue, KvError, LeaseInfo, LeaseOp, LeaseResponse, LeaseResult, MAX_LEASE_TTL,
    MIN_LEASE_TTL, Op, PutRequest, PutResponse, ROOT, RangeRequest, RangeResponse, Reply, Response,
    SortOrder, SortTarget, TxnOp, TxnOpResponse, TxnRequest, TxnResponse,
};

/// The panic message for an operation that fails in a transaction which has already passed its checks.
const CHECKED: &str = "a transaction is checked before it is executed";

pub(super) type KeySpace = OrdMap<Bytes, KeyValue>;

#[derive(Clone, Debug)]
pub(super) struct ModelLease {
    pub(super) ttl: i64,
    pub(super) renewal: u64,
    /// The user towards whose lease limit this lease counts, if any.
    owner: Option<String>,
    pub(super) voters: BTreeSet<NodeId>,
}

/// A transaction in progress.
struct PendingTxn {
    base: i64,
    state: KeySpace,
    changes: Vec<Change>,
}

impl PendingTxn {
    fn revision(&self) -> i64 {
        self.base + i64::from(!self.changes.is_empty())
    }
}

/// Whether a transaction may put keys, and whether it may delete some.
pub(super) fn writes(txn: &TxnRequest) -> (bool, bool) {
    let ops = txn.success.iter().chain(&txn.failure);
    ops.fold((false, false), |(puts, deletes), op| match op {
        TxnOp::Range(_) => (puts, deletes),
        TxnOp::Put(_) => (true, deletes),
        TxnOp::DeleteRange(_) => (puts, true),
        TxnOp::Txn(nested) => (puts | writes(nested).0, deletes | writes(nested).1),
    })
}

/// The memory that a value takes beyond its content: 256 bytes, plus the padding up to the allocator's next size class.
///
/// A size class is a multiple of 4096, or a number with at most three significant bits.
fn overhead(value: &[u8]) -> u64 {
    let is_class = |length: &usize| length.is_multiple_of(4096) || length >> length.trailing_zeros() < 8;
    256 + (value.len()..usize::MAX).take_while(|length| !is_class(length)).count() as u64
}

pub(super) fn contains(KeyRange { key, range_end }: &KeyRange, candidate: &Bytes) -> bool {
    match &range_end[..] {
        [] => candidate == key,
        [0] => candidate >= key,
        _ => candidate >= key && candidate < range_end,
    }
}

fn select<'a>(state: &'a KeySpace, key: &Bytes, end: &Bytes) -> Vec<&'a KeyValue> {
    let keys = KeyRange::new(key, end);
    state.range(key.clone()..).map(|(_, kv)| kv).take_while(|kv| contains(&keys, &kv.key)).collect()
}

impl Model {
    /// Returns the expected [bytes](crate::Store::bytes) and [memory](crate::Store::memory) of a store with no
    /// compaction in progress.
    ///
    /// Counts what compaction retains: the keys as of the compacted revision, and all changes from that revision on.
    pub fn size(&self) -> (u64, u64) {
        let oldest = self.states.values().take(1).flat_map(KeySpace::values);
        let older = oldest.filter(|kv| kv.mod_revision < self.compacted).map(|kv| (kv, false));
        let later = self.changes.iter().filter(|change| change.revision() >= self.compacted);
        let versions: Vec<_> = older.chain(later.map(|change| (&change.kv, change.is_deletion))).collect();
        // There are few distinct keys, and `collect` would sort all versions.
        let mut keys: BTreeSet<&Bytes> = BTreeSet::new();
        keys.extend(versions.iter().map(|(kv, _)| &kv.key));
        let values: Vec<_> =
            versions.iter().filter(|(_, is_deletion)| !is_deletion).map(|(kv, _)| &kv.value).collect();
        let bytes = keys.iter().chain(&values).map(|bytes| bytes.len() as u64).sum();
        (bytes, bytes + values.iter().map(|value| overhead(value)).sum::<u64>())
    }

    /// The most memory that the puts of an operation can take, in bytes.
    pub(super) fn cost(&self, op: &Op) -> u64 {
        let branch = |ops: &[TxnOp]| -> u64 {
            let cost = |op: &TxnOp| match op.clone() {
                TxnOp::Put(put) => self.cost(&Op::Put(put)),
                TxnOp::Txn(txn) => self.cost(&Op::Txn(txn)),
                TxnOp::Range(_) | TxnOp::DeleteRange(_) => 0,
            };
            ops.iter().map(cost).sum()
        };
        match op {
            Op::Put(put) => {
                let kept = self.newest().1.get(&put.key).filter(|_| put.ignore_value);
                let value = kept.map_or(&put.value, |kv| &kv.value);
                (put.key.len() + value.len()) as u64 + overhead(value)
            }
            Op::Txn(txn) => branch(&txn.success).max(branch(&txn.failure)),
            _ => 0,
        }
    }

    /// The keys that are attached to a lease.
    pub(super) fn attached(&self, id: i64) -> Vec<Bytes> {
        self.newest().1.values().filter(|kv| kv.lease == id).map(|kv| kv.key.clone()).collect()
    }

    pub(super) fn newest(&self) -> (i64, &KeySpace) {
        let (revision, state) = self.states.last_key_value().expect("the newest state is never removed");
        (*revision, state)
    }

    /// The keys as of a readable revision. A revision that a restore has skipped has the keys of the backup.
    fn keys_at(&self, revision: i64) -> &KeySpace {
        self.states.range(..=revision).next_back().expect("the revision is not compacted").1
    }

    fn begin(&self) -> PendingTxn {
        let (base, state) = self.newest();
        PendingTxn { base, state: state.clone(), changes: Vec::new() }
    }

    fn end(&mut self, mut work: PendingTxn) -> i64 {
        let revision = work.revision();
        let before = self.newest().1;
        for Change { is_deletion, kv, prev_kv } in &mut work.changes {
            // As in etcd: the key before the whole transaction, unless this write has created it.
            let creates = !*is_deletion && kv.create_revision == revision;
            *prev_kv = before.get(&kv.key).filter(|_| !creates).cloned();
        }
        self.states.insert(revision, work.state);
        self.changes.append(&mut work.changes);
        revision
    }

    /// Executes a read, put, deletion or transaction, unless its result exceeds `most_bytes`.
    pub(super) fn execute_on_keys(&mut self, op: &Op, most_bytes: usize) -> Reply {
        let mut work = self.begin();
        let response = match op {
            Op::Range(request) => Response::Range(self.range(&work, request)?),
            Op::Put(request) => {
                self.check_lease(request)?;
                Response::Put(Self::put(&mut work, request)?)
            }
            Op::DeleteRange(request) => Response::DeleteRange(Self::delete(&mut work, request)),
            Op::Txn(request) => {
                self.check_puts(&work, request)?;
                self.check_ranges(&work, request)?;
                let response = self.txn(self.newest().1, &mut work, request);
                Response::Txn(TxnResponse { revision: work.revision(), ..response })
            }
            _ => return Err(KvError::Malformed),
        };
        if response.bytes() > most_bytes {
            return Err(KvError::ResultTooLarge);
        }
        self.end(work);
        Ok(response)
    }

    /// Records the votes of member `by` to expire leases. Each lease that has enough votes is deleted along with its
    /// keys.
    pub(super) fn expire(&mut self, by: NodeId, expiry_votes: &[ExpiryVote]) -> Response {
        let mut expired = Vec::new();
        for ExpiryVote { lease: id, renewal } in expiry_votes {
            let Some(lease) = self.leases.get_mut(id).filter(|lease| lease.renewal == *renewal) else {
                continue;
            };
            lease.voters.insert(by);
            if lease.voters.len() >= self.config.expiry_votes {
                self.leases.remove(id);
                let mut work = self.begin();
                let keys = self.attached(*id);
                Self::delete_keys(&mut work, keys);
                self.end(work);
                expired.push(*id);
            }
        }
        Response::Lease(LeaseResponse { revision: self.revision(), result: LeaseResult::Expired(expired) })
    }

    pub(super) fn lease(&mut self, op: &LeaseOp, user: Option<&str>) -> Reply {
        let mut work = self.begin();
        let result = match op {
            LeaseOp::Grant { id, ttl } => {
                if *id == 0 {
                    return Err(KvError::LeaseNotFound);
                }
                if *ttl > MAX_LEASE_TTL {
                    return Err(KvError::LeaseTtlTooLarge);
                }
                if self.leases.contains_key(id) {
                    return Err(KvError::LeaseExists);
                }
                if self.leases.len() >= self.config.max_leases {
                    return Err(KvError::TooManyLeases);
                }
                let owner = user.filter(|user| !self.users.has_role(user, ROOT));
                if owner.is_some_and(|owner| self.has_whole_share(owner)) {
                    return Err(KvError::TooManyLeases);
                }
                let owner = owner.map(str::to_owned);
                let ttl = if *ttl < MIN_LEASE_TTL { MIN_LEASE_TTL } else { *ttl };
                self.renewals += 1;
                let lease = ModelLease { ttl, renewal: self.renewals, owner, voters: BTreeSet::new() };
                self.leases.insert(*id, lease);
                LeaseResult::Granted { id: *id, ttl }
            }
            LeaseOp::Revoke(id) => {
                self.leases.remove(id).ok_or(KvError::LeaseNotFound)?;
                let keys = self.attached(*id);
                Self::delete_keys(&mut work, keys);
                LeaseResult::Revoked
            }
            LeaseOp::KeepAlive(ids) => {
                LeaseResult::KeptAlive(ids.iter().map(|id| self.keep_alive(*id)).collect())
            }
            LeaseOp::Show { id, keys } => LeaseResult::Shown(self.leases.get(id).map(|lease| LeaseInfo {
                ttl: lease.ttl,
                renewal: lease.renewal,
                keys: if *keys { self.attached(*id) } else { Vec::new() },
            })),
            LeaseOp::List => LeaseResult::Listed(self.leases.keys().copied().collect()),
        };
        let revision = self.end(work);
        Ok(Response::Lease(LeaseResponse { revision, result }))
    }

    fn has_whole_share(&self, user: &str) -> bool {
        let own = self.leases.values().filter(|lease| lease.owner.as_deref() == Some(user)).count();
        let left_by_others = self.config.max_leases - (self.leases.len() - own);
        2 * own >= left_by_others || (own >= MAX_LEASES_WITHOUT_KEYS && !self.users.may_write(user))
    }

    fn keep_alive(&mut self, id: i64) -> i64 {
        let Some(lease) = self.leases.get_mut(&id) else { return 0 };
        self.renewals += 1;
        lease.renewal = self.renewals;
        lease.voters.clear();
        lease.ttl
    }

    fn check_lease(&self, put: &PutRequest) -> Result<(), KvError> {
        let is_known = put.lease == 0 || self.leases.contains_key(&put.lease);
        if is_known { Ok(()) } else { Err(KvError::LeaseNotFound) }
    }

    /// The response to a read of a range, without regard to permissions and to the size of the result.
    pub fn whole_range(&self, request: &RangeRequest) -> Result<RangeResponse, KvError> {
        self.range(&self.begin(), request)
    }

    fn range(&self, work: &PendingTxn, request: &RangeRequest) -> Result<RangeResponse, KvError> {
        let revision = work.revision();
        if request.revision > revision {
            return Err(KvError::FutureRevision);
        }
        if request.revision > 0 && request.revision < self.compacted {
            return Err(KvError::Compacted);
        }
        let state = match request.revision {
            old if old > 0 && old <= work.base => self.keys_at(old),
            _ => &work.state,
        };
        let found = select(state, &request.key, &request.range_end);
        let count = found.len() as i64;
        let mut kvs: Vec<KeyValue> =
            if request.count_only { Vec::new() } else { found.into_iter().cloned().collect() };
        let limit = request.limit;
        let plain = request.sort_order == SortOrder::None;
        let filters = [
            request.min_mod_revision,
            request.max_mod_revision,
            request.min_create_revision,
            request.max_create_revision,
        ];
        if limit > 0 && plain && filters == [0; 4] {
            kvs.truncate(limit as usize + 1);
        }
        kvs.retain(|kv| {
            (filters[0] == 0 || kv.mod_revision >= filters[0])
                && (filters[1] == 0 || kv.mod_revision <= filters[1])
                && (filters[2] == 0 || kv.create_revision >= filters[2])
                && (filters[3] == 0 || kv.create_revision <= filters[3])
        });
        match request.sort_target {
            SortTarget::Key => kvs.sort_by_key(|kv| kv.key.clone()),
            SortTarget::Version => kvs.sort_by_key(|kv| kv.version),
            SortTarget::Create => kvs.sort_by_key(|kv| kv.create_revision),
            SortTarget::Mod => kvs.sort_by_key(|kv| kv.mod_revision),
            SortTarget::Value => kvs.sort_by_key(|kv| kv.value.clone()),
        }
        if request.sort_order == SortOrder::Descend {
            // Largest first, but equal entries stay in key order.
            match request.sort_target {
                SortTarget::Key => kvs.reverse(),
                SortTarget::Version => kvs.sort_by_key(|kv| std::cmp::Reverse(kv.version)),
                SortTarget::Create => kvs.sort_by_key(|kv| std::cmp::Reverse(kv.create_revision)),
                SortTarget::Mod => kvs.sort_by_key(|kv| std::cmp::Reverse(kv.mod_revision)),
                SortTarget::Value => kvs.sort_by_key(|kv| std::cmp::Reverse(kv.value.clone())),
            }
        }
        let more = limit > 0 && kvs.len() > limit as usize;
        if more {
            kvs.truncate(limit as usize);
        }
        if request.keys_only {
            for kv in &mut kvs {
                kv.value.clear();
            }
        }
        Ok(RangeResponse { revision, kvs, more, count })
    }

    fn put(work: &mut PendingTxn, request: &PutRequest) -> Result<PutResponse, KvError> {
        let previous = work.state.get(&request.key).cloned();
        if previous.is_none() && (request.ignore_value || request.ignore_lease) {
            return Err(KvError::KeyNotFound);
        }
        let revision = work.base + 1;
        let value = match &previous {
            Some(previous) if request.ignore_value => previous.value.clone(),
            _ => request.value.clone(),
        };
        let kv = KeyValue {
            key: request.key.clone(),
            create_revision: previous.as_ref().map_or(revision, |kv| kv.create_revision),
            mod_revision: revision,
            version: previous.as_ref().map_or(0, |kv| kv.version) + 1,
            value,
            lease: match &previous {
                Some(previous) if request.ignore_lease => previous.lease,
                _ => request.lease,
            },
        };
        work.state.insert(request.key.clone(), kv.clone());
        work.changes.push(Change { is_deletion: false, kv, prev_kv: None });
        Ok(PutResponse { revision, prev_kv: previous.filter(|_| request.prev_kv) })
    }

    fn delete(work: &mut PendingTxn, request: &DeleteRangeRequest) -> DeleteRangeResponse {
        let gone: Vec<_> =
            select(&work.state, &request.key, &request.range_end).into_iter().cloned().collect();
        Self::delete_keys(work, gone.iter().map(|kv| kv.key.clone()));
        let deleted = gone.len() as i64;
        let prev_kvs = if request.prev_kv { gone } else { Vec::new() };
        DeleteRangeResponse { revision: work.revision(), deleted, prev_kvs }
    }

    fn delete_keys(work: &mut PendingTxn, keys: impl IntoIterator<Item = Bytes>) {
        for key in keys {
            work.state.remove(&key);
            let kv = KeyValue { key, mod_revision: work.base + 1, ..KeyValue::default() };
            work.changes.push(Change { is_deletion: true, kv, prev_kv: None });
        }
    }

    fn taken<'a>(state: &KeySpace, request: &'a TxnRequest) -> (bool, &'a [TxnOp]) {
        let holds = request.compare.iter().all(|compare| compares(state, compare));
        (holds, if holds { &request.success } else { &request.failure })
    }

    fn check_puts(&self, work: &PendingTxn, request: &TxnRequest) -> Result<(), KvError> {
        for op in Self::taken(&work.state, request).1 {
            match op {
                TxnOp::Put(put) => {
                    let keeps = put.ignore_value || put.ignore_lease;
                    if keeps && !work.state.contains_key(&put.key) {
                        return Err(KvError::KeyNotFound);
                    }
                    self.check_lease(put)?;
                }
                TxnOp::Txn(nested) => self.check_puts(work, nested)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn check_ranges(&self, work: &PendingTxn, request: &TxnRequest) -> Result<(), KvError> {
        for op in Self::taken(&work.state, request).1 {
            match op {
                TxnOp::Range(range) if range.revision > work.base => return Err(KvError::FutureRevision),
                TxnOp::Range(range) if range.revision != 0 && range.revision < self.compacted => {
                    return Err(KvError::Compacted);
                }
                TxnOp::Txn(nested) => self.check_ranges(work, nested)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn txn(&self, initial: &KeySpace, work: &mut PendingTxn, request: &TxnRequest) -> TxnResponse {
        let (succeeded, ops) = Self::taken(initial, request);
        let mut responses = Vec::new();
        for op in ops {
            responses.push(match op {
                TxnOp::Range(range) => TxnOpResponse::Range(self.range(work, range).expect(CHECKED)),
                TxnOp::Put(put) => TxnOpResponse::Put(Self::put(work, put).expect(CHECKED)),
                TxnOp::DeleteRange(delete) => TxnOpResponse::DeleteRange(Self::delete(work, delete)),
                TxnOp::Txn(nested) => TxnOpResponse::Txn(self.txn(initial, work, nested)),
            });
        }
        TxnResponse { revision: 0, succeeded, responses }
    }
}

fn compares(state: &KeySpace, compare: &Compare) -> bool {
    let found = select(state, &compare.key, &compare.range_end);
    if found.is_empty() && matches!(compare.target, CompareTarget::Value(_)) {
        return false;
    }
    let nothing = KeyValue::default();
    let all = if found.is_empty() { vec![&nothing] } else { found };
    all.into_iter().all(|kv| {
        let ordering = match &compare.target {
            CompareTarget::Version(version) => kv.version.cmp(version),
            CompareTarget::Create(revision) => kv.create_revision.cmp(revision),
            CompareTarget::Mod(revision) => kv.mod_revision.cmp(revision),
            CompareTarget::Value(value) => kv.value.cmp(value),
            CompareTarget::Lease(lease) => kv.lease.cmp(lease),
        };
        match compare.result {
            CompareResult::Equal => ordering == Ordering::Equal,
            CompareResult::Greater => ordering == Ordering::Greater,
            CompareResult::Less => ordering == Ordering::Less,
            CompareResult::NotEqual => ordering != Ordering::Equal,
        }
    })
}
