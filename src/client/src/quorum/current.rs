//! [`MemberEndpoints`]: the nodes that a client may ask one by one, across membership changes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use consensusctl_coordination::Witnesses;
use consensusctl_core::{Distrust, Index, Keys, Member, NodeId, PublicKey};
use consensusctl_kv::KeyRange;
use rand::seq::SliceRandom as _;
use tokio::sync::{mpsc, oneshot, watch};

use super::QuorumConfig;
use super::watching::agree;
use crate::Error;
use crate::etcd::any_node::AnyNode;
use crate::login::Login;
use crate::options::Options;
use crate::watch::{SeenRevision, Watch, WatchEnd, WatchReport, follow};
use crate::watch_budget::WatchBudget;

/// Asks the driver task to reread the trusted checkpoint. The driver drops the sender after updating the endpoints.
pub(super) type Refresh = oneshot::Sender<()>;

/// The endpoints of the cluster's current members, for reads and watches that contact replicas individually. The driver
/// task updates them after a membership change.
#[derive(Debug)]
pub(super) struct MemberEndpoints {
    options: Options,
    pub(super) cluster_id: u64,
    /// The keys of the bootstrap members.
    keys: Keys,
    /// The members' addresses from the client's initial configuration.
    listed: BTreeMap<NodeId, String>,
    now: watch::Sender<Arc<MemberSet>>,
    refreshes: mpsc::Sender<Refresh>,
}

/// The members of one configuration.
#[derive(Debug)]
pub(super) struct MemberSet {
    /// A client that trusts whichever replica answers.
    pub(super) any_node: Arc<AnyNode>,
    /// How many replicas must agree.
    pub(super) votes: usize,
    /// The log index of this configuration, once the client has [verified
    /// it](consensusctl_coordination::QuorumCalls::witnesses).
    ///
    /// `Ok(None)` until then, and an error if the client distrusts the configuration.
    proven: Result<Option<Index>, Distrust>,
    /// The public key of the replica at each endpoint; empty unless the client has verified this configuration.
    pub(super) keys: Vec<Option<PublicKey>>,
    /// The positions of the replicas, in the order in which reads ask them.
    preferred: Mutex<Vec<usize>>,
}

impl MemberSet {
    fn new(
        any_node: Arc<AnyNode>,
        keys: Vec<Option<PublicKey>>,
        votes: usize,
        proven: Result<Option<Index>, Distrust>,
    ) -> Arc<Self> {
        let mut preferred: Vec<_> = (0..keys.len()).collect();
        preferred.shuffle(&mut rand::rng());
        Arc::new(Self { any_node, votes, proven, keys, preferred: Mutex::new(preferred) })
    }

    pub(super) fn preferred(&self) -> MutexGuard<'_, Vec<usize>> {
        self.preferred.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl MemberEndpoints {
    /// Creates the initial set of endpoints from the replicas listed in `config`.
    pub(super) fn new(
        config: &QuorumConfig,
        options: Options,
        refreshes: mpsc::Sender<Refresh>,
    ) -> Result<Self, Error> {
        let any_node = Arc::new(AnyNode::of_replicas(&config.members, options.clone())?);
        let (now, _) = watch::channel(MemberSet::new(any_node, Vec::new(), config.votes, Ok(None)));
        let listed = config.members.iter().cloned().collect();
        let keys = config.keys.clone();
        Ok(Self { options, cluster_id: config.cluster_id, keys, listed, now, refreshes })
    }

    /// The last known members, which may be unproven or outdated. To count answers, use [`Self::witnesses`].
    pub(super) fn now(&self) -> Arc<MemberSet> {
        Arc::clone(&self.now.borrow())
    }

    /// Waits until the driver has reread the trusted checkpoint.
    async fn refresh(&self) {
        let (refresh, refreshed) = oneshot::channel();
        // If the driver has ended, the members no longer change.
        if self.refreshes.send(refresh).await.is_ok() {
            let _ = refreshed.await;
        }
    }

    /// The members whose answers may be counted. Rereads the trusted checkpoint, and waits until that checkpoint is proven.
    ///
    /// # Errors
    /// The client believes none of the members that it knows.
    pub(super) async fn witnesses(&self) -> Result<Arc<MemberSet>, Error> {
        self.refresh().await;
        let mut latest = self.now.subscribe();
        let settled = latest.wait_for(|now| now.proven != Ok(None)).await;
        let members = Arc::clone(&settled.expect("`self` holds the sender"));
        members.proven.map_err(|why| Error::refused_locally(why.to_string()))?;
        Ok(members)
    }

    /// Whether the client still believes `members` after rereading its trusted checkpoint.
    ///
    /// The operator may just have grown the cluster, and may already rely on the higher f.
    pub(super) async fn still_believes(&self, members: &Arc<MemberSet>) -> bool {
        self.refresh().await;
        Arc::ptr_eq(members, &self.now())
    }

    /// Updates the endpoints to the voters of `witnesses`, the membership that the client has verified.
    ///
    /// `Ok(None)` means that no membership is verified yet, and makes watches wait. An error makes watches fail. In
    /// these two cases, the endpoints are left unchanged.
    pub(super) fn follow(&self, witnesses: Result<Option<Witnesses<'_>>, Distrust>) {
        let before = self.now();
        let proven = witnesses.map(|it| it.map(|(members, _)| members.index));
        if proven == before.proven {
            return;
        }
        let address_and_key = |(id, member): (NodeId, &Member)| {
            let is_known = !member.address.is_empty();
            let address = if is_known { Some(member.address.clone()) } else { self.listed.get(&id).cloned() };
            Some(((id, address?), member.key.or(self.keys.public(id).copied())))
        };
        let (any_node, keys, votes) = if let Ok(Some((members, votes))) = witnesses {
            let (voters, keys): (Vec<_>, _) =
                members.members().filter(|(_, it)| it.votes()).filter_map(address_and_key).unzip();
            match AnyNode::of_replicas(&voters, self.options.clone()) {
                Ok(any_node) => (Arc::new(any_node), keys, votes),
                Err(error) => return tracing::warn!("cannot use the addresses of the new members: {error}"),
            }
        } else {
            (Arc::clone(&before.any_node), Vec::new(), before.votes)
        };
        self.now.send_replace(MemberSet::new(any_node, keys, votes, proven));
    }

    /// Watches `keys` at the cluster's members, starting at revision `from`.
    ///
    /// A change is sent to `reports` once enough members have reported it. After a membership change, the watch resumes
    /// with the new members.
    pub(super) async fn watch(
        self: Arc<Self>,
        login: Login,
        keys: KeyRange,
        mut from: i64,
        reports: mpsc::Sender<WatchReport>,
    ) {
        let mut latest = self.now.subscribe();
        loop {
            let witnesses = tokio::select! {
                witnesses = self.witnesses() => witnesses,
                () = reports.closed() => return,
            };
            let current = match witnesses {
                Ok(current) => current,
                Err(error) => return drop(reports.send(Err(WatchEnd::Refused(error))).await),
            };
            let endpoints = current.any_node.with_login(&login).endpoints();
            let replicas = endpoints.len();
            let votes = current.votes;
            let keys = keys.clone();
            let budgets = WatchBudget::for_each(replicas, votes);
            let start = move |replica: usize, from| {
                let endpoint = std::iter::repeat(endpoints[replica].clone());
                let keys = keys.clone();
                // All replicas are followed at once, so there is none to leave.
                Watch::new(|reports| {
                    follow(endpoint, keys, from, SeenRevision::default(), budgets[replica].clone(), reports)
                })
            };
            let mut watch = Watch::new(|reports| agree(start, replicas, votes, from, reports));
            loop {
                let report = tokio::select! {
                    report = watch.next() => report,
                    _ = latest.wait_for(|now| !Arc::ptr_eq(now, &current)) => break,
                    () = reports.closed() => return,
                };
                if !self.still_believes(&current).await {
                    break;
                }
                let ended = report.is_err();
                if let Ok(changes) = &report {
                    from = changes.through + 1;
                }
                if reports.send(report).await.is_err() || ended {
                    return;
                }
            }
        }
    }
}
