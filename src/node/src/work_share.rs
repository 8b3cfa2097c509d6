//! [`WorkShare`]: lets each origin have one slow request at a time, where clients talk to the protocol themselves.
//!
//! A command in the log can be neither cancelled nor overtaken, and a few bytes can take every replica seconds. A server
//! weighs the calls of its own callers, but under BFT, whoever has a key passes no server. So a replica holds back an
//! origin's next slow request until it has executed the previous one. The requests of others are ordered in between.
//!
//! Most commands with ranges are quick, such as those of locks. So the requests that have to wait are weighed against the
//! state, and the quick ones go on at once.
//!
//! To the protocol, a request that is held back is one that the network delays: no timer runs for it, and no primary is
//! blamed. A request from a replica is never held back, because its timer does run.
//!
//! Left out: the commands within one request, and faulty replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::{Committed, Index, NodeId, Proposal, RequestId, Time, WallTime};

/// For how long an origin's next request waits for the previous one to be committed. That request may have been lost, or
/// have been a copy of one that was executed before.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(500);

/// For how long a request is held after its last copy has arrived. A client that still waits sends it again.
const HOLD_TIME: Duration = Duration::from_secs(3);

/// The size of the commands that are held, in bytes. Each origin has an equal share of it. Further requests are dropped,
/// and come again.
const MAX_HELD_BYTES: usize = 16 << 20;

/// What a command counts towards [`MAX_HELD_BYTES`] besides its own bytes.
const COMMAND_BYTES: usize = 1 << 10;

/// The time and the id of a request's first slow command.
pub(crate) type RequestKey = (WallTime, RequestId);

/// The slow requests that wait for their turn. `T` is a message with a request.
#[derive(Debug)]
pub(crate) struct WorkShare<T> {
    /// Whether a command is slow in some state.
    is_slow: fn(&Bytes) -> bool,
    /// The requests that have arrived since the last weighing began.
    unweighed: BTreeSet<RequestKey>,
    is_weighing: bool,
    origins: BTreeMap<NodeId, Account<T>>,
    applied: Index,
}

#[derive(Debug)]
struct Account<T> {
    /// All replicas release the requests in this order, and so mostly choose the same one.
    held: BTreeMap<RequestKey, HeldRequest<T>>,
    held_bytes: usize,
    /// The first slow command of the request that was released last, and when that was, until it is committed.
    released: Option<(RequestId, Time)>,
    /// The last committed slot that has a slow command of this origin.
    last_slot: Index,
    /// The slow commands that wait for the executor. The protocol answers their copies without ordering them again.
    committed: BTreeSet<RequestId>,
}

#[derive(Debug)]
struct HeldRequest<T> {
    message: T,
    commands: Vec<Bytes>,
    bytes: usize,
    arrived: Time,
}

impl<T> Default for Account<T> {
    fn default() -> Self {
        Self {
            held: BTreeMap::new(),
            held_bytes: 0,
            released: None,
            last_slot: Index::ZERO,
            committed: BTreeSet::new(),
        }
    }
}

impl<T> Account<T> {
    fn remove(&mut self, key: RequestKey) -> Option<HeldRequest<T>> {
        self.held.remove(&key).inspect(|request| self.held_bytes -= request.bytes)
    }

    /// Releases the oldest request whose client still waits.
    fn release(&mut self, now: Time) -> Option<T> {
        loop {
            let key = *self.held.first_key_value()?.0;
            let request = self.remove(key)?;
            if now.since(request.arrived) < HOLD_TIME {
                self.released = Some((key.1, now));
                return Some(request.message);
            }
        }
    }
}

impl<T> WorkShare<T> {
    pub(crate) fn new(is_slow: fn(&Bytes) -> bool) -> Self {
        Self {
            is_slow,
            unweighed: BTreeSet::new(),
            is_weighing: false,
            origins: BTreeMap::new(),
            applied: Index::ZERO,
        }
    }

    fn must_take_turns(is_slow: fn(&Bytes) -> bool, proposal: &Proposal) -> bool {
        proposal.id.origin >= NodeId::FIRST_CLIENT && is_slow(&proposal.command)
    }

    /// Returns a `message` at once, unless one of the `commands` that it requests is slow.
    pub(crate) fn offer(&mut self, now: Time, commands: &[Proposal], message: T) -> Option<T> {
        let Some(slow) = commands.iter().find(|proposal| Self::must_take_turns(self.is_slow, proposal))
        else {
            return Some(message);
        };
        let key = (slow.time, slow.id);
        let bytes = commands.iter().map(|proposal| COMMAND_BYTES + proposal.command.len()).sum();
        let share = MAX_HELD_BYTES / self.origins.len().max(1);
        let account = self.origins.entry(slow.id.origin).or_default();
        if account.committed.contains(&slow.id) {
            return Some(message);
        }
        if let Some(held) = account.held.get_mut(&key) {
            held.arrived = now;
        } else if account.held_bytes < share {
            account.held_bytes += bytes;
            let commands = commands.iter().map(|proposal| proposal.command.clone()).collect();
            account.held.insert(key, HeldRequest { message, commands, bytes, arrived: now });
            self.unweighed.insert(key);
        }
        None
    }

    /// Returns the commands of the held requests that have not been weighed. Unless there are none, the caller must
    /// answer with [`on_weighed`](Self::on_weighed).
    pub(crate) fn begin_weighing(&mut self) -> Vec<(RequestKey, Vec<Bytes>)> {
        if self.is_weighing {
            return Vec::new();
        }
        let commands_of =
            |key: RequestKey| Some((key, self.origins.get(&key.1.origin)?.held.get(&key)?.commands.clone()));
        let requests: Vec<_> =
            std::mem::take(&mut self.unweighed).into_iter().filter_map(commands_of).collect();
        self.is_weighing = !requests.is_empty();
        requests
    }

    /// Takes the requests that have turned out to be `quick`.
    pub(crate) fn on_weighed(&mut self, quick: Vec<RequestKey>) -> Vec<T> {
        self.is_weighing = false;
        let take = |key: RequestKey| Some(self.origins.get_mut(&key.1.origin)?.remove(key)?.message);
        quick.into_iter().filter_map(take).collect()
    }

    /// Notes that a slot goes to the executor, whichever replica has admitted its requests.
    pub(crate) fn on_committed(&mut self, slot: &Committed) {
        for proposal in slot.proposals.iter().filter(|proposal| Self::must_take_turns(self.is_slow, proposal))
        {
            let account = self.origins.entry(proposal.id.origin).or_default();
            account.last_slot = slot.index;
            account.committed.insert(proposal.id);
            account.released.take_if(|(id, _)| *id == proposal.id);
            account.remove((proposal.time, proposal.id));
        }
    }

    pub(crate) fn on_applied(&mut self, index: Index) {
        self.applied = index;
    }

    /// Takes the next request of each origin whose earlier requests have been executed.
    pub(crate) fn release(&mut self, now: Time) -> Vec<T> {
        let mut messages = Vec::new();
        self.origins.retain(|_, account| {
            account.released.take_if(|(_, at)| now.since(*at) >= COMMIT_TIMEOUT);
            if account.last_slot <= self.applied {
                account.committed.clear();
            }
            if account.released.is_some() || account.last_slot > self.applied {
                return true;
            }
            messages.extend(account.release(now));
            account.released.is_some()
        });
        messages
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::Epoch;

    use super::*;

    fn proposal(origin: u64, counter: u64, command: &'static str) -> Proposal {
        let id = RequestId { origin: NodeId(NodeId::FIRST_CLIENT.0 + origin), incarnation: 1, counter };
        Proposal { id, time: WallTime(0), command: command.into() }
    }

    /// A share that holds the slow requests with these origins and counters.
    fn holding(requests: &[(u64, u64)]) -> WorkShare<(u64, u64)> {
        let mut share = WorkShare::new(|command| command == "slow");
        for &(origin, counter) in requests {
            assert_eq!(
                share.offer(Time::ZERO, &[proposal(origin, counter, "slow")], (origin, counter)),
                None
            );
        }
        share
    }

    #[test]
    fn an_origins_next_slow_request_waits_until_the_previous_one_is_executed() {
        let mut share = holding(&[(1, 2), (1, 1), (1, 1), (2, 7)]);
        assert_eq!(share.offer(Time::ZERO, &[proposal(1, 3, "quick")], (1, 3)), Some((1, 3)));
        assert_eq!(share.release(Time::ZERO), [(1, 1), (2, 7)]);
        assert_eq!(share.release(Time::ZERO), []);

        share.on_committed(&Committed::new(Index(5), Epoch::ZERO, vec![proposal(1, 1, "slow")]));
        let later = Time::ZERO + 2 * COMMIT_TIMEOUT;
        assert_eq!(share.release(later), []);
        share.on_applied(Index(5));
        assert_eq!(share.release(later), [(1, 2)]);
    }

    #[test]
    fn waiting_requests_are_weighed_once_and_the_quick_ones_go_on() {
        let mut share = holding(&[(1, 1), (1, 2), (1, 3)]);
        assert_eq!(share.release(Time::ZERO), [(1, 1)]);
        let weighed = share.begin_weighing();
        assert_eq!(weighed.iter().map(|((_, id), _)| id.counter).collect::<Vec<_>>(), [2, 3]);
        share.offer(Time::ZERO, &[proposal(1, 4, "slow")], (1, 4));
        assert_eq!(share.begin_weighing(), []);
        assert_eq!(share.on_weighed(vec![weighed[1].0]), [(1, 3)]);
        assert_eq!(share.begin_weighing().len(), 1);
    }

    #[test]
    fn the_requests_of_replicas_and_the_copies_of_committed_requests_are_not_held() {
        let mut share = holding(&[(1, 1)]);
        let request = proposal(1, 1, "slow");
        let of_replica = Proposal { id: RequestId { origin: NodeId(1), ..request.id }, ..request.clone() };
        assert_eq!(share.offer(Time::ZERO, &[of_replica], (0, 1)), Some((0, 1)));
        share.on_committed(&Committed::new(Index(5), Epoch::ZERO, vec![request.clone()]));
        assert_eq!(share.offer(Time::ZERO, &[request], (1, 1)), Some((1, 1)));
    }

    #[test]
    fn a_request_that_another_replica_has_admitted_counts_and_is_not_released_again() {
        let mut share = holding(&[(1, 1), (1, 2)]);
        share.on_committed(&Committed::new(Index(5), Epoch::ZERO, vec![proposal(1, 1, "slow")]));
        assert_eq!(share.release(Time::ZERO), []);
        share.on_applied(Index(5));
        assert_eq!(share.release(Time::ZERO), [(1, 2)]);
    }

    #[test]
    fn a_lost_request_blocks_nobody_for_long_and_an_abandoned_one_is_dropped() {
        let mut share = holding(&[(1, 1), (1, 2), (1, 3)]);
        assert_eq!(share.release(Time::ZERO), [(1, 1)]);
        assert_eq!(share.release(Time::ZERO + COMMIT_TIMEOUT), [(1, 2)]);
        assert_eq!(share.release(Time::ZERO + HOLD_TIME), []);
        assert!(share.origins.is_empty());
    }
}
