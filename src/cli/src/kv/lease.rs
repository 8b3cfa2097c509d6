//! `kv lease`: keys that are deleted when their lease ends.

use std::time::Duration;

use clap::Subcommand;
use consensusctl_client::proto::Reason;
use consensusctl_client::{Client, Error};
use consensusctl_core::text::lease_name;
use consensusctl_kv::{LeaseInfo, LeaseOp, LeaseResult, Renewal};
use serde_json::json;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout_at};

use super::failure::KvFailure;
use crate::shell::parse::positive_duration;
use crate::{CliError, Output};

#[derive(Subcommand, Clone, Debug)]
pub(super) enum LeaseCommand {
    /// Create a lease, and print its id
    Grant {
        /// The time to live (TTL), in whole seconds; at least 2 s
        #[arg(value_name = "TIME", value_parser = positive_duration)]
        ttl: Duration,
        /// Use this id [default: a random one]
        #[arg(long, value_name = "LEASE", value_parser = lease_id)]
        id: Option<i64>,
    },
    /// Revoke a lease, and delete all keys that are attached to it
    Revoke {
        /// The lease's id, in hexadecimal
        #[arg(value_name = "LEASE", value_parser = lease_id)]
        id: i64,
    },
    /// Keep a lease alive until this command is interrupted
    KeepAlive {
        /// The lease's id, in hexadecimal
        #[arg(value_name = "LEASE", value_parser = lease_id)]
        id: i64,
        /// Renew the lease once, and exit
        #[arg(long)]
        once: bool,
    },
    /// Print the ids of all leases
    List,
    /// Print the remaining time of a lease, and its keys
    Show {
        /// The lease's id, in hexadecimal
        #[arg(value_name = "LEASE", value_parser = lease_id)]
        id: i64,
    },
}

/// Parses the id of a lease: hexadecimal, as in etcd's tools.
pub(super) fn lease_id(text: &str) -> Result<i64, String> {
    match i64::from_str_radix(text, 16) {
        Ok(0) | Err(_) => Err("must be a hexadecimal number, as printed by `kv lease grant`".to_owned()),
        Ok(id) => Ok(id),
    }
}

pub(super) async fn run(command: LeaseCommand, client: &Client, out: &mut Output) -> Result<(), KvFailure> {
    match command {
        LeaseCommand::Grant { ttl, id } => {
            let (id, ttl) = grant(client, id, ttl).await?;
            out.result(&json!({ "lease": lease_name(id), "ttl": ttl }), &lease_name(id))?;
        }
        LeaseCommand::Revoke { id } => {
            client.lease(LeaseOp::Revoke(id)).await?;
            out.result(&json!({ "lease": lease_name(id) }), "OK")?;
        }
        LeaseCommand::KeepAlive { id, once } => {
            let asked = Instant::now();
            let ttl = keep_alive(client, id).await?;
            out.result(&json!({ "lease": lease_name(id), "ttl": ttl }), &format!("{ttl} s"))?;
            if !once {
                return Err(keep_alive_forever(client, id, ttl, asked, Duration::ZERO).await.failure);
            }
        }
        LeaseCommand::List => {
            let LeaseResult::Listed(ids) = client.lease(LeaseOp::List).await? else {
                return Err(unexpected());
            };
            let ids: Vec<String> = ids.into_iter().map(lease_name).collect();
            if out.is_json() {
                return Ok(out.document(&json!({ "leases": ids }))?);
            }
            ids.iter().try_for_each(|id| out.line(id))?;
        }
        LeaseCommand::Show { id } => {
            let LeaseResult::Shown(lease) = client.lease(LeaseOp::Show { id, keys: true }).await? else {
                return Err(unexpected());
            };
            let LeaseInfo { ttl, renewal, keys } = lease.ok_or_else(|| no_lease(id))?;
            let left = client.remaining_time(Renewal { number: renewal, lease: id, ttl }).await?.as_secs();
            if out.is_json() {
                let keys: Vec<_> = keys.iter().map(|key| String::from_utf8_lossy(key)).collect();
                let lease = json!({ "lease": lease_name(id), "ttl": ttl, "remaining": left, "keys": keys });
                return Ok(out.document(&lease)?);
            }
            out.line(&format!("{left} of {ttl} s left"))?;
            for key in keys {
                out.raw(&[&key[..], b"\n"].concat())?;
            }
        }
    }
    Ok(())
}

/// Creates a lease, and returns its id and its time to live in seconds.
pub(super) async fn grant(client: &Client, id: Option<i64>, ttl: Duration) -> Result<(i64, i64), KvFailure> {
    let id = id.unwrap_or_else(|| rand::random_range(1..=i64::MAX));
    let ttl = i64::try_from(ttl.as_millis().div_ceil(1000)).unwrap_or(i64::MAX);
    match client.lease(LeaseOp::Grant { id, ttl }).await? {
        LeaseResult::Granted { id, ttl } => Ok((id, ttl)),
        _ => Err(unexpected()),
    }
}

/// Renews a lease, and returns its time to live in seconds.
async fn keep_alive(client: &Client, id: i64) -> Result<i64, KvFailure> {
    let LeaseResult::KeptAlive(ttls) = client.lease(LeaseOp::KeepAlive(vec![id])).await? else {
        return Err(unexpected());
    };
    ttls.first().copied().filter(|ttl| *ttl > 0).ok_or_else(|| no_lease(id).into())
}

/// Why a lease is no longer kept alive.
pub(super) struct Lapse {
    pub(super) failure: KvFailure,
    /// The time until which the lease can be relied on.
    pub(super) lasts_until: Instant,
}

impl Lapse {
    /// Creates a `Lapse` for a lease that cannot be relied on from this moment on.
    pub(super) fn now(failure: KvFailure) -> Self {
        Self { failure, lasts_until: Instant::now() }
    }
}

/// Renews a lease repeatedly. `renewed` is the time of the last renewal. Returns only if the lease has ended, or may
/// expire within `margin` because no renewal has succeeded.
pub(super) async fn keep_alive_forever(
    client: &Client,
    id: i64,
    ttl: i64,
    renewed: Instant,
    margin: Duration,
) -> Lapse {
    let ttl = Duration::from_secs(ttl.unsigned_abs());
    let mut lasts_until = renewed + ttl;
    // As in etcd's clients: two attempts may fail.
    let mut interval = interval(ttl / 3);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let renew = async {
            interval.tick().await;
            let asked = Instant::now();
            keep_alive(client, id).await.map(|_| asked)
        };
        match timeout_at(lasts_until - margin, renew).await {
            Ok(Ok(asked)) => lasts_until = asked + ttl,
            Ok(Err(KvFailure::Call(error))) if !is_refused_by_store(&error) => {}
            Ok(Err(failure)) => return Lapse::now(failure),
            Err(_) => {
                let message =
                    format!("lease {} may have ended: it could not be kept alive in time", lease_name(id));
                return Lapse { failure: CliError::unreachable(message).into(), lasts_until };
            }
        }
    }
}

/// Whether the store itself has refused the call, so that trying again is useless.
fn is_refused_by_store(error: &Error) -> bool {
    matches!(error, Error::Refused { reason: Some(Reason::Store(_)), .. })
}

fn no_lease(id: i64) -> CliError {
    CliError::failed(format!("there is no lease {}: it has ended or was never granted", lease_name(id)))
}

fn unexpected() -> KvFailure {
    CliError::unknown("the answer is for another kind of request").into()
}
