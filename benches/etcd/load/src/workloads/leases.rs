//! Grants, keep-alives and `LeaseTimeToLive`.

use anyhow::{Context, Result, ensure};
use tokio::sync::Mutex;

use crate::load::Load;
use crate::report::Report;
use crate::setup::{LEASE_SECONDS, concurrently, grant_lease, grant_leases};

pub(crate) async fn grant(load: &Load) -> Result<Report> {
    load.measure(async |call| {
        grant_lease(call.client).await?;
        Ok(())
    })
    .await
}

/// `etcd-client` ties a stream to one lease. So each caller has the same number of leases at every endpoint, with a
/// stream for each, and renews them in turn.
pub(crate) async fn keep_alive(load: &Load) -> Result<Report> {
    let options = &load.options;
    let leases_per_caller =
        options.leases.div_ceil(options.callers).next_multiple_of(options.endpoints.len());
    let leases = grant_leases(load, options.callers * leases_per_caller).await?;
    let open_stream = async |number| {
        let client = load.connections.get(number);
        Ok(Mutex::new(client.lease_client().keep_alive(leases[number]).await?))
    };
    let streams = concurrently(leases.len(), open_stream).await.context("cannot open the streams")?;

    load.measure(async |call| {
        let number = call.caller * leases_per_caller + call.turn % leases_per_caller;
        let (keeper, answers) = &mut *streams[number].lock().await;
        keeper.keep_alive().await?;
        let answer = answers.message().await?.context("the stream of keep-alives has ended")?;
        let is_renewed = answer.id() == leases[number] && answer.ttl() == LEASE_SECONDS;
        ensure!(is_renewed, "unexpected answer to a keep-alive for lease {}: {answer:?}", leases[number]);
        Ok(())
    })
    .await
}

pub(crate) async fn time_to_live(load: &Load) -> Result<Report> {
    let leases = grant_leases(load, load.options.leases).await?;
    load.measure(async |call| {
        let lease = leases[call.number % leases.len()];
        let answer = call.client.lease_client().time_to_live(lease, None).await?;
        let is_alive = answer.id() == lease && answer.granted_ttl() == LEASE_SECONDS && answer.ttl() > 0;
        ensure!(is_alive, "unexpected time to live of lease {lease}: {answer:?}");
        Ok(())
    })
    .await
}
