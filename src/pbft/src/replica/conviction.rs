//! The consequence of evidence: replicas leave a convicted primary.
//!
//! Otherwise, a primary that equivocates on a few numbers and orders the others well would stay, because requests are
//! ordered in time and no timer expires. A replica that holds evidence against the primary of its view asks for the
//! next view whose primary is not convicted. It does so even while it is waiting for a NEW-VIEW.
//!
//! # Invariants
//!
//! 1. No replica is in a view, or waits for one, whose primary it convicts, as long as it convicts at most f replicas.
//!    With more, nothing is guaranteed, and the view changes must not go on forever. A replica whose disk is too far
//!    behind to send anything stays until the disk has caught up.
//! 2. Evidence spreads. A replica sends new evidence to all others. If a STATUS shows that a replica is still in a view
//!    of a convicted primary, it is sent the evidence again. Replicas without the evidence join once f + 1 others have
//!    sent VIEW-CHANGEs.
//!
//! Votes and VIEW-CHANGEs of a convicted replica still count: quorums already allow for f Byzantine replicas, and a
//! replica that has been repaired is useful.

use consensusctl_core::{Lsn, NodeId};

use super::Replica;
use crate::message::{Message, View};
use crate::state::context::Out;
use crate::state::views::Departure;

impl Replica {
    /// Whether this replica refuses to follow the primary of `view`.
    fn rejects_primary_of(&self, view: View) -> bool {
        self.detector.evidence().convicts(self.ctx.quorum.primary(view))
            && self.convicted().count() <= self.ctx.quorum.f()
    }

    /// Whether this replica holds proof that the primary of its current or pending view is Byzantine.
    fn has_convicted_primary(&self) -> bool {
        self.rejects_primary_of(self.view()) && !self.ctx.disk.is_behind() && self.ctx.is_voter()
    }

    /// Asks for the next view whose primary is not convicted, if the current primary is convicted.
    pub(super) fn leave_convicted_primary(&mut self, out: &mut Out) {
        if !self.has_convicted_primary() {
            return;
        }
        let mut view = self.view().next();
        while self.rejects_primary_of(view) {
            view = view.next();
        }
        let departure = if self.is_handing_over() { Departure::Planned } else { Departure::Unplanned };
        self.leave_view(view, departure, "the primary is convicted", out);
    }

    /// Sends the peer `from` the proof that the primary of its `view` is Byzantine, if this replica has such proof.
    pub(super) fn help_with_evidence(&self, from: NodeId, view: View, out: &mut Out) {
        let primary = self.ctx.quorum.primary(view);
        if primary != from
            && self.rejects_primary_of(view)
            && let Some(evidence) = self.detector.evidence().first_against(primary)
        {
            self.ctx.send(from, Message::Evidence(evidence.clone()), Lsn::ZERO, out);
        }
    }
}
