//! Logging in: [`sign_token`] proves who a user is, [`Login`] holds the proof, and [`hash_password`] sets a new
//! password.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use consensusctl_core::{NodeId, Scheme, SecretKey};
use consensusctl_kv::{Challenge, Credential, KeyDerivation, Password, StoredPassword, Token};
use tonic::metadata::{Ascii, MetadataValue};

use crate::options::User;
use crate::proto::{ANONYMOUS, Bearer, key_of_bcrypt_password, key_of_password};

/// The user credentials that a client attaches to its calls.
///
/// Clones share the credentials, so that a new token reaches all of the client's connections. By default there are
/// none, and a node identifies the client by its TLS certificate, if it has one.
#[derive(Clone, Default)]
pub(crate) struct Login(Arc<Mutex<LoginProofs>>);

#[derive(Default)]
enum LoginProofs {
    #[default]
    None,
    /// Every node gets the same token.
    Bearer(MetadataValue<Ascii>),
    /// Under BFT, each replica gets its own read-only credential, which it cannot reuse at other replicas.
    PerReplica {
        token: Box<Token>,
        credential: Credential,
        /// The read-only credentials that were created so far, by replica.
        proofs: BTreeMap<NodeId, MetadataValue<Ascii>>,
    },
}

fn metadata_of(bearer: &Bearer) -> MetadataValue<Ascii> {
    bearer.to_text().parse().expect("tokens are ASCII")
}

impl Login {
    /// Sets the token for future calls. With `None`, calls are anonymous, even if the client has a certificate.
    ///
    /// `signer` is the client's id if it is a BFT client that signs its requests. Such a client does not trust the
    /// replicas, so it sends restricted credentials instead of the token itself.
    pub(crate) fn set(&self, token: Option<&Token>, signer: Option<NodeId>) {
        let proofs = match (token, signer) {
            (None, _) => LoginProofs::Bearer(MetadataValue::from_static(ANONYMOUS)),
            (Some(token), None) => LoginProofs::Bearer(metadata_of(&Bearer::Token(token.clone()))),
            (Some(token), Some(id)) => LoginProofs::PerReplica {
                token: Box::new(token.clone()),
                credential: Credential::Delegation(token.delegate_to(id).into()),
                proofs: BTreeMap::new(),
            },
        };
        *self.lock() = proofs;
    }

    /// Authenticates future calls with `token`, a bearer token issued by a real etcd server.
    pub(crate) fn set_foreign(&self, token: &str) {
        *self.lock() = token.parse().map_or(LoginProofs::None, LoginProofs::Bearer);
    }

    /// Returns the `token` metadata for a call to a single node, if there is any. Under BFT, `replica` is that node's
    /// id.
    pub(crate) fn metadata(&self, replica: Option<NodeId>) -> Option<MetadataValue<Ascii>> {
        match &mut *self.lock() {
            LoginProofs::None => None,
            LoginProofs::Bearer(text) => Some(text.clone()),
            LoginProofs::PerReplica { token, proofs, .. } => {
                let replica = replica?;
                let sign = || metadata_of(&Bearer::ReadOnly(token.read_only_at(replica)));
                Some(proofs.entry(replica).or_insert_with(sign).clone())
            }
        }
    }

    /// Returns the user credential that a BFT client includes in its signed requests.
    pub(crate) fn credential(&self) -> Credential {
        match &*self.lock() {
            LoginProofs::None | LoginProofs::Bearer(_) => Credential::Anonymous,
            LoginProofs::PerReplica { credential, .. } => credential.clone(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, LoginProofs> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Login {
    /// Formats the login without the token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").finish_non_exhaustive()
    }
}

/// Makes a token, which is valid for `lifetime` seconds if the password is right. The password stays in this process.
///
/// # Panics
/// If the runtime is shutting down.
pub async fn sign_token(
    User { name, password }: User,
    (Challenge { salt, validity }, derivation): (Challenge, KeyDerivation),
    lifetime: u64,
) -> Token {
    let sign = move || {
        let key = match derivation {
            KeyDerivation::Argon2 => key_of_password(password, &salt),
            // No store has a password with an unacceptable cost, so the login fails with any key.
            KeyDerivation::Bcrypt { cost } => key_of_bcrypt_password(password, salt, cost)
                .unwrap_or_else(|| SecretKey::from_seed(Scheme::Ed25519, rand::random())),
        };
        Token::lasting(
            lifetime,
            name,
            &key,
            validity,
            unix_seconds(),
            Token::seed_naming(&salt, rand::random()),
        )
    };
    tokio::task::spawn_blocking(sign).await.expect("the runtime is running")
}

/// Derives what the store keeps of a new password. As in etcd, nobody can log in with an empty password.
///
/// # Panics
/// If the runtime is shutting down.
pub async fn hash_password(password: String) -> Password {
    hash_password_with_salt(password, rand::random()).await
}

/// Does what [`hash_password`] does, with a salt that the user already has.
///
/// # Panics
/// If the runtime is shutting down.
pub async fn hash_password_with_salt(password: String, salt: [u8; 16]) -> Password {
    let hash = move || {
        let unknown = || format!("{:x}", rand::random::<u128>());
        let password = if password.is_empty() { unknown() } else { password };
        Password::new(salt, &key_of_password(password, &salt))
    };
    tokio::task::spawn_blocking(hash).await.expect("the runtime is running")
}

/// Whether `stored` comes from etcd's hash of `password`.
///
/// # Panics
/// If the runtime is shutting down.
pub async fn is_imported_password(password: String, stored: StoredPassword) -> bool {
    let StoredPassword::Bcrypt { password: stored, cost } = stored else { return false };
    let check = move || {
        let key = key_of_bcrypt_password(password, stored.salt, cost);
        key.is_some_and(|key| Password::new(stored.salt, &key) == stored)
    };
    tokio::task::spawn_blocking(check).await.expect("the runtime is running")
}

/// The time in seconds since 1970.
pub fn unix_seconds() -> u64 {
    since_epoch().as_secs()
}

#[expect(
    clippy::disallowed_methods,
    reason = "tokens and requests go to all nodes, which share no other clock"
)]
pub(crate) fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
