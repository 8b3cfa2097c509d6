//! Membership changes under BFT: each step is a command that the operator signs.
//!
//! Under BFT, the cluster does not complete a change by itself, because no node may decide who the members are. So the
//! operator's command drives the steps, and each depends only on the current members. If the program is interrupted,
//! the same command continues where it stopped.
//!
//! 1. New members start as learners: they get the data, but do not vote.
//! 2. Once they have it, the desired voters take over at once. The others remain for a while, because the new ones
//!    may still need something from them.
//! 3. Once a quorum of the voters has caught up, the others leave.
//!
//! After each step, the configuration file gets the new trusted checkpoint. Before a step that lowers f, it gets the
//! lower limit, so that the command and the file's other users can follow the cluster wherever the command is
//! interrupted.
//!
//! A change that raises f is complete, and the file gets the higher limit, only once *every* member has the new
//! configuration. Until then, a member believes the weaker one before it, so that f Byzantine replicas could deceive
//! it, and it would then pass on their false claims.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consensusctl_client::{Consistency, Error as ClientError, Options};
use consensusctl_core::{
    Index, MemberRole, MemberSpec, MembershipChange, NodeId, PublicKey, SecretKey, TrustedCheckpoint,
};
use consensusctl_engine::telemetry::{ConfigurationReport, MemberReport};
use consensusctl_kv::{RangeRequest, RangeResponse};
use tokio::time::Instant;

use super::catch_up::CatchUpEstimator;
use super::desired::DesiredMembers;
use super::proven::{Proven, proven_members};
use super::{ChangeProgress, OnProgress, POLL};
use crate::config::{ClusterConfig, write_checkpoint};
use crate::faults::node_list;
use crate::observe::status::vouched;
use crate::pki::keys;
use crate::{AnyCluster, ClusterStatus, Connector, Error, ObservedNode, Result};

/// How long to wait until a step has taken effect. After that, it is taken again, because the members may have changed
/// in the meantime.
const EFFECT: Duration = Duration::from_secs(5);
/// How many times a step is taken before it is clear that the replicas ignore it.
const ATTEMPTS: usize = 6;
/// A node that lags by at most this many slots counts as caught up under load.
const BEHIND: u64 = 128;

/// What a change needs next.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ChangeStep {
    Done,
    /// Wait until these members have caught up.
    Wait(BTreeSet<u64>),
    /// Which nodes should be members, and whether they vote.
    Take(BTreeMap<u64, bool>),
}

impl AnyCluster {
    /// Waits for [proven members](super::proven) whose index is at least `from`.
    pub(crate) async fn await_proven(&mut self, from: Index) -> Result<Proven> {
        let limit = Instant::now() + EFFECT;
        loop {
            let status = self.status(false).await?;
            let why = match proven_members(&self.config()?.0, self.access(), &status).await {
                Ok(proven) if proven.checkpoint.index >= from => return Ok(proven),
                Ok(_) => status.headline,
                Err(why) => why,
            };
            if Instant::now() >= limit {
                return Err(Error::unreachable(format!("no quorum can prove who the members are: {why}"))
                    .hint("start the nodes that are down, and give the same command again"));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Makes proven members the trusted checkpoint in the configuration file, unless it has later ones. Also returns
    /// the members that must get them before the file may demand their f.
    fn record(&self, proven: Proven) -> Result<(ConfigurationReport, BTreeSet<u64>)> {
        let Proven { members, mut checkpoint, mut behind } = proven;
        let trusted = self.config()?.0.trusted();
        if checkpoint.min_faults <= trusted.min_faults {
            behind.clear();
        } else if !behind.is_empty() {
            checkpoint.min_faults = trusted.min_faults;
        }
        if checkpoint.index >= trusted.index && checkpoint != trusted {
            write_checkpoint(&self.required_file()?, Some(&checkpoint))?;
        }
        Ok((members, behind))
    }

    /// Reconfigures the cluster to `desired`, and waits until this is complete. All new nodes must be running.
    pub(crate) async fn change_signed(
        &mut self,
        desired: &DesiredMembers,
        if_index: Option<Index>,
        progress: OnProgress<'_>,
    ) -> Result<()> {
        let voters = desired.voters();
        let all: BTreeSet<u64> = desired.members.keys().copied().collect();
        let (mut expected, mut catch_up, mut waiting_since) = (if_index, CatchUpEstimator::default(), None);
        loop {
            let status = self.status(false).await?;
            let (now, behind) = &match proven_members(&self.config()?.0, self.access(), &status).await {
                Ok(proven) => self.record(proven)?,
                Err(why) => {
                    progress(ChangeProgress::Waits(why));
                    tokio::time::sleep(POLL).await;
                    continue;
                }
            };
            if expected.take().is_some_and(|index| index.0 != now.index) {
                let message = format!(
                    "the members were not changed: they have changed before, and the configuration's index is {}",
                    now.index
                );
                return Err(Error::failed(message));
            }
            let quorum = status.entry().quorum(voters.len() as u64) as usize;
            match next_step(now, (&voters, quorum), &all, |id| is_caught_up(&status, now, id)) {
                ChangeStep::Done if desired.changes_address(now) => {
                    self.order(change_to(&self.config()?.0, now, &roles(now), desired)?).await?;
                }
                ChangeStep::Done if !behind.is_empty() => {
                    let why = format!(
                        "the cluster tolerates more faults only once the new configuration has reached {}",
                        node_list(behind)
                    );
                    let since = waiting_since.get_or_insert(Some(Instant::now()));
                    progress(match since.take_if(|since| since.elapsed() > EFFECT) {
                        Some(_) => ChangeProgress::Instruction(format!(
                            "{why}: start, replace or remove what is down"
                        )),
                        None => ChangeProgress::Waits(why),
                    });
                    tokio::time::sleep(POLL).await;
                }
                ChangeStep::Done => return Ok(()),
                ChangeStep::Wait(lacking) => {
                    let each = lacking.iter().map(|id| lag_of(&status, &mut catch_up, *id));
                    progress(ChangeProgress::Waits(each.collect::<Vec<_>>().join("; ")));
                    tokio::time::sleep(POLL).await;
                }
                ChangeStep::Take(members) => {
                    let change = change_to(&self.config()?.0, now, &members, desired)?;
                    self.order(change).await?;
                    progress(ChangeProgress::Done(describe(&members)));
                }
            }
        }
    }

    /// Has the cluster replace the key of a member, a client or the operator, unless it has done so already.
    pub(crate) async fn order_key(&mut self, id: u64, key: Option<PublicKey>) -> Result<()> {
        loop {
            let proven = self.await_proven(Index::ZERO).await?;
            let (now, _) = &self.record(proven)?;
            if now.keys.get(&id) == Some(&key.map(|key| key.to_string())) {
                return Ok(());
            }
            let mut change = change_to(&self.config()?.0, now, &roles(now), &DesiredMembers::from(now))?;
            match change.members.get_mut(&NodeId(id)) {
                Some(spec) => spec.key = key,
                None => change.keys.extend([(NodeId(id), key)]),
            }
            self.order(change).await?;
        }
    }

    /// Waits until a member has caught up.
    pub(crate) async fn await_caught_up(&mut self, id: u64, progress: OnProgress<'_>) -> Result<()> {
        let (now, mut catch_up) =
            (self.await_proven(Index::ZERO).await?.members, CatchUpEstimator::default());
        loop {
            let status = self.status(false).await?;
            if is_caught_up(&status, &now, id) {
                return Ok(());
            }
            progress(ChangeProgress::Waits(lag_of(&status, &mut catch_up, id)));
            tokio::time::sleep(POLL).await;
        }
    }

    /// Has the cluster order a read.
    pub(crate) async fn linearizable_read(&self) -> Option<RangeResponse> {
        let client = self.operator().ok()?.0.connect(Options::default()).await.ok()?;
        let any_key = RangeRequest { key: "leader".into(), count_only: true, ..RangeRequest::default() };
        client.get(any_key, Consistency::Linearizable).await.ok()
    }

    /// Signs a change, has the cluster execute it, and waits until there is a later configuration.
    async fn order(&mut self, change: MembershipChange) -> Result<()> {
        let (config, secret) = (self.config()?.0, self.operator()?.1);
        let min_faults =
            config.entry().adversaries(change.members.values().filter(|spec| spec.votes).count());
        if min_faults < config.trusted().min_faults {
            write_checkpoint(
                &self.required_file()?,
                Some(&TrustedCheckpoint { min_faults, ..config.trusted() }),
            )?;
        }
        let (change, connector) = (change.sign(config.cluster_id, &secret), self.operator()?.0);
        let mut refusal = String::new();
        for _ in 0..ATTEMPTS {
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

    /// The operator as a client, and the private key with which the operator signs changes. No other client's key
    /// delivers them: its thief could prevent the very change that replaces it.
    fn operator(&self) -> Result<(Connector, SecretKey)> {
        let ((config, dir), id) = (self.config()?, NodeId::OPERATOR.0);
        if config.operator_key.is_none() {
            return Err(Error::failed("the configuration has no operator_key, so nobody can sign a change")
                .hint("move the data to a new cluster with `backup save` and `backup restore`"));
        }
        let file = keys::file_of(&config, &dir, id);
        let secret = keys::secret_of(&config, id, &file)?;
        Ok((Connector::open(&config, id, &file, self.access().clone())?, secret))
    }
}

/// The change to these members. Current members keep their keys, and their addresses unless `desired` has others,
/// whatever an old copy of the file says.
fn change_to(
    config: &ClusterConfig,
    now: &ConfigurationReport,
    members: &BTreeMap<u64, bool>,
    desired: &DesiredMembers,
) -> Result<MembershipChange> {
    let spec = |(id, votes): (&u64, &bool)| {
        let known = config.member(*id).ok_or_else(|| {
            Error::failed(format!("node {id} is a member, but not in the configuration file"))
                .hint("use the newest copy of the file")
        })?;
        let current = now.keys.get(id).and_then(|key| PublicKey::from_hex(key.as_ref()?).ok());
        let moved = desired.members.get(id).and_then(|(address, _)| address.as_ref());
        let address =
            moved.or(now.members.iter().find(|member| member.id == *id).map(|member| &member.address));
        Ok((
            NodeId(*id),
            MemberSpec {
                address: address.unwrap_or(&known.address).clone(),
                votes: *votes,
                key: current.or(known.public_key),
            },
        ))
    };
    Ok(MembershipChange::new(Index(now.index), members.iter().map(spec).collect::<Result<_>>()?))
}

/// The members, and whether each votes.
fn roles(now: &ConfigurationReport) -> BTreeMap<u64, bool> {
    now.members.iter().map(|member| (member.id, votes(member))).collect()
}

fn votes(member: &MemberReport) -> bool {
    member.member_role == MemberRole::Voter.name()
}

/// Whether a node has caught up, as far as it matters for its vote: its own progress is compared with what f + 1 voters
/// report. Its reasons for not being healthy do not count, because they include the cluster's alarms and its links to
/// an adversary.
fn is_caught_up(status: &ClusterStatus, now: &ConfigurationReport, id: u64) -> bool {
    let applied = now.voters().filter_map(|id| status.node(id).and_then(ObservedNode::applied));
    let goal = vouched(status.entry().adversaries(now.voters().count()), applied).unwrap_or_default();
    status.node(id).and_then(|node| node.report.as_ref()).is_some_and(|report| {
        report.configuration.index >= now.index
            && !report.replica.needs_key
            && !report.disk_full
            && report.replica.applied.saturating_add(BEHIND) >= goal
    })
}

/// Describes the lag of a node.
fn lag_of(status: &ClusterStatus, catch_up: &mut CatchUpEstimator, id: u64) -> String {
    let lag = status.node(id).and_then(|node| catch_up.of(node).or_else(|| node.why.first().cloned()));
    format!("node {id}: {}", lag.as_deref().unwrap_or("gets the data"))
}

/// The next step from the current configuration towards `all` members, of which `voters` vote. `quorum` is the quorum
/// size of `voters`.
fn next_step(
    now: &ConfigurationReport,
    (voters, quorum): (&BTreeSet<u64>, usize),
    all: &BTreeSet<u64>,
    is_caught_up: impl Fn(u64) -> bool,
) -> ChangeStep {
    let current = roles(now);
    let new: Vec<u64> = all.iter().copied().filter(|id| !current.contains_key(id)).collect();
    if !new.is_empty() {
        return ChangeStep::Take(current.into_iter().chain(new.into_iter().map(|id| (id, false))).collect());
    }
    let vote_now: BTreeSet<u64> = current.iter().filter(|(_, votes)| **votes).map(|(id, _)| *id).collect();
    let settled = vote_now == *voters;
    if settled && current.keys().copied().eq(all.iter().copied()) {
        return ChangeStep::Done;
    }
    // Current voters may be down: the others have to do without them in any case.
    let needed = if settled { voters.clone() } else { voters - &vote_now };
    let mut lacking: BTreeSet<u64> = needed.into_iter().filter(|id| !is_caught_up(*id)).collect();
    if settled && voters.len() - lacking.len() >= quorum {
        lacking.clear();
    }
    match (lacking.is_empty(), settled) {
        (false, _) => ChangeStep::Wait(lacking),
        (true, false) => ChangeStep::Take(current.into_keys().map(|id| (id, voters.contains(&id))).collect()),
        (true, true) => ChangeStep::Take(all.iter().map(|id| (*id, voters.contains(id))).collect()),
    }
}

/// Describes the voters and learners.
fn describe(members: &BTreeMap<u64, bool>) -> String {
    let with = |votes: bool| members.iter().filter(|(_, it)| **it == votes).map(|(id, _)| *id).collect();
    let (voters, learners): (BTreeSet<u64>, BTreeSet<u64>) = (with(true), with(false));
    let vote = if voters.len() == 1 { "votes" } else { "vote" };
    match learners.len() {
        0 => format!("{} {vote}", node_list(&voters)),
        1 => format!("{} {vote}, {} gets the data", node_list(&voters), node_list(&learners)),
        _ => format!("{} {vote}, {} get the data", node_list(&voters), node_list(&learners)),
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_engine::telemetry::ALARM;
    use consensusctl_protocols::pbft;

    use super::*;
    use crate::Partition;
    use crate::observe::status::samples as status;

    fn report(voters: &[u64], learners: &[u64]) -> ConfigurationReport {
        let member = |id: &u64, member_role: MemberRole| MemberReport {
            id: *id,
            member_role: member_role.name().to_owned(),
            ..MemberReport::default()
        };
        let voters = voters.iter().map(|id| member(id, MemberRole::Voter));
        let members = voters.chain(learners.iter().map(|id| member(id, MemberRole::Learner)));
        let mut members: Vec<MemberReport> = members.collect();
        members.sort_by_key(|member| member.id);
        ConfigurationReport { index: 7, members, ..ConfigurationReport::default() }
    }

    fn set(ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().collect()
    }

    /// The members after each step, as `VOTERS/LEARNERS`.
    fn steps(mut now: ConfigurationReport, voters: &[u64]) -> Vec<String> {
        let mut steps = Vec::new();
        while let ChangeStep::Take(members) = next_step(&now, (&set(voters), 1), &set(voters), |_| true) {
            let with = |votes: bool| -> Vec<u64> {
                members.iter().filter(|(_, it)| **it == votes).map(|(id, _)| *id).collect()
            };
            steps.push(format!("{:?}/{:?}", with(true), with(false)));
            now = report(&with(true), &with(false));
        }
        steps
    }

    #[test]
    fn new_members_learn_first_and_old_ones_stay_until_they_are_not_needed() {
        let four = || report(&[1, 2, 3, 4], &[]);
        assert_eq!(steps(four(), &[1, 2, 3, 4]), Vec::<String>::new());
        assert_eq!(steps(four(), &[2, 3, 4, 5]), ["[1, 2, 3, 4]/[5]", "[2, 3, 4, 5]/[1]", "[2, 3, 4, 5]/[]"]);
        assert_eq!(steps(four(), &[1]), ["[1]/[2, 3, 4]", "[1]/[]"]);
        let interrupted = report(&[1, 2, 3, 4], &[5]);
        assert_eq!(steps(interrupted, &[1, 2, 3, 4]), ["[1, 2, 3, 4]/[]"]);
    }

    #[test]
    fn neither_one_voter_nor_an_alarm_holds_up_a_new_member() {
        let now = report(&[1, 2, 3, 4], &[5]);
        let is_ready = |ahead: &[usize], index| {
            let mut nodes: Vec<_> = (1..=5).map(|id| status::node(id, Some(1))).collect();
            for node in &mut nodes {
                status::report(node).configuration = now.clone();
            }
            for id in ahead {
                status::report(&mut nodes[id - 1]).replica.applied = u64::MAX;
            }
            let new = status::report(&mut nodes[4]);
            new.configuration.index = index;
            new.replica.why = vec![ALARM.to_owned(), "the node at d:1 is not trusted".to_owned()];
            is_caught_up(&status::assessed(pbft(), nodes, Partition::default()), &now, 5)
        };
        assert!(is_ready(&[], 7) && is_ready(&[1], 7) && is_ready(&[4], 7));
        assert!(!is_ready(&[1, 4], 7), "one of two is honest");
        assert!(!is_ready(&[], 0), "it has not executed the change that added it");
    }

    #[test]
    fn a_step_waits_for_those_who_will_vote() {
        let now = report(&[1, 2, 3, 4], &[5]);
        let step = |voters: &[u64], up: &'static [u64]| {
            next_step(&now, (&set(voters), 3), &set(&[1, 2, 3, 4, 5]), |id| up.contains(&id))
        };
        assert_eq!(step(&[2, 3, 4, 5], &[2, 3, 4]), ChangeStep::Wait(set(&[5])));
        assert!(matches!(step(&[2, 3, 4, 5], &[5]), ChangeStep::Take(_)), "the others vote already");
        let (now, voters) = (report(&[2, 3, 4, 5], &[1]), set(&[2, 3, 4, 5]));
        let leave = |up: &'static [u64]| next_step(&now, (&voters, 3), &voters, |id| up.contains(&id));
        assert_eq!(leave(&[2, 3]), ChangeStep::Wait(set(&[4, 5])));
        assert!(matches!(leave(&[2, 3, 5]), ChangeStep::Take(_)), "a quorum has everything");
    }
}
