//! [`Identities`]: under which identity a server passes on the requests of a user.

use std::sync::Arc;

use consensusctl_client::Client;
use consensusctl_client::proto::Bearer;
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

/// What a server does about a password from etcd's snapshot, whose key anyone with that snapshot can derive.
pub(crate) enum ImportedPasswords<'a> {
    /// It refuses tokens with that key, and replaces the key when the user shows the password. This takes a node that
    /// the cluster trusts to act as root.
    Replace,
    /// It leaves that to a node, which it reaches with this client.
    Forward(&'a Client),
    /// It can do nothing, because the cluster trusts no single replica. A restore into such a cluster brings no such
    /// passwords.
    Keep,
}

/// Turns the certificates and tokens of callers into identities.
pub(crate) trait Identities: Send + Sync {
    /// Whether the cluster trusts this server to report what a caller's certificate says.
    fn vouches_for_certificates(&self) -> bool;

    /// The identity under which this server acts for the holder of a client certificate with this name.
    fn identity_of_certificate(&self, name: String) -> UserIdentity;

    /// Returns the identity under which this server acts for the sender of a token. The token is not verified yet.
    /// Returns `None` if the token is not meant for this server.
    fn identity_of_bearer(&self, bearer: Bearer) -> Option<UserIdentity>;

    /// What this server does about passwords from etcd's snapshot.
    fn imported_passwords(&self) -> ImportedPasswords<'_>;

    /// Whether auth is enabled, as far as is known without asking the cluster.
    fn needs_login(&self) -> bool;
}
