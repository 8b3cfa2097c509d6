//! etcd's own files: snapshots in both directions, and the data directories that `etcdutl snapshot restore` makes.
//!
//! A snapshot is a bbolt database, followed by its SHA-256 hash. `docs/reference/etcd-flags.md` lists what carries over.

mod bolt;
mod read;
mod restored;
mod schema;
#[cfg(test)]
mod tests;
mod write;

pub use read::{has_checksum, is_snapshot, read};
pub use restored::{RestoredCluster, RestoredMember};
pub use write::SnapshotFile;
