//! Reconfiguration: how one configuration follows another.
//!
//! An ordered command changes the membership, if the operator has signed it ([`configuration_after`]). The slot that
//! contains the command is the last slot of the current members. Replicas execute nothing after that slot until a
//! quorum of these members has signed the state there, together with the new configuration. This is the configuration
//! certificate with which the next configuration begins. That configuration starts in a view of its own, with the state
//! at that slot and nothing else.
//!
//! [`configuration_after`]: crate::proof::ConfigurationChain::configuration_after
//!
//! # Invariants
//!
//! 1. All honest replicas end a configuration at the same slot with the same state and the same next members. The slot
//!    has only one batch, and each replica judges the command in it in the same way.
//! 2. No replica executes a slot above that last slot unless the next members have ordered it. What the former members
//!    have ordered there is void, even if it was committed.
//! 3. Two configurations are never active at the same time: an honest replica votes in the next one only with its
//!    certificate, and from then on no longer in the former one.
//!
//! A replica that missed the change is told about it, with all proofs since the last members that it knows. It needs no
//! other information, and cannot be deceived about them unless more than f members of a former configuration are
//! Byzantine.

use std::sync::Arc;

use consensusctl_core::{ClientOutput, Index, Lsn, NodeId, TraceEvent, probe};

use super::Replica;
use crate::message::{
    ConfigurationCertificate, FetchMembers, Message, Sequence, Stable, Status, View, config_certificate_size,
};
use crate::state::context::{Handled, Out};
use crate::state::repeats::{Answer, Repeats};

/// The approximate size limit for the membership changes in one message, in bytes.
///
/// The limit allows thousands of changes, because they must all arrive together. A receiver with only the older changes
/// might know only former members, and have nobody to ask for the rest.
///
/// It is a fraction of the limit for decoded messages, because decoding makes a change about ten times larger.
const CHANGES_BYTES: usize = crate::options::MAX_DECODED_BYTES / 12;

/// How old a configuration is when a replica adopts it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Age {
    /// The replica already has a later configuration, and so introduces itself to no member of this one.
    ///
    /// Each introduction contains the whole history, so catching up would otherwise take quadratic time and memory.
    Outdated,
    /// The replica knows no later configuration.
    Newest,
}

impl Replica {
    /// Switches to the next configuration, if `stable` certifies it. The check is the same as for a peer's certificate.
    ///
    /// After a repair of the log, the successor may come from a snapshot that is several changes ahead, and `stable` from
    /// a quorum of earlier members. The replica then waits for its peers to send the certificates.
    pub(super) fn follow_successor(&mut self, stable: &Stable, out: &mut Out) {
        let Some(successor) = &self.ctx.successor else { return };
        let next = ConfigurationCertificate { configuration: Arc::clone(successor), stable: stable.clone() };
        if self.ctx.configurations.latest().proves(&next).is_ok() {
            self.reconfigure(next, Age::Newest, out);
        }
    }

    fn reconfigure(&mut self, next: ConfigurationCertificate, age: Age, out: &mut Out) {
        let after = next.stable.sequence();
        let stable = next.stable.clone();
        let former = self.ctx.configurations.latest();
        let lsn = self.ctx.write(crate::state::record::Record::Members(next.clone()), out);
        probe!(Trigger, "a replica adopts a configuration");
        self.ctx.reconfigure(next);
        out.trace.push(TraceEvent::Noted { what: "the membership has changed", index: Index(after.0) });
        let first = (View::first_after(after), lsn);
        self.views.reconfigure(first, "the membership has changed", &self.ctx, out);
        for void in self.ordering.reconfigure(after) {
            probe!("a membership change voids a slot");
            self.pool.take_back(&void);
        }
        let latest = self.ctx.configurations.latest();
        self.pool.retain_clients(|id| latest.verifier.key(id) == former.verifier.key(id));
        self.checkpoints.reconfigure(after);
        let is_new = |id: &NodeId| latest.verifier.key(*id) != former.verifier.key(*id);
        let new: Vec<NodeId> = self.ctx.others().filter(is_new).collect();
        self.peers.reconfigure(&new, &self.ctx);
        self.pace.on_left(&self.ctx);
        self.turn.begin();
        self.ctx.patience.on_view_left();
        self.detector.reconfigure(after);
        self.reads.reconfigure(self.ctx.now);
        self.repeats = Repeats::default();
        // The former members introduce themselves to the new ones.
        if age == Age::Newest && former.quorum.contains(self.ctx.id) {
            for id in new {
                self.introduce_members(id, Index::ZERO, out);
            }
        }
        self.become_stable(stable, out);
        self.pool.restart(self.ctx.now);
        let mut wanted = ClientOutput::default();
        self.client.follow_members(self.ctx.now, &mut wanted);
        self.carry_out(wanted, out);
        self.relay_all(out);
    }

    /// Adopts the newer membership configurations that the replica `from` has sent.
    ///
    /// An empty `successors` only announces that newer configurations exist. In that case, this replica requests them
    /// from the sender.
    pub(super) fn on_successors(
        &mut self,
        from: NodeId,
        successors: Vec<ConfigurationCertificate>,
        out: &mut Out,
    ) -> Handled {
        if successors.is_empty() {
            let fetch = Message::FetchMembers(FetchMembers { after: self.ctx.configuration.index.into() });
            if self.repeats.admits(from, &fetch, &self.ctx) {
                self.ctx.send(from, fetch, Lsn::ZERO, out);
            }
            return Ok(());
        }
        let mut successors = successors.into_iter().peekable();
        while let Some(next) = successors.next() {
            if next.configuration.index <= self.ctx.configuration.index {
                continue;
            }
            if self.ctx.disk.is_behind() {
                return Err("the disk does not keep up");
            }
            probe!("a replica learns a configuration from another one");
            let age = if successors.peek().is_some() { Age::Outdated } else { Age::Newest };
            self.reconfigure(next, age, out);
        }
        Ok(())
    }

    /// Sends the configurations that a replica or client lacks.
    pub(super) fn on_fetch_members(&mut self, from: NodeId, fetch: FetchMembers, out: &mut Out) -> Handled {
        let later = self.changes_after(fetch.after);
        if later.is_empty() {
            return Err("there are no later members");
        }
        self.repeats.begin_answer(from, Answer::MembersAfter(fetch.after), &self.ctx)?;
        self.ctx.send(from, Message::Members(later), self.views.lsn(), out);
        Ok(())
    }

    fn changes_after(&self, known: Sequence) -> Vec<ConfigurationCertificate> {
        let mut room = CHANGES_BYTES;
        let mut later = self.ctx.configurations.later_than(known);
        let fitting = later.iter().take_while(|next| {
            let size = config_certificate_size(next);
            let fits = size <= room;
            room = room.saturating_sub(size);
            fits
        });
        let count = fitting.count();
        later.truncate(count);
        later
    }

    /// Sends replica `to` the membership changes that happened after log index `known`, if there are any.
    fn introduce_members(&self, to: NodeId, known: Index, out: &mut Out) {
        let later = self.changes_after(known.into());
        if !later.is_empty() {
            self.ctx.send(to, Message::Successors(later), Lsn::ZERO, out);
        }
    }

    /// Tells a replica about the current members if its STATUS shows that it does not know them.
    pub(super) fn help_with_members(&self, status: &Status, out: &mut Out) {
        self.introduce_members(status.replica, status.view.config_index().into(), out);
    }

    /// Sends the history of membership changes to each member that this replica has never heard from.
    ///
    /// This replica has to make the first contact, because a new member may not know any other member yet.
    pub(super) fn invite_silent_members(&mut self, out: &mut Out) {
        if self.ctx.configuration.index > Index::ZERO && !self.ctx.is_recovering() {
            let first = out.messages.len();
            let silent = self.peers.all().filter(|(_, status, _)| status.is_none());
            silent.for_each(|(id, ..)| self.introduce_members(id, Index::ZERO, out));
            self.repeats.withhold_copies(first, &self.ctx, out);
        }
    }
}
