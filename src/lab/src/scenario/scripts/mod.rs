//! The scripts, with one module for each suite. A script starts on a working cluster with running clients, and must
//! leave all nodes running and all links intact. What follows (convergence, the audit, the verdict) is the same for
//! all.

pub(super) mod byzantine;
pub(super) mod chaos;
pub(super) mod election;
pub(super) mod lease;
pub(super) mod members;
pub(super) mod replication;
pub(super) mod watch;
