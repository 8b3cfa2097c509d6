//! [`UserIdentity`]: the identity under which requests are passed on.

use std::sync::Arc;

use consensusctl_client::Client;
use consensusctl_kv::Credential;

/// The credentials with which a server passes a caller's requests on to the store. The default is anonymous.
#[derive(Clone, Debug, Default)]
pub(crate) struct UserIdentity {
    /// The proof of the caller's identity that a node attaches to the caller's requests.
    pub(crate) credential: Credential,
    /// The client with which a gateway passes the caller's requests on, if the caller has a token. The client has a
    /// session of its own.
    pub(crate) client: Option<Arc<Client>>,
    /// Whether the caller's credential is valid only for reads.
    ///
    /// Such a credential must never be written to the replicated log. See
    /// [`Token::read_only_at`](consensusctl_kv::Token::read_only_at).
    pub(crate) is_read_only: bool,
}

impl UserIdentity {
    /// The name of the user.
    pub(crate) fn user(&self) -> Option<&str> {
        self.credential.user()
    }

    /// When the token expires, if there is one, in seconds since 1970.
    pub(crate) fn expires(&self) -> Option<u64> {
        let Credential::Delegation(delegation) = &self.credential else { return None };
        Some(delegation.expires())
    }
}
