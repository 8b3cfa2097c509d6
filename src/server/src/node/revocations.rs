//! Makes revocations the property of the whole cluster: each node learns those of its peers, and forgets none.
//!
//! The revocations are a set that only grows, so the nodes need no order to agree on it, and it spreads even while the
//! cluster cannot commit. That matters, because the revoked certificate may be a member's.
//!
//! - A node refuses what its files revoke, what they have revoked earlier, and what its peers report. Under BFT, f + 1
//!   voters have to report a revocation, so that liars cannot lock anybody out.
//! - The set is kept in the data directory, so it outlasts a restart of all nodes with older files.
//! - After its start, a node lets no client in by its certificate until a quorum has answered. That quorum overlaps with
//!   the one that has received a revocation while the node was down. See [`RevocationSync`].
//!
//! Under etcd's flags, a node follows only its own lists, as etcd does.

use std::collections::BTreeMap;
use std::time::Duration;

use consensusctl_client::proto::pb::control::GetRevocationsRequest;
use consensusctl_core::{Configuration, FaultModel, Index, NodeId};
use consensusctl_net::log_throttle::RepeatedWarning;
use consensusctl_net::tls::{RELOAD_INTERVAL, RevocationSync, Revocations};
use consensusctl_wal::{Identity, RealDisk, read_revocations, write_revocations};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Handle;
use super::peers::Peers;

/// The pause between two rounds while clients wait. It stays within the peers' limit for the calls of a member.
const STARTING_INTERVAL: Duration = Duration::from_millis(200);

/// How long to wait for more answers after those of a quorum. A slower peer may be the only one with a new list.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(500);

/// The size limit for the revocations of a peer: about 130,000 certificates.
const MAX_ANSWER_BYTES: usize = 4 << 20;

/// What each member has answered.
type Reports = BTreeMap<NodeId, Revocations>;

/// Applies the stored revocations, and makes clients wait. Returns the task that learns further revocations and lets
/// the clients in. Call this before the node's ports are served.
pub(crate) fn share_revocations(node: Handle) -> impl Future<Output = ()> {
    // The node would not have started with a damaged file.
    let stored = read_revocations(&RealDisk, &node.shared.data_dir).unwrap_or_default();
    let stored = Revocations::from_entries(&stored);
    node.credentials().share_revocations(&stored, RevocationSync::Starting);
    follow_peers(node, stored)
}

async fn follow_peers(node: Handle, stored: Revocations) {
    let peers = Peers::default();
    let mut stored_digest = stored.report().digest;
    let mut sync = RevocationSync::Starting;
    let mut warning = RepeatedWarning::default();
    loop {
        // A node that is behind may take former members for a quorum.
        let knows_members = sync == RevocationSync::Complete || has_caught_up(&node).await;
        let members = node.configuration();
        let reports = ask_members(&node, &peers, &members).await;
        let is_complete =
            knows_members && node.fault_model().has_quorum(&members, |id| reports.contains_key(&id));
        sync = sync.max(if is_complete { RevocationSync::Complete } else { RevocationSync::NoQuorum });

        let credentials = node.credentials().clone();
        let fault_model = node.fault_model();
        let learn = move || credentials.share_revocations(&credible(reports, &members, fault_model), sync);
        if spawn_blocking(learn).await.is_ok_and(|has_news| has_news) {
            tracing::info!(node = node.id().0, "has learned of revoked certificates from its peers");
        }

        let known = node.credentials().revocation_report();
        if known.digest != stored_digest {
            let dir = node.shared.data_dir.clone();
            let owner = Identity {
                cluster_id: node.cluster_id(),
                node: node.id(),
                protocol: node.protocol().to_owned(),
            };
            match spawn_blocking(move || write_revocations(&RealDisk, &dir, &owner, &known.entries)).await {
                Ok(Ok(())) => stored_digest = known.digest,
                Ok(Err(error)) if warning.record(Instant::now()).is_some() => {
                    tracing::warn!(node = node.id().0, "cannot store the revoked certificates: {error}");
                }
                _ => {}
            }
        }
        sleep(if sync == RevocationSync::Complete { RELOAD_INTERVAL } else { STARTING_INTERVAL }).await;
    }
}

/// Whether the node knows a leader, and executes in time what is committed.
async fn has_caught_up(node: &Handle) -> bool {
    let executed = async {
        let replica = node.status(false).await.ok()?.replica;
        replica.leader?;
        node.wait_until_applied(Index(replica.committed)).await.ok()
    };
    matches!(timeout(STARTING_INTERVAL, executed).await, Ok(Some(())))
}

/// Returns the report of each member that answers in time. A report is empty if it equals this node's own.
async fn ask_members(node: &Handle, peers: &Peers, members: &Configuration) -> Reports {
    let others: Vec<_> = members.ids().filter(|id| *id != node.id()).collect();
    peers.retain(&others);
    let request = &GetRevocationsRequest { known: node.credentials().revocation_report().digest };
    let ask = |id| async move {
        let answer = peers.ask(node, id, |peer| async move {
            peer.max_decoding_message_size(MAX_ANSWER_BYTES).get_revocations(request.clone()).await
        });
        (id, answer.await)
    };
    let mut answers: FuturesUnordered<_> = others.into_iter().map(ask).collect();
    let mut reports = BTreeMap::from([(node.id(), Revocations::default())]);
    let mut deadline = Instant::now() + node.request_timeout();
    loop {
        if node.fault_model().has_quorum(members, |id| reports.contains_key(&id)) {
            deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
        }
        match timeout_at(deadline, answers.next()).await {
            Ok(Some((id, Some(answer)))) => {
                reports.insert(id, Revocations::from_entries(&answer.entries));
            }
            Ok(Some((_, None))) => {}
            Ok(None) | Err(_) => return reports,
        }
    }
}

/// The revocations that at least one honest member has reported.
fn credible(mut reports: Reports, members: &Configuration, fault_model: FaultModel) -> Revocations {
    if fault_model == FaultModel::Byzantine {
        // The limit on liars holds only among voters.
        reports.retain(|id, _| members.is_voter(*id));
    }
    let liars = fault_model.max_byzantine(members.ids().filter(|id| members.is_voter(*id)).count());
    let reports: Vec<_> = reports.into_values().collect();
    Revocations::agreed(&reports, liars + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_liar_cannot_make_a_replica_revoke_a_certificate() {
        let members = Configuration::without_addresses(NodeId::up_to(4));
        let both = Revocations::from_entries(&[[1; 32], [2; 32]].concat());
        let real = Revocations::from_entries(&[2; 32]);
        let reports = BTreeMap::from([(NodeId(1), both.clone()), (NodeId(2), real.clone())]);
        assert_eq!(credible(reports.clone(), &members, FaultModel::Byzantine), real);
        assert_eq!(credible(reports, &members, FaultModel::Crash), both);
    }
}
