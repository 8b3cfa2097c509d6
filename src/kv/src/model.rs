//! A second implementation of the store's rules, to judge its answers.
//!
//! The [`Model`] is as simple as possible and slow: it keeps a complete map for every revision that can still be read,
//! and shares no code with the store except for the check of a request's form. Unit tests compare the two with random
//! operations, and the simulator judges the answers in its runs by the model. Otherwise, a wrong answer that all
//! replicas give would look right.
//!
//! It does not model request ids, sessions' replies or size limits of results.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use consensusctl_core::NodeId;

use crate::types::validate::check;
use crate::{
    Alarm, AlarmKind, AlarmOp, AlarmResponse, Change, CompactionResponse, Compare, CompareResult,
    CompareTarget, DeleteRangeRequest, DeleteRangeResponse, ExpiryVote, KeyValue, KvError, LeaseInfo,
    LeaseOp, LeaseResponse, LeaseResult, MAX_LEASE_TTL, MIN_LEASE_TTL, Op, OpenSessionResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, Reply, Response, SortOrder, SortTarget, StoreConfig, TxnOp,
    TxnOpResponse, TxnRequest, TxnResponse,
};

/// Why an operation of a transaction cannot fail.
const CHECKED: &str = "a transaction is checked before it is executed";

type KeySpace = BTreeMap<Bytes, KeyValue>;

/// The complete state of every revision.
#[derive(Clone, Debug)]
pub struct Model {
    states: BTreeMap<i64, KeySpace>,
    compacted: i64,
    sessions: u64,
    config: StoreConfig,
    leases: BTreeMap<i64, ModelLease>,
    /// The number of the latest renewal of any lease.
    renewals: u64,
    alarms: BTreeSet<Alarm>,
    last_changes: Vec<Change>,
}

#[derive(Clone, Debug)]
struct ModelLease {
    ttl: i64,
    renewal: u64,
    voters: BTreeSet<NodeId>,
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
fn writes(txn: &TxnRequest) -> (bool, bool) {
    let ops = txn.success.iter().chain(&txn.failure);
    ops.fold((false, false), |(puts, deletes), op| match op {
        TxnOp::Range(_) => (puts, deletes),
        TxnOp::Put(_) => (true, deletes),
        TxnOp::DeleteRange(_) => (puts, true),
        TxnOp::Txn(nested) => (puts | writes(nested).0, deletes | writes(nested).1),
    })
}

/// The keys that are attached to a lease.
fn attached(work: &PendingTxn, id: i64) -> Vec<Bytes> {
    work.state.values().filter(|kv| kv.lease == id).map(|kv| kv.key.clone()).collect()
}

fn select<'a>(state: &'a KeySpace, key: &Bytes, end: &Bytes) -> Vec<&'a KeyValue> {
    let inside = |candidate: &Bytes| match &end[..] {
        [] => candidate == key,
        [0] => candidate >= key,
        _ => candidate >= key && candidate < end,
    };
    state.iter().filter(|(candidate, _)| inside(candidate)).map(|(_, kv)| kv).collect()
}

impl Default for Model {
    fn default() -> Self {
        let states = BTreeMap::from([(1, KeySpace::new())]);
        Self {
            states,
            compacted: -1,
            sessions: 0,
            config: StoreConfig::default(),
            leases: BTreeMap::new(),
            renewals: 0,
            alarms: BTreeSet::new(),
            last_changes: Vec::new(),
        }
    }
}

impl Model {
    /// Applies a membership change.
    pub fn change_members(&mut self, members: Vec<NodeId>, expiry_votes: usize) {
        for lease in self.leases.values_mut() {
            lease.voters.retain(|voter| members.contains(voter));
        }
        (self.config.members, self.config.expiry_votes) = (members.into(), expiry_votes);
    }

    /// A model of the store in a cluster with this config.
    pub fn with_config(config: StoreConfig) -> Self {
        Self { config, ..Self::default() }
    }

    /// The number of the last change.
    pub fn revision(&self) -> i64 {
        self.newest().0
    }

    /// The oldest revision that can be read; -1 before the first compaction.
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// What the last operation changed, in order.
    pub fn last_changes(&self) -> &[Change] {
        &self.last_changes
    }

    fn newest(&self) -> (i64, &KeySpace) {
        let (revision, state) = self.states.last_key_value().expect("the newest state is never removed");
        (*revision, state)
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
        self.last_changes.append(&mut work.changes);
        revision
    }

    /// Executes an operation, and returns the answer that the store must give. Commands of sessions that were executed
    /// before must not be executed again.
    pub fn execute(&mut self, op: &Op) -> Reply {
        self.last_changes.clear();
        check(op)?;
        self.check_alarms(op)?;
        let mut work = self.begin();
        match op {
            Op::Range(request) => self.range(&work, request).map(Response::Range),
            Op::Put(request) => {
                self.check_lease(request)?;
                let response = Self::put(&mut work, request)?;
                self.end(work);
                Ok(Response::Put(response))
            }
            Op::DeleteRange(request) => {
                let response = Self::delete(&mut work, request);
                self.end(work);
                Ok(Response::DeleteRange(response))
            }
            Op::Txn(request) => {
                self.check_puts(&work, request)?;
                self.check_ranges(&work, request)?;
                let initial = work.state.clone();
                let mut response = self.txn(&initial, &mut work, request);
                response.revision = self.end(work);
                Ok(Response::Txn(response))
            }
            Op::Compact(request) => {
                if request.revision <= self.compacted {
                    return Err(KvError::Compacted);
                }
                if request.revision > self.revision() {
                    return Err(KvError::FutureRevision);
                }
                self.compacted = request.revision;
                self.states.retain(|revision, _| *revision >= request.revision);
                Ok(self.compaction())
            }
            Op::ContinueCompaction => Ok(self.compaction()),
            Op::OpenSession => {
                self.sessions += 1;
                let (revision, session) = (self.revision(), self.sessions);
                Ok(Response::OpenSession(OpenSessionResponse { revision, session }))
            }
            Op::Lease(op) => self.lease(work, op),
            // The model knows no users and no digests.
            Op::Auth(_) | Op::PinSnapshot => Err(KvError::Malformed),
            Op::Alarm(op) => {
                let revision = self.revision();
                let alarms = match *op {
                    AlarmOp::Raise(Alarm { member, .. })
                        if member.0 > 0 && !self.config.members.contains(&member) =>
                    {
                        return Err(KvError::MemberNotFound);
                    }
                    AlarmOp::Raise(alarm) => {
                        self.alarms.insert(alarm);
                        vec![alarm]
                    }
                    AlarmOp::Disarm(alarm) if self.alarms.remove(&alarm) => vec![alarm],
                    AlarmOp::Disarm(_) => Vec::new(),
                    AlarmOp::List => self.alarms.iter().copied().collect(),
                };
                Ok(Response::Alarm(AlarmResponse { revision, alarms }))
            }
        }
    }

    /// Numbers the sessions from `first` on, unless there already are some. The store derives this id from a proposal.
    pub fn begin_sessions_at(&mut self, first: u64) {
        if self.sessions == 0 {
            self.sessions = first.saturating_sub(1);
        }
    }

    /// Executes a member's report that leases have expired.
    pub fn expire(&mut self, by: NodeId, expiry_votes: &[ExpiryVote]) -> Reply {
        self.last_changes.clear();
        if !self.config.members.contains(&by) {
            return Err(KvError::PermissionDenied);
        }
        let mut expired = Vec::new();
        for ExpiryVote { lease: id, renewal } in expiry_votes {
            let Some(lease) = self.leases.get_mut(id).filter(|lease| lease.renewal == *renewal) else {
                continue;
            };
            lease.voters.insert(by);
            if lease.voters.len() >= self.config.expiry_votes {
                self.leases.remove(id);
                let mut work = self.begin();
                let keys = attached(&work, *id);
                Self::delete_keys(&mut work, keys);
                self.end(work);
                expired.push(*id);
            }
        }
        Ok(Response::Lease(LeaseResponse {
            revision: self.revision(),
            result: LeaseResult::Expired(expired),
        }))
    }

    /// The answer to a compaction. The model does not know the store's progress with it.
    fn compaction(&self) -> Response {
        Response::Compact(CompactionResponse { revision: self.revision(), pending: false })
    }

    /// Refuses operations while there are alarms.
    fn check_alarms(&self, op: &Op) -> Result<(), KvError> {
        let has = |kind| self.alarms.iter().any(|alarm| alarm.kind == kind && alarm.member.0 == 0);
        let (adds, removes) = match op {
            Op::Put(_) | Op::Lease(LeaseOp::Grant { .. }) => (true, false),
            Op::DeleteRange(_) | Op::Compact(_) | Op::Lease(LeaseOp::Revoke(_)) => (false, true),
            Op::Txn(txn) => writes(txn),
            _ => (false, false),
        };
        if has(AlarmKind::Corrupt) && (adds || removes) {
            return Err(KvError::Corrupt);
        }
        if has(AlarmKind::NoSpace) && adds { Err(KvError::NoSpace) } else { Ok(()) }
    }

    fn lease(&mut self, mut work: PendingTxn, op: &LeaseOp) -> Reply {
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
                let ttl = if *ttl < MIN_LEASE_TTL { MIN_LEASE_TTL } else { *ttl };
                self.renewals += 1;
                let lease = ModelLease { ttl, renewal: self.renewals, voters: BTreeSet::new() };
                self.leases.insert(*id, lease);
                LeaseResult::Granted { id: *id, ttl }
            }
            LeaseOp::Revoke(id) => {
                self.leases.remove(id).ok_or(KvError::LeaseNotFound)?;
                let keys = attached(&work, *id);
                Self::delete_keys(&mut work, keys);
                LeaseResult::Revoked
            }
            LeaseOp::KeepAlive(ids) => {
                LeaseResult::KeptAlive(ids.iter().map(|id| self.keep_alive(*id)).collect())
            }
            LeaseOp::Show { id, keys } => LeaseResult::Shown(self.leases.get(id).map(|lease| LeaseInfo {
                ttl: lease.ttl,
                renewal: lease.renewal,
                keys: if *keys { attached(&work, *id) } else { Vec::new() },
            })),
            LeaseOp::List => LeaseResult::Listed(self.leases.keys().copied().collect()),
        };
        let revision = self.end(work);
        Ok(Response::Lease(LeaseResponse { revision, result }))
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

    fn range(&self, work: &PendingTxn, request: &RangeRequest) -> Result<RangeResponse, KvError> {
        let revision = work.revision();
        if request.revision > revision {
            return Err(KvError::FutureRevision);
        }
        if request.revision > 0 && request.revision < self.compacted {
            return Err(KvError::Compacted);
        }
        let state = match request.revision {
            old if old > 0 && old <= work.base => &self.states[&old],
            _ => &work.state,
        };
        let found = select(state, &request.key, &request.range_end);
        let count = found.len() as i64;
        let mut kvs: Vec<KeyValue> =
            if request.count_only { Vec::new() } else { found.into_iter().cloned().collect() };
        let (limit, plain) = (request.limit, request.sort_order == SortOrder::None);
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
