//! [`join`]: a node without data asks its peers who it is.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use consensusctl_core::NodeId;
use consensusctl_core::text::joined;
use consensusctl_net::tls::Credentials;
use consensusctl_server::{ClusterMembers, ask_for_members};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::net::lookup_host;
use tokio::time::{Instant, sleep, timeout};

use super::directory::{EtcdDir, Identity};
use super::first_start::NewNode;
use super::urls::{NodeUrls, Url, member_address};
use crate::{Error, Result};

/// How long a node asks before it gives up. The peers may be starting, or electing a leader.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a peer may take for its answer, which needs a quorum.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(7);
/// How long the node waits to hear whether another process has its address.
const DOUBLE_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Asks the members at the addresses `peers` for their cluster, and finds the member that has this node's peer URL.
/// `without_quorum` advises the user if none answers.
pub(super) async fn join(
    mut peers: BTreeSet<String>,
    urls: &NodeUrls,
    credentials: &Credentials,
    without_quorum: &str,
) -> Result<NewNode> {
    let own = member_address(&urls.for_peers);
    peers.remove(&own);
    if peers.is_empty() {
        return Err(Error::usage("this member has no data, and --initial-cluster names no other")
            .hint("list the other members, or found a cluster with --initial-cluster-state new"));
    }
    // The peers would take this node, which is younger, for the member, and would refuse the real one.
    if let Ok(Ok(_)) = timeout(DOUBLE_TIMEOUT, ask_for_members(credentials, &own, false)).await {
        return Err(Error::usage(format!("another node runs at this node's peer URL, {own}")));
    }
    tracing::info!("has no data, and asks {} which member it is", joined(&peers));
    let ClusterMembers { cluster_id, members, .. } = ask_any(&peers, credentials)
        .await
        .map_err(|error| error.hint(format!("a quorum of the others must run; {without_quorum}")))?;
    let addresses: BTreeMap<_, _> = members.iter().map(|(id, (address, _))| (*id, address.clone())).collect();
    let Some(id) = find_member(&addresses, &own).await else {
        let known = joined(addresses.values());
        return Err(Error::usage(format!("the cluster has no member at {own}, only at {known}"))
            .hint(format!("first run `etcdctl member add NAME --peer-urls {}`", urls.for_peers[0])));
    };
    let identity = Identity {
        cluster_id,
        id,
        members: addresses,
        created_ms: None,
        replaced_cluster: None,
        is_still_forced: false,
    };
    Ok(NewNode {
        identity,
        advertised: members.into_iter().map(|(id, (_, advertised))| (id, advertised)).collect(),
    })
}

/// Fails if the same member still answers at the peer URL that the node has last had. `dir` is then a copy.
///
/// The peers would prefer the copy, because it is younger, and would refuse the original.
pub(super) async fn check_no_original(
    dir: &EtcdDir,
    identity: &Identity,
    credentials: &Credentials,
) -> Result<()> {
    let last_urls = dir.advertised().remove(&identity.id).unwrap_or_default().peer_urls;
    let last = last_urls.first().and_then(|url| Url::parse(url).ok()?.address());
    let Some(last) = last else { return Ok(()) };
    match timeout(DOUBLE_TIMEOUT, ask_for_members(credentials, &last, false)).await {
        Ok(Ok(answer)) if (answer.cluster_id, answer.sender) == (identity.cluster_id, identity.id) => {
            Err(Error::usage(format!("{} is a copy of the member that runs at {last}", dir.path.display()))
                .hint("to move that member, stop it first; to add a member, start with an empty --data-dir"))
        }
        _ => Ok(()),
    }
}

/// Asks all `peers` at once, again and again, and returns the first answer that a quorum has confirmed.
///
/// An older answer could name a removed member that had the same URL.
async fn ask_any(peers: &BTreeSet<String>, credentials: &Credentials) -> Result<ClusterMembers> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    let ask = async |peer: &String| loop {
        let answer = timeout(ANSWER_TIMEOUT, ask_for_members(credentials, peer, true)).await;
        match answer.unwrap_or_else(|_| Err("no answer".to_owned())) {
            Err(_) if Instant::now() < deadline => sleep(RETRY_DELAY).await,
            answer => return answer.map_err(|why| format!("{peer}: {why}")),
        }
    };
    let mut answers: FuturesUnordered<_> = peers.iter().map(ask).collect();
    let mut problems = Vec::new();
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(members) => return Ok(members),
            Err(problem) => problems.push(problem),
        }
    }
    Err(Error::failed(format!("cannot join, because no peer lists the members: {}", problems.join("; "))))
}

/// The member whose address is `own`. As in etcd, a name also matches the address to which it resolves.
async fn find_member(members: &BTreeMap<NodeId, String>, own: &str) -> Option<NodeId> {
    if let Some((id, _)) = members.iter().find(|(_, address)| address.eq_ignore_ascii_case(own)) {
        return Some(*id);
    }
    let resolve = async |address: &str| -> BTreeSet<SocketAddr> {
        lookup_host(address).await.into_iter().flatten().collect()
    };
    let own = resolve(own).await;
    let mut matching = Vec::new();
    for (id, address) in members {
        if !resolve(address).await.is_disjoint(&own) {
            matching.push(*id);
        }
    }
    matching.pop().filter(|_| matching.is_empty())
}
