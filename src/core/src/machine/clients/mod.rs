//! [`ClientTable`]: the requests that were applied, so that none is applied twice.
//!
//! A request's id has three parts. The *origin* is the node or client that proposed the request. The *incarnation*
//! identifies one start of that origin. The *counter* numbers the requests of that incarnation.
//!
//! How much the table remembers depends on the [`FaultModel`]:
//!
//! - **Crash faults.** A client trusts the node that it asked, and that node has already replied, so ids are enough:
//!   for each origin, which counters of its newest incarnation were applied, within [`REQUEST_WINDOW`]. A request
//!   behind the window or from an older incarnation is not applied, because the table no longer knows whether it
//!   already was.
//! - **Byzantine faults.** A client repeats a request until enough replicas have replied, so replies are kept (TOCS
//!   §4.1): for each origin up to [`MAX_INCARNATIONS`] incarnations, and for each incarnation, the last
//!   [`REPLY_WINDOW`] counters. A copy of a request gets the same reply, byte for byte, even after a restart or a
//!   snapshot. If there is one incarnation too many, the table drops the one that was idle the longest, and from then
//!   on accepts no new incarnation with a number up to the dropped one. This limits an origin to 32 MiB of replies and
//!   1 MiB of ids. There are only as many origins as client keys, because a protocol orders no other requests.
//!
//! In a snapshot, the table consists of [parts](TablePart) of limited size, each with a digest: one for each origin,
//! followed by one for each of its incarnations if replies are kept.

mod ids;
mod replies;

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use ids::Ids;
pub use ids::REQUEST_WINDOW;
pub use replies::{INCARNATION_REPLY_BYTES, MAX_INCARNATIONS, REPLY_WINDOW};
use replies::{Incarnation, OriginHeader, ReplyTable};

use crate::{
    Decode, DecodeError, Digest, FaultModel, KeyChanges, NodeId, Outcome, Reader, RequestId, RequestStatus,
};

/// The tag of a snapshot part that describes an origin (a node or client that proposes requests).
const ORIGIN_TAG: u8 = 0;
/// The tag of a snapshot part that holds the replies for one incarnation (one start) of a client.
const INCARNATION_TAG: u8 = 1;

/// Records which requests of each node or client were applied, so that no request is applied twice. A clone shares its
/// data with the original.
#[derive(Clone, Debug, PartialEq)]
pub struct ClientTable(Table);

#[derive(Clone, Debug, PartialEq)]
enum Table {
    Ids(Ids),
    Replies(ReplyTable),
}

impl Default for ClientTable {
    fn default() -> Self {
        Self::new(FaultModel::Crash)
    }
}

impl ClientTable {
    /// An empty table.
    pub fn new(fault_model: FaultModel) -> Self {
        Self(match fault_model {
            FaultModel::Crash => Table::Ids(Ids::default()),
            FaultModel::Byzantine => Table::Replies(ReplyTable::default()),
        })
    }

    /// Whether a request was applied, and its reply if that is kept.
    pub fn request_status(&self, id: RequestId) -> RequestStatus {
        match &self.0 {
            Table::Ids(ids) if ids.has(id) => RequestStatus::Executed(Outcome::Forgotten),
            Table::Ids(_) => RequestStatus::NotExecuted,
            Table::Replies(table) => table.request_status(id),
        }
    }

    /// Checks whether the table refuses all further requests from this `incarnation` of `origin`. If so, returns the
    /// number that the origin's next incarnation must exceed.
    ///
    /// An origin is a node or client that proposes requests, and each start of an origin is a new incarnation.
    pub fn superseding(&self, origin: NodeId, incarnation: u64) -> Option<u64> {
        match (&self.0, self.request_status(RequestId { origin, incarnation, counter: u64::MAX })) {
            (Table::Ids(ids), _) => ids.newest_incarnation(origin).filter(|newest| *newest > incarnation),
            (_, RequestStatus::Executed(Outcome::IncarnationEnded { newest })) => Some(newest),
            _ => None,
        }
    }

    /// Marks a new request as applied. If replies are kept, encodes and returns the request's reply, if it has one.
    pub fn record(&mut self, id: RequestId, encode_reply: impl FnOnce() -> Option<Bytes>) -> Option<Bytes> {
        match &mut self.0 {
            Table::Ids(ids) => {
                assert!(ids.admit(id), "a request is applied only once");
                None
            }
            Table::Replies(table) => {
                let encoded = encode_reply();
                table.executed(id, encoded.clone());
                encoded
            }
        }
    }

    /// Forgets the requests of each client whose signing key has changed. Called when a configuration with these `keys`
    /// takes effect.
    pub fn set_keys(&mut self, keys: &KeyChanges) {
        if let Table::Replies(table) = &mut self.0 {
            table.change_keys(keys);
        }
    }
}

/// Identifies a part of a [`ClientTable`] that is being written to a snapshot.
///
/// The fields are the position of an origin in the table, and one of its incarnations (`None` for the origin's own
/// part). An origin is a node or client that proposes requests, and each start of an origin is a new incarnation.
#[derive(Clone, Copy, Debug)]
pub struct TablePartId(u32, Option<u64>);

/// A part of a [`ClientTable`] that was decoded from a snapshot, but not yet verified.
#[derive(Debug)]
pub struct TablePart(Part);

#[derive(Debug)]
enum Part {
    Ids(Ids),
    Origin(OriginHeader),
    Incarnation(Incarnation),
}

/// Where a [`TablePart`] from a snapshot belongs in the client table.
#[derive(Clone, Copy, Debug)]
pub enum TablePlace {
    /// The snapshot part adds a new origin to the client table. An origin is a node or client that proposes requests.
    Origin,
    /// The part holds the replies for one incarnation of a client. The fields are the client's id and the incarnation's
    /// number.
    Incarnation(NodeId, u64),
}

/// Writing the table to a snapshot, and restoring it.
impl ClientTable {
    /// Returns the digest of each section of the table, by section number.
    ///
    /// A section covers the requests of one node or client. Only what has changed since the last call is hashed again.
    pub fn digests(&mut self) -> BTreeMap<u32, Digest> {
        match &mut self.0 {
            Table::Ids(ids) => ids.section_digests(),
            Table::Replies(table) => table.section_digests(),
        }
    }

    /// The parts into which a snapshot splits the table, in order, each with its approximate size in bytes.
    pub fn parts(&self) -> Vec<(TablePartId, usize)> {
        match &self.0 {
            Table::Ids(ids) => (0..).map(|number| TablePartId(number, None)).zip(ids.weights()).collect(),
            Table::Replies(table) => (0..)
                .zip(table.weights())
                .flat_map(|(number, (weight, incarnations))| {
                    let part = move |(incarnation, weight)| (TablePartId(number, Some(incarnation)), weight);
                    std::iter::once((TablePartId(number, None), weight))
                        .chain(incarnations.into_iter().map(part))
                })
                .collect(),
        }
    }

    /// Appends one part of the table to `buf`, for a snapshot.
    ///
    /// The first byte, 0 or 1, identifies the kind of part. The table's [digests](Self::digests) must be up to date.
    pub fn encode_part(&self, TablePartId(number, incarnation): TablePartId, buf: &mut BytesMut) {
        buf.put_u8(if incarnation.is_some() { INCARNATION_TAG } else { ORIGIN_TAG });
        match (&self.0, incarnation) {
            (Table::Ids(ids), _) => ids.encode_section(number, buf),
            (Table::Replies(table), None) => table.encode_section(number, buf),
            (Table::Replies(table), Some(incarnation)) => table.encode_incarnation(number, incarnation, buf),
        }
    }

    /// Decodes a snapshot part whose first byte, `kind`, was already read. Returns the part and its digest.
    pub fn decode_part(&self, kind: u8, reader: &mut Reader) -> Result<(TablePart, Digest), DecodeError> {
        let (part, digest) = match (kind, &self.0) {
            (ORIGIN_TAG, Table::Ids(_)) => {
                Ids::decode_section(reader).map(|(ids, digest)| (Part::Ids(ids), digest))?
            }
            (ORIGIN_TAG, Table::Replies(_)) => {
                let header = OriginHeader::decode(reader)?;
                let digest = header.digest();
                (Part::Origin(header), digest)
            }
            (INCARNATION_TAG, _) => Incarnation::decode_with_digest(reader)
                .map(|(state, digest)| (Part::Incarnation(state), digest))?,
            _ => return Err(DecodeError::Invalid { what: "the kind of a part", value: kind.into() }),
        };
        Ok((TablePart(part), digest))
    }

    /// Restores one part of the client table from a snapshot.
    ///
    /// The caller must have verified the part's digest, and that the part [fits](TablePart::fits) `place`.
    pub fn restore(&mut self, place: TablePlace, part: TablePart) {
        match (part.0, place, &mut self.0) {
            (Part::Ids(section), _, Table::Ids(ids)) => ids.restore_section(section),
            (Part::Origin(header), _, Table::Replies(table)) => table.restore_origin(&header),
            (
                Part::Incarnation(state),
                TablePlace::Incarnation(origin, incarnation),
                Table::Replies(table),
            ) => {
                table.restore_incarnation(origin, incarnation, state);
            }
            _ => {}
        }
    }

    /// Encodes the whole table, as the number of its parts and the parts.
    pub(super) fn encode(&mut self, buf: &mut BytesMut) {
        self.digests();
        let parts = self.parts();
        buf.put_u32_le(parts.len() as u32);
        for (part, _) in parts {
            self.encode_part(part, buf);
        }
    }

    /// Decodes a complete client table from `reader` into `self`, which must be empty. The bytes must already have been
    /// verified.
    pub(super) fn decode_from(&mut self, reader: &mut Reader) -> Result<(), DecodeError> {
        let mut next = Vec::new();
        for _ in 0..reader.u32()? {
            let (part, _) = self.decode_part(reader.u8()?, reader)?;
            let place = next.pop().unwrap_or(TablePlace::Origin);
            next.extend(part.children().rev().map(|(place, _)| place));
            self.restore(place, part);
        }
        Ok(())
    }
}

impl TablePart {
    /// Whether this part is of the kind that belongs in `place`.
    pub fn fits(&self, place: TablePlace) -> bool {
        matches!(self.0, Part::Incarnation(_)) == matches!(place, TablePlace::Incarnation(..))
    }

    /// Returns the parts that must follow this one in a snapshot, each with its expected digest.
    ///
    /// Only a part that describes an origin (a node or client that proposes requests) has children. It has one child
    /// for each incarnation (start) of that origin whose replies are kept.
    pub fn children(&self) -> impl DoubleEndedIterator<Item = (TablePlace, Digest)> {
        let header = if let Part::Origin(header) = &self.0 { Some(header) } else { None };
        header.into_iter().flat_map(|OriginHeader { id, incarnations, .. }| {
            incarnations
                .iter()
                .map(|(incarnation, digest)| (TablePlace::Incarnation(*id, *incarnation), *digest))
        })
    }
}
