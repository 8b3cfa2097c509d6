//! The kinds of messages, and their approximate sizes.

use std::time::Duration;

use consensusctl_core::{FaultModel, MessageKind, MessagePhase, Outcome, Outline};

use super::content::{
    Batch, ConfigurationCertificate, NewView, Prepared, Reply, Request, Signed, Stable, ViewChange,
};
use super::evidence::SignedStatement;
use super::kinds::Message;
use crate::options::Options;

/// The approximate size of a statement's fixed fields and its signature.
const STATEMENT_BYTES: usize = 160;
/// The approximate overhead of a command, in bytes.
const COMMAND_BYTES: usize = 16;

impl Request {
    /// The total size of the request's commands, in bytes.
    pub(crate) fn command_bytes(&self) -> usize {
        self.commands.iter().map(|(_, command)| command.len()).sum()
    }
}

impl Batch {
    /// The total size of the commands of all requests in the batch, in bytes.
    pub(crate) fn command_bytes(&self) -> usize {
        self.0.iter().map(|request| request.body.command_bytes()).sum()
    }
}

/// The size above which a request is large. Three copies of this size take half of the default retry interval on a
/// narrow link.
const LARGE_REQUEST_BYTES: usize = 32 * 1024;

/// The time that one byte takes at 5 Mbit/s. Timers assume such a narrow link where they have no measurement.
const NARROW_BYTE_TIME: Duration = Duration::from_nanos(1600);

impl Signed<Request> {
    /// Whether the request is so large that needless copies would congest a narrow link.
    pub(crate) fn is_large(&self) -> bool {
        self.size() > LARGE_REQUEST_BYTES
    }

    /// How long a narrow link takes to carry this number of copies of the request.
    pub(crate) fn narrow_transfer_time(&self, copies: usize) -> Duration {
        NARROW_BYTE_TIME * u32::try_from(self.size().saturating_mul(copies)).unwrap_or(u32::MAX)
    }

    /// The approximate size in bytes, in memory, on disk or on the network.
    pub fn size(&self) -> usize {
        STATEMENT_BYTES + self.body.commands.len() * COMMAND_BYTES + self.body.command_bytes()
    }
}

impl Batch {
    /// The approximate size in bytes, in memory, on disk or on the network.
    pub fn size(&self) -> usize {
        self.0.iter().map(Signed::<Request>::size).sum()
    }

    pub fn commands(&self) -> usize {
        self.0.iter().map(|request| request.body.commands.len()).sum()
    }
}

fn prepared_size(prepared: &Prepared) -> usize {
    STATEMENT_BYTES * (1 + prepared.prepares.len())
}

fn stable_size(stable: &Stable) -> usize {
    STATEMENT_BYTES * stable.checkpoints.len()
}

/// The approximate size in bytes of a configuration certificate.
pub(crate) fn config_certificate_size(certificate: &ConfigurationCertificate) -> usize {
    certificate.configuration.size() + stable_size(&certificate.stable)
}

/// The approximate size of a VIEW-CHANGE in bytes, on disk or on the network.
pub(crate) fn view_change_size(view_change: &ViewChange) -> usize {
    let prepared: usize = view_change.prepared.iter().map(prepared_size).sum();
    STATEMENT_BYTES + stable_size(&view_change.stable) + prepared
}

/// The approximate size of a NEW-VIEW in bytes, on disk or on the network.
pub(crate) fn new_view_size(new_view: &NewView) -> usize {
    let view_changes: usize = new_view.view_changes.iter().map(|signed| view_change_size(&signed.body)).sum();
    view_changes + STATEMENT_BYTES * (1 + new_view.pre_prepares.len())
}

/// Estimates the size of the largest possible log record, in bytes.
///
/// This is usually a full batch with its PRE-PREPARE. With many replicas or a large window, it is a NEW-VIEW in which
/// every VIEW-CHANGE has a prepared certificate for every slot of the window.
pub(crate) fn largest_record(options: &Options, members: usize) -> usize {
    let quorum = FaultModel::Byzantine.quorum(members.max(1));
    let window = options.window as usize;
    let view_change = 1 + quorum + window * quorum;
    let new_view = quorum * view_change + 1 + window;
    let commands = options.max_batch_bytes.max(options.max_request_bytes);
    let batch = commands + options.max_batch_requests * (STATEMENT_BYTES + COMMAND_BYTES);
    batch.max(new_view * STATEMENT_BYTES)
}

/// The approximate size in bytes of a statement in a piece of evidence, on disk or on the network.
pub(crate) fn statement_size(statement: &SignedStatement) -> usize {
    match statement {
        SignedStatement::PrePrepare(_)
        | SignedStatement::Prepare(_)
        | SignedStatement::Commit(_)
        | SignedStatement::Checkpoint(_) => STATEMENT_BYTES,
        SignedStatement::ViewChange(signed) => view_change_size(&signed.body),
        SignedStatement::NewView(signed) => new_view_size(&signed.body),
        SignedStatement::Certificate(prepared) => prepared_size(prepared),
    }
}

/// The approximate size of a REPLY in bytes, in memory or on the network.
pub(crate) fn reply_size(reply: &Reply) -> usize {
    let answer = |outcome: &Outcome| outcome.answer().map_or(0, bytes::Bytes::len);
    reply.results.iter().map(|(_, outcome)| COMMAND_BYTES + answer(outcome)).sum()
}

impl consensusctl_core::Message for Message {
    const KINDS: &'static [MessageKind] = &[
        MessageKind::new("Request", MessagePhase::Client).titled("REQUEST"),
        MessageKind::new("PrePrepare", MessagePhase::Order).titled("PRE-PREPARE"),
        MessageKind::new("Prepare", MessagePhase::Accept).titled("PREPARE"),
        MessageKind::new("Commit", MessagePhase::Commit).titled("COMMIT"),
        MessageKind::new("Reply", MessagePhase::Client).titled("REPLY"),
        MessageKind::new("Disputed", MessagePhase::Client).titled("DISPUTED"),
        MessageKind::new("Checkpoint", MessagePhase::State).titled("CHECKPOINT"),
        MessageKind::new("Stable", MessagePhase::State).titled("STABLE"),
        MessageKind::new("ViewChange", MessagePhase::Election).titled("VIEW-CHANGE"),
        MessageKind::new("NewView", MessagePhase::Election).titled("NEW-VIEW"),
        MessageKind::new("Status", MessagePhase::Heartbeat).titled("STATUS"),
        MessageKind::new("FetchBatch", MessagePhase::State).titled("FETCH-BATCH"),
        MessageKind::new("Batch", MessagePhase::State).titled("BATCH"),
        MessageKind::new("FetchState", MessagePhase::State).titled("FETCH-STATE"),
        MessageKind::new("State", MessagePhase::State).titled("STATE"),
        MessageKind::new("Evidence", MessagePhase::State).titled("EVIDENCE"),
        MessageKind::new("FetchMembers", MessagePhase::State).titled("FETCH-MEMBERS"),
        MessageKind::new("Members", MessagePhase::State).titled("MEMBERS"),
        MessageKind::new("Successors", MessagePhase::State).titled("SUCCESSORS"),
        MessageKind::new("Read", MessagePhase::Client).titled("READ").serving_reads(),
        MessageKind::new("ReadReport", MessagePhase::Client).titled("READ-REPORT").serving_reads(),
    ];

    fn kind(&self) -> &'static str {
        match self {
            Self::Request(_) => "Request",
            Self::PrePrepare { .. } => "PrePrepare",
            Self::Prepare(_) => "Prepare",
            Self::Commit(_) => "Commit",
            Self::Reply(_) => "Reply",
            Self::Disputed(_) => "Disputed",
            Self::Checkpoint(_) => "Checkpoint",
            Self::Stable(_) => "Stable",
            Self::ViewChange(_) => "ViewChange",
            Self::NewView(_) => "NewView",
            Self::Status(_) => "Status",
            Self::FetchBatch(_) => "FetchBatch",
            Self::Batch { .. } => "Batch",
            Self::FetchState(_) => "FetchState",
            Self::State(_) => "State",
            Self::Evidence(_) => "Evidence",
            Self::FetchMembers(_) => "FetchMembers",
            Self::Members(_) => "Members",
            Self::Successors(_) => "Successors",
            Self::Read(_) => "Read",
            Self::ReadReport(_) => "ReadReport",
        }
    }

    fn size(&self) -> usize {
        STATEMENT_BYTES
            + match self {
                Self::Request(request) => request.size(),
                Self::PrePrepare { batch, .. } | Self::Batch { batch, .. } => batch.size(),
                Self::Reply(reply) | Self::Disputed(reply) => reply_size(&reply.body),
                Self::Stable(stable) => stable_size(stable),
                Self::ViewChange(signed) => view_change_size(&signed.body),
                Self::NewView(signed) => new_view_size(&signed.body),
                Self::State(state) => state.data.as_ref().map_or(0, bytes::Bytes::len),
                Self::Evidence(evidence) => evidence.statements().iter().map(statement_size).sum(),
                Self::Members(certificates) | Self::Successors(certificates) => {
                    certificates.iter().map(config_certificate_size).sum()
                }
                Self::Prepare(_)
                | Self::Commit(_)
                | Self::Checkpoint(_)
                | Self::Status(_)
                | Self::FetchBatch(_)
                | Self::FetchMembers(_)
                | Self::Read(_)
                | Self::ReadReport(_) => 0,
                Self::FetchState(fetch) => fetch.shared.len(),
            }
    }

    fn outline(&self) -> Outline {
        self.in_short()
    }
}

#[cfg(test)]
mod tests {
    use consensusctl_core::{Digest, Encode as _};

    use super::*;
    use crate::message::{Sequence, View};
    use crate::state::record::Record;
    use crate::testing::Signers;

    /// A NEW-VIEW must fit into one log record, because otherwise the node would stop in the middle of a view change.
    #[test]
    fn no_new_view_is_larger_than_the_largest_record() {
        for members in [4, 7, 13] {
            let signers = Signers::new(members);
            let options = Options {
                checkpoint_interval: 4,
                window: 16,
                max_batch_bytes: 1,
                max_request_bytes: 1,
                max_batch_requests: 1,
                ..Options::default()
            };
            let digest = Digest([7; 32]);
            let prepared: Vec<_> =
                (9..=24).map(|number| signers.prepared(View(0), Sequence(number), digest)).collect();
            let stable = signers.stable(Sequence(8), digest);
            let of = |id| signers.view_change(id, View(1), stable.clone(), prepared.clone());
            let quorum = signers.quorum.quorum() as u64;
            let new_view = signers.new_view(View(1), (1..=quorum).map(of).collect());
            assert_eq!(largest_record(&options, members as usize), new_view_size(&new_view.body));
            let record = Record::NewView(new_view).to_bytes();
            let limit = largest_record(&options, members as usize);
            assert!(record.len() <= limit, "{} of {limit} bytes with {members} members", record.len());
            assert!(limit < 2 * record.len(), "the estimate is too high: {limit} for {}", record.len());
        }
    }
}
