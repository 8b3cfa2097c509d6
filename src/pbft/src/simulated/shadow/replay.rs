//! [`Replay`]: what a replica's records say, computed without the replica's own recovery.

use std::collections::BTreeMap;

use consensusctl_core::{Configuration, Digest, Lsn, NodeId, VecMap};

use crate::message::{Sequence, View};
use crate::simulated::voter_sets::Thresholds;
use crate::state::record::Record;

/// The members of one configuration.
#[derive(Clone, Debug, Default)]
pub(super) struct Members {
    /// The slot after which the configuration begins.
    pub(super) index: Sequence,
    pub(super) voters: Vec<NodeId>,
    /// The voters and the learners, in ascending order.
    pub(super) all: Vec<NodeId>,
}

impl Members {
    pub(super) fn of(configuration: &Configuration) -> Self {
        let voters = configuration.members().filter(|(_, member)| member.votes()).map(|(id, _)| id);
        Self {
            index: configuration.index.into(),
            voters: voters.collect(),
            all: configuration.ids().collect(),
        }
    }

    pub(super) fn thresholds(&self) -> Thresholds {
        Thresholds::of(self.voters.len())
    }

    pub(super) fn primary(&self, view: View) -> NodeId {
        self.voters[view.number() as usize % self.voters.len()]
    }
}

/// What a record states, without its batch and signatures.
#[derive(Debug)]
pub(super) enum Entry {
    Accepted(Sequence, View, Digest),
    Prepared(Sequence, View, Digest),
    Decided(Sequence, Digest),
    Stable(Sequence, Digest),
    Left(View),
    Entered(View),
    /// A configuration, with the digest of the state with which the configuration begins.
    Members(Members, Digest),
    Lasting(Lasting),
    Other,
}

impl Entry {
    pub(super) fn of(record: &Record) -> Self {
        match record {
            Record::PrePrepare { pre_prepare, .. } => {
                Self::Accepted(pre_prepare.body.sequence, pre_prepare.body.view, pre_prepare.body.digest)
            }
            Record::Prepared(prepared) => {
                Self::Prepared(prepared.sequence(), prepared.view(), prepared.digest())
            }
            Record::Committed { sequence, digest, .. } => Self::Decided(*sequence, *digest),
            Record::Stable(stable) => Self::Stable(stable.sequence(), stable.digest().unwrap_or_default()),
            Record::ViewChange(signed) => Self::Left(signed.body.view),
            Record::NewView(signed) => Self::Entered(signed.body.view),
            Record::Members(next) => {
                Self::Members(Members::of(&next.configuration), next.stable.digest().unwrap_or_default())
            }
            Record::MembersCopy(link) => Self::Lasting(Lasting::Configuration(link.index().into())),
            Record::Checkpoint(signed) => Self::Lasting(Lasting::Checkpoint(signed.body.sequence)),
            Record::Evidence { statement, .. } => {
                statement.signer().map_or(Self::Other, |accused| Self::Lasting(Lasting::Evidence(accused)))
            }
            Record::Decision { .. } => Self::Other,
        }
    }
}

/// Something that no snapshot contains, so that the log must keep a record of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lasting {
    /// The replica's VIEW-CHANGE or NEW-VIEW in the current configuration.
    View,
    Configuration(Sequence),
    /// The replica's own CHECKPOINT, until a checkpoint at least as high is stable.
    Checkpoint(Sequence),
    Evidence(NodeId),
}

/// The newest votes of a replica in one slot, and the slot's decision.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LoggedSlot {
    pub(super) accepted: Option<(View, Digest)>,
    pub(super) prepared: Option<(View, Digest)>,
    pub(super) decided: Option<Digest>,
}

/// The result of reading all records that a replica has ever written, including the records that its log has deleted.
#[derive(Clone, Debug, Default)]
pub(super) struct Replay {
    pub(super) members: Members,
    pub(super) view: View,
    /// Whether the replica waits for the NEW-VIEW of `view`.
    pub(super) is_changing: bool,
    /// The record with which the replica has first asked for `view`.
    pub(super) left_at: Lsn,
    /// The last stable checkpoint.
    pub(super) stable: Sequence,
    /// The digest of the state at each checkpoint that was stable here.
    pub(super) stable_digests: BTreeMap<Sequence, Digest>,
    pub(super) slots: VecMap<Sequence, LoggedSlot>,
    /// The highest slot that has prepared in the current configuration.
    pub(super) last_prepared: Sequence,
    /// The newest record of everything that the log must keep.
    pub(super) lasting: BTreeMap<Lasting, Lsn>,
}

impl Replay {
    pub(super) fn read(&mut self, lsn: Lsn, entry: &Entry) {
        match *entry {
            Entry::Accepted(at, view, digest) => {
                self.slots.entry(at).or_default().accepted = Some((view, digest));
            }
            Entry::Prepared(at, view, digest) => {
                self.slots.entry(at).or_default().prepared = Some((view, digest));
                self.last_prepared = self.last_prepared.max(at);
            }
            Entry::Decided(at, digest) => self.slots.entry(at).or_default().decided = Some(digest),
            Entry::Stable(at, digest) => self.stabilize(at, digest),
            Entry::Left(view) | Entry::Entered(view) => {
                if view > self.view {
                    self.left_at = lsn;
                }
                self.view = view;
                self.is_changing = matches!(entry, Entry::Left(_));
                self.lasting.insert(Lasting::View, lsn);
            }
            Entry::Members(ref members, digest) => {
                self.lasting.insert(Lasting::Configuration(members.index), lsn);
                if members.index > self.members.index {
                    self.reconfigure(members);
                    self.stabilize(members.index, digest);
                }
            }
            Entry::Lasting(subject) => {
                self.lasting.insert(subject, lsn);
            }
            Entry::Other => {}
        }
    }

    pub(super) fn slot(&self, sequence: Sequence) -> LoggedSlot {
        self.slots.get(&sequence).copied().unwrap_or_default()
    }

    fn stabilize(&mut self, sequence: Sequence, digest: Digest) {
        self.stable = self.stable.max(sequence);
        self.stable_digests.insert(sequence, digest);
        self.lasting.retain(|subject, _| !matches!(subject, Lasting::Checkpoint(at) if *at <= sequence));
    }

    fn reconfigure(&mut self, members: &Members) {
        self.members.clone_from(members);
        self.view = View::first_after(members.index);
        self.is_changing = false;
        self.last_prepared = Sequence::ZERO;
        self.lasting.remove(&Lasting::View);
        drop(self.slots.split_off(&members.index.next()));
    }
}
