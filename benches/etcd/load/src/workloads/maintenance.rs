//! `Status`, `MemberList` and snapshots.

use anyhow::{Result, ensure};

use crate::load::Load;
use crate::report::Report;

pub(crate) async fn status(load: &Load) -> Result<Report> {
    load.measure(async |call| {
        let status = call.client.maintenance_client().status().await?;
        let is_healthy = status.leader() != 0 && status.db_size() > 0 && status.errors().is_empty();
        ensure!(is_healthy, "unexpected status: {status:?}");
        Ok(())
    })
    .await
}

pub(crate) async fn member_list(load: &Load) -> Result<Report> {
    let endpoints = load.options.endpoints.len();
    load.measure(async |call| {
        let members = call.client.cluster_client().member_list().await?.members().len();
        ensure!(members >= endpoints, "expected at least {endpoints} members, but got {members}");
        Ok(())
    })
    .await
}

pub(crate) async fn snapshot(load: &Load) -> Result<Report> {
    // The values are random, so no format can hold them in less.
    let min_bytes = load.options.keys * load.options.value_size;
    load.measure(async |call| {
        let mut pieces = call.client.maintenance_client().snapshot().await?;
        let mut bytes = 0;
        while let Some(piece) = pieces.message().await? {
            bytes += piece.blob().len();
        }
        ensure!(bytes >= min_bytes, "a snapshot has {bytes} bytes, but the values alone have {min_bytes}");
        Ok(())
    })
    .await
}
