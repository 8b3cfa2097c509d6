//! The version that the services report.

/// The version of etcd whose API is served. Clients read it as three numbers, so it cannot name the actual server.
pub const VERSION: &str = "3.6.5";

/// The served version of etcd without the patch release, which etcd reports for a cluster and for its storage.
pub(crate) const CLUSTER_VERSION: &str = "3.6.0";
