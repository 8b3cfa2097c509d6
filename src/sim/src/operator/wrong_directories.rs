//! A drill in which the operator starts a node on a data directory that the node must refuse.

use std::path::Path;
use std::sync::Arc;

use consensusctl_core::DataId;
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_engine::{self as engine, EngineConfig};
use consensusctl_wal::{Crash, DataDir, Disk as _, FaultyDisk, Identity, OpenMode};

use crate::invariants::engine::files;
use crate::world::{DATA_DIR, Workload, World};

impl<P: Simulated, W: Workload> World<P, W> {
    /// Tries to start node `n` on a flawed copy of its disk. The start must fail.
    ///
    /// The attempt must not change the newest snapshot. The log may change only if the flaw is in the snapshot.
    pub(super) fn try_wrong_directory(&self, n: usize, rng: &mut Rng) -> CheckResult {
        let mut disk = self.nodes[n].disk.crash(&Crash::Lose);
        let mut config = EngineConfig { create: None, ..self.engine_config(n) };
        let dir = Path::new(DATA_DIR);
        let mut lock = None;
        let mut may_open_log = false;
        let flaw = match rng.below(9) {
            0 => {
                config.cluster_id += 1;
                "belongs to another cluster"
            }
            1 => {
                config.id.0 += 1;
                "belongs to another node"
            }
            2 => {
                lock = disk.lock(&dir.join("lock")).ok();
                "is in use"
            }
            3 => {
                disk.remove(&dir.join(rng.pick(&["identity", "boots"])))
                    .expect("a running node has these files");
                "lacks a file"
            }
            4 if files::damage_first_batch(&disk) => "has a damaged batch",
            5 if files::damage_snapshot(&disk) => {
                may_open_log = true; // Opening an intact log erases the bytes after its end.
                "has a damaged snapshot"
            }
            6 if disk.open(&dir.join("restoring"), OpenMode::Create).is_ok() => "is partly restored",
            7 => {
                disk = FaultyDisk::new();
                let owner =
                    Identity { cluster_id: config.cluster_id, node: config.id, protocol: "other".to_owned() };
                let create = Some(DataId::BOOTSTRAP);
                DataDir::open(Arc::new(disk.clone()), dir, owner, config.wal, create, config.started)
                    .expect("a new disk has no faults");
                "belongs to another protocol"
            }
            _ => {
                disk = FaultyDisk::new();
                "is gone"
            }
        };
        let log = files::log_content(&disk);
        let snapshot = files::snapshot_content(&disk);
        let is_refused = engine::open(Arc::new(disk.clone()), config, self.workload.machine()).is_err();
        drop(lock);
        let keeps_log = may_open_log || files::log_content(&disk) == log;
        if is_refused && keeps_log && files::snapshot_content(&disk) == snapshot {
            return Ok(());
        }
        let detail = format!("node {} uses or changes a data directory that {flaw}", self.nodes[n].id);
        Err(Violation::new("wrong-directories-are-refused", detail))
    }
}
