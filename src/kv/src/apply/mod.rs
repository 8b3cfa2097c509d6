//! Executes the operations, like etcd's `apply.go`.

pub(crate) mod txn;

use bytes::Bytes;

use consensusctl_core::probe;

use crate::budget::Budget;
use crate::mvcc::effort::Effort;
use crate::mvcc::lease::Grantee;
use crate::mvcc::{Mvcc, Writer};
use crate::types::interval::Interval;
use crate::types::key::Key;
use crate::{
    CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, ExpiryVote, KeyValue, KvError, LeaseInfo,
    LeaseOp, LeaseResponse, LeaseResult, PutRequest, PutResponse, RangeRequest, RangeResponse, Response,
    SortOrder, SortTarget, StoreConfig,
};

/// Executes a range request. `current` is the store's current revision.
pub(crate) fn range(
    mvcc: &Mvcc,
    request: &RangeRequest,
    current: i64,
    budget: &mut Budget,
) -> Result<RangeResponse, KvError> {
    let revision = mvcc.read_revision(request.revision, current)?;
    let interval = Interval::new(&request.key, &request.range_end);
    // No more is read than it takes to find out that the result is too large.
    let limit = usize::try_from(request.limit).ok().filter(|&limit| limit > 0).unwrap_or(usize::MAX);
    let limit = limit.min(budget.too_many());
    // The limit ends the scan early only if no filter or sort follows. One more key is read to find out whether there
    // are more.
    let wanted = if request.count_only {
        0
    } else if is_filtered(request) || request.sort_order != SortOrder::None {
        usize::MAX
    } else {
        limit + 1
    };
    // Unless a sort decides which keys are left out, the first ones that are found are all part of the result.
    let is_sorted = request.sort_order == SortOrder::Descend || request.sort_target != SortTarget::Key;
    let certain = if is_sorted && request.limit > 0 { 0 } else { limit };
    let mut kvs = Vec::new();
    let mut scanned = 0;
    let mut left = *budget;
    let effort = Effort::default();
    for kv in mvcc.scan(interval, revision, &effort).take(wanted).filter_map(|history| history.at(revision)) {
        scanned += 1;
        if !passes(request, &kv) {
            continue;
        }
        if request.sort_target == SortTarget::Value && !request.range_end.is_empty() {
            effort.pass_over(kv.value.len());
        }
        if kvs.len() < certain {
            left.count(&kv, !request.keys_only)?;
        }
        kvs.push(kv);
        if kvs.len() > 2 * (limit + 1) {
            sort(request, &mut kvs);
            probe!("a sorted read discards keys before it has seen all");
            kvs.truncate(limit + 1);
        }
    }
    let count = if scanned < wanted { scanned } else { mvcc.count(interval, revision, &effort) } as i64;
    budget.examine(effort.keys())?;
    sort(request, &mut kvs);
    let more = kvs.len() > limit;
    let result = |kv| if request.keys_only { KeyValue { value: Bytes::new(), ..kv } } else { kv };
    let kvs = kvs.into_iter().take(limit).map(|kv| budget.spend(result(kv))).collect::<Result<_, _>>()?;
    Ok(RangeResponse { revision: current, kvs, more, count })
}

pub(crate) fn is_filtered(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

pub(crate) fn passes(request: &RangeRequest, kv: &KeyValue) -> bool {
    let within = |value, min, max| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
        && within(kv.create_revision, request.min_create_revision, request.max_create_revision)
}

/// Sorts `kvs`, which must be in key order, as `request` specifies.
///
/// If the request has no sort order, the sort is ascending. As in etcd, the request's limit is then applied before
/// sorting.
///
/// Entries that compare equal stay in key order, although etcd leaves their order undefined.
pub(crate) fn sort(request: &RangeRequest, kvs: &mut [KeyValue]) {
    let by_target = |a: &KeyValue, b: &KeyValue| match request.sort_target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    };
    match request.sort_order {
        SortOrder::Descend => kvs.sort_by(|a, b| by_target(b, a)),
        SortOrder::None | SortOrder::Ascend => kvs.sort_by(by_target),
    }
}

pub(crate) fn put(
    writer: &mut Writer<'_>,
    request: &PutRequest,
    budget: &mut Budget,
) -> Result<PutResponse, KvError> {
    writer.mvcc().check_lease(request.lease)?;
    let keeps = request.ignore_value || request.ignore_lease;
    let previous =
        if keeps || request.prev_kv { writer.mvcc().get(&request.key, writer.current()) } else { None };
    let value = match &previous {
        None if keeps => return Err(KvError::KeyNotFound),
        Some(previous) if request.ignore_value => &previous.value,
        _ => &request.value,
    };
    let lease = previous.as_ref().filter(|_| request.ignore_lease).map_or(request.lease, |kv| kv.lease);
    let prev_kv = previous.clone().filter(|_| request.prev_kv).map(|kv| budget.spend(kv)).transpose()?;
    writer.put(&request.key, value, lease);
    Ok(PutResponse { revision: writer.current(), prev_kv })
}

pub(crate) fn delete_range(
    writer: &mut Writer<'_>,
    request: &DeleteRangeRequest,
    budget: &mut Budget,
) -> Result<DeleteRangeResponse, KvError> {
    let interval = Interval::new(&request.key, &request.range_end);
    let current = writer.current();
    let prev_kvs = if request.prev_kv {
        // The size of the result limits the work.
        let effort = Effort::default();
        let found = writer.mvcc().scan(interval, current, &effort).filter_map(|history| history.at(current));
        found.map(|kv| budget.spend(kv)).collect::<Result<_, _>>()?
    } else {
        Vec::new()
    };
    let deleted = writer.delete(interval);
    Ok(DeleteRangeResponse { revision: writer.current(), deleted, prev_kvs })
}

pub(crate) fn lease(
    mvcc: &mut Mvcc,
    op: &LeaseOp,
    grantee: Option<Grantee>,
    max_leases: usize,
) -> Result<Response, KvError> {
    let result = match op {
        LeaseOp::Grant { id, ttl } => {
            LeaseResult::Granted { id: *id, ttl: mvcc.leases.grant(*id, *ttl, grantee, max_leases)? }
        }
        LeaseOp::Revoke(id) => {
            let mut writer = mvcc.write();
            if !writer.revoke(*id) {
                return Err(KvError::LeaseNotFound);
            }
            writer.finish();
            LeaseResult::Revoked
        }
        LeaseOp::KeepAlive(ids) => {
            LeaseResult::KeptAlive(ids.iter().map(|id| mvcc.leases.renew(*id)).collect())
        }
        LeaseOp::Show { id, keys } => LeaseResult::Shown(mvcc.leases.get(*id).map(|(renewal, attached)| {
            let keys = attached.keys().take_while(|_| *keys).map(Key::share).collect();
            LeaseInfo { ttl: renewal.ttl, renewal: renewal.number, keys }
        })),
        LeaseOp::List => {
            let mut ids: Vec<i64> = mvcc.leases.ids().collect();
            ids.sort_unstable();
            LeaseResult::Listed(ids)
        }
    };
    Ok(Response::Lease(LeaseResponse { revision: mvcc.revision, result }))
}

/// Records a member's votes that leases have expired, and revokes each lease that now has enough votes. `place` is the
/// member's position in `config.members`.
pub(crate) fn expire(
    mvcc: &mut Mvcc,
    config: &StoreConfig,
    place: usize,
    expiry_votes: &[ExpiryVote],
) -> Response {
    let mut expired = Vec::new();
    for vote in expiry_votes {
        let is_agreed = mvcc.leases.record_vote(*vote, place) >= config.expiry_votes;
        // As in etcd, each lease ends at a revision of its own.
        let mut writer = mvcc.write();
        if is_agreed && writer.revoke(vote.lease) {
            expired.push(vote.lease);
        }
        writer.finish();
    }
    Response::Lease(LeaseResponse { revision: mvcc.revision, result: LeaseResult::Expired(expired) })
}

pub(crate) fn continue_compaction(mvcc: &mut Mvcc, config: &StoreConfig) -> Response {
    mvcc.continue_compaction(config.compaction_step);
    Response::Compact(CompactionResponse { revision: mvcc.revision, pending: mvcc.sweep.left > 0 })
}
