//! [`Pool`]: the requests that wait here to be executed.
//!
//! A request is identified by its signature, which covers its whole content, and a command by its id. If a client signs
//! two different requests that contain the same command id, only one of these commands is executed, and both requests
//! leave the pool.

mod ordering;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consensusctl_core::transport::{Path, ResendRule, ResendTimer};
use consensusctl_core::{NodeId, Outcome, RequestId, Signature, Time};

use super::executed::ExecutedCommands;
use super::fair_queue::{FairQueue, StartTag};
use crate::message::{Request, Sequence, Signed};
use crate::options::Options;

/// Limits each client to `max_pending_bytes / CLIENT_SHARE` bytes of waiting requests, so that it cannot crowd out
/// other clients. A single request may exceed this limit.
const CLIENT_SHARE: usize = 4;

/// The approximate memory overhead of one command in the pool's lookup tables, in bytes.
const COMMAND_BYTES: usize = 256;

/// The waiting requests. The options limit their number and bytes, in total and for each client.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    waiting: BTreeMap<Signature, Waiting>,
    /// The waiting requests that contain each command.
    by_id: BTreeMap<RequestId, BTreeSet<Signature>>,
    /// The commands for which a lookup is pending in the store, to learn whether they were already executed. The store
    /// is asked once, no matter how many requests contain the command.
    asking: BTreeSet<RequestId>,
    /// The number of waiting requests of each client, and their bytes.
    clients: BTreeMap<NodeId, (usize, usize)>,
    bytes: usize,
    /// The requests whose timer is running, oldest first. These are known to be neither executed nor handed to the
    /// store.
    timed: BTreeMap<u64, Signature>,
    /// The requests in `timed` that have not been proposed in this view, in the order in which a primary would propose
    /// them.
    unordered: BTreeMap<StartTag, Signature>,
    tickets: u64,
    /// How many requests have entered the pool so far.
    admitted: u64,
    fair_queue: FairQueue,
    /// A clock that runs only while this replica sees that the primary is free to propose another batch. It measures
    /// the delays for which the primary is to blame: see `observers::pace`.
    room: Duration,
    /// The reading of the `room` clock when the primary last proposed a full batch.
    ///
    /// That clock measures the time in which the primary is free to propose. A full batch shows that earlier delays
    /// were caused by load, so they are not blamed on the primary.
    room_at_full_slot: Duration,
    /// The requests that have been assigned a sequence number in this view, but have not been passed to the store yet.
    ///
    /// The map is bounded by the window of sequence numbers.
    ordered: BTreeMap<Signature, Sequence>,
    /// The requests that the store is still executing, each with its sequence number.
    ///
    /// The time that a request spends here is not blamed on the primary. The map is bounded by the window of sequence
    /// numbers.
    executing: BTreeMap<Signature, Sequence>,
    executed: ExecutedCommands,
}

#[derive(Debug)]
struct Waiting {
    request: Signed<Request>,
    /// The counters that identify the commands in this request that are not yet known to have been executed.
    open: BTreeSet<u64>,
    /// The commands of this request, identified by their counters, that are still being looked up in the store.
    ///
    /// The lookup tells whether a command was already executed.
    asked: BTreeSet<u64>,
    /// The stored results of the commands in this request that turned out to have been executed already.
    results: Results,
    /// The request's key in [`Pool::timed`]; `None` while its timer is not running.
    ticket: Option<u64>,
    /// The request's place in the fair queue: its key in [`Pool::unordered`].
    tag: StartTag,
    /// When the request's timer started in this view.
    since: Time,
    /// The total time for which the primary had been free to propose ([`Pool::room`]) when this request's timer
    /// started.
    room: Duration,
    /// The timer for relaying the request again; `None` until it is relayed to the primary of this view.
    relayed: Option<ResendTimer>,
    /// How certain it is that the request has not been executed.
    certainty: Certainty,
}

/// How sure a replica is that a request whose timer it runs has not been executed already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Certainty {
    /// The request has definitely not been executed.
    ///
    /// Either the store has confirmed this, or the replica's own record of executed commands has no gaps.
    Certain,
    /// The request has probably not been executed, because its counters are higher than any that this replica has seen
    /// executed.
    ///
    /// This conclusion is wrong only if a faulty client uses its counters out of order.
    Likely,
    /// The request has timed out, and the store is being asked whether it was already executed. `ticket` preserves its
    /// place as the oldest request, so that younger requests do not time out first.
    Checking { ticket: u64 },
}

/// The outcomes of a request's commands, keyed by the counter in each command's id.
pub(crate) type Results = BTreeMap<u64, Outcome>;

/// What happens to a request that arrived.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The request is in the pool, waiting to be ordered. Either it is known to be new, or it was there already.
    Waits,
    /// Some of the request's commands may have been executed: ask the store about these.
    Ask(Vec<RequestId>),
    /// There is no room for the request.
    Refused(&'static str),
}

/// The result of looking up all commands of a request in the store, to see which were already executed.
#[derive(Debug)]
pub(crate) struct Settled {
    pub(crate) name: Signature,
    pub(crate) client: NodeId,
    pub(crate) incarnation: u64,
    /// The outcomes of those commands in the request that the store had already executed.
    pub(crate) results: Results,
    /// Whether some of the request's commands still have to be executed.
    pub(crate) waits: bool,
}

/// The approximate number of bytes that a request takes in the pool.
fn footprint(request: &Signed<Request>) -> usize {
    request.size() + request.body.commands.len() * COMMAND_BYTES
}

impl Pool {
    /// Records that the store contains commands whose execution the pool has not seen.
    ///
    /// This happens after a restart, and after a snapshot is installed. Without this call, a late duplicate of such a
    /// command would look like a new request that the primary ignores.
    pub(crate) fn note_gap(&mut self) {
        self.executed.note_gap();
    }

    /// Adds to the total time during which the primary was free to propose another batch.
    pub(crate) fn add_room(&mut self, time: Duration) {
        self.room += time;
    }

    pub(crate) fn admit(&mut self, request: Signed<Request>, now: Time, options: &Options) -> Admission {
        let name = request.signature;
        if self.waiting.contains_key(&name) {
            return Admission::Waits;
        }
        if let Err(why) = self.has_room(&request, options) {
            return Admission::Refused(why);
        }
        let is_new = self.executed.is_before(&request.body);
        let ids: Vec<RequestId> = request.body.ids().collect();
        let (count, bytes) = self.clients.entry(request.body.client).or_default();
        *count += 1;
        *bytes += footprint(&request);
        self.bytes += footprint(&request);
        for id in &ids {
            self.by_id.entry(*id).or_default().insert(name);
        }
        let open: BTreeSet<u64> = ids.iter().map(|id| id.counter).collect();
        let asked = if is_new { BTreeSet::new() } else { open.clone() };
        let results = Results::new();
        let tag = self.fair_queue.next(request.body.client, request.size());
        let since = now;
        let relayed = None;
        let room = self.room;
        let certainty =
            if is_new && self.executed.has_gap() { Certainty::Likely } else { Certainty::Certain };
        let waiting =
            Waiting { request, open, asked, results, ticket: None, tag, since, room, relayed, certainty };
        self.waiting.insert(name, waiting);
        self.admitted += 1;
        if is_new {
            self.make_ready(&name, now);
            return Admission::Waits;
        }
        Admission::Ask(ids.into_iter().filter(|id| self.asking.insert(*id)).collect())
    }

    fn has_room(&self, request: &Signed<Request>, options: &Options) -> Result<(), &'static str> {
        let (count, bytes) = self.clients.get(&request.body.client).copied().unwrap_or_default();
        let too_long = count > 0 && bytes + footprint(request) > options.max_pending_bytes / CLIENT_SHARE;
        if too_long || count >= options.max_client_requests {
            return Err("too many requests of this client are waiting");
        }
        let full = self.waiting.len() >= options.max_pending_requests
            || self.bytes + footprint(request) > options.max_pending_bytes;
        if full { Err("too many requests are waiting") } else { Ok(()) }
    }

    fn make_ready(&mut self, name: &Signature, now: Time) {
        if self.executing.contains_key(name) {
            return; // It has been ordered, and only waits for the store.
        }
        let Some(waiting) = self.waiting.get_mut(name) else { return };
        let ticket = if let Certainty::Checking { ticket } = waiting.certainty {
            waiting.certainty = Certainty::Certain; // It has been waiting all the time.
            ticket
        } else {
            waiting.since = now;
            waiting.room = self.room;
            self.tickets += 1;
            self.tickets
        };
        waiting.ticket = Some(ticket);
        self.timed.insert(ticket, *name);
        if !self.ordered.contains_key(name) {
            self.unordered.insert(waiting.tag, *name);
        }
    }

    /// Handles the store's answer to whether the command `id` was already executed. If it was, `executed` is its
    /// outcome.
    ///
    /// A request can contain several commands. Returns the requests for which no more such answers are outstanding.
    pub(crate) fn on_request_status(
        &mut self,
        id: RequestId,
        executed: Option<&Outcome>,
        now: Time,
    ) -> Vec<Settled> {
        self.asking.remove(&id);
        let names = self.by_id.get(&id).cloned().unwrap_or_default();
        if executed.is_some() {
            self.executed.note(id);
        }
        names.into_iter().filter_map(|name| self.settle(name, id.counter, executed, now)).collect()
    }

    fn settle(
        &mut self,
        name: Signature,
        counter: u64,
        executed: Option<&Outcome>,
        now: Time,
    ) -> Option<Settled> {
        let waiting = self.waiting.get_mut(&name)?;
        let was_asked = waiting.asked.remove(&counter);
        if let Some(result) = executed {
            waiting.open.remove(&counter);
            if was_asked {
                waiting.results.insert(counter, result.clone());
            }
        }
        let was_ready = !was_asked && (waiting.ticket.is_some() || self.executing.contains_key(&name));
        if !waiting.asked.is_empty() || was_ready && !waiting.open.is_empty() {
            return None;
        }
        let client = waiting.request.body.client;
        let incarnation = waiting.request.body.incarnation;
        let results = std::mem::take(&mut waiting.results);
        let waits = !waiting.open.is_empty();
        if waits {
            self.make_ready(&name, now);
        } else {
            self.remove(&name);
        }
        Some(Settled { name, client, incarnation, results, waits })
    }

    /// Records that the command `id` has been executed.
    ///
    /// Several waiting requests may contain the command. Those that have no other command left to wait for are removed.
    pub(crate) fn on_executed(&mut self, id: RequestId) {
        self.executed.note(id);
        for name in self.by_id.get(&id).cloned().unwrap_or_default() {
            let Some(waiting) = self.waiting.get_mut(&name) else { continue };
            waiting.open.remove(&id.counter);
            // If the store was asked about the request, it stays until the answer is there: the client may need it.
            if waiting.open.is_empty() && waiting.asked.is_empty() {
                self.remove(&name);
            }
        }
    }

    /// Drops the requests of clients that fail `is_known`, because no replica would accept them.
    pub(crate) fn retain_clients(&mut self, is_known: impl Fn(NodeId) -> bool) {
        let unknown = self.waiting.iter().filter(|(_, waiting)| !is_known(waiting.request.body.client));
        for name in unknown.map(|(name, _)| *name).collect::<Vec<_>>() {
            self.remove(&name);
        }
    }

    fn remove(&mut self, name: &Signature) {
        let Some(waiting) = self.waiting.remove(name) else { return };
        self.bytes -= footprint(&waiting.request);
        if let Some(ticket) = waiting.ticket {
            self.timed.remove(&ticket);
            self.unordered.remove(&waiting.tag);
        }
        let client = waiting.request.body.client;
        if let Some((count, bytes)) = self.clients.get_mut(&client) {
            *count -= 1;
            *bytes -= footprint(&waiting.request);
            if *count == 0 {
                self.clients.remove(&client);
            }
        }
        for id in waiting.request.body.ids() {
            if let Some(names) = self.by_id.get_mut(&id) {
                names.remove(name);
                if names.is_empty() {
                    self.by_id.remove(&id);
                }
            }
        }
    }
}

/// Methods for the client requests that are waiting to be executed.
impl Pool {
    /// When the oldest request started to wait.
    pub(crate) fn oldest(&self) -> Option<Time> {
        let (_, name) = self.timed.first_key_value()?;
        self.waiting.get(name).map(|waiting| waiting.since)
    }

    /// Returns the commands of the oldest request if it is uncertain whether they were already executed, and otherwise
    /// nothing. The caller must look them up in the store before blaming the primary.
    ///
    /// After a restart or state transfer, a faulty client can make an executed request look new. The request's timer is
    /// suspended until the store has answered.
    pub(crate) fn doubt_oldest(&mut self) -> Vec<RequestId> {
        let Some((ticket, name)) = self.timed.first_key_value().map(|(ticket, name)| (*ticket, *name)) else {
            return Vec::new();
        };
        let Some(waiting) =
            self.waiting.get_mut(&name).filter(|waiting| waiting.certainty == Certainty::Likely)
        else {
            return Vec::new();
        };
        waiting.ticket = None;
        waiting.certainty = Certainty::Checking { ticket };
        waiting.asked.clone_from(&waiting.open);
        self.timed.remove(&ticket);
        self.unordered.remove(&waiting.tag);
        let ids: Vec<_> =
            waiting.request.body.ids().filter(|id| waiting.open.contains(&id.counter)).collect();
        self.asking.extend(&ids);
        ids
    }

    pub(crate) fn oldest_ticket(&self) -> Option<u64> {
        self.timed.keys().next().copied()
    }

    pub(crate) fn requests(&self) -> impl ExactSizeIterator<Item = &Signed<Request>> {
        self.waiting.values().map(|waiting| &waiting.request)
    }

    pub(crate) fn admitted(&self) -> u64 {
        self.admitted
    }

    /// The number of commands in the waiting requests.
    pub(crate) fn commands(&self) -> usize {
        self.by_id.len()
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Whether the request `name` is in a slot of this view, or is being executed.
    pub(crate) fn has_slot(&self, name: &Signature) -> bool {
        self.ordered.contains_key(name) || self.executing.contains_key(name)
    }

    /// Whether the oldest waiting request is in a slot of this view.
    pub(crate) fn oldest_has_slot(&self) -> bool {
        self.timed.values().next().is_some_and(|name| self.has_slot(name))
    }

    /// Whether any request is in a slot of this view that has not been handed to the store.
    pub(crate) fn has_open_slot(&self) -> bool {
        !self.ordered.is_empty()
    }

    /// Returns the waiting request `name`, unless it has been relayed in this view.
    pub(crate) fn unrelayed(&self, name: &Signature) -> Option<&Signed<Request>> {
        self.waiting.get(name).filter(|waiting| waiting.relayed.is_none()).map(|waiting| &waiting.request)
    }

    /// Returns the request `name` if it should be relayed over `path` now; `None` if it is already proposed, or if the
    /// previous copy does not count as lost yet.
    pub(crate) fn relay(
        &mut self,
        name: &Signature,
        now: Time,
        rule: &ResendRule,
        path: &Path,
    ) -> Option<Signed<Request>> {
        let waiting =
            self.waiting.get_mut(name).filter(|waiting| self.unordered.contains_key(&waiting.tag))?;
        match &mut waiting.relayed {
            Some(timer) if now < timer.deadline(rule, path) => return None,
            Some(timer) => timer.back_off(now),
            None => waiting.relayed = Some(ResendTimer::start(now)),
        }
        Some(waiting.request.clone())
    }

    /// Returns the signatures that identify the first `count` requests still waiting for a slot in the current view.
    pub(crate) fn first_unordered(&self, count: usize) -> Vec<Signature> {
        self.unordered.values().take(count).copied().collect()
    }

    /// Of the `count` oldest requests, returns the requests that have waited for at least `long` and are in no slot of
    /// this view.
    pub(crate) fn neglected(&self, now: Time, long: Duration, count: usize) -> Vec<Signature> {
        let oldest = self.timed.values().take(count).copied();
        let neglected = |name: &Signature| {
            let waits = |waiting: &Waiting| {
                self.unordered.contains_key(&waiting.tag) && now.since(waiting.since) >= long
            };
            self.waiting.get(name).is_some_and(waits)
        };
        oldest.filter(neglected).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests;
