//! The optional parts of a protocol, with one trait for each concern. Every item of these traits has a default.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::inspection::Inspection;
use super::salvage::Remains;
use super::snapshot::SnapshotMeta;
use super::status::TraceEvent;
use super::vocabulary::Vocabulary;
use super::{BootstrapMember, InvalidOption, Proposal, Protocol, RecoverError, Salvaged};
use crate::{
    Attack, AttackKind, CommitHistory, Configuration, Epoch, IsHousekeeping, Judgement, NodeId, Proofs,
    ProvenMembers, Time, TrustedCluster,
};

/// A protocol that takes the defaults of all [optional traits](crate#optional-traits). An empty implementation of this
/// trait makes a [`Protocol`] a [`FullProtocol`].
pub trait MinimalProtocol: Protocol {}

impl<P: MinimalProtocol> OptionRules for P {}
impl<P: MinimalProtocol> FailureDetection for P {}
impl<P: MinimalProtocol> Presentation for P {}
impl<P: MinimalProtocol> Reconfiguration for P {}
impl<P: MinimalProtocol> DisasterRecovery for P {}
impl<P: MinimalProtocol> ByzantineFaults for P {}

/// A [`Protocol`] with all [optional traits](crate#optional-traits), which is what the engine runs. This trait is
/// implemented automatically.
pub trait FullProtocol:
    OptionRules + FailureDetection + Presentation + Reconfiguration + DisasterRecovery + ByzantineFaults
{
}

impl<P> FullProtocol for P where
    P: OptionRules + FailureDetection + Presentation + Reconfiguration + DisasterRecovery + ByzantineFaults
{
}

/// The rules for a protocol's settings, and the limits that follow from the settings. By default, all settings are
/// valid.
pub trait OptionRules: Protocol {
    /// Refuses settings that cannot work.
    fn check_options(_options: &Self::Options) -> Result<(), InvalidOption> {
        Ok(())
    }

    /// The options that decide whether a replica accepts a message, with their values. Replicas that differ in one of
    /// these options refuse each other's links, so that the mistake shows at once.
    fn shared_options(_options: &Self::Options) -> Vec<(&'static str, u64)> {
        Vec::new()
    }

    /// Returns the approximate size in bytes of the largest log record in a cluster of `members` nodes, or 0 if the
    /// options imply no limit.
    ///
    /// Log segments are created with room for a record of this size. A larger record has to wait for a new segment.
    fn largest_record(_options: &Self::Options, _members: usize) -> u64 {
        0
    }
}

/// Describes how quickly a protocol's replicas detect the loss of their leader or quorum.
///
/// Health reports and lease expiry depend on this information.
pub trait FailureDetection: Protocol {
    /// How long a replica waits before it suspects its leader. Round trips and syncs that take more than a tenth of
    /// this timeout count as slow.
    fn leader_timeout(_options: &Self::Options) -> Duration {
        Duration::from_secs(1)
    }

    /// The minimum duration of a lease. It should be at least 1.5 times the longest time that a replica takes to notice
    /// the loss of its quorum.
    ///
    /// Noticing that loss can take longer than one [`leader_timeout`](Self::leader_timeout). The default grace period
    /// is four leader timeouts.
    fn grace_period(options: &Self::Options) -> Duration {
        4 * Self::leader_timeout(options)
    }

    /// Returns the current leader, or `None` if there is none or it is known to be unable to make progress.
    ///
    /// The default implementation builds a whole status. Consider overriding it with something cheaper, because it is
    /// called after every input.
    fn working_leader(&self) -> Option<NodeId> {
        self.status().leader
    }
}

/// How commands, logs and the web UI show a protocol to people. The defaults use neutral terms.
pub trait Presentation: Protocol {
    /// The protocol's own terms for roles, epochs and indices.
    const VOCABULARY: Vocabulary = Vocabulary::NEUTRAL;

    /// Formats an epoch (a Raft term or a PBFT view) for display.
    fn show_epoch(epoch: u64) -> String {
        epoch.to_string()
    }

    /// Formats a log record as one line for `wal inspect`.
    ///
    /// `_command` formats an encoded command of the state machine.
    fn show_record(record: &Self::Record, _command: fn(&Bytes) -> String) -> String {
        format!("{record:?}")
    }

    /// Describes an event in the protocol's own terms, for logs and traces.
    fn describe_event(event: &TraceEvent) -> String {
        event.describe(Self::VOCABULARY.epoch, Self::VOCABULARY.index)
    }

    /// The end of the replica's log, and its timer, for the web UI. Without this method, the web UI shows only which
    /// slots are committed.
    fn inspect(&self, _now: Time) -> Inspection {
        Inspection::default()
    }
}

/// Membership changes and leadership transfer. By default, the members are fixed.
pub trait Reconfiguration: Protocol {
    /// Whether nodes can join and leave a running cluster.
    const RECONFIGURABLE: bool = false;

    /// Whether the protocol can transfer leadership to a specific voter with
    /// [`TransferLeadership`](super::Input::TransferLeadership).
    ///
    /// If so, the web UI offers this action.
    const CHOOSES_SUCCESSOR: bool = false;

    /// The newest configuration that is decided, as far as this replica knows. Unlike a configuration that is only in
    /// the log, a decided configuration is never taken back.
    fn decided_configuration(&self) -> &Arc<Configuration> {
        self.configuration()
    }
}

/// A protocol's optional support for disaster recovery.
///
/// This covers restoring a backup, salvaging data from a cluster that has lost its quorum, and detecting lost writes.
/// The default methods salvage no log and detect no loss.
pub trait DisasterRecovery: Protocol {
    /// The epoch assigned to the initial state of a new cluster that starts from existing data.
    const FIRST_EPOCH: Epoch = Epoch::ZERO;

    /// The initial log records of a member, in a new cluster whose members all start from this snapshot.
    fn bootstrap_records(_member: &BootstrapMember, _snapshot: &SnapshotMeta) -> Vec<Self::Record> {
        Vec::new()
    }

    /// Reconstructs the slots after each stopped node's snapshot, using the logs of all the given nodes.
    ///
    /// The result may include slots that were never committed, so use it only to rescue the data of a cluster that has
    /// lost its quorum.
    fn salvage(
        _trusted: &TrustedCluster,
        _remains: Vec<Remains<Self::Record>>,
    ) -> Vec<Result<Salvaged, RecoverError>> {
        Vec::new()
    }

    /// What the replica knows to be committed. The node saves this across restarts, to detect lost writes.
    ///
    /// Only for protocols that trust their leader and do not log their commit index. Other protocols return an empty
    /// history.
    fn commit_history(&self) -> CommitHistory {
        CommitHistory::default()
    }

    /// Gives a restarted replica the [`commit_history`](Self::commit_history) that was saved before the restart.
    ///
    /// The replica uses the history only to report a leader that contradicts it: see
    /// [`Status::lost`](crate::Status::lost).
    fn remember(&mut self, _committed: CommitHistory) {}
}

/// The attacks on a Byzantine fault tolerant protocol, and the evidence against attackers. By default, a protocol has
/// neither.
pub trait ByzantineFaults: Protocol {
    /// The attacks that a replica can run. Empty unless the protocol is Byzantine fault tolerant.
    const ATTACKS: &'static [AttackKind] = &[];

    /// The commands that the sender `from` of a message asks to have ordered in its own name. A node may delay such a
    /// message until it has executed the sender's earlier commands.
    fn requested_commands(_from: NodeId, _message: &Self::Message) -> Vec<Proposal> {
        Vec::new()
    }

    /// Refuses an attack that no replica supports: an unknown kind, or an invalid target.
    fn check_attack(attack: &Attack) -> Result<(), String> {
        attack.check(Self::ATTACKS)
    }

    /// Makes the replica run an attack from now on; `None` makes it honest again. Refuses whatever
    /// [`check_attack`](Self::check_attack) refuses. For test clusters only; the caller must ensure that.
    ///
    /// Commands are opaque to a protocol, so the second argument lets an attack tell the users' commands from others.
    fn set_attack(&mut self, attack: Option<Attack>, _: IsHousekeeping) -> Result<(), String> {
        match attack {
            None => Ok(()),
            Some(_) => {
                Err(format!("{} tolerates crashes only: its replicas cannot be made to lie", Self::NAME))
            }
        }
    }

    /// Reports that [`Protocol::check`] refused `count` messages from a peer, for protocols that keep statistics
    /// about it. Has no effect on the protocol itself.
    fn note_refused(&mut self, _now: Time, _from: NodeId, _count: u64) {}

    /// The evidence that the replica holds against others, for [`judge_evidence`](Self::judge_evidence). The amount is
    /// bounded.
    fn evidence(&self) -> Proofs {
        Proofs::default()
    }

    /// Verifies the chain of configurations in [`Proofs::members`], and returns the last configuration.
    ///
    /// This does not check that the trusted checkpoint [admits](crate::TrustedCheckpoint::admits) the result, which may
    /// be too old or tolerate too few faults.
    fn proven_members(_trusted: &TrustedCluster, _members: &Bytes) -> Result<ProvenMembers, String> {
        Err(format!("{} does not prove its members", Self::NAME))
    }

    /// Verifies a piece of evidence of Byzantine behaviour. Returns what it proves, or an error that says why it proves
    /// nothing.
    ///
    /// `members` is the encoded proof of membership changes, from the field of the same name in [`Proofs`]. The result
    /// depends only on the arguments.
    fn judge_evidence(
        _trusted: &TrustedCluster,
        _members: &Bytes,
        _piece: &Bytes,
    ) -> Result<Judgement, String> {
        Err(format!("{} does not use signatures, so there is no evidence of attacks", Self::NAME))
    }
}
