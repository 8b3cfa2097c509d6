//! Signatures and digests.
//!
//! A signature covers the domain, the cluster's id, the kind of statement and the statement's complete canonical
//! encoding, or the hash of a long one. So it is invalid for another cluster, for another kind of statement, and for a
//! statement that differs in a single bit.

use bytes::{BufMut, BytesMut};
use consensusctl_core::{Digest, Encode, Keys, NodeId, PublicKey, SecretKey, Sha256, Signature};

use super::verified::Verified;
use crate::message::{
    Batch, Checkpoint, Commit, NewView, PrePrepare, Prepare, Reply, Request, Signed, Statement, Status,
    ViewChange,
};

/// The prefix of everything that is signed. The number changes when the meaning of any statement changes.
const DOMAIN: &[u8] = b"consensusctl pbft 2";
/// The prefix of the digest of a request.
const REQUEST_DOMAIN: &[u8] = b"consensusctl pbft request 1";
/// The prefix of the digest of a batch.
const BATCH_DOMAIN: &[u8] = b"consensusctl pbft batch 1";

macro_rules! statements {
    ($($name:ident = $kind:literal by $signer:ident),+ $(,)?) => {$(
        impl Statement for $name {
            const KIND: u8 = $kind;

            fn signer(&self) -> NodeId {
                self.$signer
            }
        }
    )+};
}

statements! {
    Request = 1 by client,
    PrePrepare = 2 by replica,
    Prepare = 3 by replica,
    Commit = 4 by replica,
    Reply = 5 by replica,
    Checkpoint = 6 by replica,
    ViewChange = 7 by replica,
    NewView = 8 by replica,
    Status = 9 by replica,
}

/// The size in bytes above which a statement's hash is signed instead of the statement itself.
///
/// This is faster for long statements, because Ed25519 hashes its input twice, and with a function that is several
/// times slower.
const LONG_CONTENT_BYTES: usize = 1024;

/// A flag in the kind byte of signed data, which marks that the statement's hash follows instead of its content.
///
/// It is set for long statements, which are hashed before they are signed.
const HASHED_FLAG: u8 = 0x80;

/// The bytes that a signature of `body` covers.
fn signed_bytes<T: Statement>(cluster_id: u64, body: &T) -> BytesMut {
    // Enough for most statements, so that the buffer does not grow step by step.
    let mut bytes = BytesMut::with_capacity(512);
    bytes.put_slice(DOMAIN);
    bytes.put_u64_le(cluster_id);
    let kind = bytes.len();
    bytes.put_u8(T::KIND);
    body.encode(&mut bytes);
    if bytes.len() - kind > LONG_CONTENT_BYTES {
        let hash = Sha256::digest(&bytes[kind..]);
        bytes.truncate(kind);
        bytes.put_u8(T::KIND | HASHED_FLAG);
        bytes.put_slice(&hash.0);
    }
    bytes
}

/// Identifies a signature in the cache. `bytes` are the statement's [`signed_bytes`].
///
/// The name covers the key, because all configurations share the cache, and may know a signer by different keys.
fn cache_name(key: &PublicKey, signature: &Signature, bytes: &[u8]) -> [u8; 32] {
    Sha256::new().chain_update(key.to_bytes()).chain_update(signature.0).chain_update(bytes).finalize().0
}

/// Signs the statements of one replica or client. Equal statements get equal signatures, so repeating a statement does
/// not make a new one.
#[derive(Clone, Debug)]
pub struct Signer {
    id: NodeId,
    cluster_id: u64,
    keys: Keys,
}

impl Signer {
    /// Creates a signer for the participant `id`. Panics if `keys` has no secret key.
    pub fn new(id: NodeId, cluster_id: u64, keys: &Keys) -> Self {
        assert!(keys.secret().is_some(), "every participant in PBFT has a secret key");
        Self { id, cluster_id, keys: keys.clone() }
    }

    /// The replica or client whose statements this signer signs.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Signs a statement, which must name this signer.
    pub fn sign<T: Statement>(&self, body: T) -> Signed<T> {
        let bytes = signed_bytes(self.cluster_id, &body);
        self.sign_bytes(body, &bytes)
    }

    /// Signs a statement whose [`signed_bytes`] are `bytes`.
    fn sign_bytes<T: Statement>(&self, body: T, bytes: &[u8]) -> Signed<T> {
        assert_eq!(body.signer(), self.id, "a statement is signed by the signer that it names");
        let signature = self.keys.sign(bytes);
        let signature = signature.expect("`new` checked that there is a secret key");
        Signed { body, signature }
    }
}

/// Checks signatures. Cheap to clone, and all clones share the set of known signatures.
#[derive(Clone, Debug)]
pub(crate) struct Verifier {
    cluster_id: u64,
    keys: Keys,
    verified: Verified,
}

impl Verifier {
    pub(crate) fn new(cluster_id: u64, keys: Keys) -> Self {
        Self { cluster_id, keys, verified: Verified::default() }
    }

    /// A verifier with other keys. It shares the set of known signatures, so that the set's limit holds for all configurations
    /// together.
    pub(crate) fn with_keys(&self, keys: Keys) -> Self {
        Self { cluster_id: self.cluster_id, keys, verified: self.verified.clone() }
    }

    /// Whether there is a public key for this id.
    pub(crate) fn knows(&self, id: NodeId) -> bool {
        self.keys.public(id).is_some()
    }

    pub(crate) fn key(&self, id: NodeId) -> Option<&PublicKey> {
        self.keys.public(id)
    }

    /// Whether the signature is valid. Returns `false` if there is no public key for the signer.
    pub(crate) fn verify<T: Statement>(&self, signed: &Signed<T>) -> bool {
        self.keys.verify(
            signed.body.signer(),
            &signed_bytes(self.cluster_id, &signed.body),
            &signed.signature,
        )
    }

    /// Like [`verify`](Self::verify), for statements that occur again as parts of others (requests, and the parts of
    /// certificates). Once a signature has been found valid, the next check costs only a hash. The result is the same.
    pub(crate) fn verify_once<T: Statement>(&self, signed: &Signed<T>) -> bool {
        let id = signed.body.signer();
        let Some(key) = self.key(id) else { return false };
        let bytes = signed_bytes(self.cluster_id, &signed.body);
        let name = cache_name(key, &signed.signature, &bytes);
        self.verified.contains(&name)
            || self.keys.verify(id, &bytes, &signed.signature) && self.verified.insert(name)
    }

    /// Signs a statement that will come back as a part of another message, so that
    /// [`verify_once`](Self::verify_once) need not verify the statement then.
    pub(crate) fn sign_known<T: Statement>(&self, signer: &Signer, body: T) -> Signed<T> {
        let bytes = signed_bytes(signer.cluster_id, &body);
        let statement = signer.sign_bytes(body, &bytes);
        if let Some(key) = signer.keys.secret().map(SecretKey::public) {
            self.verified.insert(cache_name(&key, &statement.signature, &bytes));
        }
        statement
    }

    /// The number of signatures that were actually checked.
    #[cfg(test)]
    pub(crate) fn checks(&self) -> u64 {
        self.keys.uses().verifications
    }
}

impl Signed<Request> {
    /// Identifies the request, including its signature: the same content with another signature is another request.
    pub(crate) fn digest(&self) -> Digest {
        Sha256::new().chain_update(REQUEST_DOMAIN).chain_update(self.to_bytes()).finalize()
    }
}

impl Batch {
    /// Identifies the batch by the digests of its requests, in order. The digest of [`Batch::default`] is that of the
    /// null request.
    pub fn digest(&self) -> Digest {
        let mut hash = Sha256::new().chain_update(BATCH_DOMAIN);
        for request in &self.0 {
            hash.update(&request.digest().0);
        }
        hash.finalize()
    }

    /// Whether the batch contains no requests: the null request.
    pub(crate) fn is_null(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests;
