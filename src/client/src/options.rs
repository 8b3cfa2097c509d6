//! The settings of a client, and how recent the data that it reads must be.

use std::fmt;
use std::time::Duration;

use consensusctl_net::tls::ClientTls;

/// The settings of a client.
#[derive(Clone, Debug)]
pub struct Options {
    /// How long a call may take in total. Under BFT, a range gets up to a second more for every 4 MiB of its result.
    pub timeout: Duration,
    /// How long the first attempt of a call may take before another node is tried, if the call can be repeated. After
    /// an attempt without an answer, the next attempt may take twice as long. A write gets a second more for every
    /// 250 kB.
    pub attempt_timeout: Duration,
    /// Whether writes belong to a session, which makes them safe to repeat. The first write opens the session.
    pub sessions: bool,
    /// The id of the cluster, if it is known. Nodes of other clusters then refuse all calls.
    pub cluster_id: Option<u64>,
    /// The TLS settings; `None` for connections without TLS.
    pub tls: Option<ClientTls>,
    /// The user to log in as, if the cluster has auth enabled.
    pub user: Option<User>,
    /// How many bytes the copies of one result may take together; `None` for no limit. The call of a larger result fails.
    ///
    /// A client holds two copies, or under BFT one from each of the replicas that it starts with. A BFT client always
    /// has room for one value and 2 MiB. Watches are not limited, and without BFT, nor are the writes of `execute_all`.
    pub result_memory_bytes: Option<usize>,
}

/// A user of the store, with their password.
#[derive(Clone)]
pub struct User {
    /// The name under which the user was added.
    pub name: String,
    /// The password. It never leaves this process.
    pub password: String,
}

impl fmt::Debug for User {
    /// Formats the user without the password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User").field("name", &self.name).finish_non_exhaustive()
    }
}

impl Options {
    /// The default settings.
    pub const DEFAULT: Self = Self {
        timeout: Duration::from_secs(5),
        attempt_timeout: Duration::from_secs(1),
        sessions: true,
        cluster_id: None,
        tls: None,
        user: None,
        result_memory_bytes: None,
    };
}

impl Default for Options {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// How recent the data that a read returns must be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// The data includes everything that was acknowledged before the read began.
    #[default]
    Linearizable,
    /// The data is what one node has, which may be outdated.
    Serializable,
}
