//! The names of the metadata.

/// Metadata on writes: the session and number of the command, as `<session>-<sequence>`, both in decimal.
pub const SESSION: &str = "consensusctl-session";

/// Metadata on calls: the id of the cluster that the caller means, in hexadecimal. Nodes of other clusters refuse the
/// call.
pub const CLUSTER: &str = "consensusctl-cluster";

/// Metadata on snapshot downloads: the digest of the wanted state, in hexadecimal. An earlier command must have made
/// the nodes retain (pin) that state.
pub const STATE: &str = "consensusctl-state";

/// Metadata on reads: refuse a result that is too large for one reply of the store, instead of reading it in pages. The
/// caller reads the pages itself, if it wants to.
pub const ONE_PAGE: &str = "consensusctl-one-page";

/// Metadata on calls: send an error instead of a [large result](LARGE_RESULT) that has more than this many bytes.
pub(super) const MAX_RESULT: &str = "consensusctl-max-result-bytes";

/// The size in bytes from which a read's result counts as large. Nodes and gateways reserve memory for a large result,
/// and may have to wait for that memory.
pub const LARGE_RESULT: usize = 64 << 10;

/// Metadata on watches: end the stream if the node has no leader. The name is etcd's.
pub const REQUIRE_LEADER: &str = "hasleader";

/// Metadata on errors: whether the command may have been executed.
pub const OUTCOME: &str = "consensusctl-outcome";

/// Metadata on errors: the leader's id in decimal, if the node knows it.
pub const LEADER: &str = "consensusctl-leader";

/// Metadata on errors: the name of the [`Reason`](super::Reason).
pub const REASON: &str = "consensusctl-reason";

/// Metadata on calls: the token of a user. The name is etcd's.
pub const TOKEN: &str = "token";

/// The value of [`TOKEN`] that makes a call anonymous, even if its connection has a client certificate. Gateways send
/// this value for their anonymous callers.
pub const ANONYMOUS: &str = "anonymous";
