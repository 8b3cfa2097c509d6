//! Passwords: [`sign_token`] proves who a user is, and [`hash_password`] sets a new one.

use super::Error;
use crate::consensus::NodeId;
use crate::kv::{AuthOp, AuthResponse, AuthResult, Author, KvError, Op, Password, Response, Token};
use crate::wire::{Reason, key_of_password};

/// The question with which a login begins.
pub(crate) fn ask_for_salt(name: &str) -> Op {
    Op::Auth(AuthOp::Salt(name.to_owned()))
}

/// Creates a token for a user, given the store's answer to the first question. Also returns the second question, which the
/// store answers only if the token is valid. The password stays here: the store only gets a signature.
///
/// The token is valid for requests from `holder`. Returns nothing if the store's answer makes no sense.
pub(crate) async fn sign_token(
    (name, password): (String, String),
    (holder, issued): (NodeId, u64),
    answer: Response,
) -> Option<(Token, Op)> {
    let Response::Auth(AuthResponse { result: AuthResult::Salt(salt), .. }) = answer else { return None };
    // This takes a while. It fails only if the runtime is shutting down.
    let key = tokio::task::spawn_blocking(move || key_of_password(password, &salt)).await.ok()?;
    let token = Token::new(name.clone(), holder, issued, &key);
    let check = Op::Auth(AuthOp::ShowUser(name));
    Some((token.clone(), Op::As(Author::Token(token), Box::new(check))))
}

/// What a failed login means: nothing if there is no need to log in, and otherwise etcd's error for a wrong password.
pub(super) fn explain_login(error: Error) -> Result<(), Error> {
    match error {
        Error::Refused { reason: Some(Reason::Store(KvError::AuthNotEnabled)), .. } => Ok(()),
        Error::Refused { reason: Some(Reason::Store(KvError::InvalidAuthToken)), endpoint, .. } => {
            Err(Error::refused(&endpoint, KvError::AuthFailed))
        }
        error => Err(error),
    }
}

/// What the store keeps of a new password.
///
/// # Panics
/// If the runtime is shutting down.
pub async fn hash_password(password: String) -> Password {
    let hash = move || {
        let salt = rand::random();
        Password::new(salt, &key_of_password(password, &salt))
    };
    tokio::task::spawn_blocking(hash).await.expect("the runtime is running")
}
