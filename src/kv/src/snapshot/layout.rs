//! [`Layout`]: how a snapshot of a store is split into pieces, and what the pieces contain.
//!
//! The state is a Merkle DAG with nodes of limited size. The pieces contain this DAG in depth-first order, split
//! between nodes, so a reader always knows the digest of a node before the node arrives. Hash chains (the blocks of a
//! bucket, the versions of a key) are stored from their end: each part contains the digest of what precedes it.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};
use consensusctl_core::machine::{MAX_PIECE_BYTES, TablePartId};
use consensusctl_core::{Decode, Digest, Encode, Reader, State, probe, put_bytes};

use crate::mvcc::bucket::{Bucket, BucketSlot, HISTORIES_PER_BLOCK, HashPrefix};
use crate::mvcc::history::History;
use crate::mvcc::version::Version;
use crate::store::Store;

/// The tags that identify each part of a snapshot piece. Tags 0 and 1 belong to the client table.
pub(crate) mod kind {
    pub(crate) const SESSIONS: u8 = 2;
    pub(crate) const BLOCK: u8 = 3;
    pub(crate) const OUTLINE: u8 = 4;
    pub(crate) const FIRST_RUN: u8 = 5;
    pub(crate) const RUN: u8 = 6;
    pub(crate) const LEASES: u8 = 7;
}

/// A part of a snapshot that is transferred and verified as a unit.
#[derive(Debug)]
enum PieceNode {
    Clients(TablePartId),
    /// The group of client sessions with this section number.
    Sessions(u64),
    /// A section of leases.
    Leases(u64),
    /// A block of consecutive key histories in a bucket, and the digest of the bucket's earlier blocks.
    Block(SlotRange, Digest),
    /// Like `Block`, but for a block that is too large to send whole. It holds only the hash of each key's history. The
    /// histories follow as separate nodes.
    Outline(SlotRange, Digest),
    /// Consecutive versions of one key, and the hash of the key's earlier versions (`None` if there are no earlier
    /// versions).
    Run {
        place: SlotRange,
        versions: Range<usize>,
        before: Option<Digest>,
    },
}

/// A range of consecutive key histories in one bucket.
#[derive(Clone, Debug)]
struct SlotRange {
    bucket: u32,
    slots: Range<usize>,
}

/// Describes which parts of the state go into each piece of a snapshot, apart from the manifest (piece 0).
#[derive(Debug, Default)]
pub(crate) struct Layout {
    /// The `PieceNode`s of all pieces; each piece refers to a range of this list. Those for buckets come last, in
    /// bucket order.
    nodes: Vec<PieceNode>,
    pieces: Vec<Piece>,
}

#[derive(Debug)]
struct Piece {
    nodes: Range<usize>,
    /// The approximate size of this snapshot piece, in bytes.
    bytes: usize,
}

/// A part of an abridged piece: a snapshot piece that omits the data which its receiver already has.
#[derive(Debug, Encode, Decode)]
enum Fragment {
    /// Snapshot data that is sent verbatim, rather than as a reference to data that the receiver already has.
    Literal(Bytes),
    /// A reference to data that the receiver already has: the node at `position` among the nodes of `bucket`.
    Shared { bucket: u32, position: u32 },
}

/// The sentinel that replaces the node count at the start of a piece which omits data that the receiver already has.
const ABRIDGED_MARKER: u32 = 0;

impl Layout {
    /// Splits a store into pieces of about `bytes`. A piece is larger only if it contains a single version or part that
    /// is larger.
    pub(crate) fn of(store: &State<Store>, bytes: usize) -> Self {
        let mut builder = LayoutBuilder { limit: bytes, layout: Self::default() };
        for (part, weight) in store.clients.parts() {
            builder.add(PieceNode::Clients(part), weight);
        }
        for (number, weight) in store.sessions.weights() {
            builder.add(PieceNode::Sessions(number), weight);
        }
        for (number, weight) in store.mvcc.leases.weights() {
            builder.add(PieceNode::Leases(number), weight);
        }
        store.mvcc.tree.filled_buckets().for_each(|(number, bucket)| builder.add_bucket(number, bucket));
        builder.layout
    }

    /// The number of pieces after the manifest.
    pub(crate) fn len(&self) -> usize {
        self.pieces.len()
    }

    /// Encodes a piece of `store`, which must be the store of this layout. Piece 0 is the first after the manifest.
    pub(crate) fn encode(&self, store: &State<Store>, number: usize) -> Option<Bytes> {
        let Piece { nodes, bytes } = self.pieces.get(number)?;
        let mut buf = BytesMut::with_capacity(bytes + bytes / 8);
        buf.put_u32_le(nodes.len() as u32);
        for node in &self.nodes[nodes.clone()] {
            node.encode(store, &mut buf);
        }
        Some(buf.freeze())
    }

    /// Encodes a piece of `store` without the content of the buckets that the receiver has.
    pub(crate) fn abridge(
        &self,
        store: &State<Store>,
        number: usize,
        has: impl Fn(u32) -> bool,
    ) -> Option<Bytes> {
        let nodes = self.pieces.get(number)?.nodes.clone();
        let shared = |at: usize| self.nodes[at].bucket().filter(|bucket| has(*bucket));
        if nodes.clone().all(|at| shared(at).is_none()) {
            return self.encode(store, number);
        }
        let mut fragments = Vec::new();
        let mut literal = BytesMut::new();
        literal.put_u32_le(nodes.len() as u32);
        for at in nodes {
            let Some(bucket) = shared(at) else {
                self.nodes[at].encode(store, &mut literal);
                continue;
            };
            fragments.extend((!literal.is_empty()).then(|| Fragment::Literal(literal.split().freeze())));
            fragments.push(Fragment::Shared { bucket, position: (at - self.first_of(bucket)) as u32 });
        }
        fragments.push(Fragment::Literal(literal.freeze()));
        probe!(Bft, "a piece leaves out buckets that its receiver has");
        Some((ABRIDGED_MARKER, fragments).to_bytes())
    }

    /// Reconstructs a full snapshot piece from the output of [`abridge`](Self::abridge), taking the omitted buckets
    /// from `store`.
    ///
    /// Returns `None` if `piece` is not abridged, or is invalid.
    pub(crate) fn complete(&self, store: &State<Store>, piece: Bytes) -> Option<Bytes> {
        let mut reader = Reader::new(piece);
        reader.u32().ok().filter(|first| *first == ABRIDGED_MARKER)?;
        let fragments = reader.list().ok()?;
        let mut buf = BytesMut::new();
        reader.finish().ok()?;
        for fragment in fragments {
            match fragment {
                Fragment::Literal(bytes) => buf.put_slice(&bytes),
                Fragment::Shared { bucket, position } => {
                    self.nodes[self.first_of(bucket)..].get(position as usize)?.encode(store, &mut buf);
                }
            }
            if buf.len() > MAX_PIECE_BYTES {
                return None;
            }
        }
        Some(buf.freeze())
    }

    /// Returns the index in `nodes` at which the entries for `bucket` start.
    fn first_of(&self, bucket: u32) -> usize {
        self.nodes.partition_point(|node| node.bucket() < Some(bucket))
    }
}

struct LayoutBuilder {
    limit: usize,
    layout: Layout,
}

impl LayoutBuilder {
    fn add(&mut self, node: PieceNode, weight: usize) {
        let Layout { nodes, pieces } = &mut self.layout;
        match pieces.last_mut().filter(|piece| piece.bytes + weight <= self.limit) {
            Some(piece) => (piece.nodes.end, piece.bytes) = (piece.nodes.end + 1, piece.bytes + weight),
            None => pieces.push(Piece { nodes: nodes.len()..nodes.len() + 1, bytes: weight }),
        }
        nodes.push(node);
    }

    /// Adds a bucket's blocks, the last one first.
    fn add_bucket(&mut self, number: u32, bucket: &Bucket) {
        for (block, before) in bucket.before_blocks().into_iter().enumerate().rev() {
            probe!("a bucket has several blocks", if block > 0);
            let first = block * HISTORIES_PER_BLOCK;
            let slots = first..bucket.slots().len().min(first + HISTORIES_PER_BLOCK);
            let content = &bucket.slots()[slots.clone()];
            let weight = 40 + content.iter().map(|slot| slot.history.weight()).sum::<usize>();
            let place = SlotRange { bucket: number, slots: slots.clone() };
            if weight <= self.limit {
                self.add(PieceNode::Block(place, before), weight);
                continue;
            }
            self.add(PieceNode::Outline(place, before), 40 + 32 * content.len());
            for (at, slot) in slots.zip(content).rev() {
                self.add_history(&SlotRange { bucket: number, slots: at..at + 1 }, &slot.history);
            }
        }
    }

    /// Adds a key's history as groups of consecutive versions, the newest group first.
    fn add_history(&mut self, place: &SlotRange, history: &History) {
        let starts = starts_of_runs(history, self.limit);
        let chains = chains_at(history, &starts);
        probe!("the history of a key spans several pieces", if starts.len() > 1);
        let mut end = history.len();
        for (start, before) in starts.into_iter().zip(chains).rev() {
            let weight = (start..end).map(|version| history.version(version).weight()).sum::<usize>();
            let weight = weight + if before.is_some() { 40 } else { 12 + history.key().len() };
            self.add(PieceNode::Run { place: place.clone(), versions: start..end, before }, weight);
            end = start;
        }
    }
}

/// Splits a history into runs of consecutive versions, and returns the position at which each run starts, oldest first.
///
/// Runs are filled from the newest version backward, up to `limit` bytes each.
fn starts_of_runs(history: &History, limit: usize) -> Vec<usize> {
    let mut starts = Vec::new();
    let mut bytes = 0;
    for number in (0..history.len()).rev() {
        let weight = history.version(number).weight();
        if bytes + weight > limit && bytes > 0 {
            starts.push(number + 1);
            bytes = 0;
        }
        bytes += weight;
    }
    starts.push(0);
    starts.reverse();
    starts
}

/// For each position in `starts`, returns the hash chain of the versions before that position; `None` for position 0.
fn chains_at(history: &History, starts: &[usize]) -> Vec<Option<Digest>> {
    let mut chain = HashPrefix::hash(history.key());
    let mut done = 0;
    let mut chain_at = |start: usize| {
        chain = (done..start).fold(chain, |chain, number| history.version(number).content().link(&chain));
        done = start;
        (start > 0).then_some(chain)
    };
    starts.iter().map(|start| chain_at(*start)).collect()
}

impl PieceNode {
    fn bucket(&self) -> Option<u32> {
        match self {
            Self::Clients(_) | Self::Sessions(_) | Self::Leases(_) => None,
            Self::Block(place, _) | Self::Outline(place, _) | Self::Run { place, .. } => Some(place.bucket),
        }
    }

    fn encode(&self, store: &State<Store>, buf: &mut BytesMut) {
        match self {
            Self::Clients(part) => store.clients.encode_part(*part, buf),
            Self::Sessions(number) => {
                buf.put_u8(kind::SESSIONS);
                store.sessions.encode_section(*number, buf);
            }
            Self::Leases(number) => {
                buf.put_u8(kind::LEASES);
                store.mvcc.leases.encode_section(*number, buf);
            }
            Self::Block(place, before) => {
                place.encode_head(kind::BLOCK, before, buf);
                place.slots(store).iter().for_each(|slot| slot.history.encode(buf));
            }
            Self::Outline(place, before) => {
                place.encode_head(kind::OUTLINE, before, buf);
                place.slots(store).iter().for_each(|slot| slot.chain().encode(buf));
            }
            Self::Run { place, versions, before } => {
                let history = &place.slots(store)[0].history;
                let run = versions.clone().map(|number| history.version(number));
                encode_run(history.key(), before.as_ref(), run, buf);
            }
        }
    }
}

impl SlotRange {
    fn slots<'a>(&self, store: &'a Store) -> &'a [BucketSlot] {
        &store.mvcc.tree.bucket(self.bucket as usize).slots()[self.slots.clone()]
    }

    fn encode_head(&self, kind: u8, before: &Digest, buf: &mut BytesMut) {
        buf.put_u8(kind);
        before.encode(buf);
        buf.put_u32_le(self.slots.len() as u32);
    }
}

fn encode_run<'a>(
    key: &[u8],
    before: Option<&Digest>,
    versions: impl ExactSizeIterator<Item = &'a Version>,
    buf: &mut BytesMut,
) {
    if let Some(before) = before {
        buf.put_u8(kind::RUN);
        before.encode(buf);
    } else {
        buf.put_u8(kind::FIRST_RUN);
        put_bytes(buf, key);
    }
    buf.put_u32_le(versions.len() as u32);
    versions.for_each(|version| version.content().encode(buf));
}
