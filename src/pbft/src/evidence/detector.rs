//! [`Detector`]: looks for contradictions in every message that a replica receives, before the message is handled.

use std::ops::RangeInclusive;

use consensusctl_core::{Lsn, NodeId, TraceEvent};

use super::judge::Kind;
use super::memory::{Memory, hidden};
use super::pool::{Added, EvidencePool};
use crate::message::{
    Checkpoint, Evidence, Message, NewView, Prepared, Sequence, Signed, SignedStatement, Stable, ViewChange,
};
use crate::state::context::{Handled, Out, ReplicaContext};
use crate::state::record::Record;
use crate::state::views::Views;

/// Detects replicas that sign contradictory messages, and keeps the evidence against them.
#[derive(Debug)]
pub(crate) struct Detector {
    memory: Memory,
    pool: EvidencePool,
}

/// The parts of a replica's state that the `Detector` needs in order to find contradictory messages.
#[derive(Clone, Debug)]
pub(crate) struct Retained<'a> {
    /// The VIEW-CHANGEs and the NEW-VIEW that the replica keeps.
    pub(crate) views: &'a Views,
    /// The sequence numbers for which the detector remembers other replicas' signed messages.
    pub(crate) remembered: RangeInclusive<Sequence>,
}

impl Detector {
    /// Starts with the evidence that was written before a restart.
    pub(crate) fn recover(mut pool: EvidencePool, evidence: &[Evidence]) -> Self {
        for piece in evidence {
            let _ = pool.add(piece); // An invalid piece is ignored.
        }
        Self { memory: Memory::default(), pool }
    }

    /// The evidence that this replica holds.
    pub(crate) fn evidence(&self) -> &EvidencePool {
        &self.pool
    }

    /// Forgets the signed messages about slots up to `horizon`, which are too old to affect any decision.
    pub(crate) fn forget(&mut self, horizon: Sequence) {
        self.memory.forget(horizon);
    }

    /// Handles a membership change at slot `after`. Forgets what was signed about later slots, because the new
    /// configuration orders those slots afresh.
    pub(crate) fn reconfigure(&mut self, after: Sequence) {
        self.memory.forget_above(after);
    }

    /// Remembers the signed statements in a checked message, and looks for contradictions.
    pub(crate) fn observe(
        &mut self,
        message: &Message,
        at: &Retained<'_>,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) {
        match message {
            Message::PrePrepare { pre_prepare, .. } => {
                self.observe_vote(SignedStatement::PrePrepare(*pre_prepare), at, ctx, out);
            }
            Message::Prepare(prepare) => self.observe_vote(SignedStatement::Prepare(*prepare), at, ctx, out),
            Message::Commit(commit) => self.observe_vote(SignedStatement::Commit(*commit), at, ctx, out),
            Message::Checkpoint(checkpoint) => self.observe_checkpoint(*checkpoint, at, ctx, out),
            Message::Stable(stable) => self.observe_stable(stable, at, ctx, out),
            Message::ViewChange(view_change) => self.observe_view_change(view_change, at, ctx, out),
            Message::NewView(new_view) => self.observe_new_view(new_view, at, ctx, out),
            Message::Evidence(_)
            | Message::Request(_)
            | Message::Reply(_)
            | Message::Disputed(_)
            | Message::Status(_)
            | Message::FetchBatch(_)
            | Message::Batch { .. }
            | Message::FetchState(_)
            | Message::State(_)
            | Message::FetchMembers(_)
            | Message::Read(_)
            | Message::ReadReport(_)
            | Message::Members(_)
            | Message::Successors(_) => {}
        }
    }

    /// Looks for COMMITs that contradict a certificate.
    pub(crate) fn observe_certificate(
        &mut self,
        certificate: &Prepared,
        at: &Retained<'_>,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) {
        for evidence in self.memory.add_certificate(certificate, at.views.view()) {
            self.add_found(&evidence, ctx, out);
        }
    }

    fn observe_vote(
        &mut self,
        statement: SignedStatement,
        at: &Retained<'_>,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) {
        let Some(vote) = statement.vote() else { return };
        if vote.replica == ctx.id || !at.remembered.contains(&vote.sequence) {
            return;
        }
        if matches!(statement, SignedStatement::Commit(_)) && self.pool.wants(vote.replica, Kind::Hidden) {
            let evidence = at.views.view_changes_of(vote.replica).find_map(|later| hidden(&statement, later));
            if let Some(evidence) = evidence {
                self.add_found(&evidence, ctx, out);
            }
        }
        if let Some(evidence) = self.memory.add_vote(statement, at.views.view()) {
            self.add_found(&evidence, ctx, out);
        }
    }

    fn observe_checkpoint(
        &mut self,
        checkpoint: Signed<Checkpoint>,
        at: &Retained<'_>,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) {
        let Checkpoint { sequence, replica, .. } = checkpoint.body;
        if replica == ctx.id || !at.remembered.contains(&sequence) {
            return;
        }
        if let Some(evidence) = self.memory.add_checkpoint(checkpoint) {
            self.add_found(&evidence, ctx, out);
        }
    }

    fn observe_stable(
        &mut self,
        stable: &Stable,
        at: &Retained<'_>,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) {
        stable.checkpoints.iter().for_each(|checkpoint| self.observe_checkpoint(*checkpoint, at, ctx, out));
    }

    fn observe_received_certificate(
        &mut self,
        certificate: &Prepared,
        at: &Retained<'_>,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) {
        if !at.remembered.contains(&certificate.sequence()) || self.memory.knows(certificate) {
            return;
        }
        self.observe_vote(SignedStatement::PrePrepare(certificate.pre_prepare), at, ctx, out);
        certificate
            .prepares
            .iter()
            .for_each(|prepare| self.observe_vote(SignedStatement::Prepare(*prepare), at, ctx, out));
        self.observe_certificate(certificate, at, ctx, out);
    }

    fn observe_view_change(
        &mut self,
        view_change: &Signed<ViewChange>,
        at: &Retained<'_>,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) {
        let body = &view_change.body;
        self.observe_stable(&body.stable, at, ctx, out);
        body.prepared
            .iter()
            .for_each(|certificate| self.observe_received_certificate(certificate, at, ctx, out));
        if body.replica == ctx.id {
            return;
        }
        let mut kept = at.views.view_changes_of(body.replica);
        let other = kept.find(|kept| kept.body.view == body.view && kept.body != *body).cloned();
        if let Some(other) = other {
            let boxed = |signed: Signed<ViewChange>| SignedStatement::ViewChange(Box::new(signed));
            let evidence = Evidence::pair(boxed(other), boxed(view_change.clone()));
            self.add_found(&evidence, ctx, out);
        }
        if self.pool.wants(body.replica, Kind::Hidden)
            && let Some(evidence) = self.memory.hidden_by(view_change)
        {
            self.add_found(&evidence, ctx, out);
        }
    }

    fn observe_new_view(
        &mut self,
        new_view: &Signed<NewView>,
        at: &Retained<'_>,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) {
        let body = &new_view.body;
        body.view_changes.iter().for_each(|view_change| self.observe_view_change(view_change, at, ctx, out));
        body.pre_prepares.iter().for_each(|pre_prepare| {
            self.observe_vote(SignedStatement::PrePrepare(*pre_prepare), at, ctx, out);
        });
        let kept = at.views.new_view().filter(|kept| kept.body.view == body.view);
        if let Some(kept) = kept.filter(|kept| kept.body != *body && body.replica != ctx.id) {
            let boxed = |signed: &Signed<NewView>| SignedStatement::NewView(Box::new(signed.clone()));
            let evidence = Evidence::pair(boxed(kept), boxed(new_view));
            self.add_found(&evidence, ctx, out);
        }
    }

    /// Keeps evidence that this replica found itself.
    fn add_found(&mut self, evidence: &Evidence, ctx: &mut ReplicaContext, out: &mut Out) {
        if let Err(why) = self.add(ctx.id, evidence, ctx, out) {
            out.trace.push(TraceEvent::Ignored { from: ctx.id, kind: "Evidence", why });
        }
    }

    /// Keeps a piece of evidence, in memory and on disk. Sends the piece to the other replicas if it is the first piece
    /// against its culprit.
    pub(crate) fn add(
        &mut self,
        from: NodeId,
        evidence: &Evidence,
        ctx: &mut ReplicaContext,
        out: &mut Out,
    ) -> Handled {
        let accuses_itself = evidence.statements().iter().find_map(SignedStatement::signer) == Some(ctx.id);
        if accuses_itself {
            return Ok(()); // Possible if another process has the same key. A replica does not judge itself.
        }
        let (first, verdict) = match self.pool.add(evidence)? {
            Added::First(verdict) => (true, verdict),
            Added::Another(verdict) => (false, verdict),
            Added::Redundant => return Ok(()),
        };
        out.trace.push(TraceEvent::Convicted { accused: verdict.accused, from, what: verdict.charge });
        // If the disk is full, the evidence is written when the log is truncated next.
        if !ctx.disk.pressure().is_full() {
            for record in records(evidence) {
                ctx.write(record, out);
            }
        }
        if first {
            ctx.broadcast(&Message::Evidence(evidence.clone()), Lsn::ZERO, out);
        }
        Ok(())
    }

    /// Writes all evidence to the log again, so that truncating the log does not remove it.
    pub(crate) fn write_again(&self, ctx: &mut ReplicaContext, out: &mut Out) {
        self.pool.all().flat_map(records).for_each(|record| ctx.write_again(record, out));
    }
}

/// The log records of a piece of evidence. Each statement has its own record, because two statements together might
/// exceed the largest record of a log.
fn records(evidence: &Evidence) -> impl Iterator<Item = Record> {
    let last = evidence.statements().len() - 1;
    let record = move |(number, statement): (usize, &SignedStatement)| Record::Evidence {
        statement: statement.clone(),
        more: number < last,
    };
    evidence.statements().iter().enumerate().map(record)
}
