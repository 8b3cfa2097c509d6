//! `kv lock`: runs a program while holding a lock.
//!
//! The rule: the job, which is the program with all its descendants, runs only while this process holds the lock.
//!
//! | event | the job | the lock |
//! |---|---|---|
//! | the program ends | what is left of it gets SIGTERM, and SIGKILL after [`GRACE_PERIOD`] | is released after that |
//! | SIGHUP, SIGINT, SIGQUIT, SIGTERM | gets the signal | is held until the job ends |
//! | SIGKILL | is killed by the [`guard`] | ends with its lease |
//! | the lease cannot be renewed | gets SIGTERM, and SIGKILL before the lease can end | ends with its lease |
//! | the lease is revoked, or the key deleted | gets SIGKILL at once, because the next holder may be running | is lost |
//!
//! Any process may be paused, or learn of a revocation late, so the job gets a fencing token.

mod descendants;
pub(crate) mod guard;
mod job;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use consensusctl_client::{Client, Consistency, HeldLock};
use consensusctl_kv::{KeyRange, LeaseOp, RangeRequest};
use guard::{GRACE_PERIOD, Guard};
use job::{exit_by, pass_on};
use nix::sys::signal::Signal;
use tokio::time::{Instant, sleep};

use super::failure::KvFailure;
use super::lease::{Lapse, grant, keep_alive_forever};
use crate::shell::signals::Signals;
use crate::{CliError, Exit, Output};

/// How often to read the lock's key while it cannot be watched.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Acquires the lock, runs the program, and releases the lock. Without a program, prints the key of the lock and holds
/// it until this process is interrupted.
pub(super) async fn run(
    client: &Client,
    name: &[u8],
    ttl: Duration,
    program: Vec<OsString>,
    out: &mut Output,
) -> Result<(), KvFailure> {
    let asked = Instant::now();
    let (lease, ttl) = grant(client, None, ttl).await?;
    let mut signals = Signals::listen(&[Signal::SIGQUIT])?;
    // The job's time to end comes out of the lease. The last quarter of it is for SIGKILL to take effect.
    let margin = GRACE_PERIOD.min(Duration::from_secs(ttl.unsigned_abs()) / 5);
    let mut kept_alive = pin!(keep_alive_forever(client, lease, ttl, asked, margin));
    let held = tokio::select! {
        biased;
        lapse = &mut kept_alive => return Err(lapse.failure),
        signal = signals.next() => return release(client, lease, exit_by(signal)).await,
        held = HeldLock::acquire(client, name, lease) => match held {
            Ok(held) => held,
            Err(error) => {
                // Leave the queue. If this fails, the lease ends by itself.
                let _ = client.lease(LeaseOp::Revoke(lease)).await;
                let message = format!("cannot acquire the lock: {error}");
                return Err(CliError::failed(message).into());
            }
        },
    };
    let lost = async {
        tokio::select! {
            lapse = kept_alive => lapse,
            () = deleted(client, &held) => {
                Lapse::now(CliError::failed("the lock was lost: its key was deleted, or its lease has ended").into())
            }
        }
    };
    let exit = if program.is_empty() {
        out.raw(&[held.key(), b"\n"].concat())?;
        tokio::select! {
            lapse = lost => return Err(lapse.failure),
            _ = signals.next() => Exit::Done,
        }
    } else {
        let key = OsStr::from_bytes(held.key()).to_owned();
        let fence = [("ETCD_LOCK_KEY", key), ("ETCD_LOCK_REV", held.revision().to_string().into())];
        match Guard::start(&program, &fence, out) {
            Ok(guard) => supervise(guard, &mut signals, lost, margin / 4).await?,
            Err(error) => return release(client, lease, Exit::Done).await.and(Err(error.into())),
        }
    };
    release(client, lease, exit).await
}

/// Waits until all processes of the job have ended, and forwards signals to them.
///
/// If `lost` reports that the lock is being lost, ends the job, if possible `reserve` before the lock's lease can
/// expire.
async fn supervise(
    mut guard: Guard,
    signals: &mut Signals,
    lost: impl Future<Output = Lapse>,
    reserve: Duration,
) -> Result<Exit, KvFailure> {
    let run = async {
        loop {
            tokio::select! {
                exit = guard.wait() => break exit,
                signal = signals.next() => guard.signal(signal),
            }
        }
    };
    let Lapse { failure, lasts_until } = tokio::select! {
        biased;
        lapse = lost => lapse,
        exit = run => return Ok(exit),
    };
    guard.end(lasts_until - reserve).await;
    Err(failure)
}

/// Waits until the key of a lock has been deleted.
async fn deleted(client: &Client, held: &HeldLock) {
    let keys = KeyRange { key: Bytes::copy_from_slice(held.key()), range_end: Bytes::new() };
    let mut seen = held.revision();
    loop {
        let mut watch = client.watch(&keys, seen + 1);
        while let Ok(next) = watch.next().await {
            if next.changes.iter().any(|change| change.is_deletion) {
                return;
            }
        }
        // A compaction may have overtaken the watch, and hidden the deletion.
        let key = RangeRequest { key: keys.key.clone(), keys_only: true, ..RangeRequest::default() };
        match client.get(key, Consistency::Linearizable).await {
            Ok(found) if found.kvs.iter().all(|kv| kv.create_revision > held.revision()) => return,
            Ok(found) => seen = found.revision,
            // Without a quorum, the lease cannot be renewed either.
            Err(_) => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Releases the lock by revoking `lease`. If `exit` is nonzero, returns an error with that exit code.
async fn release(client: &Client, lease: i64, exit: Exit) -> Result<(), KvFailure> {
    client.lease(LeaseOp::Revoke(lease)).await?;
    Ok(pass_on(exit)?)
}
