//! Makes and verifies Ed25519 signatures (RFC 8032).
//!
//! AWS-LC does the work, because it chooses its fastest code at run time and so needs no compiler flags. It does not build
//! for WebAssembly, where `ed25519-dalek` takes its place. Both make the same signatures, and accept the same ones.

#[cfg(not(target_family = "wasm"))]
use aws_lc_rs::signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey};
use ed25519_dalek::VerifyingKey;
use zeroize::Zeroizing;

pub(crate) struct SigningKey {
    pub(crate) seed: Zeroizing<[u8; 32]>,
    #[cfg(not(target_family = "wasm"))]
    pair: Ed25519KeyPair,
    #[cfg(target_family = "wasm")]
    pair: ed25519_dalek::SigningKey,
    pub(crate) public: VerifyingKey,
}

#[cfg(not(target_family = "wasm"))]
impl SigningKey {
    pub(crate) fn new(seed: [u8; 32]) -> Self {
        let pair = Ed25519KeyPair::from_seed_unchecked(&seed).expect("any 32 bytes are a seed");
        let public =
            pair.public_key().as_ref().try_into().expect("the key of a seed is a point of the curve");
        Self { seed: seed.into(), pair, public }
    }

    pub(crate) fn sign(&self, bytes: &[u8]) -> [u8; 64] {
        self.pair.sign(bytes).as_ref().try_into().expect("a signature has 64 bytes")
    }
}

#[cfg(target_family = "wasm")]
impl SigningKey {
    pub(crate) fn new(seed: [u8; 32]) -> Self {
        let pair = ed25519_dalek::SigningKey::from_bytes(&seed);
        Self { seed: seed.into(), public: pair.verifying_key(), pair }
    }

    pub(crate) fn sign(&self, bytes: &[u8]) -> [u8; 64] {
        ed25519_dalek::Signer::sign(&self.pair, bytes).to_bytes()
    }
}

/// Verifies strictly: unlike AWS-LC alone, refuses a signature whose point R has a small order. `key` must not be weak.
#[cfg(not(target_family = "wasm"))]
pub(crate) fn verify(key: &VerifyingKey, bytes: &[u8], signature: &[u8; 64]) -> bool {
    /// A valid signature encodes R canonically, so these are the only encodings to look for.
    static SMALL_ORDER: std::sync::LazyLock<[[u8; 32]; 8]> = std::sync::LazyLock::new(|| {
        curve25519_dalek::constants::EIGHT_TORSION.map(|point| point.compress().to_bytes())
    });
    let has_small_order = SMALL_ORDER.iter().any(|point| signature.starts_with(point));
    !has_small_order && UnparsedPublicKey::new(&ED25519, key.as_bytes()).verify(bytes, signature).is_ok()
}

#[cfg(target_family = "wasm")]
pub(crate) fn verify(key: &VerifyingKey, bytes: &[u8], signature: &[u8; 64]) -> bool {
    key.verify_strict(bytes, &signature.into()).is_ok()
}

#[cfg(test)]
mod tests {
    use curve25519_dalek::constants::EIGHT_TORSION;
    use curve25519_dalek::{EdwardsPoint, Scalar};
    use sha2::{Digest as _, Sha512};

    use super::*;

    /// A replica that signs a statement again after an upgrade must produce the same bytes.
    #[test]
    fn both_libraries_make_the_same_keys_and_signatures() {
        use ed25519_dalek::Signer as _;
        for byte in 0..20 {
            let seed = [byte; 32];
            let text = vec![byte; 50 * usize::from(byte)];
            let key = SigningKey::new(seed);
            let other = ed25519_dalek::SigningKey::from(seed);
            assert_eq!(key.public, other.verifying_key());
            assert_eq!(key.sign(&text), other.sign(&text).to_bytes());
        }
    }

    /// Signs as a malicious replica may: with any `nonce`, and with points of small order added to its key and to R.
    fn odd_signature(
        nonce: Scalar,
        key_torsion: EdwardsPoint,
        torsion: EdwardsPoint,
        text: &[u8],
    ) -> (VerifyingKey, [u8; 64]) {
        let secret = Scalar::from_bytes_mod_order([7; 32]);
        let key = (EdwardsPoint::mul_base(&secret) + key_torsion).compress().to_bytes();
        let point = (EdwardsPoint::mul_base(&nonce) + torsion).compress().to_bytes();
        let digest = Sha512::new().chain_update(point).chain_update(key).chain_update(text).finalize();
        let scalar = nonce + Scalar::from_bytes_mod_order_wide(&digest.into()) * secret;
        (VerifyingKey::from_bytes(&key).unwrap(), [point, scalar.to_bytes()].concat().try_into().unwrap())
    }

    /// Libraries differ in these cases (Chalkias et al., SSR'20). Replicas that disagreed could be split.
    #[test]
    fn both_libraries_accept_the_same_signatures_with_points_of_small_order() {
        let mut accepted = 0;
        for nonce in [Scalar::ZERO, Scalar::from_bytes_mod_order([9; 32])] {
            for key_torsion in EIGHT_TORSION {
                for torsion in EIGHT_TORSION {
                    for text in 0..16 {
                        let (key, signature) = odd_signature(nonce, key_torsion, torsion, &[text]);
                        let is_valid = key.verify_strict(&[text], &(&signature).into()).is_ok();
                        assert_eq!(verify(&key, &[text], &signature), is_valid);
                        accepted += usize::from(is_valid);
                    }
                }
            }
        }
        assert!(accepted > 16, "only ordinary signatures were valid");
    }

    #[test]
    fn adding_the_order_of_the_group_makes_no_second_signature() {
        let key = SigningKey::new([7; 32]);
        let mut signature = key.sign(b"promise");
        assert!(verify(&key.public, b"promise", &signature));
        // The order is one more than the scalar -1.
        let mut carry = 1;
        for (byte, summand) in signature[32..].iter_mut().zip((-Scalar::ONE).to_bytes()) {
            carry += u16::from(*byte) + u16::from(summand);
            *byte = carry as u8;
            carry >>= 8;
        }
        assert!(!verify(&key.public, b"promise", &signature));
    }
}
