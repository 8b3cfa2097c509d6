//! Changes of the members where nodes may lie: each step is a command that the operator signs.
//!
//! There, the cluster does not complete a change by itself, because no node may decide who the members are. So whoever
//! changes them takes the steps, and each depends only on the present members. If the program is interrupted, the same
//! command continues where it stopped.
//!
//! 1. New members learn at first: they get the data, but do not vote.
//! 2. Once they have it, all those who should vote take over at once. The others remain for a while, because the new ones
//!    may still need something from them.
//! 3. Once a quorum of those who vote has everything, the others leave.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::change::{ChangeProgress, WantedMembers};
use super::faults::node_list;
use super::{Cluster, ClusterStatus, Connector, Error, ObservedNode, Result, keys};
use crate::client::{Error as ClientError, Options};
use crate::config::{ClusterConfig, key_file};
use crate::consensus::{Change, Index, NodeId, Seat, Standing};
use crate::telemetry::{ConfigurationReport, MemberReport};

/// How often to look how far a change is.
const POLL: Duration = Duration::from_millis(50);
/// How long to wait until a step has taken effect. After that, it is taken again, because the members may have changed in the
/// meantime.
const EFFECT: Duration = Duration::from_secs(5);
/// A node that is behind by no more than this lacks nothing under load.
const BEHIND: u64 = 128;

/// What a change needs next.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    Done,
    /// Wait until these members have all data.
    Wait(BTreeSet<u64>),
    /// Which nodes should be members, and whether they vote.
    Take(BTreeMap<u64, bool>),
}

impl Cluster {
    /// Changes the members to the wanted ones, and waits until this is complete. All new nodes run already.
    pub(super) async fn change_signed(
        &mut self,
        wanted: &WantedMembers,
        if_index: Option<Index>,
        progress: &mut (dyn FnMut(ChangeProgress) + Send),
    ) -> Result<()> {
        let voters = wanted.voters();
        let all: BTreeSet<u64> = wanted.members.keys().copied().collect();
        let mut expected = if_index;
        loop {
            let status = self.status(false).await?;
            let Some(now) = status.configuration.clone() else {
                progress(ChangeProgress::Waits(format!("no leader: {}", status.why.join("; "))));
                tokio::time::sleep(POLL).await;
                continue;
            };
            if expected.take().is_some_and(|index| index.0 != now.index) {
                let message = format!(
                    "the members were not changed: they have changed before, and the configuration's index is {}",
                    now.index
                );
                return Err(Error::failed(message));
            }
            let quorum = status.entry().quorum(voters.len() as u64) as usize;
            match next_step(&now, (&voters, quorum), &all, |id| has_everything(&status, id)) {
                Step::Done => return Ok(()),
                Step::Wait(lacking) => {
                    let waits = format!("{} gets the data", node_list(&lacking));
                    progress(ChangeProgress::Waits(waits));
                    tokio::time::sleep(POLL).await;
                }
                Step::Take(members) => self.take(&now, &members, wanted, progress).await?,
            }
        }
    }

    /// Replaces the key of a member that has lost its data. It forgot what it had signed, so it must not sign with the same
    /// key again.
    pub(super) async fn change_key(
        &mut self,
        progress: &mut (dyn FnMut(ChangeProgress) + Send),
    ) -> Result<()> {
        let now = self.members_now().await?;
        let members = now.members.iter().map(|member| (member.id, votes(member))).collect();
        self.take(&now, &members, &WantedMembers::from(&now), progress).await
    }

    async fn members_now(&mut self) -> Result<ConfigurationReport> {
        let status = self.status(false).await?;
        status.configuration.ok_or_else(|| {
            Error::unreachable(format!("there is no leader: {}", status.why.join("; ")))
                .hint("start the nodes that are down")
        })
    }

    /// Has the cluster execute a step, and waits until the members have changed.
    async fn take(
        &mut self,
        now: &ConfigurationReport,
        members: &BTreeMap<u64, bool>,
        wanted: &WantedMembers,
        progress: &mut (dyn FnMut(ChangeProgress) + Send),
    ) -> Result<()> {
        let config = ClusterConfig::load(&self.dir().config())?;
        let change =
            signed(&config, &keys::file_of(&config, self.dir(), NodeId::OPERATOR.0), now, members, wanted)?;
        let client = Connector::to_local(self.dir())?.connect(Options::default()).await;
        let ordered = match client {
            Ok(client) => {
                let ordered = client.change_members(change).await;
                client.close().await;
                ordered
            }
            Err(error) => Err(error),
        };
        if let Err(ClientError::Refused { message, .. }) = ordered {
            return Err(Error::failed(format!("the members were not changed: {message}")));
        }
        let limit = Instant::now() + EFFECT;
        while Instant::now() < limit {
            let latest = self.status(false).await?.configuration;
            if latest.is_some_and(|latest| latest.index > now.index) {
                progress(ChangeProgress::Done(describe(members)));
                return Ok(());
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }
}

/// The change to these members, signed by the operator.
fn signed(
    config: &ClusterConfig,
    operator: &std::path::Path,
    now: &ConfigurationReport,
    members: &BTreeMap<u64, bool>,
    wanted: &WantedMembers,
) -> Result<Change> {
    let seat = |(id, votes): (&u64, &bool)| {
        let known = config.member(*id).ok_or_else(|| {
            Error::failed(format!("node {id} is not in the configuration, so its key is not known"))
        })?;
        let address = wanted.members.get(id).and_then(|(address, _)| address.clone());
        let address = address.or_else(|| now.get(*id).map(|member| member.address.clone()));
        let address = address.unwrap_or_else(|| known.address.clone());
        Ok((NodeId(*id), Seat { address, votes: *votes, key: known.public_key }))
    };
    let members = members.iter().map(seat).collect::<Result<_>>()?;
    Ok(Change::new(Index(now.index), members).sign(config.cluster_id, &key_file::read(operator)?))
}

fn votes(member: &MemberReport) -> bool {
    member.standing == Standing::Voter.name()
}

/// Whether a node has all data, as far as it matters for its vote.
fn has_everything(status: &ClusterStatus, id: u64) -> bool {
    let most = status.nodes.iter().filter_map(ObservedNode::applied).max().unwrap_or_default();
    status.node(id).is_some_and(|node| {
        node.reachable
            && node.why.is_empty()
            && node.applied().is_some_and(|applied| applied + BEHIND >= most)
    })
}

/// What leads from the present members to those that should vote, and to `all` members. `quorum` is how many of the former
/// are a quorum.
fn next_step(
    now: &ConfigurationReport,
    (voters, quorum): (&BTreeSet<u64>, usize),
    all: &BTreeSet<u64>,
    has_everything: impl Fn(u64) -> bool,
) -> Step {
    let present: BTreeMap<u64, bool> = now.members.iter().map(|member| (member.id, votes(member))).collect();
    let new: Vec<u64> = all.iter().copied().filter(|id| !present.contains_key(id)).collect();
    if !new.is_empty() {
        return Step::Take(present.into_iter().chain(new.into_iter().map(|id| (id, false))).collect());
    }
    let vote_now: BTreeSet<u64> = present.iter().filter(|(_, votes)| **votes).map(|(id, _)| *id).collect();
    let settled = vote_now == *voters;
    if settled && present.keys().copied().eq(all.iter().copied()) {
        return Step::Done;
    }
    // Those who vote already may be down: the others have to do without them in any case.
    let needed = if settled { voters.clone() } else { voters - &vote_now };
    let mut lacking: BTreeSet<u64> = needed.into_iter().filter(|id| !has_everything(*id)).collect();
    if settled && voters.len() - lacking.len() >= quorum {
        lacking.clear();
    }
    match (lacking.is_empty(), settled) {
        (false, _) => Step::Wait(lacking),
        (true, false) => Step::Take(present.into_keys().map(|id| (id, voters.contains(&id))).collect()),
        (true, true) => Step::Take(all.iter().map(|id| (*id, voters.contains(id))).collect()),
    }
}

/// Who votes now, in words.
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
    use super::*;

    fn report(voters: &[u64], learners: &[u64]) -> ConfigurationReport {
        let member = |id: &u64, standing: Standing| MemberReport {
            id: *id,
            standing: standing.name().to_owned(),
            ..MemberReport::default()
        };
        let voters = voters.iter().map(|id| member(id, Standing::Voter));
        let members = voters.chain(learners.iter().map(|id| member(id, Standing::Learner)));
        let mut members: Vec<MemberReport> = members.collect();
        members.sort_by_key(|member| member.id);
        ConfigurationReport { index: 7, joint: false, members }
    }

    fn set(ids: &[u64]) -> BTreeSet<u64> {
        ids.iter().copied().collect()
    }

    /// The members after each step, as `VOTERS/LEARNERS`.
    fn steps(mut now: ConfigurationReport, voters: &[u64]) -> Vec<String> {
        let mut steps = Vec::new();
        while let Step::Take(members) = next_step(&now, (&set(voters), 1), &set(voters), |_| true) {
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
    fn a_step_waits_for_those_who_will_vote() {
        let now = report(&[1, 2, 3, 4], &[5]);
        let step = |voters: &[u64], up: &'static [u64]| {
            next_step(&now, (&set(voters), 3), &set(&[1, 2, 3, 4, 5]), |id| up.contains(&id))
        };
        assert_eq!(step(&[2, 3, 4, 5], &[2, 3, 4]), Step::Wait(set(&[5])));
        assert!(matches!(step(&[2, 3, 4, 5], &[5]), Step::Take(_)), "the others vote already");
        let (now, voters) = (report(&[2, 3, 4, 5], &[1]), set(&[2, 3, 4, 5]));
        let leave = |up: &'static [u64]| next_step(&now, (&voters, 3), &voters, |id| up.contains(&id));
        assert_eq!(leave(&[2, 3]), Step::Wait(set(&[4, 5])));
        assert!(matches!(leave(&[2, 3, 5]), Step::Take(_)), "a quorum has everything");
    }
}
