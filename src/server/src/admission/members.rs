//! [`MemberAccounts`]: the limits for callers that have a member's certificate.
//!
//! A certificate says who calls, not that the caller is honest or still a member. So each id has an account, with a few
//! connections and some memory for their calls. An account shares nothing with other accounts or with clients. A caller
//! that exceeds its account loses a connection of its own, and never the link of another member.
//!
//! The messages of the protocol are larger than an account, and the transport has a budget of its own for each member.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_net::log_throttle::RepeatedWarning;
use tokio::time::Instant;

use super::connection_slots::SlotState;

/// The maximum number of connections of one member. A member needs one connection for its link, one to compare hashes,
/// one to ask about leases, and one to ask about revocations. The rest is for connections that have broken unnoticed,
/// and for tools on the member's host.
const MAX_CONNECTIONS: usize = 8;

/// The maximum memory that the calls from one cluster member may use, in bytes.
///
/// This is enough for two backup pieces of the maximum size.
const MAX_BYTES: usize = 32 << 20;

/// The minimum average interval between two calls from one member.
///
/// The rate is limited because these calls run on the threads that also serve the protocol's links to all other
/// members.
const CALL_INTERVAL: Duration = Duration::from_millis(10);

/// The burst allowance of a member's rate limit: this much time's worth of calls may arrive at once. That is enough to
/// open all protocol streams a dozen times.
const BURST_TIME: Duration = Duration::from_secs(2);

/// The longest time for which a member's connection is not read after the member has exceeded its rate limit. The cap
/// lets a member that stops flooding return to normal quickly.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Tracks the connections, memory and call rate of each cluster member that calls this node. Cheap to clone.
///
/// The map is bounded, because each id needs a certificate from the CA.
#[derive(Clone, Default)]
pub(crate) struct MemberAccounts(Arc<Mutex<BTreeMap<NodeId, Arc<MemberAccount>>>>);

/// One cluster member's use of this node's connections and memory, and its call rate. All callers with that member's
/// certificate share the account.
pub(crate) struct MemberAccount {
    id: NodeId,
    held: AtomicUsize,
    /// The state of the rate limiter. Each call moves this time [`CALL_INTERVAL`] further into the future, and the
    /// member is throttled once the time is more than [`BURST_TIME`] ahead.
    paid_until: Mutex<Instant>,
    connections: Mutex<Vec<Weak<SlotState>>>,
    warning: Mutex<RepeatedWarning>,
}

impl MemberAccounts {
    pub(crate) fn of(&self, id: NodeId) -> Arc<MemberAccount> {
        let open = || MemberAccount {
            id,
            held: 0.into(),
            paid_until: Instant::now().into(),
            connections: Mutex::default(),
            warning: Mutex::default(),
        };
        let mut accounts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(accounts.entry(id).or_insert_with(|| Arc::new(open())))
    }
}

impl MemberAccount {
    /// Adds a connection. If there are too many, the connection that has been idle the longest is closed.
    pub(super) fn add(&self, connection: &Arc<SlotState>) {
        let mut connections = self.connections.lock().unwrap_or_else(PoisonError::into_inner);
        let mut open: Vec<_> = connections.iter().filter_map(Weak::upgrade).collect();
        if open.len() >= MAX_CONNECTIONS {
            open.sort_by_cached_key(|connection| connection.last_active());
            self.close(&open.remove(0), format_args!("{MAX_CONNECTIONS} connections"));
        }
        *connections = open.iter().chain([connection]).map(Arc::downgrade).collect();
    }

    /// Adds `bytes` to the member's memory use. Closes `connection` if the member then exceeds its quota.
    pub(super) fn take(&self, bytes: usize, connection: &SlotState) {
        if self.held.fetch_add(bytes, Ordering::Relaxed) + bytes > MAX_BYTES {
            self.close(connection, format_args!("{} MiB of memory for its calls", MAX_BYTES >> 20));
        }
    }

    /// Counts new calls towards the member's rate limit. If the limit is exceeded, returns how long to stop reading the
    /// connection.
    pub(super) fn pause_after(&self, calls: usize) -> Option<Duration> {
        let now = Instant::now();
        let mut paid_until = self.paid_until.lock().unwrap_or_else(PoisonError::into_inner);
        let debt = paid_until.saturating_duration_since(now) + CALL_INTERVAL * calls as u32;
        let debt = debt.min(BURST_TIME + MAX_PAUSE);
        *paid_until = now + debt;
        debt.checked_sub(BURST_TIME)
    }

    /// Takes one call off the member's rate limit.
    pub(super) fn refund_call(&self) {
        let mut paid_until = self.paid_until.lock().unwrap_or_else(PoisonError::into_inner);
        *paid_until = paid_until.checked_sub(CALL_INTERVAL).unwrap_or(*paid_until);
    }

    pub(super) fn release(&self, bytes: usize) {
        self.held.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn close(&self, connection: &SlotState, limit: std::fmt::Arguments<'_>) {
        connection.evict();
        if self.warning.lock().unwrap_or_else(PoisonError::into_inner).record(Instant::now()).is_some() {
            tracing::warn!(
                "a caller with the certificate of node {} takes more than {limit}: closed one of its connections (an \
                 application needs a client's certificate)",
                self.id
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_calls_delays_only_its_member_and_not_for_long() {
        let accounts = MemberAccounts::default();
        assert_eq!(accounts.of(NodeId(1)).pause_after(100_000), Some(MAX_PAUSE));
        assert_eq!(accounts.of(NodeId(2)).pause_after(100), None);
        tokio::time::advance(BURST_TIME + MAX_PAUSE).await;
        assert_eq!(accounts.of(NodeId(1)).pause_after(100), None);
    }
}
