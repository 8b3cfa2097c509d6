//! Key pairs, signatures, and the keys that a replica knows.
//!
//! Signatures are Ed25519 with *strict* verification (no small-order keys, no malleable signatures), one at a time and
//! never in batches, so that a signature that one honest replica accepts is accepted by all. The simulator may use a
//! keyed hash instead, [`Scheme::Tag`], where the "public" key equals the secret one: simulated attackers do not forge
//! signatures, and runs are many times faster. Each key knows its scheme, so the rest of the crate does not need to
//! distinguish them.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::{BufMut, BytesMut};
use ed25519_dalek::VerifyingKey;

use crate::ed25519::{self, SigningKey};
use crate::{Decode, DecodeError, Encode, NodeId, Reader, TrustedCheckpoint};

/// A signature scheme.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// The scheme of real clusters (RFC 8032).
    Ed25519,
    /// A keyed hash, only for the simulator.
    Tag,
}

/// A secret key, for signing. Never printed.
#[derive(Clone)]
pub struct SecretKey(Secret);

#[derive(Clone)]
enum Secret {
    Ed25519(Arc<SigningKey>),
    Tag([u8; 32]),
}

/// A public key, for checking signatures.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PublicKey(Public);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Public {
    Ed25519(VerifyingKey),
    Tag([u8; 32]),
}

const ED25519: u8 = 1;
const TAG: u8 = 2;

/// A signature: 64 bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Signature(pub [u8; 64]);

impl SecretKey {
    /// Creates a key from 32 secret bytes.
    pub fn from_seed(scheme: Scheme, seed: [u8; 32]) -> Self {
        Self(match scheme {
            Scheme::Ed25519 => Secret::Ed25519(Arc::new(SigningKey::new(seed))),
            Scheme::Tag => Secret::Tag(seed),
        })
    }

    /// The 32 secret bytes.
    pub fn seed(&self) -> [u8; 32] {
        match &self.0 {
            Secret::Ed25519(key) => *key.seed,
            Secret::Tag(key) => *key,
        }
    }

    /// The public key that belongs to this secret key.
    pub fn public(&self) -> PublicKey {
        PublicKey(match &self.0 {
            Secret::Ed25519(key) => Public::Ed25519(key.public),
            Secret::Tag(key) => Public::Tag(*key),
        })
    }

    /// Signs bytes. Deterministic: equal bytes have equal signatures.
    pub fn sign(&self, bytes: &[u8]) -> Signature {
        Signature(match &self.0 {
            Secret::Ed25519(key) => key.sign(bytes),
            Secret::Tag(key) => tag(key, bytes),
        })
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the secret key of {}", self.public())
    }
}

impl PublicKey {
    /// Whether `signature` is this key's signature of `bytes`.
    pub fn verify(&self, bytes: &[u8], signature: &Signature) -> bool {
        match &self.0 {
            Public::Ed25519(key) => ed25519::verify(key, bytes, &signature.0),
            Public::Tag(key) => tag(key, bytes) == signature.0,
        }
    }

    /// Reads an Ed25519 key.
    pub fn from_bytes(bytes: &[u8; 32]) -> Result<Self, BadKey> {
        let key = VerifyingKey::from_bytes(bytes).map_err(|_| BadKey::NotAPoint)?;
        if key.is_weak() { Err(BadKey::NotAPoint) } else { Ok(Self(Public::Ed25519(key))) }
    }

    /// Parses an Ed25519 key from 64 hexadecimal digits.
    pub fn from_hex(text: &str) -> Result<Self, BadKey> {
        Self::from_bytes(&unhex(text)?)
    }

    /// The 32 bytes of the key.
    pub fn to_bytes(&self) -> [u8; 32] {
        match &self.0 {
            Public::Ed25519(key) => key.to_bytes(),
            Public::Tag(key) => *key,
        }
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.to_bytes()))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_string()[..8])
    }
}

impl fmt::Debug for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0[..4]))
    }
}

/// A public key is encoded as its scheme and its 32 bytes.
impl Encode for PublicKey {
    fn encode(&self, buf: &mut BytesMut) {
        buf.put_u8(match self.0 {
            Public::Ed25519(_) => ED25519,
            Public::Tag(_) => TAG,
        });
        buf.put_slice(&self.to_bytes());
    }
}

impl Decode for PublicKey {
    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let scheme = reader.u8()?;
        let bytes = reader.array()?;
        match scheme {
            ED25519 => Self::from_bytes(&bytes).ok(),
            TAG => Some(Self(Public::Tag(bytes))),
            _ => None,
        }
        .ok_or(DecodeError::Invalid { what: "the scheme of a public key", value: scheme.into() })
    }
}

/// Why a text is not a valid key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadKey {
    /// The text is not 64 hexadecimal digits.
    #[error("a key must have 64 hexadecimal digits")]
    NotHex,
    /// The digits are not a usable Ed25519 key.
    #[error("not a valid Ed25519 public key")]
    NotAPoint,
}

/// Parses 32 bytes from 64 hexadecimal digits.
pub fn unhex(text: &str) -> Result<[u8; 32], BadKey> {
    hex::FromHex::from_hex(text).map_err(|_| BadKey::NotHex)
}

/// One secret key, and the public keys of all members and clients. Cheap to clone. All clones share the counts of
/// signatures and verifications; the counts affect no decision.
#[derive(Clone, Debug, Default)]
pub struct Keys(Arc<KeyRing>);

/// New public keys by owner; `None` for an owner who no longer has one.
pub type KeyChanges = BTreeMap<NodeId, Option<PublicKey>>;

/// How many times keys were used. Signing is most of the cost of BFT.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyUses {
    /// Signatures made.
    pub signatures: u64,
    /// The number of signatures verified, excluding cache hits.
    pub verifications: u64,
}

#[derive(Clone, Debug, Default)]
struct KeyRing {
    secret: Option<SecretKey>,
    /// A key takes 200 bytes, and PBFT keeps a ring for each past configuration. So the rings share their keys.
    public: BTreeMap<NodeId, Arc<PublicKey>>,
    checkpoint: TrustedCheckpoint,
    counts: Arc<Counts>,
}

impl KeyRing {
    fn new(secret: Option<SecretKey>, public: BTreeMap<NodeId, PublicKey>) -> Self {
        let public = public.into_iter().map(|(id, key)| (id, Arc::new(key))).collect();
        Self { secret, public, ..Self::default() }
    }
}

#[derive(Default)]
struct Counts {
    signatures: AtomicU64,
    verifications: AtomicU64,
}

/// Omits the counts, because they are statistics and not part of a replica's state.
impl fmt::Debug for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("..")
    }
}

impl Keys {
    /// Creates keys that can sign. `public` must contain the keys of all members and clients, including the owner's.
    pub fn new(secret: SecretKey, public: BTreeMap<NodeId, PublicKey>) -> Self {
        Self(Arc::new(KeyRing::new(Some(secret), public)))
    }

    /// Creates keys without a secret key, which can only check signatures.
    pub fn public_only(public: BTreeMap<NodeId, PublicKey>) -> Self {
        Self(Arc::new(KeyRing::new(None, public)))
    }

    /// Returns a copy with the same secret key, and with `changes` applied to the public keys.
    #[must_use]
    pub fn with(&self, changes: &KeyChanges) -> Self {
        let mut ring = KeyRing::clone(&self.0);
        for (id, key) in changes.iter().filter(|(id, key)| self.public(**id) != key.as_ref()) {
            match key {
                Some(key) => ring.public.insert(*id, Arc::new(*key)),
                None => ring.public.remove(id),
            };
        }
        Self(Arc::new(ring))
    }

    /// Returns a copy of these keys that trusts `checkpoint`, a known configuration of the cluster.
    ///
    /// The checkpoint is stored with the keys, so that code which verifies membership changes cannot leave it out.
    #[must_use]
    pub fn trusting(&self, checkpoint: TrustedCheckpoint) -> Self {
        Self(Arc::new(KeyRing { checkpoint, ..KeyRing::clone(&self.0) }))
    }

    /// The trusted checkpoint: see [`trusting`](Self::trusting).
    pub fn checkpoint(&self) -> TrustedCheckpoint {
        self.0.checkpoint
    }

    /// Returns the secret signing key, or `None` if this key set has only public keys.
    pub fn secret(&self) -> Option<&SecretKey> {
        self.0.secret.as_ref()
    }

    /// The public key of a member or client.
    pub fn public(&self, id: NodeId) -> Option<&PublicKey> {
        self.0.public.get(&id).map(Arc::as_ref)
    }

    /// Signs with the owner's secret key; `None` if there is none.
    pub fn sign(&self, bytes: &[u8]) -> Option<Signature> {
        let secret = self.secret()?;
        self.0.counts.signatures.fetch_add(1, Relaxed);
        Some(secret.sign(bytes))
    }

    /// Whether `signer` signed these bytes; `false` if its key is unknown.
    pub fn verify(&self, signer: NodeId, bytes: &[u8], signature: &Signature) -> bool {
        let Some(key) = self.public(signer) else { return false };
        self.0.counts.verifications.fetch_add(1, Relaxed);
        key.verify(bytes, signature)
    }

    /// How many times these keys were used, through any clone.
    pub fn uses(&self) -> KeyUses {
        KeyUses {
            signatures: self.0.counts.signatures.load(Relaxed),
            verifications: self.0.counts.verifications.load(Relaxed),
        }
    }

    /// The ids that have a public key, in ascending order.
    pub fn ids(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.0.public.keys().copied()
    }
}

/// A fast hash that depends on a key. It is not cryptographic: for the simulator, it is enough that different bytes do
/// not have equal tags by chance.
fn tag(key: &[u8; 32], bytes: &[u8]) -> [u8; 64] {
    const FACTOR: u128 = 0x9e37_79b9_7f4a_7c15;
    let mut state = bytes.len() as u64;
    let (words, rest) = bytes.as_chunks();
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    for word in key.as_chunks().0.iter().chain(words).chain((!rest.is_empty()).then_some(&last)) {
        let product = u128::from(state.rotate_left(23) ^ u64::from_le_bytes(*word)) * FACTOR;
        state = (product >> 64) as u64 ^ product as u64;
    }
    let mut tag = [0; 64];
    tag[..8].copy_from_slice(&state.to_le_bytes());
    tag
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_is_valid_only_for_its_bytes_and_its_key() {
        for scheme in [Scheme::Ed25519, Scheme::Tag] {
            let key = SecretKey::from_seed(scheme, [7; 32]);
            let other = SecretKey::from_seed(scheme, [8; 32]);
            let signature = key.sign(b"promise");
            assert_eq!(signature, key.sign(b"promise"), "signing is deterministic");
            assert!(key.public().verify(b"promise", &signature));
            assert!(!key.public().verify(b"promises", &signature));
            assert!(!other.public().verify(b"promise", &signature));
            let mut changed = signature;
            changed.0[9] ^= 1;
            assert!(!key.public().verify(b"promise", &changed));
        }
    }

    #[test]
    fn a_public_key_survives_a_round_trip() {
        let key = SecretKey::from_seed(Scheme::Ed25519, [3; 32]).public();
        assert_eq!(PublicKey::from_hex(&key.to_string()), Ok(key));
        assert_eq!(PublicKey::from_hex("12"), Err(BadKey::NotHex));
        assert_eq!(PublicKey::from_hex(&"g".repeat(64)), Err(BadKey::NotHex));
        // The neutral element: a key of small order, for which one signature is valid for many messages.
        assert_eq!(PublicKey::from_hex(&format!("01{}", "0".repeat(62))), Err(BadKey::NotAPoint));
    }

    #[test]
    fn a_secret_key_is_not_printed() {
        let key = SecretKey::from_seed(Scheme::Ed25519, [0x5a; 32]);
        assert!(!format!("{key:?}").contains("5a5a"));
    }
}
