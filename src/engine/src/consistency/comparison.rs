//! [`Comparison`]: compares a replica's results with the reports of its peers, and says who is wrong.
//!
//! A report has the sum of the slots' hashes over the last few seconds, and the last few digests. It has a sum, not a
//! hash chain, because a replica that starts from a snapshot could not know the chain's value there.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use consensusctl_core::{Configuration, Decode, Encode, FaultModel, Index, NodeId};

use super::SlotHash;
use super::journal::StateHash;

/// For how many slots the sums are kept: several seconds at the highest load, in 2 MiB.
const MAX_SUMS: usize = 1 << 19;

/// How many rounds the sum in a report covers, so that a peer may miss some reports.
const REPORTED_ROUNDS: usize = 4;

/// How many of its own digests a replica keeps for peers that lag.
const KEPT_STATES: usize = 64;

/// How many digests a report has. The newest need not be one that the peer has, too.
const REPORTED_STATES: usize = 4;

/// What a replica tells its peers.
#[derive(Clone, Debug, Encode, Decode)]
struct Report {
    /// `sum` covers the slots after this one, up to `last`.
    after: Index,
    last: Index,
    sum: u32,
    /// The newest digest comes first.
    states: Vec<StateHash>,
}

/// What the comparisons with one peer have shown.
#[derive(Debug, Default)]
struct Peer {
    /// A report about slots that this replica has yet to execute.
    ahead: Option<Report>,
    /// The last slot at which a sum or a digest was equal.
    agreed: Index,
    /// The last slot at which the digests were equal.
    confirmed: Index,
    /// The first slot at which something was unequal, unless later digests were equal.
    differs: Option<Index>,
}

/// What the voters' reports say about this replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    NoObjection,
    /// A quorum has this replica's digest at the slot in question, or at a later one.
    Confirmed,
    /// An honest voter differs at this slot, and too few voters have been compared to tell who is wrong.
    Undecided(Index),
    /// So many voters differ that the others are no quorum. The first difference is at this slot.
    Outvoted(Index),
}

#[derive(Debug)]
pub(super) struct Comparison {
    me: NodeId,
    fault_model: FaultModel,
    /// The running sum of the hashes after each slot from `base` on. Only differences between sums have a meaning.
    sums: VecDeque<u32>,
    base: Index,
    /// The slot after which each of the last rounds began, oldest first.
    rounds: VecDeque<Index>,
    /// The replica's digests, newest first.
    states: VecDeque<StateHash>,
    peers: BTreeMap<NodeId, Peer>,
}

impl Comparison {
    pub(super) fn new(me: NodeId, fault_model: FaultModel) -> Self {
        Self {
            me,
            fault_model,
            sums: VecDeque::from([0]),
            base: Index::ZERO,
            rounds: VecDeque::new(),
            states: VecDeque::new(),
            peers: BTreeMap::new(),
        }
    }

    /// Forgets all results and comparisons.
    pub(super) fn forget(&mut self) {
        *self = Self::new(self.me, self.fault_model);
    }

    fn last(&self) -> Index {
        Index(self.base.0 + self.sums.len() as u64 - 1)
    }

    /// Adds the slots of a round, which follow the slot `after`.
    pub(super) fn add_slots(&mut self, after: Index, slots: &[SlotHash]) {
        if after != self.last() {
            self.sums = VecDeque::from([0]);
            self.base = after;
        }
        let mut sum = self.sums.back().copied().unwrap_or_default();
        for slot in slots {
            if self.sums.len() == MAX_SUMS {
                self.sums.pop_front();
                self.base = self.base.next();
            }
            sum = sum.wrapping_add(slot.commands ^ slot.replies);
            self.sums.push_back(sum);
        }
        if self.rounds.len() == REPORTED_ROUNDS {
            self.rounds.pop_front();
        }
        self.rounds.push_back(after);
    }

    pub(super) fn add_state(&mut self, state: StateHash) {
        self.states.push_front(state);
        self.states.truncate(KEPT_STATES);
    }

    /// The sum of the hashes of the slots after `after`, up to `last`; `None` unless all of them are known.
    fn sum(&self, after: Index, last: Index) -> Option<u32> {
        let at = |index: Index| self.sums.get(usize::try_from(index.0.checked_sub(self.base.0)?).ok()?);
        Some(at(last)?.wrapping_sub(*at(after)?))
    }

    pub(super) fn report(&self) -> Bytes {
        let last = self.last();
        let after = self.rounds.front().map_or(last, |after| self.base.max(*after));
        let states = self.states.iter().take(REPORTED_STATES).copied().collect();
        Report { after, last, sum: self.sum(after, last).unwrap_or_default(), states }.to_bytes()
    }

    /// Compares the last report of each peer. A peer that is not listed is forgotten.
    pub(super) fn compare(&mut self, reports: &[(NodeId, Bytes)]) {
        let mut known = std::mem::take(&mut self.peers);
        for (id, bytes) in reports {
            let mut peer = known.remove(id).unwrap_or_default();
            if let Some(report) = peer.ahead.take_if(|report| report.last <= self.last()) {
                self.compare_report(&report, &mut peer);
            }
            if let Ok(report) = Report::from_bytes(bytes.clone()) {
                self.compare_report(&report, &mut peer);
                if report.last > self.last() {
                    peer.ahead.get_or_insert(report);
                }
            }
            self.peers.insert(*id, peer);
        }
    }

    fn compare_report(&self, report: &Report, peer: &mut Peer) {
        let own_state = |index| self.states.iter().find(|own| own.index == index);
        let shared = report.states.iter().find_map(|theirs| Some((theirs, own_state(theirs.index)?)));
        if let Some((theirs, own)) = shared {
            let index = own.index;
            if theirs == own {
                peer.agreed = peer.agreed.max(index);
                peer.confirmed = peer.confirmed.max(index);
                peer.differs.take_if(|differs| *differs <= index);
            } else if index >= peer.confirmed {
                peer.differs.get_or_insert(index);
            }
        }
        match self.sum(report.after, report.last).filter(|_| report.after < report.last) {
            Some(sum) if sum == report.sum => peer.agreed = peer.agreed.max(report.last),
            Some(_) => peer.differs = peer.differs.or(Some(report.last)),
            None => {}
        }
    }

    /// Judges this replica by the voters of `members`. `confirm_from` is the slot at which its state was doubted.
    pub(super) fn verdict(&self, members: &Configuration, confirm_from: Option<Index>) -> Verdict {
        let voters = members.ids().filter(|id| members.is_voter(*id)).count();
        let is_quorum = |counts: &dyn Fn(&Peer) -> bool| {
            let supports = |id| {
                let unknown = Peer::default();
                let peer = self.peers.get(&id).unwrap_or(&unknown);
                id == self.me || (peer.differs.is_none() && counts(peer))
            };
            self.fault_model.has_quorum(members, supports)
        };
        let peers = self.peers.iter().filter(|(id, _)| members.is_voter(**id));
        let differences = peers.filter_map(|(_, peer)| peer.differs);
        if differences.clone().count() > self.fault_model.max_byzantine(voters)
            && let Some(first) = differences.min()
        {
            if !is_quorum(&|_| true) {
                return Verdict::Outvoted(first);
            }
            if !is_quorum(&|peer| peer.agreed >= first) {
                return Verdict::Undecided(first);
            }
        }
        match confirm_from {
            Some(index) if is_quorum(&|peer| peer.confirmed >= index) => Verdict::Confirmed,
            _ => Verdict::NoObjection,
        }
    }
}
