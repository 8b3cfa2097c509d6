//! How the server sees itself and the cluster, in protocol-independent terms.

use std::time::Duration;

use consensusctl_core::text::counted;
use consensusctl_core::{
    DataId, Index, InspectedSlot, InspectedTimer, Inspection, MemberRole, NodeId, PeerStatus, Pressure,
    Status, Time,
};

use super::election::Campaign;
use super::leader::Leader;
use super::progress::{Mode, Progress};
use super::{Raft, RoleState, Server};
use crate::storage::record::Entry;

impl Raft {
    pub(crate) fn describe(&self) -> Status {
        let server = &self.server;
        let peers = match &self.state {
            RoleState::Leader(leader) => server.describe_peers(leader),
            RoleState::Follower | RoleState::Candidate(_) => Vec::new(),
        };
        Status {
            role: self.role(),
            epoch: server.term.0,
            leader: server.election.leader,
            last: server.log.last_index().0,
            committed: server.commit_index.0,
            applied: server.applied.0,
            snapshot: server.snapshot_index().0,
            peers,
            why: self.why(),
            abstains: !server.may_campaign() || server.why_not_counted().is_some(),
            lost: server.lost,
            ..Status::default()
        }
    }

    /// The server's state, as Figures 6 to 8 of the Raft paper draw it.
    pub(crate) fn inspection(&self, now: Time) -> Inspection {
        let Server { log, election, options, .. } = &self.server;
        let slot = |index| {
            let entry = log.entry(index);
            InspectedSlot {
                index,
                epoch: log.term_at(index),
                commands: entry.and_then(|entry| Some((entry.proposal()?.command.clone(), 1))),
                what: match entry.map(Entry::configuration) {
                    None => "",
                    Some(None) => "no-op",
                    Some(Some(members)) if members.is_joint() => "C_old,new",
                    Some(Some(_)) => "configuration",
                },
                is_unsynced: index > log.durable_index(),
                ..InspectedSlot::default()
            }
        };
        let last = log.last_index().0;
        let before = last.saturating_sub(Inspection::SLOTS as u64).max(log.base_index().0);
        let left = election.deadline.since(now);
        let of = options.election_timeout_max();
        Inspection {
            slots: (before + 1..=last).map(Index).map(slot).collect(),
            alternatives: Vec::new(),
            timer: (!self.server.is_leader()).then_some(InspectedTimer { name: "election timer", left, of }),
            next: self.progress().map(|(id, .., next)| (id, next)).collect(),
            voted_for: election.voted_for,
        }
    }

    /// The data directory, the match index and the next index of each follower, as the leader sees them; empty if this
    /// server is not the leader.
    pub(crate) fn progress(&self) -> impl Iterator<Item = (NodeId, Option<DataId>, Index, Index)> {
        let peers = if let RoleState::Leader(leader) = &self.state { Some(&leader.peers) } else { None };
        peers.into_iter().flatten().map(|(id, peer)| (*id, peer.data, peer.match_index, peer.next_index))
    }

    /// The reasons why this server, or the cluster as it sees it, is not healthy.
    fn why(&self) -> Vec<String> {
        let server = &self.server;
        let mut why: Vec<String> = server.why_not_counted().into_iter().collect();
        match &self.state {
            RoleState::Follower if !why.is_empty() => {}
            RoleState::Leader(leader) => server.why_leader(leader, &mut why),
            RoleState::Candidate(campaign) => server.why_campaign(campaign, &mut why),
            RoleState::Follower if server.election.leader.is_none() => {
                why.push(format!(
                    "no leader known for {}",
                    seconds(server.now.since(server.election.last_heard))
                ));
            }
            RoleState::Follower => {}
        }
        if let Some(receiving) = &server.snapshots.receiving {
            why.push(receiving.describe());
        }
        match server.disk.pressure {
            Pressure::Ok => {}
            Pressure::Slow => why.push("the disk is slow: new writes are refused".to_owned()),
            Pressure::Full(what) => why.push(format!("{}: new writes are refused", what.in_words())),
        }
        let lag = server.disk.lag(server.now);
        if lag >= server.options.election_timeout_min() {
            why.push(format!("the disk has not answered for {}", seconds(lag)));
        }
        why
    }
}

impl Server {
    /// Returns the voters for which `agree` holds, and the total number of voters. Under joint consensus, both include
    /// the old and the new voters.
    pub(super) fn voters_that(&self, agree: impl Fn(NodeId) -> bool) -> (Vec<NodeId>, usize) {
        let all = || self.configuration().members().filter(|(_, member)| member.votes()).map(|(id, _)| id);
        (all().filter(|id| agree(*id)).collect(), all().count())
    }

    fn describe_peers(&self, leader: &Leader) -> Vec<PeerStatus> {
        let describe = |(id, peer): (&NodeId, &Progress)| PeerStatus {
            id: *id,
            matched: peer.match_index.0,
            active: self.is_active(peer),
            state: peer.state().into(),
            why: self.why_peer(peer),
        };
        leader.peers.iter().map(describe).collect()
    }

    /// Explains for `status` why this server does not count towards quorums, if there is such a reason.
    fn why_not_counted(&self) -> Option<String> {
        if let Some(why) = self.why_diverged() {
            return Some(why);
        }
        if self.may_campaign() {
            return None;
        }
        let configuration = self.configuration();
        let what = match configuration.get(self.id) {
            None if configuration.is_empty() => "waits for the cluster to add it: it has no data yet",
            None => "was removed from the cluster",
            Some(_) if self.election.removed.is_some() => "was removed from the cluster",
            Some(_) if !self.is_trusted() => "has lost its data, and does not vote until it has caught up",
            Some(member) if member.role() == MemberRole::Joining => "does not vote until it has caught up",
            Some(_) => return None,
        };
        Some(what.to_owned())
    }

    fn why_campaign(&self, campaign: &Campaign, why: &mut Vec<String>) {
        let what = if campaign.pre_vote { "pre-vote" } else { "vote" };
        let granted = campaign.granted.len();
        let refused = campaign.refused.len();
        let leaderless = seconds(self.now.since(self.election.last_heard));
        let needed = self.configuration().tally(|id| campaign.granted.contains(&id)).needed;
        why.push(format!(
            "no leader known for {leaderless}: {what} got {granted} of {needed} needed, {refused} refused"
        ));
        let answered = self
            .configuration()
            .tally(|id| id == self.id || campaign.granted.contains(&id) || campaign.refused.contains(&id));
        if !answered.is_quorum() {
            why.push(format!("no quorum: {} of {} reachable", answered.agree, answered.voters));
        }
    }

    /// Why a follower is not healthy, as its leader sees it.
    fn why_peer(&self, peer: &Progress) -> Option<String> {
        if !self.is_active(peer) {
            let silence = seconds(self.now.since(peer.last_heard));
            return Some(format!("has not answered the leader for {silence}"));
        }
        if peer.full {
            return Some("takes no entries: its disk is full".to_owned());
        }
        let Mode::Snapshot(sending) = &peer.mode else { return None };
        let sent = sending.next;
        let all = counted(sending.meta.pieces.into(), "piece", "pieces");
        Some(format!("is receiving a snapshot: {sent} of {all}"))
    }

    fn why_leader(&self, leader: &Leader, why: &mut Vec<String>) {
        let reachable = leader.reachable(self, self.options.election_timeout_min());
        if !reachable.is_quorum() {
            why.push(format!("no quorum: {} of {} reachable", reachable.agree, reachable.voters));
        }
        if self.commit_index < leader.term_start {
            why.push("the term's first entry is not committed yet".to_owned());
        }
        if self.log.bytes() >= self.options.max_memory_log_bytes {
            why.push(
                "the log in memory is full: new writes are refused until entries are committed".to_owned(),
            );
        }
        if let Some(transfer) = leader.transfer {
            why.push(format!("leadership is being transferred to node {}", transfer.target));
        }
    }
}

/// Formats a duration for display.
fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}
