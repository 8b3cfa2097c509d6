//! [`Logins`]: the credentials of clients, and those that they steal or forge.

use std::collections::BTreeMap;
use std::sync::Arc;

use consensusctl_core::simulation::Rng;
use consensusctl_core::{Decode as _, Encode as _, NodeId, WallTime};
use consensusctl_kv::{
    AuthOp, AuthResponse, AuthResult, Challenge, Credential, Delegation, Generator, Op, ROOT, Response,
    Store, Token, Validity,
};

/// The cache key of a login: `(user, password number, cluster epoch, cluster clock, hour of login, node)`.
type Login = (&'static str, u8, u64, u64, u64, NodeId);

#[derive(Debug, Default)]
pub(super) struct Logins {
    /// The signed login proofs ([`Delegation`]s) created so far, cached because signing is slow.
    ///
    /// Each proof is paired with the public key derived from the password that was used to log in.
    made: BTreeMap<Login, (Arc<Delegation>, [u8; 32])>,
}

impl Logins {
    pub(super) fn all(&self) -> impl Iterator<Item = &(Arc<Delegation>, [u8; 32])> {
        self.made.values()
    }

    /// Logs `user` in at `node` with the user's current password in `store`, and returns the credential. The credential
    /// is anonymous while auth is disabled.
    pub(super) fn log_in(
        &mut self,
        user: &'static str,
        node: NodeId,
        store: &Store,
        now: WallTime,
    ) -> Credential {
        challenge(store, user).map_or(Credential::Anonymous, |Challenge { salt, validity }| {
            self.delegate(user, salt[0], validity, node, now)
        })
    }

    /// Draws a credential that an attacker might try: none, a bare user name, a guessed password, or a login proof that
    /// was copied from the log and perhaps altered.
    pub(super) fn abuse(&mut self, node: NodeId, store: &Store, now: WallTime, rng: &mut Rng) -> Credential {
        let user = if rng.chance(500) { ROOT } else { rng.pick(&Generator::USERS) };
        match (rng.below(8), challenge(store, user)) {
            (0, _) => Credential::Certificate(user.to_owned()),
            (1, Some(challenge)) => {
                self.delegate(user, rng.between(1, 3) as u8, challenge.validity, node, now)
            }
            (2..5, _) => self.steal(rng).map_or(Credential::Anonymous, Credential::Delegation),
            (5..7, Some(_)) => match (self.steal(rng), self.log_in(user, node, store, now)) {
                (Some(stolen), Credential::Delegation(own)) => alter(&own, &stolen, rng),
                _ => Credential::Anonymous,
            },
            _ => Credential::Anonymous,
        }
    }

    fn steal(&self, rng: &mut Rng) -> Option<Arc<Delegation>> {
        self.all().nth(rng.below(self.made.len() as u64) as usize).map(|(stolen, _)| Arc::clone(stolen))
    }

    fn delegate(
        &mut self,
        user: &'static str,
        password: u8,
        validity: Validity,
        node: NodeId,
        now: WallTime,
    ) -> Credential {
        let hour = now.0 / 3_600_000;
        let login = (user, password, validity.epoch, validity.clock, hour, node);
        let (delegation, _) = self.made.entry(login).or_insert_with(|| {
            let (password, key) = Generator::password(password);
            let token = Token::new(user.to_owned(), &key, validity, hour * 3600, [0; 32]);
            (Arc::new(token.delegate_to(node)), password.key)
        });
        Credential::Delegation(Arc::clone(delegation))
    }
}

/// Flips a bit of a valid delegation, or copies a few of its bytes, such as its origin or its epoch, into another
/// delegation.
fn alter(valid: &Delegation, other: &Delegation, rng: &mut Rng) -> Credential {
    let valid = valid.to_bytes();
    let mut bytes = other.to_bytes().to_vec();
    let at = rng.below(valid.len() as u64) as usize;
    if rng.chance(500) {
        bytes = valid.to_vec();
        bytes[at] ^= 1 << rng.below(8);
    } else {
        bytes
            .iter_mut()
            .zip(valid)
            .skip(at)
            .take(rng.between(1, 24) as usize)
            .for_each(|(to, from)| *to = from);
    }
    Delegation::from_bytes(bytes.into()).map_or(Credential::Anonymous, |it| Credential::Delegation(it.into()))
}

/// The challenge for a user's login; `None` while auth is not enabled.
fn challenge(store: &Store, user: &str) -> Option<Challenge> {
    match store.auth_status().enabled.then(|| store.peek(&Op::Auth(AuthOp::Challenge(user.to_owned()))))? {
        Ok(Response::Auth(AuthResponse { result: AuthResult::Challenge(challenge), .. })) => Some(challenge),
        _ => None,
    }
}
