//! [`Watches`]: the watches of one stream, as a state machine without I/O.
//!
//! A watch that keeps up gets its changes from [`EventBuffer`], which all streams of a node share. A new watch that
//! starts at an earlier revision, or one whose client was too slow, first reads the missing changes from the store. The
//! caller passes in the event buffer, carries out the reads, and sends the responses. The caller asks for the next
//! response only when the last one has been sent, so a client that does not read takes up no more memory than one
//! read and one batch of changes. A revision that is too large for these stays in the store, and the response only
//! names it.
//!
//! A client chooses the number of watches and the size of a revision, so a step must not cost their product.
//!
//! # Invariants
//!
//! 1. A watch is sent each change of its keys from its first revision on, once, in order of revision.
//! 2. The changes of a revision are in one response, or in consecutive fragments if the client asked for these.
//! 3. The revision of a response never exceeds what the watch has been sent.
//! 4. A watch is told of no progress before it has begun: its client would resume there.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::iter::from_fn;
use std::sync::Arc;

use bytes::Bytes;

use consensusctl_core::probe;

use super::event_buffer::EventBuffer;
use super::response::{
    CatchUpRead, MAX_WATCHES_PER_STREAM, WatchError, WatchRequest, WatchResponse, WatchResponseKind,
};
use super::subscribers::QuietRevisions;
use crate::{Change, Changes, Compacted, KeyRange, MissedChanges};

/// The approximate size of a node's watch responses, in bytes. A response is larger only if a single revision is.
pub const WATCH_RESPONSE_BYTES: usize = 128 << 10;

/// The limits of a stream. Nodes use the defaults, and the simulator uses smaller limits that its runs can reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchLimits {
    /// The approximate size of a response, in bytes; see [`WATCH_RESPONSE_BYTES`].
    pub response_bytes: usize,
    /// The size above which a response is split, if the client accepts fragments, as in etcd.
    pub fragment_bytes: usize,
    /// The size of the largest revision that is taken from the event buffer. Watches read a larger one from the store.
    pub max_revision_bytes: usize,
    /// How many changes may be queued at a time. A change counts for each watch that wants it.
    pub max_queued: usize,
    /// The limit on comparisons between changes and watched key ranges in one step of a watch stream.
    ///
    /// Each revision counts once for each range, and once for each matching watch that skips the revision. The default
    /// amounts to about a millisecond of work.
    pub max_compared: usize,
    /// How many watches a stream may have.
    pub max_watches: usize,
}

impl Default for WatchLimits {
    fn default() -> Self {
        Self {
            response_bytes: WATCH_RESPONSE_BYTES,
            fragment_bytes: 3 << 19,
            max_revision_bytes: usize::MAX,
            max_queued: 50_000,
            max_compared: 20_000,
            max_watches: MAX_WATCHES_PER_STREAM,
        }
    }
}

/// The id in a response about all watches of a stream.
const ALL_WATCHES: i64 = -1;

/// The watches of one stream.
#[derive(Debug)]
pub struct Watches {
    by_id: BTreeMap<i64, WatchState>,
    /// The ids of the watches of each single key.
    by_key: BTreeMap<Bytes, BTreeSet<i64>>,
    /// The ids of the watches of each range.
    by_range: BTreeMap<KeyRange, BTreeSet<i64>>,
    /// The watches that are not in `behind` have been sent everything up to this revision.
    position: i64,
    /// The ids of the watches that must catch up from the store, in the order in which they will be served.
    behind: VecDeque<i64>,
    /// Whether changes are being read from the store.
    is_reading: bool,
    /// The watch for which changes are being read, unless that watch has been cancelled since.
    reader: Option<i64>,
    next_id: i64,
    responses: VecDeque<WatchResponse>,
    /// The size of the changes that were passed on from the event buffer since `responses` was last empty.
    queued_bytes: usize,
    progress_requested: bool,
    limits: WatchLimits,
}

#[derive(Debug)]
struct WatchState {
    request: WatchRequest,
    /// Changes before this revision are not sent to the watch.
    next: i64,
    /// Whether the watch first needs older changes from the store.
    is_behind: bool,
    /// Whether the watch has been sent nothing since the last [`Watches::notify_progress`].
    is_quiet: bool,
}

impl WatchState {
    /// Returns whether this watch has started, given that its stream has advanced to revision `position`.
    fn has_begun(&self, position: i64) -> bool {
        self.next <= position + 1
    }

    fn wants(&self, change: &Change) -> bool {
        let filtered = if change.is_deletion { self.request.no_delete } else { self.request.no_put };
        change.revision() >= self.next && !filtered
    }

    /// The wanted part of `changes`, which must be only puts, or only deletions, of one revision.
    fn all_or_none<'a>(&self, changes: &'a [NumberedChange<'a>]) -> &'a [NumberedChange<'a>] {
        if changes.first().is_some_and(|(_, change)| self.wants(change)) { changes } else { &[] }
    }
}

/// The whole revisions that one step passes on from the event buffer.
#[derive(Default)]
struct Batch {
    /// The changes for each watch, by the watch's id.
    selected: BTreeMap<i64, Vec<Arc<Change>>>,
    /// The size of all changes, whether they are watched or not.
    bytes: usize,
    /// See [`WatchLimits::max_compared`].
    compared: usize,
    /// See [`WatchLimits::max_queued`].
    queued: usize,
}

impl Batch {
    fn is_full(&self, limits: &WatchLimits) -> bool {
        self.bytes > limits.response_bytes
            || self.compared > limits.max_compared
            || self.queued > limits.max_queued
    }
}

/// A change, and its position among the changes of its revision.
type NumberedChange<'a> = (usize, &'a Arc<Change>);

impl Default for Watches {
    fn default() -> Self {
        Self::new(WatchLimits::default())
    }
}

impl Watches {
    /// A stream without watches.
    pub fn new(limits: WatchLimits) -> Self {
        Self {
            by_id: BTreeMap::new(),
            by_key: BTreeMap::new(),
            by_range: BTreeMap::new(),
            position: 0,
            behind: VecDeque::new(),
            is_reading: false,
            reader: None,
            next_id: 0,
            responses: VecDeque::new(),
            queued_bytes: 0,
            progress_requested: false,
            limits,
        }
    }

    /// Creates a watch, and returns its id unless it was refused. `buffer` must have reached every revision that the
    /// client may already have seen.
    pub fn create(&mut self, request: WatchRequest, buffer: &EventBuffer) -> Option<i64> {
        let revision = buffer.through();
        if self.by_id.is_empty() {
            self.position = revision;
        }
        let id = self.admit(&request).map_err(|error| self.refuse(error, buffer)).ok()?;
        self.responses.push_back(WatchResponse { id, revision, what: WatchResponseKind::Created });
        self.add(id, request, revision);
        Some(id)
    }

    /// The keys of all watches.
    pub fn keys(&self) -> impl Iterator<Item = &KeyRange> {
        self.by_id.values().map(|watch| &watch.request.keys)
    }

    /// Refuses to create a watch.
    pub fn refuse(&mut self, error: WatchError, buffer: &EventBuffer) {
        let what = WatchResponseKind::Refused(error);
        self.responses.push_back(WatchResponse { id: ALL_WATCHES, revision: buffer.through(), what });
    }

    /// Validates a request to create a watch, and returns the new watch's id.
    fn admit(&mut self, request: &WatchRequest) -> Result<i64, WatchError> {
        if request.keys.is_empty() {
            return Err(WatchError::EmptyRange);
        }
        if request.start_revision < 0 {
            return Err(WatchError::NegativeRevision);
        }
        if self.by_id.len() >= self.limits.max_watches {
            return Err(WatchError::TooMany);
        }
        if request.id != 0 {
            let is_taken = self.by_id.contains_key(&request.id);
            return if is_taken { Err(WatchError::DuplicateId) } else { Ok(request.id) };
        }
        while self.by_id.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok(self.next_id - 1)
    }

    fn add(&mut self, id: i64, request: WatchRequest, revision: i64) {
        let next = if request.start_revision > 0 { request.start_revision } else { revision + 1 };
        // Only the store knows whether earlier changes were compacted.
        let is_behind = next <= self.position;
        if is_behind {
            self.behind.push_back(id);
        }
        if request.keys.range_end.is_empty() {
            self.by_key.entry(request.keys.key.clone()).or_default().insert(id);
        } else {
            self.by_range.entry(request.keys.clone()).or_default().insert(id);
        }
        self.by_id.insert(id, WatchState { request, next, is_behind, is_quiet: true });
    }

    /// Cancels a watch. An unknown id has no effect, as in etcd.
    pub fn cancel(&mut self, id: i64) {
        if self.remove(id) {
            let revision = self.position;
            let what = WatchResponseKind::Cancelled;
            self.responses.push_back(WatchResponse { id, revision, what });
        }
    }

    fn remove(&mut self, id: i64) -> bool {
        let Some(watch) = self.by_id.remove(&id) else { return false };
        if watch.is_behind {
            self.behind.retain(|behind| *behind != id);
        }
        self.reader.take_if(|reader| *reader == id);
        let keys = &watch.request.keys;
        if keys.range_end.is_empty() {
            remove_from(&mut self.by_key, &keys.key, id);
        } else {
            remove_from(&mut self.by_range, keys, id);
        }
        true
    }

    /// Handles a request for the revision up to which the client has seen everything. The answer follows once no watch
    /// is behind.
    pub fn request_progress(&mut self) {
        self.progress_requested = true;
    }

    /// Sends a progress response for each watch that asked for such responses and has been sent nothing since the last
    /// call.
    pub fn notify_progress(&mut self) {
        for (id, watch) in &mut self.by_id {
            let is_quiet = std::mem::replace(&mut watch.is_quiet, true);
            let has_begun = !watch.is_behind && watch.has_begun(self.position);
            if watch.request.progress_notify && is_quiet && has_begun {
                probe!("a quiet watch is notified of progress");
                let id = *id;
                let revision = self.position;
                self.responses.push_back(WatchResponse { id, revision, what: WatchResponseKind::Progress });
            }
        }
    }

    /// The next response to send.
    pub fn next_response(&mut self) -> Option<WatchResponse> {
        if self.responses.len() <= 1 {
            self.queued_bytes = 0;
        }
        self.responses.pop_front()
    }

    /// Whether a response is waiting to be sent.
    pub fn has_responses(&self) -> bool {
        !self.responses.is_empty()
    }

    /// An upper bound on the size of the changes that waiting responses have taken from the event buffer, in bytes. A change
    /// that several watches share counts once.
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// The changes to read from the store next, if any watch is behind and no read is in progress.
    pub fn next_read(&mut self) -> Option<CatchUpRead> {
        if self.is_reading {
            return None;
        }
        let id = self.behind.pop_front()?;
        let watch = self.by_id.get(&id)?;
        self.is_reading = true;
        self.reader = Some(id);
        Some(CatchUpRead {
            keys: watch.request.keys.clone(),
            from: watch.next,
            prev_kv: watch.request.prev_kv,
        })
    }

    /// Whether the store's revision has gone back below the revision that these watches have reached. This happens when
    /// a corrupt state is replaced. The watches must then end.
    pub fn are_ahead_of(&self, buffer: &EventBuffer) -> bool {
        self.position > buffer.through()
    }

    /// Passes the next changes in `buffer` to the watches, about one response's worth at a time.
    ///
    /// Returns whether `buffer` has more changes to process.
    pub fn advance(&mut self, buffer: &EventBuffer) -> bool {
        if buffer.through() > self.position {
            if buffer.has_all_from(self.position + 1) {
                self.pass_on(buffer);
            } else {
                probe!("a stream falls behind the event buffer");
                self.fall_behind(buffer);
            }
        }
        let is_done = buffer.through() <= self.position;
        if is_done && self.progress_requested && self.is_caught_up() {
            self.progress_requested = false;
            self.report_progress();
        }
        !is_done
    }

    /// Moves past revisions that concern none of the watches.
    pub fn skip(&mut self, quiet: QuietRevisions) {
        let position = quiet.extend(self.position);
        probe!("a stream sleeps through changes of other keys", if position > self.position);
        self.position = position;
    }

    /// Changes [`WatchLimits::max_revision_bytes`].
    pub fn set_max_revision_bytes(&mut self, bytes: usize) {
        self.limits.max_revision_bytes = bytes;
    }

    /// Queues a progress notification with the stream's current revision.
    ///
    /// Normally, one response covers all watches. If some watches start at a future revision, each of the other watches
    /// gets its own response instead.
    fn report_progress(&mut self) {
        let revision = self.position;
        let progress = |id| WatchResponse { id, revision, what: WatchResponseKind::Progress };
        let begun = self.by_id.iter().filter(|(_, watch)| watch.has_begun(revision));
        if begun.clone().count() == self.by_id.len() {
            self.responses.push_back(progress(ALL_WATCHES));
        } else {
            probe!("progress is requested before a watch has begun");
            self.responses.extend(begun.map(|(id, _)| progress(*id)));
        }
    }

    fn is_caught_up(&self) -> bool {
        self.behind.is_empty() && self.reader.is_none()
    }

    /// Distributes the next batch of changes in `buffer` to the matching watches. Skips watches that are still catching
    /// up on older changes.
    fn pass_on(&mut self, buffer: &EventBuffer) {
        let mut batch = Batch::default();
        let mut rest = buffer.from(self.position + 1).peekable();
        let mut changes = Vec::new();
        let mut through = self.position;
        while !batch.is_full(&self.limits)
            && let Some(first) = rest.peek()
        {
            through = first.revision();
            changes.clear();
            changes.extend(from_fn(|| rest.next_if(|change| change.revision() == through)).enumerate());
            self.select(&changes, &mut batch);
        }
        self.position = if rest.peek().is_some() { through } else { buffer.through() };
        if !batch.selected.is_empty() {
            self.queued_bytes += batch.bytes;
        }
        for (id, changes) in batch.selected {
            self.send(id, self.position, changes);
        }
    }

    /// Adds all `changes` of one revision to a batch, for the watches that want them.
    fn select(&mut self, changes: &[NumberedChange<'_>], batch: &mut Batch) {
        let bytes = changes.iter().map(|(_, change)| change.bytes()).sum::<usize>();
        let may_be_held = bytes <= self.limits.max_revision_bytes;
        if may_be_held {
            batch.bytes += bytes;
        }
        batch.compared += self.by_range.len();
        let mut sorted = changes.to_vec();
        sorted.sort_by_key(|&(_, change)| (change.is_deletion, &change.kv.key));
        // A watch wants either all puts of a revision or none, and likewise the deletions.
        let (puts, deletions) = sorted.split_at(sorted.partition_point(|(_, change)| !change.is_deletion));
        let of_keys =
            changes.chunks(1).filter_map(|one| Some((self.by_key.get(&one[0].1.kv.key)?, [one, &[]])));
        let of_ranges =
            self.by_range.iter().map(|(keys, ids)| (ids, [within(keys, puts), within(keys, deletions)]));
        for (ids, kinds) in
            of_keys.chain(of_ranges).filter(|(_, kinds)| kinds.iter().any(|kind| !kind.is_empty()))
        {
            for id in ids {
                let watch = self.by_id.get_mut(id).expect("watches are removed from all maps together");
                let wanted = kinds.map(|kind| watch.all_or_none(kind));
                let count: usize = wanted.iter().map(|kind| kind.len()).sum();
                if watch.is_behind || count == 0 {
                    batch.compared += 1;
                } else if may_be_held && batch.queued <= 2 * self.limits.max_queued {
                    batch.queued += count;
                    let mut wanted = wanted.concat();
                    wanted.sort_by_key(|(number, _)| *number);
                    for (_, change) in wanted {
                        batch.selected.entry(*id).or_default().push(Arc::clone(change));
                    }
                } else {
                    // A huge revision for many watches: this watch reads its changes separately, once there is room.
                    probe!("a revision is too large for all watches of a stream");
                    batch.selected.remove(id);
                    watch.next = watch.next.max(self.position + 1);
                    watch.is_behind = true;
                    self.behind.push_back(*id);
                }
            }
        }
    }

    /// Marks the watches as lagging after `buffer` has dropped changes that this stream had not processed yet.
    ///
    /// A lagging watch must read the missed changes from the store.
    fn fall_behind(&mut self, buffer: &EventBuffer) {
        for (id, watch) in self.by_id.iter_mut().filter(|(_, watch)| !watch.is_behind) {
            watch.next = watch.next.max(self.position + 1);
            if watch.next <= buffer.through() {
                watch.is_behind = true;
                self.behind.push_back(*id);
            }
        }
        self.position = buffer.through();
    }

    /// Handles the changes that were read from the store for a watch that is behind.
    pub fn on_read(&mut self, result: Result<MissedChanges, Compacted>, buffer: &EventBuffer) {
        self.is_reading = false;
        let Some(id) = self.reader.take() else { return };
        let Changes { through, mut changes } = match result {
            Ok(MissedChanges::Changes(changes)) => changes,
            Ok(MissedChanges::LargeRevision) => return self.send_large_revision(id),
            Err(compacted) => return self.end(id, WatchResponseKind::Compacted(compacted)),
        };
        let Some(watch) = self.by_id.get_mut(&id) else { return };
        // Changes after `position` are passed on to all watches together.
        let mut through = through.min(self.position);
        changes.retain(|change| change.revision() <= through && watch.wants(change));
        let mut changes: Vec<_> = changes.into_iter().map(Arc::new).collect();
        watch.next = watch.next.max(through + 1);
        if through < self.position && buffer.has_all_from(through + 1) {
            let later = buffer.from(through + 1).take_while(|change| change.revision() <= self.position);
            let wanted =
                |change: &&Arc<Change>| watch.request.keys.contains(&change.kv.key) && watch.wants(change);
            let later: Vec<_> = later.filter(wanted).cloned().collect();
            // If there are too many for one response, the watch reads them next.
            if later.iter().map(|change| change.bytes()).sum::<usize>() <= self.limits.response_bytes {
                changes.extend(later);
                through = self.position;
            }
        }
        watch.is_behind = through < self.position;
        if watch.is_behind {
            self.behind.push_back(id);
            if changes.is_empty() && self.progress_requested {
                probe!("a watch that is behind reports progress");
                // Reading can take a long time, and the client should see progress.
                let revision = through;
                let what = WatchResponseKind::Progress;
                self.responses.push_back(WatchResponse { id, revision, what });
            }
        }
        self.send(id, through, changes);
    }

    /// Has the next revision of a watch that is behind sent from the store.
    fn send_large_revision(&mut self, id: i64) {
        let Some(watch) = self.by_id.get_mut(&id) else { return };
        probe!("a large revision is sent from the store");
        let revision = watch.next;
        watch.next += 1;
        watch.is_quiet = false;
        watch.is_behind = revision < self.position;
        if watch.is_behind {
            self.behind.push_back(id);
        }
        let what = WatchResponseKind::LargeRevision(watch.request.clone());
        self.responses.push_back(WatchResponse { id, revision, what });
    }

    /// Ends a watch whose missing changes cannot be read.
    pub fn on_failed_read(&mut self, reason: String) {
        self.is_reading = false;
        if let Some(id) = self.reader.take() {
            self.end(id, WatchResponseKind::Failed(reason));
        }
    }

    fn end(&mut self, id: i64, why: WatchResponseKind) {
        self.remove(id);
        self.responses.push_back(WatchResponse { id, revision: self.position, what: why });
    }

    /// Sends changes, as several responses if they are large and the client wants fragments.
    fn send(&mut self, id: i64, revision: i64, changes: Vec<Arc<Change>>) {
        let Some(watch) = self.by_id.get_mut(&id).filter(|_| !changes.is_empty()) else { return };
        watch.is_quiet = false;
        let WatchRequest { prev_kv, fragment, .. } = watch.request;
        if !fragment {
            let what = WatchResponseKind::Changes { changes, prev_kv, more: false };
            return self.responses.push_back(WatchResponse { id, revision, what });
        }
        let mut parts = vec![Vec::new()];
        let mut bytes = 0;
        for change in changes {
            bytes += change.bytes();
            if bytes > self.limits.fragment_bytes && parts.last().is_some_and(|part| !part.is_empty()) {
                probe!("a response is split into fragments");
                parts.push(Vec::new());
                bytes = change.bytes();
            }
            parts.last_mut().expect("there is always a part").push(change);
        }
        let last = parts.len() - 1;
        for (number, changes) in parts.into_iter().enumerate() {
            let what = WatchResponseKind::Changes { changes, prev_kv, more: number < last };
            self.responses.push_back(WatchResponse { id, revision, what });
        }
    }
}

/// The changes of these keys, among changes that are sorted by key.
fn within<'a>(keys: &KeyRange, sorted: &'a [NumberedChange<'a>]) -> &'a [NumberedChange<'a>] {
    let rest = &sorted[sorted.partition_point(|(_, change)| change.kv.key < keys.key)..];
    &rest[..rest.partition_point(|(_, change)| keys.contains(&change.kv.key))]
}

fn remove_from<K: Ord>(index: &mut BTreeMap<K, BTreeSet<i64>>, key: &K, id: i64) {
    if let Some(ids) = index.get_mut(key) {
        ids.remove(&id);
        if ids.is_empty() {
            index.remove(key);
        }
    }
}

#[cfg(test)]
mod tests;
