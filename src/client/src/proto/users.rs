//! Users and their passwords: conversions between etcd's messages and the store's types, tokens as texts, and the keys
//! that belong to passwords.

use argon2::Argon2;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use consensusctl_core::{Decode as _, Encode as _, Scheme, SecretKey, Sha256};
use consensusctl_kv::{Access, Delegation, KeyRange, Permission, Token};
use zeroize::Zeroizing;

use super::pb::authpb::permission::Type;
use super::pb::authpb::{self as pb};

/// The private key that belongs to a password and a salt. Computing it takes tens of milliseconds and 19 MiB of memory
/// (Argon2id with its recommended parameters), which makes guessing passwords expensive.
pub fn key_of_password(password: String, salt: &[u8; 16]) -> SecretKey {
    let password = Zeroizing::new(password);
    let mut seed = Zeroizing::new([0; 32]);
    Argon2::default().hash_password_into(password.as_bytes(), salt, &mut *seed).expect(
        "the lengths of the salt and of the key are valid, and no password is too long for a message",
    );
    SecretKey::from_seed(Scheme::Ed25519, *seed)
}

/// The costs of bcrypt that are accepted. etcd's default is 10, and each step doubles the time of a login: at the highest
/// cost, it takes seconds.
const BCRYPT_COSTS: std::ops::RangeInclusive<u8> = 4..=16;

/// The length of the part of a bcrypt hash that depends on the password, in characters.
const BCRYPT_DIGEST_CHARS: usize = 31;

/// The private key of a user who was imported from etcd, from the user's password. Returns `None` if the cost is not
/// acceptable.
pub(crate) fn key_of_bcrypt_password(password: String, salt: [u8; 16], cost: u8) -> Option<SecretKey> {
    let password = Zeroizing::new(password);
    let cost = Some(cost).filter(|cost| BCRYPT_COSTS.contains(cost))?;
    let hash = bcrypt::hash_with_salt(password.as_bytes(), cost.into(), salt).ok()?;
    key_of_bcrypt_hash(&Zeroizing::new(hash.to_string())).map(|(.., key)| key)
}

/// Reads a bcrypt hash such as `$2a$10$…`. Returns its cost, its salt, and the private key that belongs to its password.
/// Returns `None` if the hash is invalid, or its cost is not acceptable.
pub fn key_of_bcrypt_hash(hash: &str) -> Option<(u8, [u8; 16], SecretKey)> {
    let parts: bcrypt::HashParts = hash.parse().ok()?;
    let cost = u8::try_from(parts.get_cost()).ok().filter(|cost| BCRYPT_COSTS.contains(cost))?;
    let digest = hash.get(hash.len().checked_sub(BCRYPT_DIGEST_CHARS)?..)?;
    let seed = Sha256::digest(&[b"consensusctl bcrypt 1\0", digest.as_bytes()].concat());
    Some((cost, parts.get_salt_raw(), SecretKey::from_seed(Scheme::Ed25519, seed.0)))
}

/// The length limit for the name of a user who logs in, in bytes.
pub const MAX_NAME_BYTES: usize = 512;

/// The length limit for the text of a token, in bytes. It leaves room for the longest user name.
const MAX_TOKEN_BYTES: usize = 1024;

/// A secret that a caller sends as its token.
#[derive(Clone, Debug)]
pub enum Bearer {
    /// A token, which lets the server act for the user.
    Token(Token),
    /// A credential that lets the server read, but not write, on the user's behalf. See [`Token::read_only_at`].
    ReadOnly(Delegation),
}

impl Bearer {
    /// Encodes this credential as the token string that clients send: URL-safe Base64 without padding.
    pub fn to_text(&self) -> String {
        URL_SAFE_NO_PAD.encode(match self {
            Self::Token(token) => token.to_bytes(),
            Self::ReadOnly(delegation) => delegation.to_bytes(),
        })
    }

    /// Parses the token that a client has sent; `None` if the text is not acceptable.
    ///
    /// The delegated credentials that commands carry are refused, because anyone who can read a node's log could copy
    /// them.
    pub fn from_text(text: &[u8]) -> Option<Self> {
        if text.len() > MAX_TOKEN_BYTES {
            return None;
        }
        let bytes = Bytes::from(URL_SAFE_NO_PAD.decode(text).ok()?);
        let read_only = || Delegation::from_bytes(bytes.clone()).ok().filter(Delegation::is_read_only);
        Token::from_bytes(bytes.clone()).ok().map(Self::Token).or_else(|| read_only().map(Self::ReadOnly))
    }
}

impl From<Permission> for pb::Permission {
    fn from(Permission { keys: KeyRange { key, range_end }, access }: Permission) -> Self {
        let access = match access {
            Access::Read => Type::Read,
            Access::Write => Type::Write,
            Access::ReadWrite => Type::Readwrite,
        };
        Self { perm_type: access.into(), key, range_end }
    }
}

impl TryFrom<pb::Permission> for Permission {
    type Error = prost::UnknownEnumValue;

    fn try_from(permission: pb::Permission) -> Result<Self, Self::Error> {
        let access = match Type::try_from(permission.perm_type)? {
            Type::Read => Access::Read,
            Type::Write => Access::Write,
            Type::Readwrite => Access::ReadWrite,
        };
        let pb::Permission { key, range_end, .. } = permission;
        Ok(Self { keys: KeyRange { key, range_end }, access })
    }
}
