//! Puts, transactions and deletions.

use std::cell::Cell;

use anyhow::{Context, Result, ensure};
use etcd_client::{Client, Compare, CompareOp, DeleteOptions, Txn, TxnOp};

use crate::keys::{SCRATCH, random_value};
use crate::load::{Call, Load};
use crate::report::Report;
use crate::setup::{PUTS_PER_TXN, put_all, put_together, revision};

pub(crate) async fn put(load: &Load) -> Result<Report> {
    measure_writes(load, async |call, _| {
        let key = SCRATCH.key(call.number % load.options.keys);
        put_key(call.client, key, load.options.value_size).await
    })
    .await
}

pub(crate) async fn txn(load: &Load) -> Result<Report> {
    measure_writes(load, async |call, _| {
        let first = call.number * PUTS_PER_TXN;
        let numbers = first..first + PUTS_PER_TXN;
        let keys: Vec<_> = numbers.map(|number| SCRATCH.key(number % load.options.keys)).collect();
        put_together(call.client, &keys, load.options.value_size).await
    })
    .await
}

/// Updates a key as Kubernetes does: the transaction reads the key if the comparison fails.
pub(crate) async fn compare_and_swap(load: &Load) -> Result<Report> {
    measure_writes(load, async |call, previous_revision| {
        let key = SCRATCH.key(call.caller);
        let txn = Txn::new()
            .when([Compare::mod_revision(key.as_str(), CompareOp::Equal, previous_revision)])
            .and_then([TxnOp::put(key.as_str(), random_value(load.options.value_size), None)])
            .or_else([TxnOp::get(key.as_str(), None)]);
        let response = call.client.kv_client().txn(txn).await?;
        ensure!(response.succeeded(), "{key} does not have revision {previous_revision}");
        revision(response.header())
    })
    .await
}

pub(crate) async fn delete(load: &Load) -> Result<Report> {
    let length = load.options.range;
    let max_calls = load.max_calls().context("this workload needs --calls")?;
    let keys: Vec<_> = (0..max_calls * length).map(|number| SCRATCH.key(number)).collect();
    put_all(load, &keys, PUTS_PER_TXN).await?;

    measure_writes(load, async |call, _| {
        let start = (call.number - load.options.first) * length;
        let mut options = DeleteOptions::new();
        if length > 1 {
            options = options.with_range(SCRATCH.key(start + length));
        }
        let response = call.client.kv_client().delete(SCRATCH.key(start), Some(options)).await?;
        ensure!(
            response.deleted() == length as i64,
            "deleted {} keys instead of {length}",
            response.deleted()
        );
        revision(response.header())
    })
    .await
}

/// Puts one key, and returns the new revision.
pub(super) async fn put_key(client: &Client, key: String, value_size: usize) -> Result<i64> {
    let response = client.kv_client().put(key, random_value(value_size), None).await?;
    revision(response.header())
}

/// Measures a write that takes the revision of its caller's previous write, or 0, and returns its own revision.
async fn measure_writes(load: &Load, write: impl AsyncFn(&Call<'_>, i64) -> Result<i64>) -> Result<Report> {
    let revisions = vec![Cell::new(0); load.options.callers];
    load.measure(async |call| {
        let previous = revisions[call.caller].get();
        let revision = write(&call, previous).await?;
        ensure!(revision > previous, "a write got revision {revision} after revision {previous}");
        revisions[call.caller].set(revision);
        if load.options.compact_every.is_some_and(|interval| (call.number + 1) % interval == 0) {
            call.client.kv_client().compact(revision, None).await?;
        }
        Ok(())
    })
    .await
}
