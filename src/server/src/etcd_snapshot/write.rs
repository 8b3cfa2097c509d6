//! [`SnapshotFile`]: a store in etcd's format.

use std::io::{self, Write};

use consensusctl_client::proto::pb::{authpb, mvccpb};
use consensusctl_core::{Digest, Sha256};
use consensusctl_engine::BackupOrigin;
use consensusctl_kv::{Permission, Store, StoredPassword, StoredWrite, StoredWrites};
use prost::Message as _;

use super::bolt::{Entry, Meta, Writer};
use super::schema::{self, Extras, Lease, RevisionKey};

/// A store that is ready to be written as a snapshot of etcd.
#[derive(Debug)]
pub struct SnapshotFile<'a> {
    store: &'a Store,
    origin: &'a BackupOrigin,
    writes: StoredWrites,
    meta: Meta,
}

impl<'a> SnapshotFile<'a> {
    /// Lays the file out. This visits the whole store, and takes eight bytes of memory for each version of a key.
    pub fn new(store: &'a Store, origin: &'a BackupOrigin) -> Self {
        let mut file = Self { store, origin, writes: store.writes(), meta: Meta::default() };
        file.meta = file.write_database(&mut io::sink()).expect("a sink takes everything");
        file
    }

    /// The size of the file, in bytes.
    pub fn bytes(&self) -> u64 {
        self.meta.file_bytes() + size_of::<Digest>() as u64
    }

    /// Writes the file: the database, and then its SHA-256 hash.
    pub fn write(&self, output: &mut dyn Write) -> io::Result<()> {
        let mut hashing = Hashing { output, checksum: Sha256::new() };
        self.write_database(&mut hashing)?;
        hashing.output.write_all(&hashing.checksum.finalize().0)
    }

    fn write_database(&self, output: &mut dyn Write) -> io::Result<Meta> {
        let mut writer = Writer::new(output, self.meta)?;
        writer.bucket(schema::KEYS, &mut self.writes.iter().map(version).chain(self.last_revision()))?;
        let small_buckets = [
            (schema::LEASES, self.leases()),
            (schema::META, self.meta_entries()),
            (schema::AUTH, self.auth()),
            (schema::USERS, self.users()),
            (schema::ROLES, self.roles()),
            (schema::OWN, self.extras()),
        ];
        for (name, mut entries) in
            small_buckets.into_iter().chain(schema::OF_CLUSTER.map(|name| (name, Vec::new())))
        {
            entries.sort();
            writer.bucket(name, &mut entries.into_iter())?;
        }
        writer.finish()
    }

    /// An entry without a key that keeps the store's revision, if no write has that revision. `etcdutl` does the same.
    fn last_revision(&self) -> Option<Entry> {
        let last_write = self.writes.iter().next_back().map_or(1, |write| write.kv.mod_revision);
        let revision = self.store.revision();
        (last_write < revision).then(|| (RevisionKey::of(revision).encode(), Vec::new()))
    }

    fn leases(&self) -> Vec<Entry> {
        let leases =
            self.store.leases().renewed_after(0).map(|renewal| Lease { id: renewal.lease, ttl: renewal.ttl });
        leases.map(|lease| (lease.id.to_be_bytes().into(), lease.encode_to_vec())).collect()
    }

    fn meta_entries(&self) -> Vec<Entry> {
        // etcd 3.6 recognises the format by the last two. A restore replaces all three.
        let mut entries: Vec<Entry> = vec![
            ("consistent_index".into(), 1_u64.to_be_bytes().into()),
            ("term".into(), 1_u64.to_be_bytes().into()),
            ("confState".into(), r#"{"voters":[1],"auto_leave":false}"#.into()),
        ];
        if let compacted @ 1.. = self.store.compacted() {
            entries.extend(schema::COMPACTED.map(|name| (name.into(), RevisionKey::of(compacted).encode())));
        }
        entries
    }

    fn auth(&self) -> Vec<Entry> {
        let auth = self.store.auth();
        vec![
            (schema::AUTH_ENABLED.into(), vec![auth.enabled.into()]),
            (schema::AUTH_REVISION.into(), auth.revision.to_be_bytes().into()),
        ]
    }

    fn users(&self) -> Vec<Entry> {
        let mut entries = Vec::new();
        for (name, account) in &self.store.auth().users {
            let user = schema::User {
                name: name.clone().into(),
                password: schema::encode_password(account.password).into(),
                roles: account.roles.iter().cloned().collect(),
                options: Some(authpb::UserAddOptions {
                    no_password: account.password == StoredPassword::None,
                }),
            };
            entries.push((name.clone().into(), user.encode_to_vec()));
        }
        entries
    }

    fn roles(&self) -> Vec<Entry> {
        let mut entries = Vec::new();
        for (name, permissions) in &self.store.auth().roles {
            let permissions =
                permissions.iter().map(|(keys, access)| Permission { keys: keys.clone(), access: *access });
            let role = schema::Role {
                name: name.clone().into(),
                key_permission: permissions.map(Into::into).collect(),
            };
            entries.push((name.clone().into(), role.encode_to_vec()));
        }
        entries
    }

    fn extras(&self) -> Vec<Entry> {
        let settings =
            self.store.settings().iter().map(|(setting, value)| (setting.name().to_owned(), *value));
        let extras = Extras {
            cluster_id: self.origin.cluster_id,
            may_be_behind: self.origin.may_be_behind,
            settings: settings.collect(),
        };
        vec![(schema::EXTRAS.into(), serde_json::to_vec(&extras).expect("the keys of the map are texts"))]
    }
}

fn version(StoredWrite { sub, is_deletion, kv }: StoredWrite) -> Entry {
    let key = RevisionKey { revision: kv.mod_revision, sub, is_deletion };
    let kv =
        if is_deletion { mvccpb::KeyValue { key: kv.key, ..mvccpb::KeyValue::default() } } else { kv.into() };
    (key.encode(), kv.encode_to_vec())
}

/// Hashes what passes through it.
struct Hashing<'a> {
    output: &'a mut dyn Write,
    checksum: Sha256,
}

impl Write for Hashing<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.output.write(bytes)?;
        self.checksum.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}
