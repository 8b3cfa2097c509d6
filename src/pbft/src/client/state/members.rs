//! Which members a [`Client`] trusts, and how the client follows their changes.

use std::time::Duration;

use consensusctl_core::{Distrust, NodeId, Time};

use super::{Client, ClientOut};
use crate::client::votes::{ReportedViews, Votes};
use crate::message::{ConfigurationCertificate, FetchMembers, Message, View};
use crate::proof::{VerifiedConfiguration, digest_of};

/// The minimum time between two requests for newer cluster configurations.
const FETCH_INTERVAL: Duration = Duration::from_millis(100);

impl Client {
    /// Asks the replicas in `contacts` for configurations that are newer than the client's.
    pub(super) fn ask_for_members(&mut self, now: Time, out: &mut ClientOut) {
        self.asked_members = Some(now);
        let fetch = FetchMembers { after: self.members.after() };
        out.messages.extend(self.contacts.iter().map(|id| (*id, Message::FetchMembers(fetch))));
    }

    /// Verifies and adopts newer configurations that a replica has sent. An empty list means that newer configurations
    /// may exist, so the client asks that replica for them.
    pub(super) fn on_successors(
        &mut self,
        now: Time,
        from: NodeId,
        successors: Vec<ConfigurationCertificate>,
        out: &mut ClientOut,
    ) {
        if successors.is_empty() {
            if self.asked_members.is_none_or(|asked| now.since(asked) >= FETCH_INTERVAL) {
                self.asked_members = Some(now);
                let fetch = FetchMembers { after: self.members.after() };
                out.messages.push((from, Message::FetchMembers(fetch)));
            }
            return;
        }
        if let Some(conflict) = self.conflict_in(&successors) {
            self.stopped = Some(conflict);
        }
        // Checked again, because the checkpoint or the newest configuration may have changed since the message was
        // checked.
        let configurations = self.checker.configurations();
        let (Ok(new), None) = (configurations.check_chain(&successors), self.stopped) else { return };
        let trusted = configurations.trusted();
        let known = configurations.latest().configuration.index;
        let unknown = successors.into_iter().filter(|next| next.configuration.index > known);
        let is_weak = |members: &VerifiedConfiguration| {
            trusted.admits(&members.checkpoint()).err().filter(|why| matches!(why, Distrust::TooWeak { .. }))
        };
        let mut weak = is_weak(&configurations.latest());
        for (next, verified) in unknown.zip(new) {
            // The checkpoint vouches for the configurations that lead to it, however weak they are.
            weak = weak.or(is_weak(&verified));
            if weak.is_some() {
                break;
            }
            configurations.add(next);
        }
        self.follow_members(now, out);
        self.stopped = weak;
    }

    /// Looks in `successors` for a fork in the membership history: proof that the previous configuration has also
    /// certified a successor other than the client's current configuration.
    ///
    /// A fork is ignored if the previous configuration tolerated fewer faults than the current one, or if the trusted
    /// checkpoint already vouches for the current one.
    fn conflict_in(&self, successors: &[ConfigurationCertificate]) -> Option<Distrust> {
        let configurations = self.checker.configurations();
        let before = configurations.of_slot(self.members.after());
        let is_strong = before.quorum.f() >= self.members.quorum.f();
        if self.members.configuration.index <= configurations.trusted().index || !is_strong {
            return None;
        }
        let next = successors.iter().find(|next| next.configuration.index > before.configuration.index)?;
        let conflicts = digest_of(&next.configuration) != self.members.digest && before.proves(next).is_ok();
        conflicts.then_some(Distrust::Conflict { index: next.configuration.index })
    }

    /// Whether the client may accept replies from this configuration: it has not stopped trusting the cluster, and its
    /// trusted checkpoint allows the configuration (invariant 5).
    pub(super) fn trusts(&self, members: &VerifiedConfiguration) -> bool {
        self.stopped.is_none()
            && self.checker.configurations().trusted().admits(&members.checkpoint()).is_ok()
    }

    /// Switches to the newest known configuration, if it is new and trusted, and resends all outstanding requests.
    ///
    /// Replies collected so far are discarded. They must not be added to those of the new members, because both groups
    /// together may contain more than f Byzantine replicas.
    pub(crate) fn follow_members(&mut self, now: Time, out: &mut ClientOut) {
        let latest = self.checker.configurations().latest();
        if latest.after() <= self.members.after() || !self.trusts(&latest) {
            return;
        }
        self.replica_view = self.is_built_in().then(|| View::first_after(latest.after()));
        self.answered.clear();
        self.contacts = latest.quorum.members().to_vec();
        self.members = latest;
        self.views = ReportedViews::default();
        self.commands.values_mut().for_each(|command| command.votes = Votes::default());
        for number in self.requests.keys().copied().collect::<Vec<_>>() {
            self.send_again(now, number, out);
        }
    }
}
