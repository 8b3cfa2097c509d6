//! Membership changes under BFT: each step is a command that the operator signs. [`CurrentMembers`] decides which step
//! comes next.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consensusctl_client::{Consistency, Error as ClientError, Options};
use consensusctl_core::{Index, MembershipChange, NodeId, PublicKey, SecretKey};
use consensusctl_engine::{ChangeStep, CurrentMembers, DesiredMembers, ListedNodes};
use consensusctl_kv::{RangeRequest, RangeResponse};
use tokio::time::Instant;

use super::POLL_INTERVAL;
use super::catch_up::CatchUpEstimator;
use crate::config::write_checkpoint;
use crate::faults::node_list;
use crate::handle::progress::{ChangeProgress, OnProgress};
use crate::observe::proven::proven_members;
use crate::pki::keys;
use crate::{Cluster, ClusterStatus, Connector, Error, Result};

/// How long to wait for one step of a membership change to take effect.
///
/// After this time the step is retried, because the membership may have changed in the meantime.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How many times a step of a membership change is submitted before the command gives up.
const MAX_STEP_ATTEMPTS: usize = 6;

impl Cluster {
    /// Waits for [proven members](crate::observe::proven) whose index is at least `from`.
    pub(crate) async fn await_proven(&mut self, from: Index) -> Result<CurrentMembers> {
        let limit = Instant::now() + EFFECT_TIMEOUT;
        loop {
            let status = self.status(false).await?;
            let why = match proven_members(&self.config()?, self.access(), &status).await {
                Ok(proven) if proven.configuration.index >= from => return Ok(proven),
                Ok(_) => status.headline,
                Err(why) => why,
            };
            if Instant::now() >= limit {
                return Err(Error::unreachable(format!("no quorum can prove who the members are: {why}"))
                    .hint("start the nodes that are down, and give the same command again"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Saves the verified membership `now` as the trusted checkpoint in the configuration file, and returns `now`.
    ///
    /// Leaves the file unchanged if it already has a later checkpoint.
    fn record(&self, now: CurrentMembers) -> Result<CurrentMembers> {
        if let Some(checkpoint) = now.new_checkpoint(self.config()?.trusted()) {
            write_checkpoint(&self.required_file()?, Some(&checkpoint))?;
        }
        Ok(now)
    }

    /// Reconfigures the cluster to `desired`, and waits until this is complete. All new nodes must be running.
    pub(crate) async fn change_signed(
        &mut self,
        desired: &DesiredMembers,
        if_index: Option<Index>,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let mut expected = if_index;
        let mut catch_up = CatchUpEstimator::default();
        let mut waiting_since = None;
        loop {
            let status = self.status(false).await?;
            let now = match proven_members(&self.config()?, self.access(), &status).await {
                Ok(proven) => self.record(proven)?,
                Err(why) => {
                    progress(ChangeProgress::Waits(why));
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                }
            };
            if expected.take().is_some_and(|index| index != now.configuration.index) {
                let message = format!(
                    "the members were not changed: they have changed before, and the configuration's index is {}",
                    now.configuration.index
                );
                return Err(Error::failed(message));
            }
            match now.next_step(desired) {
                ChangeStep::Spread(behind) => {
                    let why = format!(
                        "the cluster tolerates more faults only once the new configuration has reached {}",
                        node_list(&behind)
                    );
                    let since = waiting_since.get_or_insert(Some(Instant::now()));
                    progress(match since.take_if(|since| since.elapsed() > EFFECT_TIMEOUT) {
                        Some(_) => ChangeProgress::Instruction(format!(
                            "{why}: start, replace or remove what is down"
                        )),
                        None => ChangeProgress::Waits(why),
                    });
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                ChangeStep::Done => return Ok(()),
                ChangeStep::CatchUp(lacking) => {
                    let each = lacking.iter().map(|id| lag_of(&status, &mut catch_up, *id));
                    progress(ChangeProgress::Waits(each.collect::<Vec<_>>().join("; ")));
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                ChangeStep::Take(members) => {
                    let change = now.change_to(&members, desired, &self.listed()?).map_err(unlisted)?;
                    self.order(change).await?;
                    progress(ChangeProgress::Done(describe(&members)));
                }
            }
        }
    }

    /// Submits a membership change that sets the public key of `id`, which may be a member, a client or the operator.
    ///
    /// Does nothing if the change is already in effect.
    pub(crate) async fn order_key(&mut self, id: NodeId, key: Option<PublicKey>) -> Result<()> {
        loop {
            let proven = self.await_proven(Index::ZERO).await?;
            let change = self.record(proven)?.key_change((id, key), &self.listed()?);
            let Some(change) = change.map_err(unlisted)? else { return Ok(()) };
            self.order(change).await?;
        }
    }

    /// Waits until a member has caught up.
    pub(crate) async fn await_caught_up(&mut self, id: NodeId, progress: OnProgress<'_>) -> Result<()> {
        self.await_proven(Index::ZERO).await?;
        let mut catch_up = CatchUpEstimator::default();
        loop {
            let status = self.status(false).await?;
            match proven_members(&self.config()?, self.access(), &status).await {
                Ok(now) if now.is_caught_up(id) => return Ok(()),
                Ok(_) => progress(ChangeProgress::Waits(lag_of(&status, &mut catch_up, id))),
                Err(why) => progress(ChangeProgress::Waits(why)),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Performs a linearizable read of an arbitrary key, to give the replicas a request to process.
    ///
    /// Returns `None` if the read fails.
    pub(crate) async fn linearizable_read(&self) -> Option<RangeResponse> {
        let client = self.operator().ok()?.0.connect(Options::default()).await.ok()?;
        let any_key = RangeRequest { key: "leader".into(), count_only: true, ..RangeRequest::default() };
        client.get(any_key, Consistency::Linearizable).await.ok()
    }

    /// Signs a membership change with the operator's key, submits it, and waits until the cluster proves a newer
    /// configuration.
    async fn order(&mut self, change: MembershipChange) -> Result<()> {
        let config = self.config()?;
        let secret = self.operator()?.1;
        if let Some(lower) = CurrentMembers::checkpoint_before(&change, config.trusted()) {
            write_checkpoint(&self.required_file()?, Some(&lower))?;
        }
        let change = change.sign(config.cluster_id, &secret);
        let connector = self.operator()?.0;
        let mut refusal = String::new();
        for _ in 0..MAX_STEP_ATTEMPTS {
            // There may be no answer, because the change can revoke the operator's own key.
            let request = async {
                let sent = async {
                    connector.connect(Options::default()).await?.change_members(change.clone()).await
                };
                if let Err(ClientError::Refused { message, .. }) = sent.await {
                    refusal = format!(": {message}");
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = request => {}
                later = self.await_proven(change.base.next()) => if later.is_ok() { return Ok(()) },
            }
        }
        Err(Error::failed(format!("the replicas have not executed the change{refusal}"))
            .hint("check that a quorum of them runs, and that the keys in the configuration are the newest ones; then give the same command again"))
    }

    fn listed(&self) -> Result<ListedNodes> {
        let nodes = self.config()?.members.into_iter();
        Ok(nodes.map(|node| (node.id, (node.address, node.public_key))).collect())
    }

    /// Returns a connector that acts as the operator, and the operator's private key for signing membership changes.
    ///
    /// Changes are not submitted as an ordinary client, because someone who has stolen that client's key could then
    /// block the change that replaces the key.
    fn operator(&self) -> Result<(Connector, SecretKey)> {
        let config = self.config()?;
        let dir = self.config_dir()?;
        let id = NodeId::OPERATOR;
        if config.operator_key.is_none() {
            return Err(Error::failed("the configuration has no operator_key, so nobody can sign a change")
                .hint("use the newest copy of the file, or move the data to a new cluster with `backup save` and `backup restore`"));
        }
        let file = keys::file_of(&config, &dir, id);
        let secret = keys::secret_of(&config, id, &file)?;
        Ok((Connector::open(&config, id, &file, self.access().clone())?, secret))
    }
}

fn unlisted(id: NodeId) -> Error {
    Error::failed(format!("node {id} is a member, but not in the configuration file"))
        .hint("use the newest copy of the file")
}

/// Describes the lag of a node.
fn lag_of(status: &ClusterStatus, catch_up: &mut CatchUpEstimator, id: NodeId) -> String {
    let lag = status.node(id).and_then(|node| catch_up.of(node).or_else(|| node.why.first().cloned()));
    format!("node {id}: {}", lag.as_deref().unwrap_or("gets the data"))
}

/// Describes the voters and learners.
fn describe(members: &BTreeMap<NodeId, bool>) -> String {
    let with = |votes: bool| members.iter().filter(|(_, it)| **it == votes).map(|(id, _)| *id).collect();
    let voters: BTreeSet<NodeId> = with(true);
    let learners: BTreeSet<NodeId> = with(false);
    let vote = if voters.len() == 1 { "votes" } else { "vote" };
    match learners.len() {
        0 => format!("{} {vote}", node_list(&voters)),
        1 => format!("{} {vote}, {} gets the data", node_list(&voters), node_list(&learners)),
        _ => format!("{} {vote}, {} get the data", node_list(&voters), node_list(&learners)),
    }
}
