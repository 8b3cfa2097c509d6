//! [`Authenticator`]: authenticates a caller, before anything is ordered for that caller.
//!
//! The store decides who may do what, when it executes a request. The authenticator comes earlier, and may admit
//! someone whom the store then refuses. The authenticator exists to bound the cost of unauthenticated clients:
//!
//! 1. While auth is known to be enabled, unauthenticated clients get nothing but the port's [shared read](ReadPoints).
//! 2. Whatever tests a secret, a password or a token that the port has not seen, waits in one [`FairQueue`]. A failure
//!    keeps its permit for a while, so guessing is slow, however many callers guess and whether or not they wait for
//!    the answer. Addresses that have failed lately share one flow, and so do connections, so they delay nobody else
//!    for long. On a node, no holder of a permit waits for the cluster.
//! 3. A token that has become invalid is admitted for about [`RECHECK`] longer, whatever its calls do.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use consensusctl_client::proto::pb::etcdserverpb::ResponseHeader;
use consensusctl_client::proto::{Bearer, MAX_NAME_BYTES};
use consensusctl_client::{User, sign_token, unix_seconds};
use consensusctl_coordination::Freshness;
use consensusctl_kv::{Action, AuthOp, AuthResponse, AuthResult, Credential, KvError, Op, Response};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::fair_queue::{FairQueue, Flow, Permit};
use crate::api::errors::{ExecuteResult, mismatch, stopped, store_error, store_error_of};
use crate::backend::identity::{UserClaim, UserIdentity};
use crate::backend::read_points::{RECHECK, ReadPoints};
use crate::backend::upstream::Upstream;

/// How many passwords or tokens a port works on at the same time. A password takes 19 MiB of memory and a processor for
/// a while.
const MAX_LOGINS: usize = 2;

/// How long a failed login keeps its permit. With [`MAX_LOGINS`], this allows a port ten guesses a second.
const FAILURE_PAUSE: Duration = Duration::from_millis(200);

/// How long a failed login is remembered. At most 600 logins can fail in this time.
const FAILURE_MEMORY: Duration = Duration::from_mins(1);

/// How long a login challenge keeps its permit. A gateway has to ask the cluster for each challenge.
const CHALLENGE_PAUSE: Duration = Duration::from_millis(20);

/// How many valid tokens a port remembers, and how many invalid ones.
const MAX_TOKENS: usize = 16_384;

/// The text of a token.
type TokenText = Arc<[u8]>;

/// The authenticator of a port.
pub(crate) struct Authenticator {
    upstream: Upstream,
    pub(crate) read_points: ReadPoints,
    logins: FairQueue,
    /// The time and the flow of each recent failed login, oldest first.
    failures: Arc<Mutex<VecDeque<(Instant, Flow)>>>,
    /// The queues in which callers wait first after a failed login. Queue 1 is for the connections that have failed,
    /// and queue 0 for the other connections of their addresses.
    demoted: [FairQueue; 2],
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
}

impl Tokens {
    /// Forgets a token of the user who has the most tokens. A user can make any number of valid tokens.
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
    /// Creates the authenticator of a port. Must be called within a tokio runtime.
    pub(crate) fn new(upstream: Upstream) -> Self {
        let read_points = ReadPoints::start(upstream.clone());
        Self {
            upstream,
            read_points,
            logins: FairQueue::new(MAX_LOGINS),
            failures: Arc::default(),
            demoted: [1, 1].map(FairQueue::new),
            tokens: Mutex::default(),
        }
    }

    /// The identity of a caller. Refuses a caller without a valid login while auth is enabled.
    pub(crate) async fn identify(
        self: &Arc<Self>,
        claim: &UserClaim,
        flow: Option<&Flow>,
    ) -> Result<UserIdentity, Status> {
        let refusal = match claim {
            UserClaim::Local => return Ok(UserIdentity::default()),
            UserClaim::Certificate(name) => {
                return Ok(UserIdentity {
                    credential: Credential::Certificate(name.clone()),
                    client: match &self.upstream {
                        Upstream::Node(_) => None,
                        Upstream::Gateway(gateway) => gateway.certified().cloned(),
                    },
                    is_read_only: false,
                });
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
        // Auth may have been disabled a moment ago, or enabled without a gateway's knowledge. In that case, the store
        // would refuse a bad token too, but with the error for a missing one.
        let is_unsure = refusal == KvError::InvalidAuthToken && matches!(self.upstream, Upstream::Gateway(_));
        if (is_unsure || self.read_points.needs_login())
            && Box::pin(self.read_points.next()).await?.auth.enabled
        {
            return Err(store_error(refusal));
        }
        Ok(UserIdentity::default())
    }

    /// The user that a claim is known to prove.
    pub(crate) fn user_of(&self, claim: &UserClaim) -> Option<String> {
        match claim {
            UserClaim::Certificate(name) => Some(name.clone()),
            UserClaim::Token(text) => self.tokens().valid.get(text.as_bytes())?.0.user().map(str::to_owned),
            UserClaim::Local | UserClaim::Anonymous => None,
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

    /// Checks a token that is not known. A node needs no quorum to accept a token, but catches up before it refuses
    /// one: the user may be new.
    async fn check_new(
        self: &Arc<Self>,
        text: TokenText,
        flow: Option<&Flow>,
    ) -> Result<TokenStatus, Status> {
        let Some(bearer) = Bearer::from_text(&text) else { return Ok(TokenStatus::Invalid) };
        if let Upstream::Node(_) = self.upstream {
            self.read_points.catch_up(Freshness::SinceStart).await?;
            match self.attempt(Arc::clone(&text), bearer.clone(), flow, false).await? {
                TokenStatus::Refuted => self.read_points.catch_up(Freshness::Current).await?,
                verdict => return Ok(verdict),
            }
        }
        self.attempt(text, bearer, flow, true).await
    }

    /// Checks a token, subject to the login throttle. A failure is remembered only if the attempt `is_last`.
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
            let Some(identity) = this.upstream.identity(bearer) else { return Ok(TokenStatus::Invalid) };
            let verdict = this.verify(identity).await?;
            if is_last || matches!(verdict, TokenStatus::Valid(_)) {
                this.tokens().record(text, &verdict);
            }
            Ok::<_, Status>(verdict)
        };
        self.throttled(flow, check, |verdict| {
            matches!(verdict, Ok(TokenStatus::Refuted)).then_some(FAILURE_PAUSE)
        })
        .await?
    }

    /// Asks the store whether it accepts an identity.
    async fn verify(&self, identity: UserIdentity) -> Result<TokenStatus, Status> {
        match self.upstream.read_own(identity.clone(), Op::Auth(AuthOp::Check(Action::LogIn)), 0).await {
            Ok(_) => Ok(TokenStatus::Valid(identity)),
            Err(status) if store_error_of(&status).is_some_and(KvError::is_denial) => {
                Ok(TokenStatus::Refuted)
            }
            Err(status) => Err(status),
        }
    }

    /// Checks a password, and returns the text of a token with the header for the response.
    pub(crate) async fn log_in(
        self: &Arc<Self>,
        user: User,
        lifetime: u64,
        flow: Option<&Flow>,
    ) -> Result<(String, ResponseHeader), Status> {
        let (challenge, header) = match self.challenge(user.name.clone(), flow).await? {
            (Response::Auth(AuthResponse { revision, result: AuthResult::Challenge(challenge) }), header) => {
                (challenge, header.at(revision))
            }
            (other, _) => return Err(mismatch(&other)),
        };
        // Earlier versions could set the empty password.
        if user.password.is_empty() {
            return Err(store_error(KvError::AuthFailed));
        }
        let this = Arc::clone(self);
        let check = async move {
            let bearer = Bearer::Token(sign_token(user, challenge, lifetime).await);
            let text = bearer.to_text();
            let verdict = this.verify(this.upstream.identity(bearer).unwrap_or_default()).await?;
            let TokenStatus::Valid(_) = verdict else { return Ok(None) };
            this.tokens().record(text.as_bytes().into(), &verdict);
            Ok::<_, Status>(Some(text))
        };
        let token =
            self.throttled(flow, check, |token| matches!(token, Ok(None)).then_some(FAILURE_PAUSE)).await??;
        Ok((token.ok_or_else(|| store_error(KvError::AuthFailed))?, header))
    }

    /// Answers the question with which a login begins.
    pub(crate) async fn challenge(&self, name: String, flow: Option<&Flow>) -> ExecuteResult {
        if name.len() > MAX_NAME_BYTES {
            return Err(store_error(KvError::AuthFailed));
        }
        let upstream = self.upstream.clone();
        let op = Op::Auth(AuthOp::Challenge(name));
        let read = async move { upstream.read_own(UserIdentity::default(), op, 0).await };
        let Upstream::Node(node) = &self.upstream else {
            return self.throttled(flow, read, |_| Some(CHALLENGE_PAUSE)).await?;
        };
        // A quarantined node cannot catch up. Every other node checks the token against its own state.
        let freshness = if node.is_quarantined() { Freshness::SinceStart } else { Freshness::Current };
        self.read_points.catch_up(freshness).await?;
        read.await
    }

    /// Runs `work` on a secret once the login throttle gives the caller a permit. Work that has begun keeps the permit
    /// even if the caller gives up. Given the result, `pause` says how much longer the permit is kept.
    pub(crate) async fn throttled<T: Send + 'static>(
        &self,
        flow: Option<&Flow>,
        work: impl Future<Output = T> + Send + 'static,
        pause: fn(&T) -> Option<Duration>,
    ) -> Result<T, Status> {
        let flow = flow.cloned().unwrap_or_default();
        let failures = Arc::clone(&self.failures);
        let permit = self.wait_for_permit(&flow).await;
        let work = tokio::spawn(async move {
            let result = work.await;
            let pause = pause(&result);
            if pause == Some(FAILURE_PAUSE) {
                failures.lock().unwrap_or_else(PoisonError::into_inner).push_back((Instant::now(), flow));
            }
            if let Some(pause) = pause {
                sleep(pause).await;
            }
            drop(permit);
            result
        });
        work.await.map_err(|_| stopped())
    }

    /// Waits for a login permit. If a login from the caller's address or connection fails in the meantime, the caller
    /// waits again, among the demoted callers.
    async fn wait_for_permit(&self, flow: &Flow) -> (Permit, Option<Permit>) {
        let mut queue = None::<usize>;
        let shared = Flow::default();
        loop {
            let first = match queue {
                Some(queue) => Some(self.demoted[queue].acquire(flow).await),
                None => None,
            };
            let permit = self.logins.acquire(if first.is_some() { &shared } else { flow }).await;
            let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
            failures.retain(|(at, _)| at.elapsed() < FAILURE_MEMORY);
            let related = failures.iter().filter(|(_, failed)| failed.principal == flow.principal);
            let now = related.map(|(_, failed)| usize::from(failed == flow)).max();
            if now <= std::mem::replace(&mut queue, now) {
                return (permit, first);
            }
        }
    }

    fn tokens(&self) -> MutexGuard<'_, Tokens> {
        self.tokens.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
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
