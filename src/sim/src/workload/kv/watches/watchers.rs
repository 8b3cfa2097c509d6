//! Clients that watch keys, and what they must have been sent at the end of a run.
//!
//! Each honest node serves one such client, with the loop of real nodes. Now and then, the client cancels a watch and
//! creates it again at an earlier or a later revision. If the node crashes, the client continues where it left off.

use std::collections::BTreeSet;
use std::sync::Arc;

use consensusctl_core::simulation::{CheckResult, Rng, Violation};
use consensusctl_kv::{
    Change, EventBuffer, Generator, KeyRange, Update, WatchRequest, WatchResponse, WatchResponseKind,
};

use super::careless::CarelessClient;
use super::driver::StreamDriver;
use crate::invariants::difference::first_difference;
use crate::workload::kv::settings::{WATCHES_PER_CLIENT, WorkloadSettings};

/// The maximum number of revisions that a watch goes back when it is created again.
const GOES_BACK: u64 = 200;
/// The limit on how many revisions a simulated watcher skips ahead when it recreates its watch.
const GOES_FORWARD: u64 = 20;

/// The server side of a simulated client's watch stream. It is lost when the node crashes.
#[derive(Debug)]
pub(crate) struct WatchStream {
    pub(crate) buffer: EventBuffer,
    pub(super) driver: StreamDriver,
    /// Whether the stream will be served soon.
    pub(crate) is_due: bool,
    /// A second client, which sends arbitrary create and cancel requests on its own stream to the same node.
    pub(super) careless: CarelessClient,
}

impl WatchStream {
    pub(crate) fn new(settings: &WorkloadSettings) -> Self {
        let buffer = EventBuffer::new(settings.buffer_bytes);
        let driver = StreamDriver::new(settings.watches, &buffer);
        Self { buffer, driver, is_due: false, careless: CarelessClient::new(settings.watches) }
    }

    pub(super) fn publish(&mut self, update: Update) {
        self.driver.on_update(&update, self.buffer.through());
        self.buffer.push(update);
    }
}

/// The changes and compactions that the committed commands caused. The output of watches is checked against these.
#[derive(Debug, Default)]
pub(crate) struct Expected {
    /// All key changes that the committed commands made, in order.
    pub(crate) changes: Vec<Change>,
    /// The revisions that were compacted.
    pub(crate) compactions: BTreeSet<i64>,
}

/// A client that watches keys.
#[derive(Debug)]
pub(crate) struct Watcher {
    pub(crate) rng: Rng,
    /// The client's watches. The id of a watch is its position plus one.
    watches: Vec<Watched>,
    /// The compaction revisions that the node has reported to this client's watches.
    compactions: Vec<i64>,
    /// The maximum size in bytes of a response fragment that holds more than one change.
    fragment_bytes: usize,
}

#[derive(Debug)]
struct Watched {
    /// The watch's keys and options.
    request: WatchRequest,
    /// The changes received so far from a watch response that is split into fragments.
    fragments: Vec<Arc<Change>>,
    /// Whether the node has confirmed the watch. Until then, responses are about an earlier watch with the same id.
    is_created: bool,
    /// The changes that the watch has received, split into spans of consecutive revisions. New changes go into the last
    /// span.
    parts: Vec<WatchSpan>,
}

/// The changes that a watch received for one range of consecutive revisions.
#[derive(Debug, Default)]
pub(crate) struct WatchSpan {
    /// The revision at which this part of the watch starts; 0 until the serving node has chosen it.
    from: i64,
    /// Everything before this revision was sent.
    pub(crate) next: i64,
    pub(crate) changes: Vec<Arc<Change>>,
}

impl WatchSpan {
    pub(crate) fn at(from: i64) -> Self {
        Self { from, next: from, changes: Vec::new() }
    }
}

impl Watched {
    fn current(&mut self) -> &mut WatchSpan {
        self.parts.last_mut().expect("there is always a part")
    }

    /// Restarts the watch at revision `from`, or at the store's next revision if `from` is 0.
    fn begin(&mut self, from: i64) {
        self.is_created = false;
        self.parts.push(WatchSpan::at(from));
    }
}

impl Watcher {
    /// A client whose watches have random keys and filters. The first watch of most clients gets all changes.
    pub(crate) fn new(mut rng: Rng, settings: &WorkloadSettings) -> Self {
        let generator = Generator { keys: Arc::clone(&settings.keys), ..Generator::default() };
        let progress_notify = rng.chance(300);
        let is_selective = rng.chance(300);
        let watch = |id| {
            let keys = Some(generator.key_range(&mut rng))
                .filter(|keys| (id > 1 || is_selective) && !keys.is_empty());
            let request = WatchRequest {
                id,
                keys: keys.unwrap_or(KeyRange::ALL),
                start_revision: 0,
                prev_kv: rng.chance(700),
                no_put: id > 1 && rng.chance(200),
                no_delete: id > 1 && rng.chance(200),
                progress_notify,
                fragment: rng.chance(500),
            };
            Watched { request, fragments: Vec::new(), is_created: false, parts: vec![WatchSpan::default()] }
        };
        let watches = (1..=WATCHES_PER_CLIENT as i64).map(watch).collect();
        Self { rng, watches, compactions: Vec::new(), fragment_bytes: settings.watches.fragment_bytes }
    }

    /// Whether the client relies on periodic progress notifications, instead of asking for progress.
    pub(crate) fn is_notified(&self) -> bool {
        self.watches.iter().all(|watch| watch.request.progress_notify)
    }

    /// How long the client takes, in microseconds, to receive what was sent. In the meantime, the node sends nothing
    /// else.
    pub(crate) fn delay(&mut self, may_be_slow: bool) -> u64 {
        if may_be_slow && self.rng.chance(100) { self.rng.below(3_000_000) } else { self.rng.below(1000) }
    }

    /// Returns a random time that a node takes to read past changes for this watcher, in microseconds.
    pub(crate) fn reading_time(&mut self) -> u64 {
        self.rng.below(20_000)
    }

    /// The requests that continue all watches on a new stream.
    pub(crate) fn reconnect(&mut self) -> Vec<WatchRequest> {
        self.watches.iter_mut().for_each(|watch| watch.is_created = false);
        (0..self.watches.len()).map(|position| self.request(position)).collect()
    }

    fn request(&mut self, position: usize) -> WatchRequest {
        let watch = &mut self.watches[position];
        WatchRequest { start_revision: watch.current().next, ..watch.request.clone() }
    }

    /// Randomly decides whether the simulated client requests a watch progress notification now.
    pub(crate) fn asks_for_progress(&mut self) -> bool {
        self.rng.chance(50)
    }

    /// Occasionally restarts a random watch from a random revision.
    ///
    /// Returns the request that recreates the watch under its old id, or `None` if no watch was restarted.
    pub(crate) fn begin_again(&mut self) -> Option<WatchRequest> {
        let position = self.rng.below(self.watches.len() as u64) as usize;
        let watch = &mut self.watches[position];
        if !self.rng.chance(50) || !watch.is_created {
            return None;
        }
        let shift = self.rng.below(GOES_BACK + GOES_FORWARD) as i64 - GOES_BACK as i64;
        let from = if self.rng.chance(200) { 0 } else { (watch.current().next + shift).max(1) };
        watch.begin(from);
        Some(self.request(position))
    }

    /// Handles a watch response. Returns a request if a watch has to be created again, because of a compaction. An
    /// error describes what is wrong.
    pub(crate) fn on_response(&mut self, response: WatchResponse) -> Result<Option<WatchRequest>, String> {
        let WatchResponse { id, revision, what } = response;
        if what == WatchResponseKind::Progress {
            for (position, watch) in self.watches.iter_mut().enumerate() {
                if watch.is_created && (id == -1 || id == position as i64 + 1) {
                    let part = watch.current();
                    if revision + 1 < part.next {
                        return Err(format!(
                            "a watch that expects revision {} would resume after {revision}",
                            part.next
                        ));
                    }
                    part.next = revision + 1;
                }
            }
            return Ok(None);
        }
        let position = usize::try_from(id - 1).ok().filter(|position| *position < self.watches.len());
        let position = position.ok_or_else(|| format!("there is no watch {id}, but it was sent {what:?}"))?;
        let watch = &mut self.watches[position];
        if !watch.is_created {
            watch.is_created = what == WatchResponseKind::Created;
            if watch.is_created && watch.current().next == 0 {
                *watch.current() = WatchSpan::at(revision + 1);
            }
            return Ok(None);
        }
        let what = match what {
            WatchResponseKind::Changes { changes, prev_kv, more } => {
                let is_large = changes.len() > 1
                    && changes.iter().map(|it| it.bytes()).sum::<usize>() > self.fragment_bytes;
                if prev_kv != watch.request.prev_kv || if watch.request.fragment { is_large } else { more } {
                    return Err(format!("watch {id} was sent a response that its options do not allow"));
                }
                watch.fragments.extend(changes);
                if more {
                    return Ok(None);
                }
                WatchResponseKind::Changes { changes: std::mem::take(&mut watch.fragments), prev_kv, more }
            }
            what => what,
        };
        let part = watch.current();
        match what {
            WatchResponseKind::Changes { changes, .. } => {
                let revisions: Vec<i64> = changes.iter().map(|change| change.revision()).collect();
                if revisions.first() < Some(&part.next)
                    || revisions.last() > Some(&revision)
                    || !revisions.is_sorted()
                {
                    let next = part.next;
                    return Err(format!(
                        "watch {id} was sent changes at revisions {revisions:?} in a response up to {revision}, but \
                         revision {next} comes next"
                    ));
                }
                part.changes.extend(changes);
                part.next = revision + 1;
                Ok(None)
            }
            WatchResponseKind::Compacted(compacted) if compacted.revision > part.next => {
                self.compactions.push(compacted.revision);
                watch.begin(compacted.revision);
                Ok(Some(self.request(position)))
            }
            what => Err(format!("watch {id}, which expects revision {} next, was sent {what:?}", part.next)),
        }
    }

    /// Whether the client knows that all watches have been sent everything up to a revision.
    pub(crate) fn has_seen(&mut self, revision: i64) -> bool {
        self.watches.iter_mut().all(|watch| watch.is_created && watch.current().next > revision)
    }

    /// The number of changes that the client was sent.
    pub(crate) fn changes(&self) -> u64 {
        self.watches.iter().flat_map(|watch| &watch.parts).map(|part| part.changes.len() as u64).sum()
    }

    /// Checks that each watch was sent the changes to its keys, once and in order, and compactions were not invented.
    pub(crate) fn judge(&self, node: &str, expected: &Expected) -> CheckResult {
        let wrong = |detail| Err(Violation::new("watches-miss-nothing", format!("at {node}, {detail}")));
        if let Some(invented) = self.compactions.iter().find(|at| !expected.compactions.contains(at)) {
            return wrong(format!("a watch ended because revision {invented} was compacted, but it was not"));
        }
        let is_compacted = |revision| expected.compactions.contains(&revision);
        let mut parts =
            self.watches.iter().flat_map(|watch| watch.parts.iter().map(|part| (&watch.request, part)));
        parts.try_for_each(|(request, part)| expected.compare(request, part, is_compacted)).or_else(wrong)
    }
}

impl Expected {
    /// Checks that a watch received exactly the changes that its request selects. A change may lack the key's previous
    /// value if `is_compacted` holds for its revision.
    pub(crate) fn compare(
        &self,
        request: &WatchRequest,
        part: &WatchSpan,
        is_compacted: impl Fn(i64) -> bool,
    ) -> Result<(), String> {
        let mut wanted = self.select(request, part);
        let mut found = part.changes.iter().map(Arc::as_ref);
        let without_prev = |change: &Change| Change { prev_kv: None, ..change.clone() };
        loop {
            match (wanted.next(), found.next()) {
                (None, None) => return Ok(()),
                (wanted, found) if wanted == found => {}
                (Some(wanted), Some(found))
                    if is_compacted(wanted.revision()) && *found == without_prev(wanted) => {}
                (wanted, found) => {
                    let revision =
                        wanted.into_iter().chain(found).map(Change::revision).min().unwrap_or(part.from);
                    let difference = first_difference(&found, &wanted);
                    return Err(format!(
                        "in the change at revision {revision}, {difference}; the watch is {request:?}"
                    ));
                }
            }
        }
    }

    fn select<'a>(
        &'a self,
        request: &'a WatchRequest,
        part: &'a WatchSpan,
    ) -> impl Iterator<Item = &'a Change> {
        let first = self.changes.partition_point(|change| change.revision() < part.from);
        let inside = self.changes[first..].iter().take_while(|change| change.revision() < part.next);
        inside.filter(|change| is_selected(request, change))
    }
}

/// Whether a watch must be sent `change`, by the rules of etcd's API.
fn is_selected(request: &WatchRequest, change: &Change) -> bool {
    let KeyRange { key: first, range_end } = &request.keys;
    let key = &change.kv.key;
    let is_watched = match &range_end[..] {
        [] => key == first,
        [0] => key >= first,
        _ => key >= first && key < range_end,
    };
    let is_filtered = if change.is_deletion { request.no_delete } else { request.no_put };
    is_watched && !is_filtered
}

#[cfg(test)]
mod tests {
    use consensusctl_kv::{Compacted, KeyValue};

    use super::*;

    fn change(revision: i64, key: &'static str) -> Change {
        let kv = KeyValue { key: key.into(), mod_revision: revision, ..KeyValue::default() };
        Change { is_deletion: false, kv: kv.clone(), prev_kv: Some(kv) }
    }

    fn response(revision: i64, what: WatchResponseKind) -> WatchResponse {
        WatchResponse { id: 1, revision, what }
    }

    fn changes(changes: &[Change]) -> WatchResponseKind {
        let changes = changes.iter().cloned().map(Arc::new).collect();
        WatchResponseKind::Changes { changes, prev_kv: true, more: false }
    }

    /// A watcher whose first watch, of all keys, begins at revision 4.
    fn watcher() -> Watcher {
        let mut watcher = Watcher::new(Rng::new(1, 1), &WorkloadSettings::draw(&mut Rng::new(1, 1), 1));
        watcher.watches[0].request =
            WatchRequest { id: 1, keys: KeyRange::ALL, prev_kv: true, ..Default::default() };
        assert_eq!(watcher.reconnect().len(), WATCHES_PER_CLIENT);
        assert_eq!(watcher.on_response(response(3, WatchResponseKind::Created)), Ok(None));
        watcher
    }

    #[test]
    fn missing_and_wrong_changes_are_found() {
        let all = vec![change(3, "a"), change(4, "a"), change(5, "b"), change(6, "a")];
        let expected = Expected { changes: all.clone(), compactions: BTreeSet::from([5]) };
        let sent = |sent: &[Change]| {
            let mut watcher = watcher();
            watcher.on_response(response(6, changes(sent))).unwrap();
            watcher.judge("n1", &expected)
        };
        sent(&all[1..]).unwrap();
        sent(&[all[1].clone(), all[3].clone()]).unwrap_err();
        let without_prev = |change: &Change| Change { prev_kv: None, ..change.clone() };
        sent(&[all[1].clone(), without_prev(&all[2]), all[3].clone()]).unwrap();
        sent(&[without_prev(&all[1]), all[2].clone(), all[3].clone()]).unwrap_err();
    }

    #[test]
    fn repeated_changes_and_invented_compactions_are_found() {
        let mut watcher = watcher();
        watcher.on_response(response(5, changes(&[change(5, "a")]))).unwrap();
        watcher.on_response(response(6, changes(&[change(5, "a"), change(6, "a")]))).unwrap_err();
        let compacted = |revision| WatchResponseKind::Compacted(Compacted { revision });
        watcher.on_response(response(6, compacted(6))).unwrap_err();
        let request = watcher.on_response(response(6, compacted(7))).unwrap().unwrap();
        assert_eq!((request.id, request.start_revision), (1, 7));
        watcher.judge("n1", &Expected::default()).unwrap_err();
    }
}
