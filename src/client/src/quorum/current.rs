//! [`MemberEndpoints`]: the nodes that a client may ask one by one, across membership changes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use consensusctl_core::{Distrust, Index, Keys, Member, NodeId, PublicKey};
use consensusctl_engine::Witnesses;
use consensusctl_net::voting::Refresh;
use rand::seq::SliceRandom as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

use super::watching::agree;
use super::{QuorumConfig, timeout_of};
use crate::Error;
use crate::etcd::any_node::AnyNode;
use crate::login::Login;
use crate::options::Options;
use crate::watch::{SeenRevision, Watch, WatchEnd, WatchReport, WatchScope, follow};
use crate::watch_budget::WatchBudget;

/// The endpoints of the cluster's current members, for reads and watches that contact replicas individually. The driver
/// task updates them after a membership change.
#[derive(Debug)]
pub(crate) struct MemberEndpoints {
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
    /// it](consensusctl_engine::QuorumCalls::witnesses).
    ///
    /// `Ok(None)` until then, and an error if the client distrusts the configuration.
    proven: Result<Option<Index>, Distrust>,
    /// The public key of the replica at each endpoint. Empty unless the client has verified this configuration and
    /// can use its addresses.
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

    /// The last known members, which may be unproven or outdated. To count answers, use [`Self::vote`].
    pub(super) fn now(&self) -> Arc<MemberSet> {
        Arc::clone(&self.now.borrow())
    }

    /// Waits until the driver has reread the trusted checkpoint. Returns `false` if the driver has ended.
    async fn refresh(&self) -> bool {
        let (refresh, refreshed) = oneshot::channel();
        self.refreshes.send(refresh).await.is_ok() && refreshed.await.is_ok()
    }

    /// The members whose answers may be counted. Rereads the trusted checkpoint, and waits for its proof.
    ///
    /// # Errors
    /// The client has stopped, believes none of the members that it knows, or cannot use their addresses.
    pub(super) async fn witnesses(&self) -> Result<Arc<MemberSet>, Error> {
        if !self.refresh().await {
            return Err(Error::Unreachable { message: "the client has stopped".to_owned() });
        }
        let mut latest = self.now.subscribe();
        let settled = latest.wait_for(|now| now.proven != Ok(None)).await;
        let members = Arc::clone(&settled.expect("`self` holds the sender"));
        members.proven.map_err(|why| Error::refused_locally(why.to_string()))?;
        if members.keys.is_empty() {
            return Err(Error::Unreachable { message: "the members' addresses cannot be used".to_owned() });
        }
        Ok(members)
    }

    /// Like [`Self::witnesses`], but fails if the members are not proven by `deadline`.
    pub(super) async fn witnesses_by(&self, deadline: Instant) -> Result<Arc<MemberSet>, Error> {
        let witnesses = timeout_at(deadline, self.witnesses()).await;
        let message = "no replica has proven the members in time";
        witnesses.map_err(|_| Error::Unreachable { message: message.to_owned() })?
    }

    /// Holds an unordered vote. `count` gets the members to ask, and the number of members that must agree.
    ///
    /// If the members change during the vote, the vote is repeated. Otherwise, a liar could hold back its answer until
    /// the cluster has grown, and still decide alone.
    pub(crate) async fn vote<T, F>(
        &self,
        login: &Login,
        count: impl Fn(AnyNode, usize) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = T>,
    {
        let deadline = Instant::now() + timeout_of(&self.options);
        loop {
            let members = self.witnesses_by(deadline).await?;
            let outcome = count(members.any_node.with_login(login), members.votes).await;
            if self.still_believes(&members).await {
                return Ok(outcome);
            }
        }
    }

    /// Whether the client still believes `members` after rereading its trusted checkpoint.
    ///
    /// The operator may just have grown the cluster, and may already rely on the higher f.
    pub(super) async fn still_believes(&self, members: &Arc<MemberSet>) -> bool {
        self.refresh().await && Arc::ptr_eq(members, &self.now())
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
        let without_witnesses = || (Arc::clone(&before.any_node), Vec::new(), before.votes);
        let (any_node, keys, votes) = if let Ok(Some((members, votes))) = witnesses {
            let (voters, keys): (Vec<_>, _) =
                members.members().filter(|(_, it)| it.votes()).filter_map(address_and_key).unzip();
            match AnyNode::of_replicas(&voters, self.options.clone()) {
                Ok(any_node) => (Arc::new(any_node), keys, votes),
                Err(error) => {
                    tracing::warn!("cannot use the addresses of the new members: {error}");
                    without_witnesses()
                }
            }
        } else {
            without_witnesses()
        };
        self.now.send_replace(MemberSet::new(any_node, keys, votes, proven));
    }

    /// Watches the keys of `scope` at the cluster's members, starting at revision `from`.
    ///
    /// A change is sent to `reports` once enough members have reported it. After a membership change, the watch resumes
    /// with the new members.
    pub(super) async fn watch(
        self: Arc<Self>,
        login: Login,
        scope: WatchScope,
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
            let scope = scope.clone();
            let budgets = WatchBudget::for_each(replicas, votes);
            let start = move |replica: usize, from| {
                let endpoint = std::iter::repeat(endpoints[replica].clone());
                let scope = scope.clone();
                // All replicas are followed at once, so there is none to leave.
                Watch::new(|reports| {
                    follow(endpoint, scope, from, SeenRevision::default(), budgets[replica].clone(), reports)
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
