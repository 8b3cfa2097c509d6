//! Shadows of a node's engine: a small model of each stage, which knows what the stage owes.
//!
//! A shadow sees the work that its stage gets, the results, and the simulated disk. The shadow never asks the stage.
//! Each check goes both ways: a result must not come too early, and must not be missing.
//!
//! The detail of each violation has no subject, as in "loses record 7". The caller puts the node's name in front.

pub(crate) mod executor;
pub(crate) mod files;
pub(crate) mod log;
pub(crate) mod sequencer;
pub(crate) mod snapshot_cost;
pub(crate) mod snapshots;
pub(crate) mod watched_disk;

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{Input, Message, Output, SnapshotSize};
use consensusctl_engine::Recovery;
use consensusctl_wal::FaultyDisk;
use executor::ExecutorShadow;
use log::LogShadow;
use sequencer::SequencerShadow;
use snapshot_cost::SnapshotCost;
use snapshots::SnapshotShadow;

/// The shadows of one incarnation of a node. They outlive a crash, so that the next recovery can be compared with them.
#[derive(Debug)]
pub(crate) struct EngineShadow {
    incarnation: u64,
    pub(crate) sequencer: SequencerShadow,
    pub(crate) log: LogShadow,
    pub(crate) executor: ExecutorShadow,
    pub(crate) snapshots: SnapshotShadow,
    pub(crate) cost: SnapshotCost,
}

impl EngineShadow {
    /// Creates the shadows of a node that has just started. Compares the node's `recovery` with the disk, and with the
    /// shadows of the incarnation `before`, if that incarnation had the same disk.
    pub(crate) fn new(
        disk: &FaultyDisk,
        recovery: &Recovery,
        executor: ExecutorShadow,
        before: Option<&Self>,
    ) -> CheckResult<Self> {
        files::check_directory(disk)?;
        let mut log = LogShadow::recover(disk, recovery)?;
        let newest = files::newest_snapshot(disk);
        let loaded = recovery.snapshot.unwrap_or_default();
        if loaded != newest.index {
            let detail = format!("loads snapshot {loaded}, but snapshot {} is durable", newest.index);
            return Err(Violation::new("restarts-find-the-disk", detail));
        }
        if let Some(before) = before {
            log.continue_from(&before.log)?;
            if loaded < before.snapshots.newest().index {
                return Err(Violation::new("promises-survive", format!("goes back to snapshot {loaded}")));
            }
            if recovery.incarnation <= before.incarnation {
                let detail = format!("goes back to incarnation {}", recovery.incarnation);
                return Err(Violation::new("promises-survive", detail));
            }
        }
        let mut sequencer = SequencerShadow::default();
        sequencer.on_durable(recovery.last_lsn);
        let cost = SnapshotCost::new(log.bytes());
        Ok(Self {
            incarnation: recovery.incarnation,
            sequencer,
            log,
            executor,
            snapshots: SnapshotShadow::new(newest),
            cost,
        })
    }

    /// Notes the input that the node's protocol is about to handle.
    pub(crate) fn on_input<M>(&mut self, input: &Input<M>) {
        match input {
            Input::Durable(lsn) => self.sequencer.on_durable(*lsn),
            Input::SnapshotSize(SnapshotSize::NO_ROOM) if self.cost.was_disk_full => self.cost.excuse(),
            _ => {}
        }
    }

    /// Notes the output of one step of the node's protocol.
    pub(crate) fn on_output<M: Message, R>(&mut self, out: &Output<M, R>) {
        self.sequencer.on_output(out);
        self.log.on_output(out);
    }
}
