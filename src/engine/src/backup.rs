//! [`Backup`]: the state of a replica in one file, from which a new cluster can start.
//!
//! `docs/internals/wal-format.md` describes the format.

use std::io::{self, Read, Write};
use std::iter;
use std::path::Path;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use consensusctl_core::machine::{MAX_PIECE_BYTES, Restore, RestoreError, Snapshot};
use consensusctl_core::{
    BootstrapMember, Configuration, DataId, Decode, DecodeError, Digest, DisasterRecovery, Encode,
    FaultModel, Index, Lsn, Reader, Sha256, SnapshotMeta, State, StateMachine, WallTime,
};
use consensusctl_wal::{DataDir, Disk, Identity, WalError, WalOptions, write_revocations};

use crate::{Attestation, KeptState};

/// The first bytes of every backup file.
const MAGIC: &[u8; 8] = b"CCTLCOPY";
/// The version of the backup format.
const FORMAT_VERSION: u32 = 2;
/// The format of the backups of version 0.2. Only their pieces differ.
const FORMAT_OF_0_2: u32 = 1;
/// The flag next to the header's format version that encodes [`BackupOrigin::may_be_behind`].
const MAY_BE_BEHIND: u32 = 1 << 16;
/// The flag that says that [`BackupOrigin::revocations`] follow the header.
const HAS_REVOCATIONS: u32 = 1 << 17;

/// The alignment of a backup, in bytes: the length of everything before the checksum is a multiple of this size. etcd's
/// clients check the alignment.
const SECTOR_BYTES: usize = 512;

/// The size of a backup's header up to the name of the protocol, in bytes.
const FIXED_BYTES: u64 = 64;

/// The maximum number of bytes that are reserved before a part of a backup is read. The buffer grows further only as
/// data arrives, so a damaged length cannot reserve much memory.
const MAX_RESERVED_BYTES: u64 = 1 << 20;

/// The maximum size in bytes of the signatures and membership proofs after a backup: enough for thousands of membership
/// changes.
const MAX_ATTESTATION_BYTES: u64 = 64 << 20;

/// Restores and verifies the state with this index and digest from all pieces of a backup of version 0.2. The first
/// argument is the empty state.
pub type Convert<M> = fn(State<M>, Index, Digest, Vec<Bytes>) -> Result<State<M>, RestoreError>;

/// The state of a replica, read from a backup and checked.
#[derive(Debug)]
pub struct Backup<M> {
    /// The cluster that the backup was taken from.
    pub origin: BackupOrigin,
    /// The digest of the state.
    pub digest: Digest,
    /// The restored state, which matches `digest`.
    pub state: State<M>,
    /// The signatures of replicas, if there are any. The signatures were not checked.
    pub attestation: Option<Attestation>,
    /// What was lost when the backup was converted from another format, one sentence each.
    pub notes: Vec<String>,
}

impl<M> Backup<M> {
    /// What to tell an operator who restores the backup.
    pub fn warnings(&self) -> Vec<String> {
        let behind = "the backup was saved without a quorum, so it may lack acknowledged writes";
        self.origin.may_be_behind.then(|| behind.to_owned()).into_iter().chain(self.notes.clone()).collect()
    }
}

/// Where a backup comes from.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupOrigin {
    /// The id of the cluster that the backup was taken from.
    pub cluster_id: u64,
    /// The consensus protocol of the cluster from which the backup was taken.
    ///
    /// It decides how the state is read, because each protocol keeps different data about past requests. The new
    /// cluster may run another protocol.
    pub protocol: String,
    /// Whether the state was saved without a quorum, so that it may lack acknowledged writes.
    pub may_be_behind: bool,
    /// The certificates that the cluster has revoked. The new cluster may have the same CA.
    pub revocations: Bytes,
}

/// Why a file cannot be used as a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file cannot be read.
    #[error("{0}")]
    Read(#[from] io::Error),
    /// The file does not begin like a backup.
    #[error("it is not a backup")]
    NotABackup,
    /// Another version of this program wrote the backup.
    #[error(
        "it has format {found}, but this version reads format {FORMAT_VERSION}: use the version that wrote it"
    )]
    OtherFormat {
        /// The format of the backup.
        found: u32,
    },
    /// This version does not know the backup's protocol.
    #[error("it is from a cluster with the unknown protocol {0}")]
    UnknownProtocol(String),
    /// The file ends early.
    #[error("it is incomplete")]
    Incomplete,
    /// A checksum or digest does not match.
    #[error("it is damaged: {0}")]
    Damaged(String),
}

impl From<RestoreError> for BackupError {
    fn from(error: RestoreError) -> Self {
        Self::Damaged(error.to_string())
    }
}

/// What a backup says before its pieces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupHeader {
    /// The cluster that the backup was taken from.
    pub origin: BackupOrigin,
    /// The index of the last slot that the state has executed.
    pub index: Index,
    /// The digest of the state.
    pub digest: Digest,
    /// The number of pieces.
    pieces: u32,
}

impl BackupHeader {
    /// Encodes the chunks of a backup file with these `pieces`, up to its checksum.
    fn parts_with<I: Iterator<Item = Bytes>>(&self, pieces: I) -> impl Iterator<Item = Bytes> + use<I> {
        let BackupOrigin { cluster_id, protocol, may_be_behind, revocations } = &self.origin;
        let mut header = BytesMut::from(&MAGIC[..]);
        let has_revocations = !revocations.is_empty();
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        header.put_u32_le(
            FORMAT_VERSION | flag(*may_be_behind, MAY_BE_BEHIND) | flag(has_revocations, HAS_REVOCATIONS),
        );
        header.put_u64_le(*cluster_id);
        header.put_u64_le(self.index.0);
        header.put_slice(&self.digest.0);
        header.put_u32_le(self.pieces);
        header.put_slice(&with_length(protocol.as_bytes()));
        if has_revocations {
            header.put_slice(&with_length(revocations));
        }
        let parts = iter::once(header.freeze()).chain(pieces.map(|piece| with_length(&piece)));
        let mut bytes = 0;
        parts.map(Some).chain([None]).map(move |part| {
            let part = part.unwrap_or_else(|| vec![0; padding(bytes)].into());
            bytes += part.len();
            part
        })
    }
}

/// Encodes `snapshot` as the chunks of a backup file, in order. The checksum that ends the file is not included.
pub fn backup_parts<'a>(
    origin: &BackupOrigin,
    snapshot: &'a dyn Snapshot,
) -> impl Iterator<Item = Bytes> + use<'a> {
    let pieces = snapshot.pieces();
    let header =
        BackupHeader { origin: origin.clone(), index: snapshot.index(), digest: snapshot.digest(), pieces };
    header.parts_with((0..pieces).filter_map(|number| snapshot.piece(number)))
}

/// Writes a backup of this state.
pub fn write_backup(
    origin: &BackupOrigin,
    snapshot: &dyn Snapshot,
    output: &mut dyn Write,
) -> io::Result<()> {
    write_parts(backup_parts(origin, snapshot), output)
}

/// Writes the chunks of a backup, and their checksum.
fn write_parts(parts: impl Iterator<Item = Bytes>, output: &mut dyn Write) -> io::Result<()> {
    let mut checksum = Sha256::new();
    for part in parts {
        checksum.update(&part);
        output.write_all(&part)?;
    }
    output.write_all(&checksum.finalize().0)
}

/// Copies a backup from a source that may lie, and holds only one piece at a time.
pub struct BackupCopy<R> {
    /// What the source says about the backup. The copy gets this header, with any changes.
    pub header: BackupHeader,
    input: BackupReader<R>,
}

impl<R: Read> BackupCopy<R> {
    /// Reads the header of the backup in `input`.
    pub fn begin(input: R) -> Result<Self, BackupError> {
        let mut input = BackupReader::new(input, MAX_PIECE_BYTES as u64);
        let (_, header) = input.header(&[FORMAT_VERSION])?;
        Ok(Self { header, input })
    }

    /// Writes the copy, up to the first piece that fails its `check`. What follows the pieces in the source is not read.
    pub fn write_to(
        self,
        output: &mut dyn Write,
        mut check: impl FnMut(u32, Bytes) -> Result<(), RestoreError>,
    ) -> Result<(), BackupError> {
        let Self { header, mut input } = self;
        let mut next = |number| {
            let piece = input.take_with_length()?;
            check(number, piece.clone())?;
            Ok(piece)
        };
        let mut outcome = Ok(());
        let pieces =
            (0..header.pieces).map_while(|number| next(number).map_err(|why| outcome = Err(why)).ok());
        write_parts(header.parts_with(pieces), output)?;
        outcome
    }
}

/// Appends an attestation to a complete backup.
pub fn write_attestation(attestation: &Attestation, output: &mut dyn Write) -> io::Result<()> {
    let bytes = attestation.to_bytes();
    output.write_all(&bytes)?;
    output.write_all(&Sha256::digest(&bytes).0)
}

/// The number of zeros that pad `bytes` bytes to a whole sector.
fn padding(bytes: usize) -> usize {
    bytes.next_multiple_of(SECTOR_BYTES) - bytes
}

fn with_length(bytes: &[u8]) -> Bytes {
    let mut all = BytesMut::with_capacity(4 + bytes.len());
    all.put_u32_le(bytes.len() as u32);
    all.put_slice(bytes);
    all.freeze()
}

impl<M: StateMachine> Backup<M> {
    /// Reads a backup and checks everything in it. `empty` is as for [`open`](crate::open). `fault_model` returns the fault
    /// model of a protocol, or `None` if there is no such protocol.
    pub fn read(
        input: impl Read,
        empty: M,
        fault_model: impl FnOnce(&str) -> Option<FaultModel>,
    ) -> Result<Self, BackupError> {
        Self::read_or_convert(input, empty, fault_model, None)
    }

    /// Like [`read`](Self::read), but with `convert` also accepts a backup of version 0.2.
    ///
    /// The result then has no attestation, because the replicas have signed the digest of the old format.
    pub fn read_or_convert(
        input: impl Read,
        empty: M,
        fault_model: impl FnOnce(&str) -> Option<FaultModel>,
        convert: Option<Convert<M>>,
    ) -> Result<Self, BackupError> {
        let mut input = BackupReader::new(input, u64::MAX);
        let formats =
            if convert.is_some() { &[FORMAT_VERSION, FORMAT_OF_0_2][..] } else { &[FORMAT_VERSION] };
        let (format, BackupHeader { origin, index, digest, pieces }) = input.header(formats)?;
        let Some(fault_model) = fault_model(&origin.protocol) else {
            return Err(BackupError::UnknownProtocol(origin.protocol));
        };
        let empty = State::new(empty, &Configuration::default(), fault_model);
        if let Some(convert) = convert.filter(|_| format == FORMAT_OF_0_2) {
            let pieces = (0..pieces).map(|_| input.take_with_length()).collect::<Result<_, _>>()?;
            input.finish()?;
            let mut state = convert(empty, index, digest, pieces)?;
            return Ok(Self { origin, digest: state.digest(), state, attestation: None, notes: Vec::new() });
        }
        let mut restore = M::restore(empty, index, digest);
        for number in 0..pieces {
            restore.add(number, input.take_with_length()?)?;
        }
        let attestation = input.finish()?;
        Ok(Self { origin, digest, state: restore.finish()?, attestation, notes: Vec::new() })
    }

    /// Restores this backup into a new data directory for `member`, and returns the metadata of the snapshot written
    /// there.
    ///
    /// `bootstrap` is the initial configuration of the new cluster. All of its members must be restored with the same
    /// state.
    pub fn restore_to<P: DisasterRecovery>(
        &mut self,
        disk: Arc<dyn Disk>,
        dir: &Path,
        (member, bootstrap): (&BootstrapMember, &Configuration),
        options: WalOptions,
    ) -> Result<SnapshotMeta, WalError> {
        let BootstrapMember { id, cluster_id, .. } = *member;
        let owner = Identity { cluster_id, node: id, protocol: P::NAME.to_owned() };
        let dir = DataDir::open(disk, dir, owner, options, Some(DataId::BOOTSTRAP), WallTime::default())?;
        if !self.origin.revocations.is_empty() {
            write_revocations(dir.disk(), dir.path(), dir.owner(), &self.origin.revocations)?;
        }
        let snapshot = self.state.snapshot();
        let configuration = Arc::new(bootstrap.clone());
        let meta = KeptState { epoch: P::FIRST_EPOCH, configuration, snapshot: Arc::clone(&snapshot) }.meta();
        let records = P::bootstrap_records(member, &meta);
        let mut writer = dir.open_snapshots()?.begin(meta.clone())?;
        for (number, piece) in (0..).zip((0..snapshot.pieces()).filter_map(|number| snapshot.piece(number))) {
            writer.put(number, &piece)?;
        }
        writer.finish()?;
        if !records.is_empty() {
            let (mut log, _) = dir.open_wal()?;
            let records: Vec<_> =
                (log.next_lsn().0..).map(Lsn).zip(records.iter().map(Encode::to_bytes)).collect();
            log.write(&records)?;
            log.sync()?;
        }
        Ok(meta)
    }
}

/// A backup that is being read.
struct BackupReader<R> {
    file: R,
    /// The checksum of everything read so far.
    checksum: Sha256,
    bytes: usize,
    /// The size limit for a piece, or for a field of the header.
    max_part_bytes: u64,
}

impl<R: Read> BackupReader<R> {
    fn new(file: R, max_part_bytes: u64) -> Self {
        Self { file, checksum: Sha256::new(), bytes: 0, max_part_bytes }
    }

    /// Reads the header of a backup that has one of these `formats`. Also returns the format.
    fn header(&mut self, formats: &[u32]) -> Result<(u32, BackupHeader), BackupError> {
        let mut head = Reader::new(self.take(FIXED_BYTES).map_err(|error| match error {
            BackupError::Incomplete => BackupError::NotABackup,
            error => error,
        })?);
        let damaged = |error: DecodeError| BackupError::Damaged(error.to_string());
        if head.array().map_err(damaged)? != *MAGIC {
            return Err(BackupError::NotABackup);
        }
        let found = head.u32().map_err(damaged)?;
        let format = found & !(MAY_BE_BEHIND | HAS_REVOCATIONS);
        if !formats.contains(&format) {
            return Err(BackupError::OtherFormat { found: format });
        }
        let cluster_id = head.u64().map_err(damaged)?;
        let index = Index::decode(&mut head).map_err(damaged)?;
        let digest = Digest::decode(&mut head).map_err(damaged)?;
        let pieces = head.u32().map_err(damaged)?;
        let protocol = String::from_utf8_lossy(&self.take_with_length()?).into_owned();
        let revocations = if found & HAS_REVOCATIONS == 0 { Bytes::new() } else { self.take_with_length()? };
        let origin =
            BackupOrigin { cluster_id, protocol, may_be_behind: found & MAY_BE_BEHIND != 0, revocations };
        Ok((format, BackupHeader { origin, index, digest, pieces }))
    }

    fn take(&mut self, count: u64) -> Result<Bytes, BackupError> {
        let mut bytes = Vec::with_capacity(count.min(MAX_RESERVED_BYTES) as usize);
        self.file.by_ref().take(count).read_to_end(&mut bytes)?;
        if (bytes.len() as u64) < count {
            return Err(BackupError::Incomplete);
        }
        self.checksum.update(&bytes);
        self.bytes += bytes.len();
        Ok(bytes.into())
    }

    fn take_with_length(&mut self) -> Result<Bytes, BackupError> {
        let length = self.take(4)?;
        let length = length.iter().rev().fold(0, |length, byte| length << 8 | u64::from(*byte));
        if length > self.max_part_bytes {
            return Err(BackupError::Damaged(format!("a part of it claims to have {length} bytes")));
        }
        self.take(length)
    }

    /// Checks the end of the backup, and returns the attestation that follows it.
    fn finish(mut self) -> Result<Option<Attestation>, BackupError> {
        self.take(padding(self.bytes) as u64)?;
        let expected = std::mem::take(&mut self.checksum).finalize().0;
        let found = self.take(expected.len() as u64)?;
        if found[..] != expected[..] {
            return Err(BackupError::Damaged("it does not match its checksum".to_owned()));
        }
        let mut rest = Vec::new();
        if self.file.take(MAX_ATTESTATION_BYTES).read_to_end(&mut rest)? == 0 {
            return Ok(None);
        }
        let checksum = rest.split_off(rest.len().saturating_sub(expected.len()));
        let intact = Some(rest).filter(|attestation| Sha256::digest(attestation).0[..] == checksum[..]);
        let attestation = intact.and_then(|attestation| Attestation::from_bytes(attestation.into()).ok());
        attestation
            .map(Some)
            .ok_or_else(|| BackupError::Damaged("what follows its end is not a valid attestation".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::{Keys, NodeId, Protocol as _, Signature};
    use consensusctl_kv::{Op, PutRequest, SnapshotCheck, Store};
    use consensusctl_raft::Raft;
    use consensusctl_wal::FaultyDisk;

    use super::*;

    fn model(protocol: &str) -> Option<FaultModel> {
        (protocol == "known").then_some(FaultModel::Crash)
    }

    fn origin(protocol: &str) -> BackupOrigin {
        let revocations = vec![9; 32].into();
        BackupOrigin { cluster_id: 7, protocol: protocol.to_owned(), may_be_behind: false, revocations }
    }

    fn backup(protocol: &str) -> (Digest, Vec<u8>) {
        let mut store = State::<Store>::default();
        for key in 0..50_u32 {
            let put = PutRequest { key: key.to_string().into(), ..PutRequest::default() };
            store.execute(&Op::Put(put)).unwrap();
        }
        let origin = origin(protocol);
        let snapshot = store.snapshot();
        let mut bytes = Vec::new();
        write_backup(&origin, &*snapshot, &mut bytes).unwrap();
        assert_eq!(bytes.len() % SECTOR_BYTES, 32);
        (snapshot.digest(), bytes)
    }

    #[test]
    fn a_backup_has_the_state_and_starts_a_cluster_with_all_its_members() {
        let (digest, bytes) = backup("known");
        let mut backup = Backup::read(&bytes[..], Store::new(), model).unwrap();
        assert_eq!(backup.origin, origin("known"));
        assert_eq!(backup.state.digest(), digest);
        let member = BootstrapMember { id: NodeId(1), cluster_id: 8, keys: Keys::default() };
        let owner = Identity { cluster_id: 8, node: NodeId(1), protocol: Raft::NAME.to_owned() };
        let disk = Arc::new(FaultyDisk::new());
        let dir = Path::new("/node");
        let data = DataId::BOOTSTRAP;
        let bootstrap = Configuration::without_addresses([1, 2, 3].map(NodeId));
        let options = WalOptions::with_segment_bytes(64 << 10);
        backup.restore_to::<Raft>(disk.clone(), dir, (&member, &bootstrap), options).unwrap();
        let opened = DataDir::open(disk, dir, owner, options, None, WallTime::default()).unwrap();
        let meta = opened.open_snapshots().unwrap().newest().unwrap();
        assert_eq!((meta.digest, opened.data_id()), (digest, data));
        assert_eq!(meta.configuration, bootstrap);
    }

    #[test]
    fn a_copy_has_its_own_header_and_only_pieces_that_passed_their_check() {
        let copy = |bytes: &[u8]| {
            let mut copy = BackupCopy::begin(bytes)?;
            copy.header.origin.revocations = vec![1; 64].into();
            let mut check = SnapshotCheck::new(FaultModel::Crash, copy.header.index, copy.header.digest);
            let mut output = Vec::new();
            copy.write_to(&mut output, |number, piece| check.add(number, piece))?;
            check.finish()?;
            Ok::<_, BackupError>(
                Backup::read(&output[..], Store::new(), |_| Some(FaultModel::Crash)).unwrap(),
            )
        };
        let (digest, bytes) = backup("known");
        assert_eq!(copy(&bytes).unwrap().origin.revocations, vec![1; 64]);
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert!(copy(&damaged).ok().is_none_or(|copy| copy.digest == digest), "byte {at}");
        }
        let endless = Read::chain(&bytes[..FIXED_BYTES as usize], io::repeat(0xff));
        assert!(matches!(BackupCopy::begin(endless), Err(BackupError::Damaged(_))));
    }

    #[test]
    fn damaged_and_foreign_files_are_refused() {
        let (_, mut bytes) = backup("known");
        let attestation =
            Attestation { members: "members".into(), signatures: [(NodeId(2), Signature([7; 64]))].into() };
        write_attestation(&attestation, &mut bytes).unwrap();
        assert_eq!(Backup::read(&bytes[..], Store::new(), model).unwrap().attestation, Some(attestation));
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert!(Backup::read(&damaged[..], Store::new(), model).is_err(), "byte {at}");
        }
        for length in [0, 3, 70, 600, bytes.len() - 1] {
            assert!(Backup::read(&bytes[..length], Store::new(), model).is_err(), "{length} bytes");
        }
        assert!(matches!(
            Backup::read(&[&bytes[..], b"x"].concat()[..], Store::new(), model),
            Err(BackupError::Damaged(_))
        ));
        assert!(matches!(Backup::read(&[1; 2000][..], Store::new(), model), Err(BackupError::NotABackup)));
        let (_, bytes) = backup("other");
        assert!(matches!(
            Backup::read(&bytes[..], Store::new(), model),
            Err(BackupError::UnknownProtocol(_))
        ));
    }

    #[test]
    fn only_a_backup_without_a_quorum_comes_with_a_warning() {
        for may_be_behind in [false, true] {
            let origin = BackupOrigin { may_be_behind, ..origin("known") };
            let mut bytes = Vec::new();
            write_backup(&origin, &*State::<Store>::default().snapshot(), &mut bytes).unwrap();
            let warnings = Backup::read(&bytes[..], Store::new(), model).unwrap().warnings();
            assert_eq!(warnings.len(), usize::from(may_be_behind));
        }
    }
}
