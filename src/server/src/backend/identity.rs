//! Who makes a call: the [`UserClaim`] that comes with it, and the [`UserIdentity`] under which it is passed on.

use std::sync::Arc;

use consensusctl_client::Client;
use consensusctl_client::proto::{ANONYMOUS, TOKEN};
use consensusctl_kv::Credential;
use consensusctl_net::tls::PeerIdentity;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

/// The header in which callers of etcd's API over plain HTTP put their token.
const AUTHORIZATION: &str = "authorization";

/// Which user a caller claims to be.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UserClaim {
    /// This process itself. It need not authenticate, and has no rights of its own.
    Local,
    /// The caller claims to be no user.
    Anonymous,
    /// A token, which has not been checked.
    Token(MetadataValue<Ascii>),
    /// The name in a client's certificate, which TLS has checked.
    Certificate(String),
}

impl UserClaim {
    /// The claim of a call: its token, or else the certificate of its connection. `vouches` is whether the cluster
    /// trusts this server to report what a certificate says. The certificates of members and of the operator name no
    /// user.
    pub(crate) fn of(metadata: &MetadataMap, caller: Option<&PeerIdentity>, vouches: bool) -> Self {
        match metadata.get(TOKEN).or_else(|| metadata.get(AUTHORIZATION)) {
            Some(token) if token == ANONYMOUS => Self::Anonymous,
            Some(token) => {
                let bare = token.as_bytes().strip_prefix(b"Bearer ").and_then(|it| it.try_into().ok());
                Self::Token(bare.unwrap_or_else(|| token.clone()))
            }
            None => {
                let client = caller.filter(|caller| vouches && caller.subject().is_none());
                client
                    .and_then(PeerIdentity::name)
                    .map_or(Self::Anonymous, |name| Self::Certificate(name.to_owned()))
            }
        }
    }
}

/// How a server acts for a caller. The default is anonymous.
#[derive(Clone, Debug, Default)]
pub(crate) struct UserIdentity {
    /// What a node adds to the caller's requests.
    pub(crate) credential: Credential,
    /// The client with which a gateway passes the caller's requests on, if the caller has a token. The client has a
    /// session of its own.
    pub(crate) client: Option<Arc<Client>>,
    /// Whether the caller may only read, and the credential must stay out of the log; see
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
