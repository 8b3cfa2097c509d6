//! [`Ids`]: the ids of executed requests, without the replies.

use std::collections::BTreeMap;

use bytes::{BufMut, BytesMut};
use imbl::OrdMap;

use crate::machine::hasher::{Domain, Hasher};
use crate::machine::snapshot::ascending;
use crate::{Decode, DecodeError, Digest, Encode, NodeId, Reader, RequestId};

/// How many of a node's most recent requests the client table tracks under crash faults.
///
/// An older request is refused, because the table no longer knows whether it was executed. The window is therefore
/// larger than the number of requests that a node keeps in flight.
pub const REQUEST_WINDOW: u64 = 65_536;

/// The ids of the executed requests, grouped by the node that proposed them.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Ids {
    origins: OrdMap<NodeId, IdWindow>,
}

/// The recently executed requests of one origin (the node that proposed them).
#[derive(Clone, Debug, Default, PartialEq)]
struct IdWindow {
    /// The newest incarnation of the origin from which a request was executed. Requests of older incarnations are no
    /// longer executed.
    ///
    /// An origin is a node or client that proposes requests, and each start of an origin is a new incarnation.
    incarnation: u64,
    /// The executed counters within the window, as runs of consecutive counters. Each entry maps the first counter of a
    /// run to the last, and no two runs touch. Usually there is one run; gaps are lost proposals.
    runs: OrdMap<u64, u64>,
}

impl IdWindow {
    /// The first and last counter of the latest run that begins at or before `counter`.
    fn run_before(&self, counter: u64) -> Option<(u64, u64)> {
        // Most requests follow the newest run, which is found much faster than any other.
        let newest = self.runs.get_max().copied().filter(|(first, _)| *first <= counter);
        newest.or_else(|| self.runs.get_prev(&counter).map(|(&first, &last)| (first, last)))
    }

    /// Whether the request with this counter was executed, or is too old to tell.
    fn has(&self, counter: u64) -> bool {
        let before = self.run_before(counter);
        before.is_some_and(|(_, last)| counter <= last) || too_old(counter, self.newest())
    }

    /// Marks the request with this counter as executed. Returns `false` if it was, or may have been, executed before.
    fn admit(&mut self, counter: u64) -> bool {
        if self.has(counter) {
            return false;
        }
        let before = self.run_before(counter);
        let mut run = (counter, counter);
        if let Some((first, _)) = before.filter(|(_, last)| last + 1 == counter) {
            run.0 = first;
        }
        if let Some(last) = counter.checked_add(1).and_then(|next| self.runs.remove(&next)) {
            run.1 = last;
        }
        self.runs.insert(run.0, run.1);
        self.forget_old();
        true
    }

    fn newest(&self) -> u64 {
        self.runs.get_max().map_or(0, |(_, last)| *last)
    }

    /// Drops the ranges of counters that have left the window. Counters that old are treated as executed anyway.
    fn forget_old(&mut self) {
        let newest = self.newest();
        while let Some((first, _)) = self.runs.get_min().copied().filter(|(_, last)| too_old(*last, newest)) {
            self.runs.remove(&first);
        }
    }
}

/// Whether the request number `counter` is at least `REQUEST_WINDOW` behind `newest`, and thus no longer tracked.
fn too_old(counter: u64, newest: u64) -> bool {
    counter.checked_add(REQUEST_WINDOW).is_some_and(|edge| edge <= newest)
}

impl Ids {
    /// Marks a request as executed. Returns `false` if it must not be executed, because it already was or may have
    /// been.
    pub(super) fn admit(&mut self, id: RequestId) -> bool {
        let window = self.origins.entry(id.origin).or_default();
        if id.incarnation < window.incarnation {
            return false;
        }
        if id.incarnation > window.incarnation {
            *window = IdWindow { incarnation: id.incarnation, runs: OrdMap::new() };
        }
        window.admit(id.counter)
    }

    /// The newest incarnation of an origin from which a request was executed.
    ///
    /// An origin is a node or client that proposes requests, and each start of an origin is a new incarnation.
    pub(super) fn newest_incarnation(&self, origin: NodeId) -> Option<u64> {
        self.origins.get(&origin).map(|window| window.incarnation)
    }

    /// Whether a request was executed earlier, or may have been.
    pub(super) fn has(&self, id: RequestId) -> bool {
        self.origins.get(&id.origin).is_some_and(|window| {
            id.incarnation < window.incarnation
                || (id.incarnation == window.incarnation && window.has(id.counter))
        })
    }
}

/// Snapshot support. A snapshot has one section per proposing node, numbered in the order of node ids.
impl Ids {
    /// The digest of each snapshot section, by section number. A section holds the request ids of one node.
    pub(super) fn section_digests(&self) -> BTreeMap<u32, Digest> {
        let digest = |(id, window): (&NodeId, &IdWindow)| digest(*id, window);
        (0..).zip(self.origins.iter().map(digest)).collect()
    }

    /// Appends snapshot section `number` to `buf`. Each section holds the executed request ids of one proposing node.
    pub(super) fn encode_section(&self, number: u32, buf: &mut BytesMut) {
        let (id, window) =
            self.origins.iter().nth(number as usize).expect("the layout lists existing origins");
        encode(*id, window, buf);
    }

    /// Decodes one section of a snapshot, and returns it with its digest, as in [`Self::section_digests`].
    pub(super) fn decode_section(reader: &mut Reader) -> Result<(Self, Digest), DecodeError> {
        let origin = NodeId::decode(reader)?;
        let incarnation = reader.u64()?;
        let mut window = IdWindow { incarnation, ..IdWindow::default() };
        for _ in 0..reader.u32()? {
            let first = reader.u64()?;
            ascending("the start of a run", first, window.runs.get_max().map(|(last, _)| *last))?;
            window.runs.insert(first, reader.u64()?);
        }
        let digest = digest(origin, &window);
        Ok((Self { origins: OrdMap::unit(origin, window) }, digest))
    }

    /// Restores the request ids in one section of a snapshot. The section's digest must already have been verified.
    pub(super) fn restore_section(&mut self, section: Self) {
        self.origins.extend(section.origins);
    }

    /// The size of each section in a snapshot, in bytes.
    pub(super) fn weights(&self) -> impl Iterator<Item = usize> {
        self.origins.values().map(|window| 20 + 16 * window.runs.len())
    }
}

fn encode(origin: NodeId, window: &IdWindow, buf: &mut BytesMut) {
    origin.encode(buf);
    buf.put_u64_le(window.incarnation);
    buf.put_u32_le(window.runs.len() as u32);
    for (first, last) in &window.runs {
        buf.put_u64_le(*first);
        buf.put_u64_le(*last);
    }
}

fn digest(origin: NodeId, window: &IdWindow) -> Digest {
    let mut buf = BytesMut::new();
    encode(origin, window, &mut buf);
    Hasher::new(Domain::Requests).bytes(&buf).finish()
}
