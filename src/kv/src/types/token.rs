//! Tokens: how a user proves who they are, without any secret entering the log.
//!
//! ```text
//!  password ─Argon2id─► user's key ─signs─► Certificate of a fresh key ─┬─► Token: certificate and private key
//!                                                                       └─► Delegation: that key's signature of an origin
//! ```
//!
//! The store has only the public key of each user. A [`Token`] is a secret between a user and the servers that they
//! call. A server does not pass the token on. The server signs a [`Delegation`] to itself, and orders commands with the
//! delegation.
//!
//! # Invariants
//!
//! 1. A delegation is valid only in commands of the origin that it names. Under BFT, a request is signed by its origin,
//!    so a replica can use none of the delegations in its log but its own.
//! 2. A token is valid at every server of its cluster, and in no other cluster, not even one restored from a backup.
//! 3. A token ends with its user's password, with `auth disable`, and when the cluster's clock reaches its expiry. That
//!    clock is replicated state (see [`Maintenance::Time`](crate::Maintenance::Time)), so all replicas agree.
//! 4. A [read-only proof](Token::read_only_at) is accepted only by the replica that it names. So a replica cannot pose as
//!    the user at another replica.
//!
//! A delegation is signed once for each token and origin, not once for each request, which would add a signature check
//! to the execution of every command. The price: processes that share a client key are one origin, and must trust each
//! other.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use consensusctl_core::{Decode, Digest, Encode, NodeId, PublicKey, Scheme, SecretKey, Signature};

use super::auth::{Challenge, Validity};
use crate::hash::{Domain, Hasher};

/// How long a token is valid by default, in seconds.
pub const TOKEN_LIFETIME: u64 = 24 * 60 * 60;

/// The domain separator for the signatures of certificates, which keeps them apart from other signatures of the same
/// keys.
const CERTIFICATE_DOMAIN: &[u8] = b"consensusctl token 2\0";
/// The domain separator for the signatures of delegations.
const DELEGATION_DOMAIN: &[u8] = b"consensusctl delegation\0";

/// The bit that is set in a delegation's `origin` to make the delegation read-only. The other bits are the id of the
/// replica that may use it. No real node or client id has this bit.
const READ_ONLY: u64 = 1 << 63;

/// The bytes with which the seed of a token begins if it goes on with a part of the password's salt.
const SALT_TAG: &[u8; 8] = b"salt of:";

/// How many results of verifications are remembered, with 33 bytes each.
const MAX_VERIFIED: usize = 65_536;

/// A user's statement that the holder of a key may act for them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
struct Certificate {
    user: String,
    epoch: u64,
    /// When the certificate expires, in seconds since 1970.
    expires: u64,
    /// The public key whose holder may act for `user`.
    key: [u8; 32],
    /// The user's signature of all other fields of the certificate.
    signature: Signature,
}

impl Certificate {
    fn signed_bytes(&self) -> Vec<u8> {
        let epoch = self.epoch.to_le_bytes();
        let expires = self.expires.to_le_bytes();
        [CERTIFICATE_DOMAIN, &epoch, &expires, &self.key, self.user.as_bytes()].concat()
    }

    fn delegated_bytes(&self, origin: NodeId) -> Vec<u8> {
        [DELEGATION_DOMAIN, &origin.0.to_le_bytes(), &self.signed_bytes()].concat()
    }
}

/// The secret with which a user who has logged in makes calls. Whoever has the token can act as that user.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct Token {
    certificate: Certificate,
    /// The private key of the token.
    seed: [u8; 32],
}

impl Token {
    /// The user that the token claims to be for.
    pub fn user(&self) -> &str {
        &self.certificate.user
    }

    /// Creates a token with the default lifetime, by certifying the key with this random `seed`. `now` is the time in
    /// seconds since 1970.
    pub fn new(user: String, user_key: &SecretKey, validity: Validity, now: u64, seed: [u8; 32]) -> Self {
        Self::lasting(TOKEN_LIFETIME, user, user_key, validity, now, seed)
    }

    /// Creates a token for `user` that is valid for `lifetime` seconds.
    ///
    /// The token's own key is derived from `seed`, which must be random, and is certified with `user_key`. `now` is the
    /// Unix time in seconds.
    pub fn lasting(
        lifetime: u64,
        user: String,
        user_key: &SecretKey,
        validity: Validity,
        now: u64,
        seed: [u8; 32],
    ) -> Self {
        let mut certificate = Certificate {
            user,
            epoch: validity.epoch,
            // A clock that is behind the cluster's must not make tokens that have already expired.
            expires: now.max(validity.clock).saturating_add(lifetime),
            key: SecretKey::from_seed(Scheme::Ed25519, seed).public().to_bytes(),
            signature: Signature([0; 64]),
        };
        certificate.signature = user_key.sign(&certificate.signed_bytes());
        Self { certificate, seed }
    }

    /// A seed that names the password for which a token is made, by half of its `salt`. The `random` bytes are its secret.
    pub fn seed_naming(salt: &[u8; 16], random: [u8; 16]) -> [u8; 32] {
        [SALT_TAG, &salt[..8], &random].concat().try_into().expect("the parts have 32 bytes")
    }

    /// Whether the user's public `challenge` shows that the token has ended, at the Unix time `now`. Refusing such a token
    /// says nothing about the password, so it is no guess.
    pub fn is_outdated(&self, challenge: &Challenge, now: u64) -> bool {
        let Certificate { epoch, expires, .. } = self.certificate;
        let named_salt = self.seed.strip_prefix(SALT_TAG);
        named_salt.is_some_and(|named| named[..8] != challenge.salt[..8])
            || epoch != challenge.validity.epoch
            || expires <= now.max(challenge.validity.clock)
    }

    /// Creates a delegation that lets the node or client `origin` propose commands on behalf of the token's user.
    pub fn delegate_to(&self, origin: NodeId) -> Delegation {
        let key = SecretKey::from_seed(Scheme::Ed25519, self.seed);
        let signature = key.sign(&self.certificate.delegated_bytes(origin));
        Delegation { certificate: self.certificate.clone(), origin, signature }
    }

    /// Creates a credential with which `replica` can read its own state on behalf of this token's user.
    ///
    /// It is used under BFT. A Byzantine replica gains nothing from the credential, because it authorizes no command
    /// and never enters the log.
    pub fn read_only_at(&self, replica: NodeId) -> Delegation {
        self.delegate_to(NodeId(READ_ONLY | replica.0))
    }
}

impl fmt::Debug for Token {
    /// Formats the token without the private key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token").field("user", &self.certificate.user).finish_non_exhaustive()
    }
}

/// A signed proof that one particular node or client, the *origin*, may act on behalf of a user.
///
/// Only [read-only](Token::read_only_at) delegations need to be kept secret.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub struct Delegation {
    certificate: Certificate,
    origin: NodeId,
    /// The signature over `certificate` and `origin`, made with the private key of the user's token.
    signature: Signature,
}

impl Delegation {
    /// The user that the delegation claims to be from.
    pub fn user(&self) -> &str {
        &self.certificate.user
    }

    /// When the delegation expires, in seconds since 1970.
    pub fn expires(&self) -> u64 {
        self.certificate.expires
    }

    pub(crate) fn origin(&self) -> NodeId {
        self.origin
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.certificate.epoch
    }

    /// Whether the delegation was made by [`Token::read_only_at`] for this replica.
    pub fn is_read_only_at(&self, replica: NodeId) -> bool {
        self.origin == NodeId(READ_ONLY | replica.0)
    }

    /// Whether the delegation was made by [`Token::read_only_at`].
    pub fn is_read_only(&self) -> bool {
        self.origin.0 & READ_ONLY != 0
    }

    /// Whether the delegation is currently valid for `origin`. Does not verify signatures.
    ///
    /// `origin` is the proposer of the command that uses the delegation, or `None` if a node reads its own state.
    pub(crate) fn applies(&self, origin: Option<NodeId>, validity: Validity) -> bool {
        origin.is_none_or(|origin| origin == self.origin)
            && self.certificate.epoch == validity.epoch
            && validity.clock < self.certificate.expires
    }

    fn is_signed_by(&self, user_key: &[u8; 32]) -> bool {
        let verify = |key, bytes: Vec<u8>, signature| {
            PublicKey::from_bytes(key).is_ok_and(|key| key.verify(&bytes, signature))
        };
        let Self { certificate, origin, signature } = self;
        verify(user_key, certificate.signed_bytes(), &certificate.signature)
            && verify(&certificate.key, certificate.delegated_bytes(*origin), signature)
    }
}

/// Checks the signatures of delegations, and remembers the results, because a check takes longer than most commands.
/// The result does not depend on what is remembered, so the verifier is not part of the state, and all clones of a
/// store share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct DelegationVerifier(Arc<Mutex<BTreeMap<Digest, bool>>>);

impl DelegationVerifier {
    /// Whether `delegation` was authorized by the user with the public key `user_key`.
    ///
    /// Two signatures must be valid: the user's on the certificate inside the delegation, and the certified key's on
    /// the delegation itself. The result is cached.
    pub(crate) fn verify(&self, delegation: &Delegation, user_key: &[u8; 32]) -> bool {
        let digest = Hasher::new(Domain::Delegation).bytes(user_key).bytes(&delegation.to_bytes()).finish();
        let verified = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(&is_valid) = verified().get(&digest) {
            return is_valid;
        }
        let is_valid = delegation.is_signed_by(user_key);
        let mut verified = verified();
        if verified.len() >= MAX_VERIFIED {
            verified.clear();
        }
        verified.insert(digest, is_valid);
        is_valid
    }
}
