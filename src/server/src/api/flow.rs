//! [`Flow`]: the principal and the connection that a call counts towards.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

/// The key under which a call waits in fair queues: a [`Principal`] (user or address), and one of its connections. The
/// default stands for this process itself. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Flow {
    pub(crate) principal: Principal,
    pub(crate) connection: u64,
}

/// The user or client address that a call is attributed to. Fair queues and limits give each principal an equal share.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Principal {
    #[default]
    Local,
    Address(IpAddr),
    User(Arc<str>),
}

impl Flow {
    /// Creates the flow of a connection from `address`. IPv6 addresses in the same /64 count as one address, because
    /// one host usually has the whole prefix.
    pub(crate) fn new(address: IpAddr, connection: u64) -> Self {
        let address = match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        };
        Self { principal: Principal::Address(address), connection }
    }

    /// Returns a flow with the same connection, but attributed to the user `name`.
    ///
    /// The user must be authenticated. Otherwise, a caller could invent names to get more than one fair share.
    pub(crate) fn as_user(&self, name: &str) -> Self {
        Self { principal: Principal::User(name.into()), connection: self.connection }
    }
}
