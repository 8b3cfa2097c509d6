//! The log records of format 7, and the configurations in them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use consensusctl_core::{
    Committed, Configuration, Decode, DecodeError, Digest, DisasterRecovery, Encode as _, Epoch, Index,
    KeyChanges, Lsn, Member, NodeId, Protocol, Reader, Remains, SnapshotMeta, TrustedCluster,
};
use consensusctl_engine::{OpenError, Survivor};
use consensusctl_pbft::Pbft;
use consensusctl_raft::Raft;

type Records = Vec<(Lsn, Bytes)>;

/// A protocol that version 0.2 had.
pub(crate) trait ConvertLog: DisasterRecovery {
    /// Converts the records of `node`, whose newest snapshot is `saved`.
    fn convert_log(
        node: &Survivor,
        trusted: &TrustedCluster,
        saved: Option<SnapshotMeta>,
        records: Records,
    ) -> Result<ConvertedLog, OpenError>;
}

/// A log as the protocol of this version can read it.
pub(crate) struct ConvertedLog {
    pub(super) records: Records,
    /// The state after which the protocol is to look for slots.
    pub(super) snapshot: Option<SnapshotMeta>,
    /// The slots that lead from the saved snapshot to that state.
    pub(super) skipped: Vec<Committed>,
}

impl ConvertLog for Raft {
    fn convert_log(
        node: &Survivor,
        _: &TrustedCluster,
        saved: Option<SnapshotMeta>,
        records: Records,
    ) -> Result<ConvertedLog, OpenError> {
        let convert = |(lsn, record)| Ok((lsn, raft_record(record).map_err(malformed(node, lsn))?));
        let records = records.into_iter().map(convert).collect::<Result<_, OpenError>>()?;
        Ok(ConvertedLog { records, snapshot: saved, skipped: Vec::new() })
    }
}

fn raft_record(record: Bytes) -> Result<Bytes, DecodeError> {
    const HARD_STATE: u8 = 1;
    const ENTRY: u8 = 2;
    const COMMIT: u8 = 4;
    const OLD_HARD_STATE_WITH_INCARNATIONS: u8 = 4;
    const OLD_COMMIT: u8 = 5;
    const CONFIGURATION_PAYLOAD: u8 = 2;

    let mut reader = Reader::new(record.clone());
    let mut converted = BytesMut::new();
    match reader.u8()? {
        ENTRY => {
            let position = <(Index, Epoch)>::decode(&mut reader)?;
            if reader.u8()? != CONFIGURATION_PAYLOAD {
                return Ok(record);
            }
            (ENTRY, position).encode(&mut converted);
            (CONFIGURATION_PAYLOAD, configuration(&mut reader)?).encode(&mut converted);
            // The request for the change keeps its old encoding, because the store only answers it.
            converted.put_slice(&record[record.len() - reader.remaining()..]);
        }
        OLD_HARD_STATE_WITH_INCARNATIONS => {
            (HARD_STATE, <(Epoch, Option<NodeId>)>::decode(&mut reader)?).encode(&mut converted);
        }
        OLD_COMMIT => (COMMIT, Index::decode(&mut reader)?).encode(&mut converted),
        _ => return Ok(record),
    }
    Ok(converted.freeze())
}

/// Requests for membership changes and their certificates are signed in the old encoding, so this version can neither
/// convert nor verify them. Instead, each log is followed up to its own last change, as the replica itself would do. The
/// protocol continues from there, and verifies the certificates of all later slots that the replica has not decided.
impl ConvertLog for Pbft {
    fn convert_log(
        node: &Survivor,
        trusted: &TrustedCluster,
        saved: Option<SnapshotMeta>,
        records: Records,
    ) -> Result<ConvertedLog, OpenError> {
        let mut kept = Vec::new();
        let mut changes = BTreeMap::new();
        for (lsn, record) in records {
            match pbft_record(record.clone()).map_err(malformed(node, lsn))? {
                PbftRecord::Unchanged => kept.push((lsn, record)),
                PbftRecord::Change(next) => drop(changes.insert(next.index, Arc::new(next))),
                PbftRecord::Needless => {}
            }
        }
        let mut skipped = own_slots(node, trusted, saved.clone(), &kept)?;
        let mut snapshot = saved;
        let mut up_to_last_change = 0;
        for (position, slot) in skipped.iter_mut().enumerate() {
            slot.configuration = changes.remove(&slot.index);
            if let Some(next) = &slot.configuration {
                up_to_last_change = position + 1;
                snapshot = Some(SnapshotMeta {
                    index: slot.index,
                    epoch: slot.epoch,
                    configuration: Configuration::clone(next),
                    digest: Digest::default(),
                    pieces: 0,
                });
            }
        }
        skipped.truncate(up_to_last_change);
        Ok(ConvertedLog { records: kept, snapshot, skipped })
    }
}

/// The slots after `snapshot`, according to one replica's `records` alone.
fn own_slots(
    node: &Survivor,
    trusted: &TrustedCluster,
    snapshot: Option<SnapshotMeta>,
    records: &Records,
) -> Result<Vec<Committed>, OpenError> {
    let mut remains = Remains { id: node.id, intact: None, key: node.key, snapshot, records: Vec::new() };
    for (lsn, record) in records {
        let record = <Pbft as Protocol>::Record::from_bytes(record.clone()).map_err(malformed(node, *lsn))?;
        remains.records.push((*lsn, record));
    }
    match Pbft::salvage(trusted, vec![remains]).remove(0) {
        Ok(salvaged) => Ok(salvaged.slots),
        Err(source) => Err(OpenError::Recover { path: node.dir.clone(), source }),
    }
}

/// What a record of PBFT means for a recovery.
enum PbftRecord {
    /// It is about a slot or a stable checkpoint, and has the current encoding.
    Unchanged,
    /// It says that this configuration has begun.
    Change(Configuration),
    /// Only a running replica needs it.
    Needless,
}

fn pbft_record(record: Bytes) -> Result<PbftRecord, DecodeError> {
    const PRE_PREPARE: u8 = 1;
    const PREPARED: u8 = 2;
    const COMMITTED: u8 = 3;
    const STABLE: u8 = 5;
    const MEMBERS: u8 = 9;
    const DECISION: u8 = 10;
    /// A view, a sequence number, a digest, a replica and its signature.
    const COMMIT_BYTES: usize = 8 + 8 + 32 + 8 + 64;

    let mut reader = Reader::new(record);
    Ok(match reader.u8()? {
        PRE_PREPARE | PREPARED | COMMITTED | STABLE => PbftRecord::Unchanged,
        MEMBERS => PbftRecord::Change(configuration(&mut reader)?),
        DECISION => {
            let _sequence = reader.u64()?;
            let _commits = reader.list::<[u8; COMMIT_BYTES]>()?;
            if reader.bool()? {
                PbftRecord::Change(configuration(&mut reader)?)
            } else {
                PbftRecord::Needless
            }
        }
        _ => PbftRecord::Needless,
    })
}

fn malformed(node: &Survivor, lsn: Lsn) -> impl FnOnce(DecodeError) -> OpenError {
    move |source| OpenError::Record { lsn, path: node.dir.clone(), source }
}

/// Decodes the metadata in the header of a snapshot.
pub(super) fn snapshot_meta(reader: &mut Reader) -> Result<SnapshotMeta, DecodeError> {
    Ok(SnapshotMeta {
        index: Index::decode(reader)?,
        epoch: Epoch::decode(reader)?,
        configuration: configuration(reader)?,
        digest: Digest::decode(reader)?,
        pieces: reader.u32()?,
    })
}

/// Decodes a configuration. Its optional parts are announced in the place of the number of members.
fn configuration(reader: &mut Reader) -> Result<Configuration, DecodeError> {
    const PREVIOUS_FIRST: u32 = u32::MAX - 1;
    const REMOVED_FIRST: u32 = u32::MAX;
    const WITH_KEYS: u32 = 1 << 31;

    let index = Index::decode(reader)?;
    let mut count = reader.u32()?;
    let mut previous = Index::ZERO;
    if count == PREVIOUS_FIRST {
        previous = Index::decode(reader)?;
        count = reader.u32()?;
    }
    let mut removed = BTreeSet::<NodeId>::new();
    if count == REMOVED_FIRST {
        removed = Decode::decode(reader)?;
        count = reader.u32()?;
    }
    let members = (0..count & !WITH_KEYS).map(|_| <(NodeId, Member)>::decode(reader));
    let members = members.collect::<Result<BTreeMap<_, _>, _>>()?;
    let keys = if count & WITH_KEYS == 0 { KeyChanges::new() } else { Decode::decode(reader)? };
    // Only decoding can build a configuration with all its fields.
    let mut converted = BytesMut::new();
    (index, previous).encode(&mut converted);
    members.encode(&mut converted);
    removed.encode(&mut converted);
    keys.encode(&mut converted);
    Configuration::from_bytes(converted.freeze())
}
