//! [`Authenticator`]: authenticates a caller, before anything is ordered for that caller.
//!
//! The store decides who may do what, when it executes a request. The authenticator comes earlier, and may admit
//! someone whom the store then refuses. The authenticator exists to bound the cost of unauthenticated clients:
//!
//! 1. While auth is known to be enabled, unauthenticated clients get nothing but the port's
//!    [shared read](crate::upstream::read_points).
//! 2. Whatever tests a password, or a token that the port has not seen, waits in the
//!    [login throttle](crate::admission::logins). On a node, no holder of a permit waits for the cluster.
//! 3. A token that has become invalid is admitted for about [`RECHECK`] longer, whatever its calls do.
//!
//! The authenticator also keeps out whoever has the snapshot from which a user was imported: see [`ImportedPasswords`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use consensusctl_client::proto::pb::etcdserverpb::ResponseHeader;
use consensusctl_client::proto::{Bearer, MAX_NAME_BYTES};
use consensusctl_client::{User, hash_password_with_salt, sign_token, unix_seconds};
use consensusctl_kv::Freshness;
use consensusctl_kv::{
    Action, AuthOp, AuthResponse, Challenge, Command, KeyDerivation, KvError, Op, ROOT, Response,
};
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::admission::Admission;
use crate::api::claim::UserClaim;
use crate::api::deadline::Deadline;
use crate::api::errors::{
    CallKind, ExecuteResult, client_error, deadline_exceeded, mismatch, store_error, store_error_of,
};
use crate::api::flow::Flow;
use crate::upstream::Upstream;
use crate::upstream::identities::{ImportedPasswords, UserIdentity};
use crate::upstream::read_points::RECHECK;
use crate::upstream::store::RequestTicket;

/// The maximum number of auth tokens in a port's cache. The limit applies separately to valid and invalid tokens.
const MAX_TOKENS: usize = 16_384;

/// A login is not begun in the last quarter of its caller's time, up to this long. Otherwise, a long queue would serve only
/// callers who are about to leave.
const LOGIN_TIME: Duration = Duration::from_secs(1);

/// The text of a token.
type TokenText = Arc<[u8]>;

/// Checks the passwords and tokens of a port's callers, and caches the results for tokens.
pub(super) struct Authenticator {
    upstream: Arc<Upstream>,
    admission: Arc<Admission>,
    tokens: Mutex<Tokens>,
}

/// The tokens that were checked. Invalid tokens are kept apart, so that they cannot displace valid tokens.
#[derive(Default)]
struct Tokens {
    /// The valid tokens, each with the time at which its last check began.
    valid: BTreeMap<TokenText, (UserIdentity, Instant)>,
    /// The tokens that are known to be invalid. Repeating such a token does not count as a guess.
    invalid: BTreeSet<TokenText>,
}

/// What is known about a token.
enum TokenStatus {
    Valid(UserIdentity),
    /// The token was found to be invalid earlier, or the text is no token at all.
    Invalid,
    /// The token was found to be invalid just now.
    Refuted,
    /// Like `Refuted`, but the token's key was not tested, so this was no guess.
    Outdated,
}

/// How a test of a password has ended.
enum LoginOutcome {
    /// The text of a token, and the header for the response.
    Accepted(String, ResponseHeader),
    Wrong,
    /// The user's key is from etcd's snapshot, and the password was not tested.
    Imported((Challenge, KeyDerivation)),
}

impl Tokens {
    /// Removes a cached token of the user who has the most tokens, so that one user cannot fill the cache at the
    /// expense of others.
    fn evict(&mut self) {
        let mut by_user = BTreeMap::new();
        for (text, (identity, _)) in &self.valid {
            let (count, _) = by_user.entry(identity.user()).or_insert((0_usize, text));
            *count += 1;
        }
        if let Some(text) = by_user.into_values().max().map(|(_, text)| Arc::clone(text)) {
            self.valid.remove(&text);
        }
    }

    fn record(&mut self, text: TokenText, verdict: &TokenStatus) {
        if let TokenStatus::Valid(identity) = verdict {
            if self.valid.len() >= MAX_TOKENS {
                // Those that are in use were checked a moment ago.
                self.valid.retain(|_, (_, checked)| checked.elapsed() < 2 * RECHECK);
            }
            if self.valid.len() >= MAX_TOKENS {
                self.evict();
            }
            self.valid.insert(text, (identity.clone(), Instant::now()));
        } else {
            if self.invalid.len() >= MAX_TOKENS {
                self.invalid.clear();
            }
            self.valid.remove(&text);
            self.invalid.insert(text);
        }
    }
}

impl Authenticator {
    pub(super) fn new(upstream: Arc<Upstream>, admission: Arc<Admission>) -> Self {
        Self { upstream, admission, tokens: Mutex::default() }
    }

    /// The identity of a caller. Refuses a caller without a valid login while auth is enabled.
    pub(super) async fn identify(
        self: &Arc<Self>,
        claim: &UserClaim,
        flow: Option<&Flow>,
    ) -> Result<UserIdentity, Status> {
        let refusal = match claim {
            UserClaim::Certificate(name) => {
                return Ok(self.upstream.identities.identity_of_certificate(name.clone()));
            }
            UserClaim::Anonymous => KvError::UserEmpty,
            UserClaim::Token(text) => {
                let verdict = match self.known(text.as_bytes()) {
                    Some(known) => known,
                    // In a box, because space for it would make every call larger.
                    None => Box::pin(self.check_new(text.as_bytes().into(), flow)).await?,
                };
                match verdict {
                    // The cluster's clock lags, and stands still without a quorum.
                    TokenStatus::Valid(identity)
                        if identity.expires().is_none_or(|end| unix_seconds() < end) =>
                    {
                        return Ok(identity);
                    }
                    _ => KvError::InvalidAuthToken,
                }
            }
        };
        // Auth may have been enabled without a gateway's knowledge. The store would then refuse an invalid token, too, but
        // with the error for a missing one.
        let is_informed = self.upstream.replica.is_some() || matches!(claim, UserClaim::Anonymous);
        let may_be_anonymous = is_informed && !self.upstream.identities.needs_login();
        // Auth may have been disabled a moment ago.
        if !may_be_anonymous && Box::pin(self.upstream.read_points.next()).await?.auth.enabled {
            return Err(store_error(refusal));
        }
        Ok(UserIdentity::default())
    }

    /// Returns the user behind a token or certificate, if that credential has already been verified.
    pub(super) fn user_of(&self, claim: &UserClaim) -> Option<String> {
        match claim {
            UserClaim::Certificate(name) => Some(name.clone()),
            UserClaim::Token(text) => self.tokens().valid.get(text.as_bytes())?.0.user().map(str::to_owned),
            UserClaim::Anonymous => None,
        }
    }

    /// The cached status of a token. If the status is old, checks the token again in the background.
    fn known(self: &Arc<Self>, text: &[u8]) -> Option<TokenStatus> {
        let mut tokens = self.tokens();
        let Some((identity, checked)) = tokens.valid.get_mut(text) else {
            return tokens.invalid.contains(text).then_some(TokenStatus::Invalid);
        };
        if checked.elapsed() >= RECHECK {
            *checked = Instant::now();
            let this = Arc::clone(self);
            let text = TokenText::from(text);
            let identity = identity.clone();
            tokio::spawn(async move {
                if let Ok(TokenStatus::Refuted) = this.verify(identity).await {
                    this.tokens().valid.remove(&text);
                }
            });
        }
        Some(TokenStatus::Valid(identity.clone()))
    }

    /// Checks a token that is not in the cache.
    ///
    /// A node needs no quorum to accept a token. Before it refuses a token, it catches up with the cluster, because the
    /// user may have just been added.
    async fn check_new(
        self: &Arc<Self>,
        text: TokenText,
        flow: Option<&Flow>,
    ) -> Result<TokenStatus, Status> {
        let Some(bearer) = Bearer::from_text(&text) else { return Ok(TokenStatus::Invalid) };
        for &freshness in self.upstream.freshness_levels() {
            self.upstream.catch_up(freshness).await?;
            let is_last = freshness == Freshness::Current;
            match self.attempt(Arc::clone(&text), bearer.clone(), flow, is_last).await? {
                TokenStatus::Refuted | TokenStatus::Outdated => {}
                verdict => return Ok(verdict),
            }
        }
        Ok(TokenStatus::Refuted)
    }

    /// Makes one attempt to verify a token, subject to the rate limit for logins.
    ///
    /// A valid token is always cached. A rejection is cached only if `is_last` is set, because otherwise another
    /// attempt follows against more recent state.
    async fn attempt(
        self: &Arc<Self>,
        text: TokenText,
        bearer: Bearer,
        flow: Option<&Flow>,
        is_last: bool,
    ) -> Result<TokenStatus, Status> {
        let this = Arc::clone(self);
        let check = async move {
            // Many calls with one token may have been waiting.
            if let Some(known) = this.known(&text) {
                return Ok(known);
            }
            let is_outdated = this.is_outdated(&bearer).await?;
            let Some(identity) = this.upstream.identities.identity_of_bearer(bearer) else {
                return Ok(TokenStatus::Invalid);
            };
            let verdict = if is_outdated { TokenStatus::Outdated } else { this.verify(identity).await? };
            if is_last || matches!(verdict, TokenStatus::Valid(_)) {
                this.tokens().record(text, &verdict);
            }
            Ok::<_, Status>(verdict)
        };
        self.admission.logins.run(flow, check, |verdict| matches!(verdict, Ok(TokenStatus::Refuted))).await?
    }

    /// Whether public facts show that a token has ended. Its key must then not be tested, because the answer is not delayed.
    async fn is_outdated(&self, bearer: &Bearer) -> Result<bool, Status> {
        let Bearer::Token(token) = bearer else { return Ok(false) };
        let challenge = self.challenge_if_enabled(token.user()).await?;
        Ok(challenge.is_some_and(|(challenge, _)| token.is_outdated(&challenge, unix_seconds())))
    }

    /// Checks the identity of a token.
    async fn verify(&self, identity: UserIdentity) -> Result<TokenStatus, Status> {
        if let ImportedPasswords::Replace = self.upstream.identities.imported_passwords()
            && let Some(name) = identity.user()
            && let Some((_, KeyDerivation::Bcrypt { .. })) = self.challenge_if_enabled(name).await?
        {
            return Ok(TokenStatus::Refuted);
        }
        self.ask_store(identity).await
    }

    /// The challenge for the user `name` in the nearest state; `None` while auth is disabled.
    async fn challenge_if_enabled(&self, name: &str) -> Result<Option<(Challenge, KeyDerivation)>, Status> {
        match self.parsed_challenge(name).await {
            Ok((challenge, _)) => Ok(Some(challenge)),
            Err(status) if store_error_of(&status) == Some(KvError::AuthNotEnabled) => Ok(None),
            Err(status) => Err(status),
        }
    }

    /// Asks the store whether it accepts an identity.
    async fn ask_store(&self, identity: UserIdentity) -> Result<TokenStatus, Status> {
        let op = Op::Auth(AuthOp::Check(Action::LogIn));
        match self.upstream.store.read_nearest(op, RequestTicket::unqueued(identity.clone())).await {
            Ok(_) => Ok(TokenStatus::Valid(identity)),
            Err(status) if store_error_of(&status).is_some_and(KvError::is_denial) => {
                Ok(TokenStatus::Refuted)
            }
            Err(status) => Err(status),
        }
    }

    /// Checks a password, and returns the text of a token with the header for the response.
    pub(super) async fn log_in(
        self: &Arc<Self>,
        user: User,
        lifetime: u64,
        flow: Option<&Flow>,
        deadline: Deadline,
    ) -> Result<(String, ResponseHeader), Status> {
        let latest_start =
            deadline.time_left().map(|time| Instant::now() + time.saturating_sub(LOGIN_TIME.min(time / 4)));
        let mut tests_imported = false;
        loop {
            self.prepare_challenge(&user.name).await?;
            let waiting = self.admission.logins.acquire(flow);
            let permit = match latest_start {
                Some(at) => {
                    timeout_at(at, waiting).await.map_err(|_| deadline_exceeded(false, CallKind::Read))?
                }
                None => waiting.await,
            };
            let test = Arc::clone(self).test_password(user.clone(), lifetime, tests_imported);
            match permit.run(test, |outcome| matches!(outcome, Ok(LoginOutcome::Wrong))).await?? {
                LoginOutcome::Accepted(token, header) => return Ok((token, header)),
                LoginOutcome::Wrong => return Err(store_error(KvError::AuthFailed)),
                LoginOutcome::Imported(challenge) => {
                    Box::pin(self.replace_imported_password(user.clone(), challenge, flow)).await?;
                    tests_imported = true;
                }
            }
        }
    }

    /// Makes a token from a password, and tests it.
    async fn test_password(
        self: Arc<Self>,
        user: User,
        lifetime: u64,
        tests_imported: bool,
    ) -> Result<LoginOutcome, Status> {
        let (challenge, header) = self.parsed_challenge(&user.name).await?;
        // An imported user may have the empty password.
        if user.password.is_empty() {
            return Err(store_error(KvError::AuthFailed));
        }
        if let (_, KeyDerivation::Bcrypt { .. }) = challenge
            && !tests_imported
        {
            return Ok(LoginOutcome::Imported(challenge));
        }
        let bearer = Bearer::Token(sign_token(user, challenge, lifetime).await);
        let text = bearer.to_text();
        let verdict =
            self.verify(self.upstream.identities.identity_of_bearer(bearer).unwrap_or_default()).await?;
        let TokenStatus::Valid(_) = verdict else { return Ok(LoginOutcome::Wrong) };
        self.tokens().record(text.as_bytes().into(), &verdict);
        Ok(LoginOutcome::Accepted(text, header))
    }

    /// Gives an imported user a key that follows only from the password, if that is right.
    ///
    /// A wrong password is no error here: a concurrent login may have replaced the key already.
    async fn replace_imported_password(
        self: &Arc<Self>,
        user: User,
        challenge: (Challenge, KeyDerivation),
        flow: Option<&Flow>,
    ) -> Result<(), Status> {
        /// For how many seconds the token is valid with which the password is tested.
        const TEST_LIFETIME: u64 = 3600;
        match self.upstream.identities.imported_passwords() {
            ImportedPasswords::Replace => {}
            ImportedPasswords::Forward(client) => {
                let client = client.clone();
                let forward = async move { client.replace_imported_password(&user).await };
                return self.admission.logins.run(flow, forward, Result::is_err).await?.map_err(client_error);
            }
            ImportedPasswords::Keep => return Ok(()),
        }
        let name = user.name.clone();
        let this = Arc::clone(self);
        let check = async move {
            // With the old salt, concurrent logins derive the same key, and so keep each other's tokens valid.
            let password = hash_password_with_salt(user.password.clone(), challenge.0.salt).await;
            let bearer = Bearer::Token(sign_token(user, challenge, TEST_LIFETIME).await);
            let verdict = this
                .ask_store(this.upstream.identities.identity_of_bearer(bearer).unwrap_or_default())
                .await?;
            Ok::<_, Status>(matches!(verdict, TokenStatus::Valid(_)).then_some(password))
        };
        let is_wrong = |password: &Result<_, _>| matches!(password, Ok(None));
        let Some(password) = self.admission.logins.run(flow, check, is_wrong).await?? else { return Ok(()) };
        let command = Command { session: None, op: Op::Auth(AuthOp::SetPassword { name, password }) };
        let root = self.upstream.identities.identity_of_certificate(ROOT.to_owned());
        self.upstream.store.execute(command, RequestTicket::unqueued(root)).await.map(drop)
    }

    /// The [challenge](Self::challenge) for the user `name` in the nearest state, with the header for the response.
    async fn parsed_challenge(
        &self,
        name: &str,
    ) -> Result<((Challenge, KeyDerivation), ResponseHeader), Status> {
        let (response, header) = self.read_challenge(name.to_owned()).await?;
        let Response::Auth(AuthResponse { revision, result }) = &response else {
            return Err(mismatch(&response));
        };
        Ok((result.challenge().ok_or_else(|| mismatch(&response))?, header.at(*revision)))
    }

    /// Returns the login challenge for the user `name`: the data that a client needs, besides the password, to create a
    /// token.
    pub(super) async fn challenge(&self, name: String, flow: Option<&Flow>) -> ExecuteResult {
        self.prepare_challenge(&name).await?;
        let read = self.read_challenge(name);
        if self.upstream.replica.is_some() {
            return read.await;
        }
        // Anyone may ask, and a gateway asks the cluster each time.
        self.admission.logins.run(flow, read, |_| false).await?
    }

    /// Waits until the nearest state has the challenge for the user `name`.
    async fn prepare_challenge(&self, name: &str) -> Result<(), Status> {
        if name.len() > MAX_NAME_BYTES {
            return Err(store_error(KvError::AuthFailed));
        }
        // A quarantined node cannot catch up. Every other node checks the token against its own state.
        let freshness =
            if self.upstream.is_quarantined() { Freshness::SinceStart } else { Freshness::Current };
        self.upstream.catch_up(freshness).await
    }

    fn read_challenge(&self, name: String) -> impl Future<Output = ExecuteResult> + use<> {
        let store = Arc::clone(&self.upstream.store);
        async move { store.read_nearest(Op::Auth(AuthOp::Challenge(name)), RequestTicket::default()).await }
    }

    fn tokens(&self) -> MutexGuard<'_, Tokens> {
        self.tokens.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_kv::Credential;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_user_with_many_tokens_displaces_only_their_own() {
        let mut tokens = Tokens::default();
        let users = std::iter::once("alice").chain(std::iter::repeat_n("eve", MAX_TOKENS));
        for (number, user) in users.enumerate() {
            let credential = Credential::Certificate(user.to_owned());
            let status = TokenStatus::Valid(UserIdentity { credential, ..UserIdentity::default() });
            tokens.record(format!("{user} {number}").as_bytes().into(), &status);
        }
        assert_eq!(tokens.valid.len(), MAX_TOKENS);
        assert!(tokens.valid.contains_key(b"alice 0".as_slice()));
    }
}
