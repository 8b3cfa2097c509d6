//! The names of the metadata.

/// On writes: the session and number of the command, as `<session>-<sequence>`, both in decimal.
pub const SESSION: &str = "consensusctl-session";

/// On calls: the id of the cluster that the caller means, in hexadecimal. Nodes of other clusters refuse the call.
pub const CLUSTER: &str = "consensusctl-cluster";

/// On downloads: the digest of the wanted state, in hexadecimal. It must have been pinned before.
pub const STATE: &str = "consensusctl-state";

/// On reads: refuse a result that is too large for one reply of the store, instead of reading it in pages. The caller
/// does that itself, if it wants to.
pub const ONE_PAGE: &str = "consensusctl-one-page";

/// On reads of a range: refuse a result of [`LARGE_RESULT`] bytes or more as too large.
pub const ONLY_SMALL: &str = "consensusctl-only-small";

/// Results of at least this many bytes wait for memory in nodes and gateways.
pub const LARGE_RESULT: usize = 64 << 10;

/// On watches: end the stream if the node has no leader. etcd's name.
pub const REQUIRE_LEADER: &str = "hasleader";

/// On errors: whether the command may have been executed.
pub const OUTCOME: &str = "consensusctl-outcome";

/// On errors: the leader's id in decimal, if the node knows it.
pub const LEADER: &str = "consensusctl-leader";

/// On errors: the name of the [`Reason`](super::Reason).
pub const REASON: &str = "consensusctl-reason";

/// On calls: the token of a user. etcd's name.
pub const TOKEN: &str = "token";

/// As the value of [`TOKEN`]: the call is anonymous, even if its connection has a client certificate. Gateways send
/// this for their anonymous callers.
pub const ANONYMOUS: &str = "anonymous";
