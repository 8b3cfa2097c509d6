//! The version that the services report.

/// The version of etcd whose API is served.
///
/// The string does not mention consensusctl, because clients parse it as three numbers.
pub const VERSION: &str = "3.6.5";

/// The served version of etcd without the patch release, which etcd reports for a cluster and for its storage.
pub(crate) const CLUSTER_VERSION: &str = "3.6.0";
