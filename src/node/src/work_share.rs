//! [`WorkShare`]: charges clients for the work of their commands, where they talk to the protocol themselves.
//!
//! A command in the log can be neither cancelled nor overtaken, and a few bytes can take every replica seconds. A server
//! weighs the calls of its own callers, but under BFT, whoever has a key passes no server. So a replica gives each origin
//! what a server gives all its callers together: [`MAX_WORK`] in progress. An origin's *debt* is the work of its commands
//! that were let in, and are not executed yet. While that debt is at the limit, the origin's expensive requests wait, and
//! the requests of others are ordered in between.
//!
//! Work is charged in advance. Charged after the execution, it would not limit a burst.
//!
//! Most commands with ranges are cheap, such as those of locks. So the requests that have to wait are weighed again,
//! against the state.
//!
//! To the protocol, a request that is held back is one that the network delays: no timer runs for it, and no primary is
//! blamed. A request from a replica is never held back, because its timer does run. So this does not stop a faulty replica.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use consensusctl_core::machine::MAX_WORK;
use consensusctl_core::{Committed, Index, NodeId, Proposal, RequestId, Time, WallTime};

/// For how long a command counts unless it is committed. It may have been lost, or have been a copy of one that was
/// executed before.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(500);

/// For how long a request is held after its last copy has arrived. A client that still waits sends it again.
const HOLD_TIME: Duration = Duration::from_secs(3);

/// The size of the commands that are held, in bytes. Each origin has an equal share of it. Further requests are dropped,
/// and come again.
const MAX_HELD_BYTES: usize = 16 << 20;

/// What a command counts towards [`MAX_HELD_BYTES`] besides its own bytes.
const COMMAND_BYTES: usize = 1 << 10;

/// The time and the id of a request's first expensive command.
pub(crate) type RequestKey = (WallTime, RequestId);

/// The expensive requests that wait for their turn. `T` is a message with a request.
#[derive(Debug)]
pub(crate) struct WorkShare<T> {
    /// The most work that a command has in any state.
    work_of: fn(&Bytes) -> usize,
    /// The requests that have arrived since the last weighing began.
    unweighed: BTreeSet<RequestKey>,
    /// The requests that are being weighed, unless they have left since.
    weighing: Option<BTreeSet<RequestKey>>,
    origins: BTreeMap<NodeId, Account<T>>,
    applied: Index,
}

#[derive(Debug)]
struct Account<T> {
    /// All replicas release the requests in this order, and so mostly choose the same ones.
    held: BTreeMap<RequestKey, HeldRequest<T>>,
    held_bytes: usize,
    /// The work of each command that was let in, and when that was, until the command is committed.
    released: BTreeMap<RequestId, (usize, Time)>,
    /// The work and the slot of each command that waits for the executor.
    committed: BTreeMap<RequestId, (usize, Index)>,
}

#[derive(Debug)]
struct HeldRequest<T> {
    message: T,
    /// The commands that may be expensive, each with its work.
    commands: Vec<(Proposal, usize)>,
    bytes: usize,
    arrived: Time,
}

impl<T> HeldRequest<T> {
    fn work(&self) -> usize {
        self.commands.iter().map(|(_, work)| work).sum()
    }

    /// Whether the request exceeds the limit even without its heaviest command. A signed request cannot be split, so such
    /// a request is never let in. No honest client sends one.
    fn is_oversized(&self) -> bool {
        let heaviest = self.commands.iter().map(|(_, work)| *work).max().unwrap_or(0);
        self.work() - heaviest > MAX_WORK
    }
}

impl<T> Default for Account<T> {
    fn default() -> Self {
        Self { held: BTreeMap::new(), held_bytes: 0, released: BTreeMap::new(), committed: BTreeMap::new() }
    }
}

impl<T> Account<T> {
    fn debt(&self) -> usize {
        let released = self.released.values().map(|(work, _)| work);
        released.chain(self.committed.values().map(|(work, _)| work)).sum()
    }

    fn remove(&mut self, key: RequestKey) -> Option<HeldRequest<T>> {
        self.held.remove(&key).inspect(|request| self.held_bytes -= request.bytes)
    }

    /// Lets a request in and charges for it, unless its client no longer waits.
    fn release(&mut self, now: Time, key: RequestKey) -> Option<T> {
        let request = self.remove(key).filter(|request| now.since(request.arrived) < HOLD_TIME)?;
        for (proposal, work) in request.commands {
            // Of several commands with one id, any may be the one that is executed.
            let earlier = self.released.get(&proposal.id).map_or(0, |(work, _)| *work);
            self.released.insert(proposal.id, (work.max(earlier), now));
        }
        Some(request.message)
    }

    /// The request whose turn it is, if the debt allows one.
    fn next(&self) -> Option<RequestKey> {
        let (key, request) = self.held.first_key_value()?;
        (self.debt() < MAX_WORK && !request.is_oversized()).then_some(*key)
    }
}

impl<T> WorkShare<T> {
    pub(crate) fn new(work_of: fn(&Bytes) -> usize) -> Self {
        Self {
            work_of,
            unweighed: BTreeSet::new(),
            weighing: None,
            origins: BTreeMap::new(),
            applied: Index::ZERO,
        }
    }

    /// The work that a command is charged with until it has been weighed; `None` if it is free.
    fn charge_of(&self, proposal: &Proposal) -> Option<usize> {
        let id = proposal.id;
        // The protocol answers the copy of a committed command without ordering it again.
        let is_copy = self.origins.get(&id.origin).is_some_and(|account| account.committed.contains_key(&id));
        if id.origin < NodeId::FIRST_CLIENT || is_copy {
            return None;
        }
        Some((self.work_of)(&proposal.command)).filter(|work| *work > 0)
    }

    /// Returns a `message` at once, unless one of the commands that it has `requested` may be expensive.
    pub(crate) fn offer(&mut self, now: Time, requested: Vec<Proposal>, message: T) -> Option<T> {
        let bytes = requested.iter().map(|proposal| COMMAND_BYTES + proposal.command.len()).sum();
        let charged = |proposal| self.charge_of(&proposal).map(|work| (proposal, work));
        let commands: Vec<_> = requested.into_iter().filter_map(charged).collect();
        let Some((first, _)) = commands.first() else { return Some(message) };
        let key = (first.time, first.id);
        let share = MAX_HELD_BYTES / self.origins.len().max(1);
        let account = self.origins.entry(first.id.origin).or_default();
        if let Some(held) = account.held.get_mut(&key) {
            held.arrived = now;
        } else if account.held_bytes < share {
            account.held_bytes += bytes;
            account.held.insert(key, HeldRequest { message, commands, bytes, arrived: now });
            self.unweighed.insert(key);
            // The weights that are on their way belong to an earlier request with this key.
            if let Some(weighing) = &mut self.weighing {
                weighing.remove(&key);
            }
        }
        None
    }

    /// Returns the commands of the held requests that have not been weighed. Unless there are none, the caller must
    /// answer with [`on_weighed`](Self::on_weighed).
    pub(crate) fn begin_weighing(&mut self) -> Vec<(RequestKey, Vec<Bytes>)> {
        if self.weighing.is_some() {
            return Vec::new();
        }
        let commands_of = |key: RequestKey| {
            let request = self.origins.get(&key.1.origin)?.held.get(&key)?;
            Some((key, request.commands.iter().map(|(proposal, _)| proposal.command.clone()).collect()))
        };
        let requests: Vec<_> =
            std::mem::take(&mut self.unweighed).into_iter().filter_map(commands_of).collect();
        if !requests.is_empty() {
            self.weighing = Some(requests.iter().map(|(key, _)| *key).collect());
        }
        requests
    }

    /// Notes the work that each command of these requests has in the state. Returns the requests that are cheap after all.
    pub(crate) fn on_weighed(&mut self, now: Time, weights: Vec<(RequestKey, Vec<usize>)>) -> Vec<T> {
        let weighing = self.weighing.take().unwrap_or_default();
        let mut messages = Vec::new();
        for (key, weights) in weights.into_iter().filter(|(key, _)| weighing.contains(key)) {
            let Some(account) = self.origins.get_mut(&key.1.origin) else { continue };
            let Some(request) = account.held.get_mut(&key) else { continue };
            for ((_, work), weight) in request.commands.iter_mut().zip(weights) {
                *work = weight;
            }
            if request.is_oversized() {
                account.remove(key);
            } else if request.work() == 0 {
                messages.extend(account.release(now, key));
            }
        }
        messages
    }

    /// Notes that a slot goes to the executor, whichever replica has admitted its requests.
    pub(crate) fn on_committed(&mut self, slot: &Committed) {
        for proposal in &slot.proposals {
            let Some(most) = self.charge_of(proposal) else { continue };
            let account = self.origins.entry(proposal.id.origin).or_default();
            let work = account.released.remove(&proposal.id).map_or(most, |(work, _)| work);
            account.committed.insert(proposal.id, (work, slot.index));
            account.remove((proposal.time, proposal.id));
        }
    }

    pub(crate) fn on_applied(&mut self, index: Index) {
        self.applied = index;
    }

    /// Takes the requests of each origin, oldest first, until the origin's debt is at the limit.
    pub(crate) fn release(&mut self, now: Time) -> Vec<T> {
        let mut messages = Vec::new();
        self.origins.retain(|_, account| {
            account.released.retain(|_, (_, at)| now.since(*at) < COMMIT_TIMEOUT);
            account.committed.retain(|_, (_, slot)| *slot > self.applied);
            while let Some(key) = account.next() {
                messages.extend(account.release(now, key));
            }
            !(account.held.is_empty() && account.released.is_empty() && account.committed.is_empty())
        });
        messages
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::Epoch;

    use super::*;

    /// A share whose messages are the origin and the first counter of their requests.
    type Share = WorkShare<(u64, u64)>;

    fn proposal(origin: u64, counter: u64, work: usize) -> Proposal {
        let id = RequestId { origin: NodeId(NodeId::FIRST_CLIENT.0 + origin), incarnation: 1, counter };
        Proposal { id, time: WallTime(0), command: vec![0; work].into() }
    }

    /// A share that holds requests with these origins and counters, each with one command of this much `work`.
    fn holding(work: usize, requests: &[(u64, u64)]) -> Share {
        let mut share = Share::new(Bytes::len);
        for &(origin, counter) in requests {
            assert_eq!(
                share.offer(Time::ZERO, vec![proposal(origin, counter, work)], (origin, counter)),
                None
            );
        }
        share
    }

    fn commit(share: &mut Share, slot: u64, proposal: Proposal) {
        share.on_committed(&Committed::new(Index(slot), Epoch::ZERO, vec![proposal]));
    }

    /// Lets each command that waits have this much `work` in the state.
    fn weigh(share: &mut Share, work: usize) -> Vec<(u64, u64)> {
        let waiting = share.begin_weighing().into_iter();
        let weights = waiting.map(|(key, commands)| (key, vec![work; commands.len()])).collect();
        share.on_weighed(Time::ZERO, weights)
    }

    #[test]
    fn an_origin_in_debt_waits_until_its_commands_are_executed_and_others_do_not() {
        let mut share = holding(MAX_WORK / 2, &[(1, 3), (1, 2), (1, 1), (1, 1), (2, 7)]);
        assert_eq!(share.release(Time::ZERO), [(1, 1), (1, 2), (2, 7)]);
        assert_eq!(share.offer(Time::ZERO, vec![proposal(1, 4, 0)], (1, 4)), Some((1, 4)));

        commit(&mut share, 5, proposal(1, 1, MAX_WORK / 2));
        commit(&mut share, 6, proposal(1, 2, MAX_WORK / 2));
        let later = Time::ZERO + 2 * COMMIT_TIMEOUT;
        assert_eq!(share.release(later), []);
        share.on_applied(Index(5));
        assert_eq!(share.release(later), [(1, 3)]);
    }

    #[test]
    fn waiting_requests_are_charged_with_their_work_in_the_state() {
        let mut share = holding(MAX_WORK, &[(1, 1), (1, 2)]);
        assert_eq!(share.release(Time::ZERO), [(1, 1)]);
        assert_eq!(weigh(&mut share, 0), [(1, 2)]);
        commit(&mut share, 5, proposal(1, 1, MAX_WORK));
        commit(&mut share, 6, proposal(1, 2, MAX_WORK));

        for counter in 3..10 {
            share.offer(Time::ZERO, vec![proposal(1, counter, MAX_WORK)], (1, counter));
        }
        assert_eq!(weigh(&mut share, MAX_WORK / 2), []);
        assert_eq!(share.begin_weighing(), []);
        share.on_applied(Index(5));
        assert_eq!(share.release(Time::ZERO), [(1, 3), (1, 4)]);
    }

    #[test]
    fn a_request_with_many_ranges_is_let_in_only_if_they_are_small() {
        for (work, is_let_in) in [(0, true), (MAX_WORK / 9, true), (MAX_WORK / 8, false)] {
            let mut share = holding(0, &[]);
            share.offer(Time::ZERO, (1..=10).map(|counter| proposal(1, counter, MAX_WORK)).collect(), (1, 1));
            assert_eq!(share.release(Time::ZERO), []);
            let released = [weigh(&mut share, work), share.release(Time::ZERO)].concat();
            assert_eq!(released == [(1, 1)], is_let_in, "{work} units for each command");
            assert!(share.origins.values().all(|account| account.held.is_empty()));
        }
    }

    #[test]
    fn a_request_cannot_borrow_the_id_or_the_weight_of_another() {
        let mut share = holding(MAX_WORK, &[(1, 1), (1, 2)]);
        commit(&mut share, 5, proposal(1, 1, MAX_WORK));
        let behind_a_copy = vec![proposal(1, 1, MAX_WORK), proposal(1, 3, MAX_WORK)];
        assert_eq!(share.offer(Time::ZERO, behind_a_copy, (1, 3)), None);

        let mut share = holding(1, &[(1, 1)]);
        let weights = share.begin_weighing().into_iter().map(|(key, _)| (key, vec![0])).collect();
        assert_eq!(share.release(Time::ZERO), [(1, 1)]);
        share.offer(Time::ZERO, vec![proposal(1, 1, MAX_WORK)], (1, 1));
        assert_eq!(share.on_weighed(Time::ZERO, weights), []);
    }

    #[test]
    fn the_requests_of_replicas_and_the_copies_of_committed_requests_are_not_held() {
        let mut share = holding(MAX_WORK, &[(1, 1)]);
        let request = proposal(1, 1, MAX_WORK);
        let of_replica = Proposal { id: RequestId { origin: NodeId(1), ..request.id }, ..request.clone() };
        assert_eq!(share.offer(Time::ZERO, vec![of_replica], (0, 1)), Some((0, 1)));
        commit(&mut share, 5, request.clone());
        assert_eq!(share.offer(Time::ZERO, vec![request], (1, 1)), Some((1, 1)));
    }

    #[test]
    fn a_request_that_another_replica_has_admitted_counts_and_is_not_released_again() {
        let mut share = holding(MAX_WORK, &[(1, 1), (1, 2)]);
        commit(&mut share, 5, proposal(1, 1, MAX_WORK));
        assert_eq!(share.release(Time::ZERO), []);
        share.on_applied(Index(5));
        assert_eq!(share.release(Time::ZERO), [(1, 2)]);
    }

    #[test]
    fn a_lost_request_blocks_nobody_for_long_and_an_abandoned_one_is_dropped() {
        let mut share = holding(MAX_WORK, &[(1, 1), (1, 2), (1, 3)]);
        assert_eq!(share.release(Time::ZERO), [(1, 1)]);
        assert_eq!(share.release(Time::ZERO + COMMIT_TIMEOUT), [(1, 2)]);
        assert_eq!(share.release(Time::ZERO + HOLD_TIME), []);
        assert!(share.origins.is_empty());
    }
}
