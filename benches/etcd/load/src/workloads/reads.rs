//! Reads of the keys that `fill` has written.

use std::ops::Range;

use anyhow::{Result, ensure};
use etcd_client::{GetOptions, GetResponse, KeyValue, SortOrder, SortTarget};

use crate::keys::STORE;
use crate::load::{Call, Load};
use crate::report::Report;

/// The distance between the keys of successive gets. A prime reaches all keys, in an order that caches do not favour.
const GET_STRIDE: usize = 7919;

pub(crate) async fn get(load: &Load) -> Result<Report> {
    get_with(load, GetOptions::new()).await
}

pub(crate) async fn get_serializable(load: &Load) -> Result<Report> {
    get_with(load, GetOptions::new().with_serializable()).await
}

async fn get_with(load: &Load, options: GetOptions) -> Result<Report> {
    load.measure(async |call| {
        let number = call.number * GET_STRIDE % load.options.keys;
        let response = call.client.kv_client().get(STORE.key(number), Some(options.clone())).await?;
        check_keys(response.kvs(), number..number + 1)?;
        check_values(response.kvs(), load.options.value_size)
    })
    .await
}

pub(crate) async fn range(load: &Load) -> Result<Report> {
    measure_ranges(load, async |call, range| {
        let response = read(call, range.clone(), GetOptions::new()).await?;
        check_keys(response.kvs(), range)?;
        check_values(response.kvs(), load.options.value_size)
    })
    .await
}

pub(crate) async fn page(load: &Load) -> Result<Report> {
    measure_ranges(load, async |call, page| {
        let rest = page.start..load.options.keys;
        let response = read(call, rest.clone(), GetOptions::new().with_limit(page.len() as i64)).await?;
        check_count(&response, rest.len())?;
        ensure!(response.more() == (page.end < rest.end), "the page {page:?} has the wrong flag `more`");
        check_keys(response.kvs(), page)?;
        check_values(response.kvs(), load.options.value_size)
    })
    .await
}

pub(crate) async fn keys_only(load: &Load) -> Result<Report> {
    measure_ranges(load, async |call, range| {
        let response = read(call, range.clone(), GetOptions::new().with_keys_only()).await?;
        check_keys(response.kvs(), range)?;
        check_values(response.kvs(), 0)
    })
    .await
}

pub(crate) async fn count(load: &Load) -> Result<Report> {
    measure_ranges(load, async |call, range| {
        let response = read(call, range.clone(), GetOptions::new().with_count_only()).await?;
        ensure!(response.kvs().is_empty(), "a count has returned keys");
        check_count(&response, range.len())
    })
    .await
}

pub(crate) async fn sorted(load: &Load) -> Result<Report> {
    measure_ranges(load, async |call, range| {
        let latest_first = GetOptions::new().with_sort(SortTarget::Mod, SortOrder::Descend);
        let response = read(call, range.clone(), latest_first).await?;
        let entries = response.kvs();
        ensure!(entries.len() == range.len(), "expected {} keys, but got {}", range.len(), entries.len());
        ensure!(entries.iter().rev().is_sorted_by_key(KeyValue::mod_revision), "the keys are not sorted");
        check_values(entries, load.options.value_size)
    })
    .await
}

/// Divides the store into ranges of `--range` keys, and gives them to the calls in turn.
async fn measure_ranges(
    load: &Load,
    make_call: impl AsyncFn(Call<'_>, Range<usize>) -> Result<()>,
) -> Result<Report> {
    let length = load.options.range;
    let ranges = load.options.keys / length;
    ensure!(ranges > 0, "--range must not exceed --keys");
    load.measure(async |call| {
        let start = call.number % ranges * length;
        make_call(call, start..start + length).await
    })
    .await
}

async fn read(call: Call<'_>, range: Range<usize>, options: GetOptions) -> Result<GetResponse> {
    let mut client = call.client.kv_client().max_decoding_message_size(usize::MAX);
    Ok(client.get(STORE.key(range.start), Some(options.with_range(STORE.key(range.end)))).await?)
}

/// Checks the number of keys, and the first and the last key. Comparing all keys would make the callers the limit.
fn check_keys(entries: &[KeyValue], range: Range<usize>) -> Result<()> {
    ensure!(entries.len() == range.len(), "expected {} keys, but got {}", range.len(), entries.len());
    for index in [0, range.len() - 1] {
        let expected = STORE.key(range.start + index);
        let key = entries[index].key();
        ensure!(key == expected.as_bytes(), "expected the key {expected}, but got {}", key.escape_ascii());
    }
    Ok(())
}

fn check_values(entries: &[KeyValue], size: usize) -> Result<()> {
    ensure!(entries.iter().all(|entry| entry.value().len() == size), "a value does not have {size} bytes");
    Ok(())
}

fn check_count(response: &GetResponse, expected: usize) -> Result<()> {
    ensure!(
        response.count() == expected as i64,
        "expected a count of {expected}, but got {}",
        response.count()
    );
    Ok(())
}
