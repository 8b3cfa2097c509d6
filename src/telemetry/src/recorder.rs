//! [`Recorder`]: the latest events of a node, in a ring of fixed size.

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use consensusctl_core::{NodeId, RequestId};
use crossbeam_queue::ArrayQueue;

use super::event::{Event, Fact};
use super::raw_event::{RawEvent, Terms};

/// How many events a node keeps: the last seconds under load, and minutes without. This takes about 2 MiB.
const MAX_EVENTS: usize = 8192;

/// The longest command whose text is kept, in bytes.
const MAX_COMMAND_BYTES: usize = 512;

/// Keeps the latest events of a node. Clones share the events. The default keeps nothing.
#[derive(Clone, Default)]
pub struct Recorder(Option<Arc<Ring>>);

struct Ring {
    node: NodeId,
    terms: Terms,
    /// When the recorder was created, by the monotonic clock and in microseconds since the Unix epoch.
    started: (Instant, u64),
    /// What was recorded since the last read. If the queue is full, the newest event replaces the oldest.
    new: ArrayQueue<TimedEvent>,
    /// How many events were replaced before anyone read them, since the last read.
    replaced: AtomicU64,
    read: Mutex<Drained>,
}

/// An event and when it happened, in microseconds since the Unix epoch.
type TimedEvent = (u64, RawEvent);

/// The events that were moved out of the ring buffer, and are kept so that other readers can also fetch them.
#[derive(Default)]
struct Drained {
    /// The recorded events, each with its sequence number. The numbers skip events that were overwritten before anyone
    /// read them.
    events: VecDeque<(u64, TimedEvent)>,
    /// The number of the next event.
    next: u64,
}

/// A reader's cursor in a node's events. The default value reads from the beginning.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// When the node started, in microseconds since the Unix epoch. A different value shows that the node has
    /// restarted.
    pub run: u64,
    /// The number of the next event to read, counted from 0 since the node started.
    pub next: u64,
}

/// The result of [`Recorder::read`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recorded {
    /// The events, in the order in which they were recorded.
    pub events: Vec<Event>,
    /// The position at which the next read continues.
    pub next: Position,
    /// How many events were left out, because there were too many or they are gone.
    pub skipped: u64,
}

impl fmt::Debug for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Recorder").field(&self.0.as_ref().map(|ring| ring.node)).finish()
    }
}

impl Recorder {
    /// Records the events of `node`. `started` gives one moment twice: by the monotonic clock, and in microseconds
    /// since the Unix epoch.
    pub fn new(node: NodeId, terms: Terms, started: (Instant, u64)) -> Self {
        let new = ArrayQueue::new(MAX_EVENTS);
        Self(Some(Arc::new(Ring {
            node,
            terms,
            started,
            new,
            replaced: AtomicU64::new(0),
            read: Mutex::default(),
        })))
    }

    /// Whether events are recorded. If not, there is no need to prepare them.
    pub fn is_on(&self) -> bool {
        self.0.is_some()
    }

    /// Records what happens now. Never waits.
    pub fn record(&self, raw: impl FnOnce() -> RawEvent) {
        if let Some(ring) = &self.0 {
            let at = ring.started.1 + ring.started.0.elapsed().as_micros() as u64;
            if ring.new.force_push((at, raw())).is_some() {
                ring.replaced.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Records that the node starts, or that a fault begins or ends.
    pub fn note(&self, fact: impl Into<Fact>) {
        self.record(|| RawEvent::Noted(Box::new(fact.into())));
    }

    /// Records a client's command.
    pub fn proposed(&self, id: RequestId, command: &Bytes) {
        let short =
            |command: &Bytes| if command.len() <= MAX_COMMAND_BYTES { command.clone() } else { Bytes::new() };
        self.record(|| RawEvent::Proposed { id, command: short(command) });
    }

    /// Returns the recorded events starting at position `from`. If there are more than `limit`, only the newest are
    /// returned.
    ///
    /// If `from` dates from before the node's last restart, reading starts at the first event since that restart.
    pub fn read(&self, from: Position, limit: usize) -> Recorded {
        let Some(ring) = &self.0 else { return Recorded::default() };
        let run = ring.started.1;
        let first = if from.run == run { from.next } else { 0 };
        let mut read = ring.read.lock().unwrap_or_else(PoisonError::into_inner);
        read.take(ring);
        let known = read.events.partition_point(|(number, _)| *number < first);
        let begin = known.max(read.events.len().saturating_sub(limit));
        let new: Vec<TimedEvent> = read.events.range(begin..).map(|(_, entry)| entry.clone()).collect();
        let next = read.next;
        drop(read);
        let skipped = next.saturating_sub(first).saturating_sub(new.len() as u64);
        let events = new.into_iter().map(|(at, raw)| ring.terms.event(ring.node, at, raw)).collect();
        Recorded { events, next: Position { run, next }, skipped }
    }
}

impl Drained {
    /// Takes everything new out of the ring. Events from several threads may be slightly out of order.
    fn take(&mut self, ring: &Ring) {
        // Not more than are there now, or this might never end.
        let mut new: Vec<TimedEvent> = (0..ring.new.len()).filter_map(|_| ring.new.pop()).collect();
        new.sort_by_key(|(at, _)| *at);
        self.next += ring.replaced.swap(0, Ordering::Relaxed);
        let numbered = (self.next..).zip(new);
        self.events.extend(numbered);
        self.next = self.events.back().map_or(self.next, |(number, _)| self.next.max(number + 1));
        while self.events.len() > MAX_EVENTS {
            self.events.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::Index;

    use super::*;
    use crate::raw_event::tests::terms;

    fn recorder() -> Recorder {
        #[expect(clippy::disallowed_methods, reason = "only differences of times matter")]
        Recorder::new(NodeId(1), terms(), (Instant::now(), 1_000_000))
    }

    #[test]
    fn the_newest_events_replace_the_oldest() {
        let recorder = recorder();
        let note = |number: usize| recorder.record(|| RawEvent::Executed(Index(number as u64)));
        (0..MAX_EVENTS + 10).for_each(note);
        let start = Position::default();
        let all = recorder.read(start, usize::MAX);
        assert_eq!((all.events.len(), all.next.next, all.skipped), (MAX_EVENTS, MAX_EVENTS as u64 + 10, 10));
        assert_eq!(all.events[0].fact.slots(), Some((0, 10)));
        note(0);
        let new = recorder.read(all.next, usize::MAX);
        assert_eq!((new.events.len(), new.next.next, new.skipped), (1, MAX_EVENTS as u64 + 11, 0));
        let again = recorder.read(start, 5);
        assert_eq!((again.events.len(), again.next), (5, new.next), "another reader gets them, too");
        let earlier = Position { run: 1, ..new.next };
        assert_eq!(recorder.read(earlier, 5).events.len(), 5, "a reader of an earlier run starts again");
    }

    #[test]
    fn every_event_is_read_once_or_counted_as_skipped() {
        const WRITERS: u64 = 3;
        const EACH: u64 = 40_000;
        let recorder = recorder();
        let mut seen = std::collections::BTreeSet::new();
        let mut skipped = 0;
        let mut from = Position::default();
        std::thread::scope(|scope| {
            let writers: Vec<_> = (0..WRITERS)
                .map(|writer| {
                    let recorder = recorder.clone();
                    let write = move |n| recorder.record(|| RawEvent::Executed(Index(writer * EACH + n)));
                    scope.spawn(move || (0..EACH).for_each(write))
                })
                .collect();
            loop {
                let is_last = writers.iter().all(std::thread::ScopedJoinHandle::is_finished);
                let Recorded { events, next, skipped: now } = recorder.read(from, 1000);
                from = next;
                skipped += now;
                assert!(events.iter().all(|event| seen.insert(event.fact.slots())), "an event was repeated");
                if is_last {
                    break;
                }
            }
        });
        assert_eq!(seen.len() as u64 + skipped, WRITERS * EACH);
    }
}
