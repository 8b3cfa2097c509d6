//! The version that the services report.

/// The version of etcd whose API is served. Clients read it as three numbers, so it cannot name the actual server.
pub const VERSION: &str = "3.4.0";
