//! [`Quarantine`]: the state of a node that can no longer rely on its files, or on its state machine.
//!
//! Any storage error other than a shortage puts a node into quarantine, until its process ends. The node does not exit,
//! because its memory may hold the last copy of the data.
//!
//! Under crash faults, so does a certain divergence: the others would believe the node's snapshots and its votes on
//! leases. The node does not exit, because the others still need its results to judge their own.
//!
//! # Invariants
//!
//! 1. The protocol gets no further input, so the node makes no further promise. To the other replicas, it has crashed.
//! 2. The threads that write to the data directory end. The directory stays locked.
//! 3. The status and the state machine can still be read.

use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use consensusctl_telemetry::{StorageFault, StorageFaultKind};
use consensusctl_wal::{GuardedDisk, Scrubber, WalError};

use super::clock::Clock;
use crate::failure::NodeFailure;

/// How often a running node checks its data files for storage faults.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The number of bytes that each periodic file check rereads from disk.
///
/// This amounts to 4 MiB per second, which leaves nearly all of the disk's bandwidth to the log.
const SCRUB_BYTES: u64 = 2 << 20;

/// Records whether a fault has put the node into quarantine. A quarantined node takes no part in the protocol,
/// but its state can still be read.
#[derive(Debug)]
pub(crate) struct Quarantine {
    disk: GuardedDisk,
    fault: OnceLock<StorageFault>,
    has_diverged: AtomicBool,
}

impl Quarantine {
    pub(crate) fn new(disk: GuardedDisk) -> Self {
        Self { disk, fault: OnceLock::new(), has_diverged: AtomicBool::new(false) }
    }

    /// The first fault in the node's files.
    pub(crate) fn fault(&self) -> Option<&StorageFault> {
        self.fault.get()
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.fault().is_some() || self.has_diverged.load(Ordering::Relaxed)
    }

    /// Puts the node into quarantine because its state is wrong.
    pub(crate) fn begin_for_divergence(&self) {
        self.has_diverged.store(true, Ordering::Relaxed);
    }

    /// Puts the node into quarantine because of a storage error. If the error is not about a faulty file, returns it as
    /// a failure that ends the node instead.
    pub(crate) fn begin(&self, error: &WalError) -> Result<(), NodeFailure> {
        // A failed operation is often only the symptom of a lost file.
        let cause = self.disk.check_names().err().filter(|cause| cause.shortage().is_none());
        let fault = storage_fault(cause.as_ref().unwrap_or(error));
        let fault = fault.ok_or_else(|| NodeFailure::Broken(error.to_string()))?;
        if self.fault.set(fault.clone()).is_ok() {
            tracing::error!(
                target: crate::STORAGE,
                "the node is quarantined: {fault}. Its memory may hold the last copy of the data, so run `consensusctl \
                 doctor` or `etcdctl snapshot save` before you stop it"
            );
        }
        Ok(())
    }

    /// Periodically checks that the files in the data directory are present and intact, until `stop` gets a message.
    pub(crate) fn check_files(
        &self,
        mut scrubber: Scrubber,
        clock: Clock,
        stop: &Receiver<()>,
    ) -> Result<(), NodeFailure> {
        while stop.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if self.has_begun() {
                continue;
            }
            let checked = self.disk.check_names().and_then(|()| scrubber.step(clock.now(), SCRUB_BYTES));
            if let Err(error) = checked
                && error.shortage().is_none()
            {
                self.begin(&error)?;
            }
        }
        Ok(())
    }
}

/// The file that an error is about, and what is wrong with it. `None` if the error is no fault of a file.
pub fn storage_fault(error: &WalError) -> Option<StorageFault> {
    use StorageFaultKind::{Damaged, Foreign, Io, Missing, OtherFormat};
    let fault = |kind, path: &Path, what: &str| {
        Some(StorageFault { kind, file: path.display().to_string(), what: what.to_owned() })
    };
    match error {
        WalError::Io { action, path, why, .. } | WalError::Final { action, path, why } => {
            fault(Io, path, &format!("cannot {action} it: {why}"))
        }
        WalError::FileMissing { path } => fault(Missing, path, "the file is missing"),
        WalError::LogMissing { dir } | WalError::Missing { dir } => fault(Missing, dir, "it holds no data"),
        WalError::Damaged { path, defect } | WalError::DamagedMarker { path, defect } => {
            fault(Damaged, path, &defect.to_string())
        }
        WalError::Rot { file, offset, batch, why, .. } => {
            fault(Damaged, file, &format!("batch {batch} at offset {offset}: {why}"))
        }
        WalError::NewerFormat { path, found, known } | WalError::OlderFormat { path, found, known } => {
            fault(OtherFormat, path, &format!("it has format {found}, but this version reads format {known}"))
        }
        WalError::OtherState { path } => fault(OtherFormat, path, "it holds the state of another program"),
        WalError::OtherOwner { path, what, found, expected } => {
            fault(Foreign, path, &format!("it belongs to {what} {found}, not {expected}"))
        }
        WalError::ForeignMarker { path, owner } => fault(Foreign, path, &format!("it belongs to {owner}")),
        WalError::NotADataDirectory { dir, entry } => fault(Foreign, dir, &format!("it holds {entry}")),
        WalError::Full { .. }
        | WalError::Unprepared
        | WalError::InUse { .. }
        | WalError::Link { .. }
        | WalError::StaleSnapshot { .. }
        | WalError::WrongPiece { .. } => None,
    }
}
