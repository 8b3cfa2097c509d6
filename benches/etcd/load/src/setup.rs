//! Work that is not measured: it prepares a cluster or a workload, or cleans up.

use anyhow::{Context, Result, ensure};
use etcd_client::{Client, CompactionOptions, DeleteOptions, Permission, ResponseHeader, Txn, TxnOp};
use futures_util::{StreamExt, TryStreamExt, stream};

use crate::keys::{SCRATCH, STORE, random_value};
use crate::load::Load;

/// The number of puts in a large transaction. etcd allows 128.
pub(crate) const PUTS_PER_TXN: usize = 100;

/// The time to live of every lease, which outlasts any measurement.
pub(crate) const LEASE_SECONDS: i64 = 3600;

/// The number of steps that are in progress at a time.
const CONCURRENT_STEPS: usize = 64;

/// Runs `step` for each number below `count`, and returns the results in that order.
pub(crate) async fn concurrently<T>(count: usize, step: impl AsyncFn(usize) -> Result<T>) -> Result<Vec<T>> {
    stream::iter(0..count).map(|number| step(number)).buffered(CONCURRENT_STEPS).try_collect().await
}

pub(crate) fn revision(header: Option<&ResponseHeader>) -> Result<i64> {
    let revision = header.context("the answer has no header")?.revision();
    ensure!(revision > 0, "the answer has no revision");
    Ok(revision)
}

/// Puts the keys in one transaction, and returns its revision.
pub(crate) async fn put_together(client: &Client, keys: &[String], value_size: usize) -> Result<i64> {
    let puts: Vec<_> =
        keys.iter().map(|key| TxnOp::put(key.as_str(), random_value(value_size), None)).collect();
    let response = client.kv_client().txn(Txn::new().and_then(puts)).await?;
    let results = response.op_responses().len();
    ensure!(results == keys.len(), "a transaction of {} puts has {results} results", keys.len());
    revision(response.header())
}

/// Puts the keys in transactions of the given length, and returns the earliest revision of these.
pub(crate) async fn put_all(load: &Load, keys: &[String], puts_per_txn: usize) -> Result<i64> {
    let batches: Vec<_> = keys.chunks(puts_per_txn).collect();
    let put_batch = async |number| {
        put_together(load.connections.get(number), batches[number], load.options.value_size).await
    };
    let revisions = concurrently(batches.len(), put_batch).await.context("cannot write the keys")?;
    revisions.into_iter().min().context("there are no keys to write")
}

/// Grants a lease, and returns its id.
pub(crate) async fn grant_lease(client: &Client) -> Result<i64> {
    let lease = client.lease_client().grant(LEASE_SECONDS, None).await?;
    ensure!(lease.id() != 0 && lease.ttl() == LEASE_SECONDS, "unexpected answer to a grant: {lease:?}");
    Ok(lease.id())
}

/// Grants leases, and returns their ids once every endpoint knows them.
pub(crate) async fn grant_leases(load: &Load, count: usize) -> Result<Vec<i64>> {
    let grant = async |number| grant_lease(load.connections.get(number)).await;
    let leases = concurrently(count, grant).await.context("cannot grant the leases")?;
    load.connections.catch_up().await?;
    Ok(leases)
}

pub(crate) async fn fill(load: &Load) -> Result<()> {
    let keys: Vec<_> = (0..load.options.keys).map(|number| STORE.key(number)).collect();
    put_all(load, &keys, PUTS_PER_TXN).await?;
    load.connections.catch_up().await
}

/// Leaves the store as it was after `fill`, apart from its revision.
pub(crate) async fn reset(load: &Load) -> Result<()> {
    let mut client = load.connections.get(0).clone();
    let leases = client.leases().await?;
    let revoke = async |number| {
        let mut lease_client = load.connections.get(number).lease_client();
        Ok(lease_client.revoke(leases.leases()[number].id()).await?)
    };
    concurrently(leases.leases().len(), revoke).await.context("cannot revoke the leases")?;

    // With this key, the deletion always makes a new revision. No revision can be compacted twice.
    client.put(SCRATCH.key(0), "", None).await?;
    let deletion = client.delete(SCRATCH.prefix(), Some(DeleteOptions::new().with_prefix())).await?;
    client.compact(revision(deletion.header())?, Some(CompactionOptions::new().with_physical())).await?;
    Ok(())
}

/// Adds `root`, and the user `app`, whose permissions the servers have to check on each call.
pub(crate) async fn enable_auth(load: &Load) -> Result<()> {
    let mut auth = load.connections.get(0).auth_client();
    auth.role_add("app").await?;
    for space in [STORE, SCRATCH] {
        auth.role_grant_permission("app", Permission::read_write(space.prefix()).with_prefix()).await?;
    }
    for user in ["root", "app"] {
        auth.user_add(user, load.options.password.as_str(), None).await?;
        auth.user_grant_role(user, user).await?;
    }
    auth.auth_enable().await?;
    Ok(())
}
