//! The records of the log on disk: what a replica has signed, and what it needs to keep its promises.
//!
//! A statement is written before it leaves, so that the replica repeats it after a crash and never contradicts it. A
//! COMMIT needs no record of its own, because it follows from the certificate, and signing is deterministic.

use consensusctl_core::{Configuration, Decode, Digest, Encode};

use crate::message::{
    Batch, Checkpoint, Commit, ConfigurationCertificate, NewView, PrePrepare, Prepared, Sequence, Signed,
    SignedStatement, Stable, ViewChange, config_certificate_size, new_view_size, statement_size,
    view_change_size,
};
use crate::proof::ChainLink;

/// A record of the log on disk.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Record {
    /// The replica has accepted a PRE-PREPARE, or has created one as the primary.
    ///
    /// A backup's PREPARE needs no record of its own, because it can be derived from this one. `batch` is `None` if an
    /// earlier record contains the batch.
    #[codec(tag = 1)]
    PrePrepare { pre_prepare: Signed<PrePrepare>, batch: Option<Batch> },
    /// A slot has prepared, with this certificate. The replica's COMMIT is not logged, because it can be recreated from
    /// the certificate.
    Prepared(Prepared),
    /// The slot is decided. Includes the batch, unless an earlier record has it.
    Committed { sequence: Sequence, digest: Digest, batch: Option<Batch> },
    /// The replica's own CHECKPOINT.
    Checkpoint(Signed<Checkpoint>),
    /// A checkpoint is stable.
    Stable(Stable),
    /// The replica left its view for the view of this VIEW-CHANGE.
    ViewChange(Signed<ViewChange>),
    /// The replica entered this view.
    NewView(Signed<NewView>),
    /// A statement that is part of the evidence against another replica. The records of one piece of evidence are
    /// consecutive.
    Evidence {
        statement: SignedStatement,
        /// Whether the next record holds the second half of this evidence.
        more: bool,
    },
    /// A new configuration has begun.
    Members(ConfigurationCertificate),
    /// The COMMITs that decided a slot, and any membership change in it. Written just before
    /// [`Committed`](Self::Committed). No message waits for this record to be durable.
    Decision {
        sequence: Sequence,
        /// The COMMITs that have decided the slot, for replicas that are behind.
        commits: Vec<Signed<Commit>>,
        /// The membership configuration that takes effect after this slot, if the slot changes the membership.
        ///
        /// It is stored here so that recovery can execute the slot before it has read all configuration certificates
        /// from the log.
        configuration: Option<Configuration>,
    },
    /// A compact copy of an earlier [`Members`](Self::Members) record, which lets the log delete that record.
    MembersCopy(ChainLink),
}

impl Record {
    /// The slot that the record is about, if any.
    pub fn slot(&self) -> Option<Sequence> {
        match self {
            Self::PrePrepare { pre_prepare, .. } => Some(pre_prepare.body.sequence),
            Self::Prepared(prepared) => Some(prepared.sequence()),
            Self::Committed { sequence, .. } | Self::Decision { sequence, .. } => Some(*sequence),
            Self::Checkpoint(_)
            | Self::Stable(_)
            | Self::ViewChange(_)
            | Self::NewView(_)
            | Self::Evidence { .. }
            | Self::Members(_)
            | Self::MembersCopy(_) => None,
        }
    }

    /// Whether a message, a vote or a limit on memory may wait for the record to become durable.
    ///
    /// None of these waits for the note that a slot is decided. A quorum has the certificate by then, so a replica that
    /// loses the note learns the decision again.
    pub(crate) fn is_awaited(&self) -> bool {
        !matches!(self, Self::Decision { .. } | Self::Committed { batch: None, .. })
    }

    /// The approximate size on disk, in bytes.
    pub(crate) fn size(&self) -> usize {
        const FIXED_BYTES: usize = 192;
        let batch = |batch: &Option<Batch>| batch.as_ref().map_or(0, Batch::size);
        FIXED_BYTES
            + match self {
                Self::PrePrepare { batch: content, .. } | Self::Committed { batch: content, .. } => {
                    batch(content)
                }
                Self::Prepared(prepared) => FIXED_BYTES * prepared.prepares.len(),
                Self::Stable(stable) => FIXED_BYTES * stable.checkpoints.len(),
                Self::Decision { commits, configuration, .. } => {
                    FIXED_BYTES * commits.len() + configuration.as_ref().map_or(0, Configuration::size)
                }
                Self::Checkpoint(_) => 0,
                Self::ViewChange(view_change) => view_change_size(&view_change.body),
                Self::NewView(new_view) => new_view_size(&new_view.body),
                Self::Evidence { statement, .. } => statement_size(statement),
                Self::Members(certificate) => config_certificate_size(certificate),
                Self::MembersCopy(link) => link.size(),
            }
    }
}
