//! [`read`]: turns a snapshot of etcd into a backup.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};

use bytes::Bytes;
use consensusctl_client::proto::MAX_NAME_BYTES;
use consensusctl_client::proto::pb::mvccpb;
use consensusctl_core::text::{joined, one_line};
use consensusctl_core::{Digest, Sha256, State};
use consensusctl_engine::{Backup, BackupOrigin};
use consensusctl_kv::{
    Access, Auth, KeyValue, Permission, Setting, Settings, Store, StoreBuilder, StoredPassword, StoredWrite,
    UserAccount,
};
use prost::Message;

use super::bolt::{self, Bucket, Reader, Visitor, damaged};
use super::schema::{self, Extras, Lease, RevisionKey};
use crate::ApiSettings;

/// The length of a database is a multiple of this size. That shows whether a checksum follows.
const SECTOR_BYTES: u64 = 512;

/// How many users a warning names.
const MAX_NAMED_USERS: usize = 10;

/// Whether `file` begins like a snapshot of etcd. Leaves the position at the start of the file.
pub fn is_snapshot(file: &mut (impl Read + Seek)) -> io::Result<bool> {
    let mut head = Vec::new();
    file.by_ref().take(SECTOR_BYTES).read_to_end(&mut head)?;
    file.rewind()?;
    Ok(bolt::has_magic(&head))
}

/// Whether a snapshot of this `length` ends with a checksum. A copy of etcd's database does not.
pub fn has_checksum(length: u64) -> bool {
    !length.is_multiple_of(SECTOR_BYTES)
}

/// Reads a snapshot of etcd, or a copy of its database, as a backup of a cluster that runs `protocol`.
///
/// The backup's notes say what could not carry over. Fails if the file is damaged, or exceeds the limits of the store.
pub fn read(mut file: impl Read + Seek, protocol: &str) -> io::Result<Backup<Store>> {
    let bytes = verify_checksum(&mut file)?;
    let mut reader = Reader::open(file, bytes)?;
    let buckets = reader.buckets()?.into_iter().collect();
    let mut database = Database { reader, buckets, notes: Vec::new() };

    let mut builder = StoreBuilder::default();
    database.read_leases(&mut builder)?;
    database.read_keys(&mut builder)?;
    let compacted = database.compacted()?;
    let auth = database.auth()?;
    let Extras { cluster_id, may_be_behind, settings } = database.extras()?;
    let store = builder.finish(compacted, auth, known_settings(&settings)).map_err(unsuitable)?;

    let mut state = State::from(store);
    Ok(Backup {
        origin: BackupOrigin {
            cluster_id,
            protocol: protocol.to_owned(),
            may_be_behind,
            ..BackupOrigin::default()
        },
        digest: state.digest(),
        state,
        attestation: None,
        notes: database.notes,
    })
}

/// Checks the hash at the end of a snapshot, if it has one. Returns the length of the database.
fn verify_checksum(file: &mut (impl Read + Seek)) -> io::Result<u64> {
    let length = file.seek(SeekFrom::End(0))?;
    let bytes = length - length % SECTOR_BYTES;
    if !has_checksum(length) {
        return Ok(bytes);
    }
    if length - bytes != size_of::<Digest>() as u64 {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "it is incomplete"));
    }
    file.rewind()?;
    let mut database = file.by_ref().take(bytes);
    let mut checksum = Sha256::new();
    let mut buffer = vec![0; 64 << 10];
    while let count @ 1.. = database.read(&mut buffer)? {
        checksum.update(&buffer[..count]);
    }
    let mut expected = Digest::default();
    file.read_exact(&mut expected.0)?;
    if checksum.finalize() == expected { Ok(bytes) } else { Err(damaged("it does not match its checksum")) }
}

/// The buckets of a database that are still to be read.
struct Database<F> {
    reader: Reader<F>,
    buckets: BTreeMap<Bytes, Bucket>,
    notes: Vec<String>,
}

impl<F: Read + Seek> Database<F> {
    /// Visits the entries of a bucket. A missing bucket counts as empty.
    fn visit(&mut self, name: &str, visit: Visitor<'_>) -> io::Result<()> {
        self.buckets.remove(name.as_bytes()).map_or(Ok(()), |bucket| self.reader.read(bucket, visit))
    }

    fn entries(&mut self, name: &str) -> io::Result<BTreeMap<Bytes, Bytes>> {
        let mut entries = BTreeMap::new();
        self.visit(name, &mut |key, value| {
            entries.insert(key, value);
            Ok(())
        })?;
        Ok(entries)
    }

    fn read_leases(&mut self, builder: &mut StoreBuilder) -> io::Result<()> {
        self.visit(schema::LEASES, &mut |_, value| {
            let Lease { id, ttl } = decode(value)?;
            builder.grant(id, ttl).map_err(unsuitable)
        })
    }

    fn read_keys(&mut self, builder: &mut StoreBuilder) -> io::Result<()> {
        // Without this bucket, the file may be the database of another program.
        if !self.buckets.contains_key(schema::KEYS.as_bytes()) {
            return Err(unsuitable("it is a bbolt database, but not one of etcd"));
        }
        self.visit(schema::KEYS, &mut |key, value| {
            let RevisionKey { revision, sub, is_deletion } = revision_key(&key)?;
            if value.len() > ApiSettings::LARGEST_REQUEST + (1 << 10) {
                return Err(unsuitable(format_args!(
                    "the value of revision {revision} is larger than 10 MiB"
                )));
            }
            let kv = KeyValue { mod_revision: revision, ..decode::<mvccpb::KeyValue>(value)?.into() };
            builder.push(&StoredWrite { sub, is_deletion, kv }).map_err(damaged)
        })
    }

    /// The revision of the last compaction, whether or not etcd has finished it.
    fn compacted(&mut self) -> io::Result<Option<i64>> {
        let meta = self.entries(schema::META)?;
        let mut compacted = None;
        for value in schema::COMPACTED.iter().filter_map(|name| meta.get(name.as_bytes())) {
            compacted = compacted.max(Some(revision_key(value)?.revision));
        }
        Ok(compacted)
    }

    fn auth(&mut self) -> io::Result<Auth> {
        let entries = self.entries(schema::AUTH)?;
        let revision =
            entries.get(schema::AUTH_REVISION.as_bytes()).and_then(|value| value[..].try_into().ok());
        let mut auth = Auth {
            // In doubt, the store stays closed.
            enabled: entries.get(schema::AUTH_ENABLED.as_bytes()).is_some_and(|value| value[..] != [0]),
            revision: revision.map_or(1, u64::from_be_bytes).clamp(1, u32::MAX.into()),
            ..Auth::default()
        };
        self.read_users(&mut auth)?;
        for (name, value) in self.entries(schema::ROLES)? {
            let permissions = auth.roles.entry(text(&name)?).or_default();
            for permission in decode::<schema::Role>(value)?.key_permission {
                let Permission { keys, access } = permission.try_into().map_err(damaged)?;
                // etcd can list the same keys twice, and then grants both.
                let granted = permissions.entry(keys).or_insert(access);
                if *granted != access {
                    *granted = Access::ReadWrite;
                }
            }
        }
        Ok(auth)
    }

    fn read_users(&mut self, auth: &mut Auth) -> io::Result<()> {
        let mut locked_out = Vec::new();
        let mut too_long = Vec::new();
        for (name, value) in self.entries(schema::USERS)? {
            let name = text(&name)?;
            let user: schema::User = decode(value)?;
            let password = match schema::decode_password(&user.password) {
                _ if user.options.is_some_and(|options| options.no_password) => StoredPassword::None,
                Some(password) => password,
                None => {
                    locked_out.push(name.clone());
                    schema::unknown_password()
                }
            };
            if name.len() > MAX_NAME_BYTES {
                too_long.push(one_line(&name));
            }
            auth.users.insert(name, UserAccount { password, roles: user.roles.into_iter().collect() });
        }
        self.note(
            "these users need a new password, because their hashes are invalid or too costly",
            &locked_out,
        );
        self.note("these users cannot log in, because their names are too long", &too_long);
        Ok(())
    }

    fn note(&mut self, problem: &str, users: &[String]) {
        let named = users.iter().take(MAX_NAMED_USERS).map(|name| format!("{name:?}"));
        let others =
            (users.len() > MAX_NAMED_USERS).then(|| format!("and {} more", users.len() - MAX_NAMED_USERS));
        if !users.is_empty() {
            self.notes.push(format!("{problem}: {}", joined(named.chain(others))));
        }
    }

    fn extras(&mut self) -> io::Result<Extras> {
        let entries = self.entries(schema::OWN)?;
        let extras = entries.get(schema::EXTRAS.as_bytes()).map(|value| serde_json::from_slice(value));
        Ok(extras.transpose().map_err(damaged)?.unwrap_or_default())
    }
}

fn known_settings(by_name: &BTreeMap<String, u64>) -> Settings {
    let value_of =
        |setting: Setting| by_name.get(setting.name()).filter(|value| setting.range().contains(value));
    Setting::ALL.into_iter().filter_map(|setting| Some((setting, *value_of(setting)?))).collect()
}

fn revision_key(bytes: &[u8]) -> io::Result<RevisionKey> {
    RevisionKey::decode(bytes).ok_or_else(|| damaged("a revision is not valid"))
}

fn decode<M: Message + Default>(value: Bytes) -> io::Result<M> {
    M::decode(value).map_err(damaged)
}

fn text(name: &[u8]) -> io::Result<String> {
    String::from_utf8(name.to_vec()).map_err(|_| unsuitable("the name of a user or role is not UTF-8"))
}

/// The error for an intact file whose content does not fit into a store.
fn unsuitable(why: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, why.to_string())
}
