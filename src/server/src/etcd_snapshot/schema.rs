//! The names and encodings in etcd's database.

use bytes::Bytes;
use consensusctl_client::proto::key_of_bcrypt_hash;
use consensusctl_client::proto::pb::authpb;
use consensusctl_core::{Decode as _, Encode as _, Sha256};
use consensusctl_kv::{Password, StoredPassword};
use serde::{Deserialize, Serialize};

/// The bucket with every version of every key, by revision.
pub(super) const KEYS: &str = "key";
pub(super) const LEASES: &str = "lease";
pub(super) const META: &str = "meta";
pub(super) const AUTH: &str = "auth";
pub(super) const USERS: &str = "authUsers";
pub(super) const ROLES: &str = "authRoles";
/// The buckets that describe the old cluster. They are written empty, and are not read.
pub(super) const OF_CLUSTER: [&str; 4] = ["alarm", "cluster", "members", "members_removed"];
/// The bucket for what etcd's format lacks. etcd keeps the bucket, but does not read it.
pub(super) const OWN: &str = "consensusctl";

/// The keys in [`META`] for the last compaction that has ended, and the last one that has begun.
pub(super) const COMPACTED: [&str; 2] = ["finishedCompactRev", "scheduledCompactRev"];
pub(super) const AUTH_ENABLED: &str = "authEnabled";
pub(super) const AUTH_REVISION: &str = "authRevision";
/// The key in [`OWN`] for the [`Extras`].
pub(super) const EXTRAS: &str = "extras";

/// The beginning of a password that only consensusctl can check. For etcd, it is an invalid bcrypt hash.
///
/// The password is in etcd's own field, so that a password that is set in etcd replaces it.
const OWN_PASSWORD: &[u8] = b"$consensusctl$";

/// What etcd's format has no place for. Stored as JSON.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Extras {
    pub(super) cluster_id: u64,
    pub(super) may_be_behind: bool,
    /// The replicated settings, by name.
    pub(super) settings: std::collections::BTreeMap<String, u64>,
}

/// etcd's `leasepb.Lease`.
#[derive(prost::Message)]
pub(super) struct Lease {
    #[prost(int64, tag = "1")]
    pub(super) id: i64,
    #[prost(int64, tag = "2")]
    pub(super) ttl: i64,
}

/// etcd's `authpb.User`.
#[derive(prost::Message)]
pub(super) struct User {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) name: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) password: Bytes,
    #[prost(string, repeated, tag = "3")]
    pub(super) roles: Vec<String>,
    #[prost(message, optional, tag = "4")]
    pub(super) options: Option<authpb::UserAddOptions>,
}

/// etcd's `authpb.Role`.
#[derive(prost::Message)]
pub(super) struct Role {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) name: Bytes,
    #[prost(message, repeated, tag = "2")]
    pub(super) key_permission: Vec<authpb::Permission>,
}

/// A key in [`KEYS`]: a revision, the position within that revision, and whether the key was deleted there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RevisionKey {
    pub(super) revision: i64,
    pub(super) sub: u32,
    pub(super) is_deletion: bool,
}

impl RevisionKey {
    /// The key of the first write of a revision.
    pub(super) fn of(revision: i64) -> Self {
        Self { revision, ..Self::default() }
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let mark: &[u8] = if self.is_deletion { b"t" } else { b"" };
        [&self.revision.to_be_bytes()[..], b"_", &u64::from(self.sub).to_be_bytes(), mark].concat()
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (revision, rest) = bytes.split_first_chunk()?;
        let (sub, mark) = rest.strip_prefix(b"_")?.split_first_chunk()?;
        let revision = i64::from_be_bytes(*revision);
        let sub = u64::from_be_bytes(*sub).try_into().ok()?;
        matches!(mark, b"" | b"t").then_some(Self { revision, sub, is_deletion: mark == b"t" })
    }
}

/// The value of a user's field `password`.
pub(super) fn encode_password(password: StoredPassword) -> Vec<u8> {
    match password {
        StoredPassword::None => Vec::new(),
        _ => [OWN_PASSWORD, &password.to_bytes()].concat(),
    }
}

/// Reads a user's field `password`. Returns `None` if it holds neither a bcrypt hash of acceptable cost, nor our own form.
pub(super) fn decode_password(field: &[u8]) -> Option<StoredPassword> {
    if let Some(own) = field.strip_prefix(OWN_PASSWORD) {
        return StoredPassword::from_bytes(own.to_vec().into()).ok();
    }
    let (cost, salt, key) = key_of_bcrypt_hash(str::from_utf8(field).ok()?)?;
    Some(StoredPassword::Bcrypt { password: Password::new(salt, &key), cost })
}

/// A password with which nobody can log in: its public key is a hash, so nobody knows the private key.
pub(super) fn unknown_password() -> StoredPassword {
    StoredPassword::Argon2(Password { salt: [0; 16], key: Sha256::digest(b"no password").0 })
}
