//! The operator: changes the members, replaces keys, saves and restores backups, and recovers the data of a cluster.

mod backups;
pub(crate) mod membership;
mod new_keys;
mod recovery_checks;
mod recovery_choice;
mod requested_changes;
pub(crate) mod signed_changes;
mod wrong_directories;
