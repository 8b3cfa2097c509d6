//! [`UserClaim`]: which user a call claims to come from.

use consensusctl_client::proto::{ANONYMOUS, TOKEN};
use consensusctl_net::tls::PeerIdentity;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

/// The header in which callers of etcd's API over plain HTTP put their token.
const AUTHORIZATION: &str = "authorization";

/// Which user a caller claims to be.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum UserClaim {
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
