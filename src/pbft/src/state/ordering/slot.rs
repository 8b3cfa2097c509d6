//! What a replica knows about one sequence number.

use std::collections::BTreeSet;
use std::time::Duration;

use consensusctl_core::{Digest, Index, InspectedSlot, Lsn, NodeId, Time, VecMap};

use crate::message::{Batch, Commit, PrePrepare, Prepare, Prepared, Sequence, Signed, View};
use crate::proof::{Ballot, Phase, Quorum};

/// The maximum number of batches from earlier views that a slot keeps, besides the batch that this replica has
/// prepared.
///
/// Old batches are kept because a later view may select one of them. A Byzantine replica could present the only
/// prepared certificate for a batch during a view change, and then withhold the batch itself.
const MAX_ACCEPTED_BEFORE: usize = 4;

/// The state of the agreement on one sequence number. It keeps one PREPARE and one COMMIT per replica, from the latest
/// view, so that no vote counts twice and no replica can fill the memory.
#[derive(Debug, Default)]
pub(crate) struct Slot {
    /// The PRE-PREPARE of the current view, once its batch is here and its record has been written.
    pub(crate) accepted: Option<Accepted>,
    /// A PRE-PREPARE of the current or a later view that cannot be accepted yet, because its batch is missing or its
    /// view has not started here.
    pub(super) early: Option<Signed<PrePrepare>>,
    pub(super) prepares: VecMap<NodeId, Signed<Prepare>>,
    pub(super) commits: VecMap<NodeId, Signed<Commit>>,
    /// What each replica has voted for after the quorum was complete. These votes are not verified, and never count.
    surplus: VecMap<(NodeId, Phase), Ballot>,
    /// P: the certificate from the latest view in which the slot prepared here (TOCS §4.5).
    pub(crate) prepared: Option<Prepared>,
    /// The log record that makes `prepared` durable.
    pub(crate) prepared_lsn: Lsn,
    /// The digest of the decided batch.
    pub(crate) decided: Option<Digest>,
    /// The COMMITs that have decided the slot. Unlike in `commits`, no signer can replace its COMMIT here.
    pub(crate) deciding: Vec<Signed<Commit>>,
    /// When this replica learned of the decision, if it has done so since it started.
    pub(super) decided_at: Option<Time>,
    /// Whether a record saying that this slot is decided has been written to the log.
    pub(crate) decision_logged: bool,
    /// The digests of the batches that this replica accepted for this slot in earlier views, oldest first.
    ///
    /// Only the last [`MAX_ACCEPTED_BEFORE`] are kept.
    accepted_before: Vec<Digest>,
    /// Batches by digest. Only the batches that the slot's other fields name are kept.
    batches: VecMap<Digest, Stored>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Accepted {
    pub(crate) pre_prepare: Signed<PrePrepare>,
    /// The log record that makes `pre_prepare` durable.
    pub(crate) lsn: Lsn,
}

#[derive(Debug)]
struct Stored {
    batch: Batch,
    /// Whether a log record contains the batch.
    logged: bool,
}

impl Slot {
    /// Whether `replica` has still not voted on this slot, although the slot was decided more than `patience` ago.
    pub(crate) fn is_late(&self, replica: NodeId, now: Time, patience: Duration) -> bool {
        self.ballots().all(|(voter, _)| voter != replica)
            && self.decided_at.is_some_and(|decided| now.since(decided) > patience)
    }

    /// Whether `replica` has proposed the decided batch or voted for it, and so has that batch.
    pub(crate) fn has_support_of(&self, replica: NodeId) -> bool {
        let proposal = self.accepted.map(|accepted| accepted.pre_prepare.body);
        let proposed = proposal.filter(|body| body.replica == replica).map(|body| body.digest);
        self.decided.is_some_and(|decided| proposed == Some(decided) || self.has_vote_of(replica, decided))
    }

    /// Whether `replica` has sent a PREPARE or a COMMIT for `digest`, in any view.
    pub(super) fn has_vote_of(&self, replica: NodeId, digest: Digest) -> bool {
        self.ballots().any(|(voter, ballot)| voter == replica && ballot.digest == digest)
    }

    /// Who has voted for what, including the surplus votes.
    fn ballots(&self) -> impl Iterator<Item = (NodeId, Ballot)> + '_ {
        let prepares = self.prepares.iter().map(|(voter, prepare)| (*voter, prepare.body.into()));
        let commits = self.commits.iter().map(|(voter, commit)| (*voter, commit.body.into()));
        let surplus = self.surplus.iter().map(|((voter, _), ballot)| (*voter, *ballot));
        prepares.chain(commits).chain(surplus)
    }

    /// Notes that `voter` has sent a [surplus](crate::proof::ReachedQuorums) vote.
    pub(crate) fn note_surplus(&mut self, voter: NodeId, ballot: Ballot) {
        self.surplus.insert((voter, ballot.phase), ballot);
    }

    /// Whether `commit` contradicts the batch that was decided for this slot.
    ///
    /// It does if it names a different digest, but the same view as this replica's prepared certificate for that batch.
    pub(crate) fn is_contradicted_by(&self, commit: &Commit) -> bool {
        let decided = self.decided.is_some_and(|decided| decided != commit.digest);
        let prepared = self.prepared.as_ref().filter(|prepared| Some(prepared.digest()) == self.decided);
        decided && prepared.is_some_and(|prepared| prepared.view() == commit.view)
    }

    /// Stores a PREPARE as its sender's vote for this slot.
    ///
    /// Does nothing if a PREPARE from that sender is already stored for the same or a later view.
    pub(crate) fn keep_prepare(&mut self, prepare: &Signed<Prepare>) {
        let kept = self.prepares.get(&prepare.body.replica);
        if kept.is_none_or(|kept| kept.body.view < prepare.body.view) {
            self.prepares.insert(prepare.body.replica, *prepare);
        }
    }

    /// Stores a COMMIT in place of its signer's previous one, unless the previous one is from a later view.
    ///
    /// A COMMIT of the same view is replaced because a Byzantine signer may have sent different COMMITs to this replica
    /// and to its peers. The COMMIT that the peers received must still count when they forward it.
    pub(crate) fn keep_commit(&mut self, commit: &Signed<Commit>) {
        let kept = self.commits.get(&commit.body.replica);
        if kept.is_none_or(|kept| kept.body.view <= commit.body.view) {
            self.commits.insert(commit.body.replica, *commit);
        }
    }

    pub(crate) fn accept(&mut self, accepted: Accepted) {
        let body = accepted.pre_prepare.body;
        if let Some(before) = self.accepted.replace(accepted) {
            let digest = before.pre_prepare.body.digest;
            self.accepted_before.retain(|other| *other != digest);
            self.accepted_before.push(digest);
            if self.accepted_before.len() > MAX_ACCEPTED_BEFORE {
                self.accepted_before.remove(0);
            }
        }
        self.early = self.early.filter(|early| early.body.view > body.view);
        self.forget_unnamed();
    }

    /// Forgets what was accepted and prepared in views before `first`.
    pub(crate) fn forget_before(&mut self, first: View) {
        self.accepted.take_if(|accepted| accepted.pre_prepare.body.view < first);
        self.prepared.take_if(|prepared| prepared.view() < first);
        self.accepted_before.clear();
        self.forget_unnamed();
    }

    /// The PRE-PREPARE that was accepted in this view.
    pub(crate) fn accepted_in(&self, view: View) -> Option<&Accepted> {
        self.accepted.as_ref().filter(|accepted| accepted.pre_prepare.body.view == view)
    }

    /// The batch of the last accepted PRE-PREPARE.
    pub(crate) fn accepted_batch(&self) -> Option<&Batch> {
        self.batch(&self.accepted.as_ref()?.pre_prepare.body.digest)
    }

    /// Whether the slot prepared here in `view`.
    pub(crate) fn is_prepared_in(&self, view: View) -> bool {
        self.prepared.as_ref().is_some_and(|prepared| prepared.view() == view)
    }

    /// Builds a prepared certificate from `pre_prepare` and the PREPAREs collected in this slot (TOCS §4.3).
    ///
    /// Returns `None` unless Q - 1 different backups have sent matching PREPAREs, where Q is the quorum size.
    pub(crate) fn certificate(&self, quorum: &Quorum, pre_prepare: &Signed<PrePrepare>) -> Option<Prepared> {
        let body = &pre_prepare.body;
        let matching = self.prepares.values().filter(|prepare| {
            let vote = &prepare.body;
            vote.replica != body.replica
                && (vote.view, vote.sequence, vote.digest) == (body.view, body.sequence, body.digest)
        });
        Prepared::of(quorum, *pre_prepare, matching)
    }

    /// Returns the view and digest for which a quorum has sent matching COMMITs, if any.
    ///
    /// This decision is final, whatever view this replica is in, because at least f + 1 of the senders are honest and
    /// hold a prepared certificate for it.
    pub(crate) fn decision(&self, quorum: &Quorum) -> Option<(View, Digest)> {
        let mut votes: VecMap<(View, Digest), usize> = VecMap::new();
        for commit in self.commits.values() {
            *votes.entry((commit.body.view, commit.body.digest)).or_default() += 1;
        }
        votes.iter().find(|(_, count)| **count >= quorum.quorum()).map(|(vote, _)| *vote)
    }

    /// The COMMITs for this view and digest, in ascending order of their signers.
    pub(super) fn commits_for(&self, view: View, digest: Digest) -> Vec<Signed<Commit>> {
        let matches = |commit: &&Signed<Commit>| (commit.body.view, commit.body.digest) == (view, digest);
        self.commits.values().filter(matches).copied().collect()
    }

    /// All COMMITs for the decided batch: first those that have decided the slot, then any others.
    pub(super) fn commits_for_decided(&self) -> impl Iterator<Item = &Signed<Commit>> {
        let matching = self.commits.values().filter(|commit| Some(commit.body.digest) == self.decided);
        self.deciding.iter().chain(matching.filter(|commit| !self.deciding.contains(commit)))
    }

    /// The batch that is decided, or else accepted, with its votes; `None` if there is neither.
    pub(crate) fn inspect(&self, sequence: Sequence) -> Option<InspectedSlot> {
        let accepted = self.accepted.map(|accepted| accepted.pre_prepare.body);
        let digest = self.current_digest()?;
        let accepted = accepted.filter(|body| body.digest == digest);
        let view = accepted.map(|body| body.view);
        let voters = |phase, view: Option<View>| -> BTreeSet<NodeId> {
            let matches = |it: &Ballot| {
                (it.phase, it.digest) == (phase, digest) && view.is_none_or(|view| it.view == view)
            };
            self.ballots().filter(|(_, ballot)| matches(ballot)).map(|(voter, _)| voter).collect()
        };
        // The PRE-PREPARE is the primary's vote.
        let prepared_by =
            voters(Phase::Prepare, view).into_iter().chain(accepted.map(|body| body.replica)).collect();
        // Only COMMITs of one view count together.
        let committers = self.commits.values().map(|commit| voters(Phase::Commit, Some(commit.body.view)));
        let committed_by = committers.max_by_key(BTreeSet::len).into_iter().flatten().collect();
        Some(InspectedSlot {
            epoch: view.map(Into::into),
            votes: vec![("PREPARE", prepared_by), ("COMMIT", committed_by)],
            ..self.inspect_batch(sequence, digest)
        })
    }

    /// The batches that this slot holds besides the one that [`Self::inspect`] shows.
    pub(crate) fn inspect_alternatives(&self, sequence: Sequence) -> impl Iterator<Item = InspectedSlot> {
        let shown = self.current_digest();
        let others = self.batches.iter().filter(move |(digest, _)| Some(**digest) != shown);
        others.map(move |(digest, _)| self.inspect_batch(sequence, *digest))
    }

    /// The digest of the batch that is decided, or else accepted.
    fn current_digest(&self) -> Option<Digest> {
        self.decided.or(self.accepted.map(|accepted| accepted.pre_prepare.body.digest))
    }

    fn inspect_batch(&self, sequence: Sequence, digest: Digest) -> InspectedSlot {
        let batch = self.batch(&digest);
        let first = |batch: &Batch| {
            let (_, command) = batch.0.iter().find_map(|request| request.body.commands.first())?;
            Some((command.clone(), batch.commands()))
        };
        InspectedSlot {
            index: Index(sequence.0),
            commands: batch.and_then(first),
            what: if batch.is_some() { "null request" } else { "" },
            digest: Some(digest),
            ..InspectedSlot::default()
        }
    }

    pub(crate) fn batch(&self, digest: &Digest) -> Option<&Batch> {
        self.batches.get(digest).map(|stored| &stored.batch)
    }

    pub(crate) fn keep_batch(&mut self, digest: Digest, batch: Batch) {
        self.batches.entry(digest).or_insert(Stored { batch, logged: false });
    }

    /// Keeps a batch that was read from a record.
    pub(crate) fn keep_logged_batch(&mut self, digest: Digest, batch: Batch) {
        self.batches.insert(digest, Stored { batch, logged: true });
    }

    /// Stores the null request (an empty batch) in this slot. It counts as logged, because it needs no log record.
    pub(crate) fn keep_null_batch(&mut self) {
        let null = Batch::default();
        self.batches.entry(null.digest()).or_insert(Stored { batch: null, logged: true });
        self.forget_unnamed();
    }

    /// Whether this slot holds a batch with `digest` that has yet to be written to the log. The null request is never
    /// logged.
    pub(crate) fn needs_log(&self, digest: &Digest) -> bool {
        self.batches.get(digest).is_some_and(|stored| !stored.logged && !stored.batch.is_null())
    }

    /// Returns the batch with this digest, and marks it as written to the log.
    ///
    /// Returns `None` if the batch is unknown or already marked, so that each batch is logged only once.
    pub(crate) fn take_for_log(&mut self, digest: &Digest) -> Option<Batch> {
        let stored = self.batches.get_mut(digest)?;
        (!std::mem::replace(&mut stored.logged, true)).then(|| stored.batch.clone())
    }

    #[cfg(test)]
    pub(crate) fn batches_kept(&self) -> usize {
        self.batches.len()
    }

    /// Drops the batches to which the slot no longer refers.
    pub(crate) fn forget_unnamed(&mut self) {
        let accepted = self.accepted.as_ref().map(|accepted| accepted.pre_prepare.body.digest);
        let early = self.early.as_ref().map(|early| early.body.digest);
        let prepared = self.prepared.as_ref().map(Prepared::digest);
        let named = [accepted, early, prepared, self.decided];
        let accepted_before = &self.accepted_before;
        self.batches.retain(|digest, _| named.contains(&Some(*digest)) || accepted_before.contains(digest));
    }
}
