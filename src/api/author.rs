//! [`author_of`]: who makes a call.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tonic::metadata::MetadataMap;

use crate::kv::{Author, Token};
use crate::tls::{Caller, Subject};
use crate::wire::{TOKEN, token_from_text};

/// Where callers of etcd's API over plain HTTP put their token.
const AUTHORIZATION: &str = "authorization";

/// How long a token can be used. After that, its user must log in again, which etcd's client library does by itself.
const MAX_TOKEN_AGE: Duration = Duration::from_hours(24);

/// Who makes a call, by its token, or else by the certificate of its connection. `vouches` is whether the cluster accepts
/// this node's word for what a certificate says.
pub(super) fn author_of(metadata: &MetadataMap, caller: Option<&Caller>, vouches: bool) -> Option<Author> {
    if let Some(text) = metadata.get(TOKEN).or_else(|| metadata.get(AUTHORIZATION)) {
        let token = text.to_str().ok().and_then(token_from_text).filter(|token| !is_old(token));
        // The store refuses an invalid token, but only if it needs to know who makes the call.
        return Some(Author::Token(token.unwrap_or_else(Token::invalid)));
    }
    let caller = caller?;
    match caller.subject() {
        Some(Subject::Node(_)) => Some(Author::Node),
        _ if vouches => caller.name().map(|name| Author::Certificate(name.to_owned())),
        _ => None,
    }
}

/// The time in seconds since 1970.
pub(super) fn now() -> u64 {
    #[expect(
        clippy::disallowed_methods,
        reason = "tokens are valid on all nodes, which share no other clock"
    )]
    let now = SystemTime::now();
    now.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn is_old(token: &Token) -> bool {
    now() > token.issued.saturating_add(MAX_TOKEN_AGE.as_secs())
}
