//! Users and their passwords: conversions between etcd's messages and the store's types, tokens as texts, and the keys
//! that belong to passwords.

use argon2::Argon2;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use zeroize::Zeroizing;

use super::pb::authpb::{self as pb, permission::Type};
use crate::consensus::{Decode as _, Encode as _, Scheme, SecretKey};
use crate::kv::{Access, KeyRange, Permission, Token};

/// The private key that belongs to a password and a salt. Computing it takes tens of milliseconds and 19 MiB of memory
/// (Argon2id with its recommended parameters), which makes guessing passwords expensive.
pub(crate) fn key_of_password(password: String, salt: &[u8; 16]) -> SecretKey {
    let (password, mut seed) = (Zeroizing::new(password), Zeroizing::new([0; 32]));
    Argon2::default().hash_password_into(password.as_bytes(), salt, &mut *seed).expect(
        "the lengths of the salt and of the key are valid, and no password is too long for a message",
    );
    SecretKey::from_seed(Scheme::Ed25519, *seed)
}

/// A token as clients see it.
pub(crate) fn token_to_text(token: &Token) -> String {
    URL_SAFE_NO_PAD.encode(token.to_bytes())
}

/// Reads a token from a client.
pub(crate) fn token_from_text(text: &str) -> Option<Token> {
    Token::from_bytes(URL_SAFE_NO_PAD.decode(text).ok()?.into()).ok()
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
