//! [`check_for_corruption`]: finds nodes whose data differs from that of the others, as etcd does with
//! `--corrupt-check-time`.
//!
//! Under BFT, replicas compare their states at every checkpoint, and replace a wrong one. Under crash faults, a node
//! that has executed something wrongly, because of a memory error for example, would not be noticed. So the leader asks
//! all nodes for a hash of their keys at the same revision: after it was elected, after a node has returned, and every
//! hour. A node that differs from a majority gets the alarm `CORRUPT`, and no longer serves clients. If there is no
//! majority, nobody can tell which data is right, and the whole cluster refuses writes. The same happens if a node
//! reports that committed writes [were lost](consensusctl_core::Status::lost).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consensusctl_client::proto::pb::etcdserverpb::HashKvRequest;
use consensusctl_client::proto::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use consensusctl_core::{FaultModel, NodeId, Role};
use consensusctl_kv::{Alarm, AlarmKind, Maintenance};
use consensusctl_net::tls::Credentials;
use consensusctl_node::{Member, NodeError};
use consensusctl_telemetry::NodeStatus;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tonic::transport::Endpoint;

use super::Handle;

/// How long a new leader waits before it first compares the nodes' data hashes.
///
/// The delay gives clients time to find the new leader first.
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(10);
/// How often a leader compares the data of the nodes again. A check reads all keys on each node.
const CHECK_INTERVAL: Duration = Duration::from_hours(1);
/// The minimum time between two comparisons of the nodes' data, however often nodes leave and return.
///
/// A returning node triggers a comparison because its log may have diverged in a way that Raft cannot detect: if some
/// node has forgotten its vote, one term can have had two leaders.
const MIN_INTERVAL: Duration = Duration::from_mins(1);
/// How often a node checks whether a corruption alarm or a comparison of the members' data is due.
const ALARM_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for the hash of a node, which may have to catch up first.
const HASH_TIMEOUT: Duration = Duration::from_secs(30);
/// The assumed speed of hashing a store, in bytes per second.
///
/// It is used to compute the timeout for a hash. The value is conservative: even a small machine is about ten times as
/// fast.
const HASHED_PER_SECOND: u64 = 16 << 20;
/// The pause before retrying a failed request for a member's hash of its keys.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Checks a node's data until the node has stopped.
pub(crate) async fn check_for_corruption(node: Handle) {
    if node.fault_model() == FaultModel::Crash {
        let checker = CorruptionChecker {
            node,
            due: None,
            not_before: Instant::now(),
            absent: BTreeSet::new(),
            has_reported_loss: false,
        };
        checker.run().await;
    }
}

struct CorruptionChecker {
    node: Handle,
    /// When this node, as the leader, next compares the members' data to detect corruption. `None` if no check is
    /// scheduled.
    due: Option<Instant>,
    not_before: Instant,
    /// The peers that were inactive at the last check.
    absent: BTreeSet<NodeId>,
    has_reported_loss: bool,
}

impl CorruptionChecker {
    /// Runs until the node has stopped.
    async fn run(mut self) {
        let mut interval = interval(ALARM_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            match self.check().await {
                Err(NodeError::Stopped) => return,
                // The next check tries again.
                Err(NodeError::Rejected(why)) => {
                    tracing::debug!(reason = ?why.reason, "cannot compare the nodes' data");
                }
                Ok(()) => {}
            }
        }
    }

    async fn check(&mut self) -> Result<(), NodeError> {
        let NodeStatus { replica, revision, store_bytes, .. } = self.node.status(false).await?;
        let limit = hash_timeout(store_bytes);
        if let Some(lost) = replica.lost.filter(|_| !self.has_reported_loss) {
            tracing::error!(index = lost.index, "the cluster has lost writes that were committed");
            self.raise(Alarm { kind: AlarmKind::Corrupt, member: NodeId::ZERO }).await?;
            self.has_reported_loss = true;
            self.node.note_loss_reported()?;
        }
        if replica.role != Role::Leader {
            self.due = None;
            return Ok(());
        }
        let now = Instant::now();
        let due = self.due.get_or_insert(now + FIRST_CHECK_DELAY);
        if replica.peers.iter().any(|peer| peer.active && self.absent.contains(&peer.id)) {
            *due = self.not_before.max(now + FIRST_CHECK_DELAY).min(*due);
        }
        self.absent = replica.peers.iter().filter(|peer| !peer.active).map(|peer| peer.id).collect();
        if now < *due {
            return Ok(());
        }
        *due = now + CHECK_INTERVAL;
        self.not_before = now + MIN_INTERVAL;
        let members = self.node.members();
        for alarm in alarms(&self.hashes(revision, limit).await, members.len()) {
            tracing::error!(node = alarm.member.0, revision, "the nodes' data differs");
            self.raise(alarm).await?;
        }
        Ok(())
    }

    async fn raise(&self, alarm: Alarm) -> Result<(), NodeError> {
        self.node.maintain(Maintenance::Raise(alarm)).await.map(drop)
    }

    /// Asks the members for the hash of their store at `revision`, and returns the hashes that arrive within `limit`.
    /// Skips members that are known to be absent.
    async fn hashes(&self, revision: i64, limit: Duration) -> BTreeMap<NodeId, u32> {
        let mut asked = JoinSet::new();
        // An absent one may be refused for good reasons, and is compared when it returns.
        for member in self.node.members().iter().filter(|member| !self.absent.contains(&member.id)).cloned() {
            let id = member.id;
            let credentials = self.node.credentials().clone();
            asked.spawn(async move {
                Some((id, timeout(limit, hash(member, credentials, revision)).await.ok()?))
            });
        }
        asked.join_all().await.into_iter().flatten().collect()
    }
}

/// Returns the timeout for hashing a store that takes `memory` bytes.
///
/// The timeout grows with the size, because a large store would always exceed a fixed timeout.
fn hash_timeout(memory: u64) -> Duration {
    HASH_TIMEOUT + Duration::from_secs(memory / HASHED_PER_SECOND)
}

/// Asks `member` for the hash of its keys at `revision`, and retries until it responds.
async fn hash(member: Member, credentials: Credentials, revision: i64) -> u32 {
    let endpoint = Endpoint::from_shared(format!("https://{}", member.address))
        .and_then(|endpoint| Ok(credentials.to_node(member.id, endpoint)?.0));
    loop {
        if let Ok(endpoint) = &endpoint {
            let mut client = MaintenanceClient::new(endpoint.connect_lazy());
            if let Ok(response) = client.hash_kv(HashKvRequest { revision }).await {
                return response.into_inner().hash;
            }
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Compares the nodes' hashes of their data, and returns a corruption alarm for each node that differs from the
/// majority.
///
/// If all `members` have answered and no hash has a majority, returns a single alarm for `NodeId::ZERO`.
fn alarms(hashes: &BTreeMap<NodeId, u32>, members: usize) -> Vec<Alarm> {
    let count = |hash: &u32| hashes.values().filter(|other| *other == hash).count();
    let alarm = |member| Alarm { kind: AlarmKind::Corrupt, member };
    if let Some(right) = hashes.values().find(|hash| 2 * count(hash) > members) {
        return hashes.iter().filter(|(_, hash)| *hash != right).map(|(id, _)| alarm(*id)).collect();
    }
    // Without a majority, the nodes that did not respond might decide.
    if hashes.len() == members { vec![alarm(NodeId::ZERO)] } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_decides_whose_data_is_wrong() {
        let check = |hashes: &[u32], members, wrong: &[u64]| {
            let hashes = (1..).map(NodeId).zip(hashes.iter().copied()).collect();
            let found: Vec<u64> = alarms(&hashes, members).into_iter().map(|alarm| alarm.member.0).collect();
            assert_eq!(found, wrong, "{hashes:?} of {members}");
        };
        check(&[7, 7, 7], 3, &[]);
        check(&[7, 8, 7], 3, &[2]);
        check(&[7, 8, 7, 9, 7], 5, &[2, 4]);
        check(&[7, 8], 3, &[]); // The third node may agree with either.
        check(&[7, 8], 2, &[0]);
        check(&[7, 8, 9], 3, &[0]);
        check(&[7], 1, &[]);
    }
}
