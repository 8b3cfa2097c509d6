//! [`UserClaim`]: which user a call claims to come from.

use consensusctl_client::proto::{ANONYMOUS, TOKEN};
use consensusctl_net::tls::PeerIdentity;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

/// The header in which callers of etcd's API over plain HTTP put their token.
const AUTHORIZATION: &str = "authorization";

/// Which user a caller claims to be.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UserClaim {
    /// The caller does not identify itself as a user.
    Anonymous,
    /// A token, which has not been checked.
    Token(MetadataValue<Ascii>),
    /// The name in a client's certificate, which TLS has checked.
    Certificate(String),
}

impl UserClaim {
    /// Determines which user a call claims to be: from its token, or else from the client certificate of its
    /// connection.
    ///
    /// The certificate counts only if `vouches` is true, which means that the cluster trusts this server to check
    /// certificates. The certificates of members and of the operator name no user.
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
