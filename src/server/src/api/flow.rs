//! [`Flow`]: the principal and the connection that a call counts towards.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

/// Who asks for a resource: a principal, on one of its connections. The default is this process itself. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Flow {
    pub(crate) principal: Principal,
    pub(crate) connection: u64,
}

/// The unit of fairness: each principal gets an equal share of a resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Principal {
    #[default]
    Local,
    Address(IpAddr),
    User(Arc<str>),
}

impl Flow {
    /// The flow of a connection from this address. With IPv6, one host usually has a whole /64.
    pub(crate) fn new(address: IpAddr, connection: u64) -> Self {
        let address = match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        };
        Self { principal: Principal::Address(address), connection }
    }

    /// The flow of a user on this flow's connection. The name must be authenticated: each name gets a share of its own.
    pub(crate) fn as_user(&self, name: &str) -> Self {
        Self { principal: Principal::User(name.into()), connection: self.connection }
    }
}
