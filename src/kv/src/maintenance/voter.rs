//! [`MaintenanceVoter`]: decides which [`Maintenance`] a member asks for, apart from the expiry of leases.

use consensusctl_core::{NodeId, Time, WallTime};

use super::auto_compaction::{AutoCompaction, HistoryLimits};
use crate::{KvError, Maintenance, Store};

/// How often a member votes on the time while auth is enabled, in seconds. The cluster's clock lags by up to this.
const TIME_STEP: u64 = 10 * 60;

/// A member's settings for the store. What it has voted for is in the store, so a vote that was lost is repeated.
#[derive(Clone, Debug)]
pub struct MaintenanceVoter {
    member: NodeId,
    compaction: AutoCompaction,
    /// In bytes.
    quota: u64,
}

impl MaintenanceVoter {
    /// The voter of a member that keeps this much history, and allows the store `quota` bytes.
    pub fn new(member: NodeId, history: HistoryLimits, quota: u64) -> Self {
        Self { member, compaction: AutoCompaction::new(history), quota }
    }

    /// What to ask for now. Must be called regularly. `continues` is whether this member drives compactions to their
    /// end.
    pub fn next(&mut self, store: &Store, now: Time, wall: WallTime, continues: bool) -> Option<Maintenance> {
        let due = self.compaction.check(now, store.revision(), store.compacted());
        let (vote, seconds) = (store.vote_of(self.member), wall.0 / 1000);
        let is_full = store.memory() > self.quota;
        // Votes from a time when it had other settings, or a wrong clock, must not add up with those of another
        // misconfigured member.
        let is_outdated = vote.compact > due.unwrap_or(0).max(store.compacted())
            || (vote.no_space && !is_full)
            || vote.time >= seconds + TIME_STEP;
        if !store.has_member(self.member) {
            None
        } else if is_outdated {
            Some(Maintenance::Withdraw)
        } else if store.auth_status().enabled && seconds >= vote.time + TIME_STEP {
            Some(Maintenance::Time(seconds))
        } else if let Some(due) =
            due.filter(|due| *due > vote.compact && store.refusal() != Some(KvError::Corrupt))
        {
            Some(Maintenance::Compact(due))
        } else if store.is_compacting() {
            // There may be space afterwards.
            continues.then_some(Maintenance::ContinueCompaction)
        } else {
            (is_full && store.refusal().is_none() && !vote.no_space).then_some(Maintenance::NoSpace)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Op, PutRequest, StoreConfig, Vote};

    /// A store at revision 21 after members with these numbers of revisions to keep and these quotas have done their
    /// maintenance.
    fn after_maintenance(trusts_nodes: bool, settings: &[(Option<u64>, u64)]) -> Store {
        let members = (1..=settings.len() as u64).map(NodeId).collect();
        let mut store = Store::with_config(StoreConfig {
            members,
            trusts_nodes,
            expiry_votes: 2,
            ..StoreConfig::default()
        });
        for _ in 0..20 {
            store.execute(&Op::Put(PutRequest { key: "k".into(), ..PutRequest::default() })).unwrap();
        }
        for (member, (revisions, quota)) in (1..).map(NodeId).zip(settings.iter().copied()) {
            let mut voter = MaintenanceVoter::new(member, HistoryLimits { revisions, time: None }, quota);
            while let Some(maintenance) = voter.next(&store, Time::ZERO, WallTime(0), true) {
                store.maintain(member, &maintenance).unwrap();
            }
        }
        store
    }

    #[test]
    fn a_member_withdraws_the_votes_of_its_former_settings() {
        for odd in [(Some(1), u64::MAX), (None, 0)] {
            let mut store = after_maintenance(true, &[odd, (None, u64::MAX), (None, u64::MAX)]);
            assert_ne!(store.vote_of(NodeId(1)), Vote::default());
            let mut corrected = MaintenanceVoter::new(NodeId(1), HistoryLimits::default(), u64::MAX);
            let next = corrected.next(&store, Time::ZERO, WallTime(0), true).unwrap();
            store.maintain(NodeId(1), &next).unwrap();
            assert_eq!(store.vote_of(NodeId(1)), Vote::default());
        }
    }

    #[test]
    fn the_settings_of_one_member_decide_nothing_and_those_of_f_plus_one_do() {
        let (usual, odd, other) = ((None, u64::MAX), (Some(1), 0), (Some(5), u64::MAX));
        for (trusts_nodes, size) in [(true, 3), (false, 4)] {
            let outcome = |settings: &[_]| {
                let all: Vec<_> = settings.iter().copied().chain([usual; 4]).take(size).collect();
                let store = after_maintenance(trusts_nodes, &all);
                (store.compacted(), store.refusal())
            };
            assert_eq!(outcome(&[odd]), (-1, None));
            assert_eq!(outcome(&[odd, other]), (16, None), "the longer history is kept");
            assert_eq!(outcome(&[(None, 0), (None, 0)]), (-1, Some(KvError::NoSpace)));
        }
    }
}
