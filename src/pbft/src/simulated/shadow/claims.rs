//! Checks what a replica says about itself, so that leases, the operator and the other checks may rely on these claims.

use consensusctl_core::simulation::CheckResult;
use consensusctl_core::transport::LinkEvent;
use consensusctl_core::{
    FailureDetection as _, Input, InstallFailure, InstallProgress, NodeId, Protocol as _, Time, VecMap,
};

use super::facts::{Facts, Standing};
use crate::Pbft;
use crate::message::{Message, View};
use crate::replica::Replica;

/// How many status intervals a peer counts as reachable after its last message.
const HEARD_INTERVALS: u64 = 5;

/// How far below its stable checkpoint a replica examines votes at most, in windows.
const EXAMINED_WINDOWS: u64 = 2;

/// What is needed to judge the claims of one replica.
#[derive(Debug, Default)]
pub(super) struct Claims {
    contacts: VecMap<NodeId, Contact>,
    /// Whether the view is installed, or a planned view change is on time.
    has_primary: bool,
    /// The time of the last step that began in an installed view.
    last_installed: Time,
    /// The view, the leader and the need for a key in the last status that was judged.
    shown: Option<(View, Option<NodeId>, bool)>,
    /// How the input of the current step may make a state transfer fail.
    possible_failure: Option<InstallFailure>,
    /// The time of the last input that could justify the suspicion of a wrong state.
    last_doubtful_state: Option<Time>,
}

#[derive(Debug, Default)]
struct Contact {
    /// When the peer's last message, or a part of a message, has arrived.
    heard: Time,
    /// Whether a STATUS of the peer has arrived in the current configuration. Until then, the replica may choose
    /// whether the peer counts as reachable.
    has_reported: bool,
}

impl Claims {
    pub(super) fn before(&mut self, facts: &Facts, input: &Input<Message>) {
        self.possible_failure = match input {
            Input::Install(InstallProgress::Failed { cause, .. }) => Some(*cause),
            Input::Message { message, .. } if matches!(message.get(), Message::State(_)) => {
                Some(InstallFailure::InvalidState)
            }
            _ => None,
        };
        if let Input::Link { peer, event: LinkEvent::Arriving { .. } } = input {
            self.contacts.entry(*peer).or_default().heard = facts.now;
        }
        let Input::Message { from, message } = input else { return };
        let contact = self.contacts.entry(*from).or_default();
        contact.heard = facts.now;
        contact.has_reported |=
            matches!(message.get(), Message::Status(signed) if signed.body.replica == *from);
    }

    pub(super) fn after(&mut self, facts: &Facts, protocol: &Pbft) -> CheckResult {
        if facts.has_reconfigured() || facts.is_recovering {
            for contact in self.contacts.values_mut() {
                contact.has_reported = false;
            }
        }
        self.check_handover(facts, protocol.replica())?;
        let claimed = protocol.working_leader();
        if claimed.is_some() || !is_held_up(protocol.replica()) {
            self.check_working_leader(facts, claimed)?;
        }
        self.check_status(facts, protocol)?;
        self.check_blame(facts, protocol.replica())?;
        check_exemptions(facts, protocol.replica())?;
        if !facts.is_tick {
            return Ok(());
        }
        let wakes_up = protocol.deadline().is_some_and(|due| due <= facts.now + facts.intervals(1));
        ensure!(facts, wakes_up, "claims-are-true", "sleeps beyond its next status interval");
        check_convictions(facts, protocol.replica())
    }

    /// Checks that the replica hides a planned view change for one request timeout at most.
    fn check_handover(&mut self, facts: &Facts, replica: &Replica) -> CheckResult {
        if !facts.earlier.is_changing {
            self.last_installed = facts.now;
        }
        self.has_primary = !facts.current.is_changing || replica.is_handing_over();
        if facts.current.is_changing && self.has_primary {
            let waited = facts.now.since(self.last_installed);
            ensure!(
                facts,
                waited < replica.request_timeout().max(facts.least_timeout),
                "claims-are-true",
                "names a primary after {waited:?} without a view"
            );
        }
        Ok(())
    }

    /// Checks that the replica counts on its primary exactly while the view is installed and a quorum is reachable.
    fn check_working_leader(&self, facts: &Facts, claimed: Option<NodeId>) -> CheckResult {
        let measured = facts.least_timeout.min(facts.options.request_timer() * 5) / 2;
        let silence = facts.intervals(HEARD_INTERVALS).max(measured);
        let counts = |contact: &Contact| {
            facts.now < contact.heard + silence && (contact.has_reported || claimed.is_some())
        };
        let is_heard = |id: &&NodeId| **id == facts.id || self.contacts.get(*id).is_some_and(counts);
        let heard = facts.members().voters.iter().filter(is_heard).count();
        let works = self.has_primary && heard >= facts.members().thresholds().quorum;
        ensure!(
            facts,
            claimed == works.then(|| facts.primary()),
            "claims-are-true",
            "names {claimed:?} as its working primary, while it hears {heard} voters at {:?}",
            facts.current
        );
        Ok(())
    }

    /// Checks that the replica does not suspect the source of a state for a failure whose cause is local.
    fn check_blame(&mut self, facts: &Facts, replica: &Replica) -> CheckResult {
        match self.possible_failure {
            Some(InstallFailure::InvalidState) => self.last_doubtful_state = Some(replica.context().now),
            Some(InstallFailure::Local) => ensure!(
                facts,
                replica.last_wrong_state() <= self.last_doubtful_state,
                "no-honest-accused",
                "suspects a peer for a state that it could not store itself"
            ),
            None => {}
        }
        Ok(())
    }

    /// Checks the replica's status whenever its view, its leader or its need for a key must change.
    fn check_status(&mut self, facts: &Facts, protocol: &Pbft) -> CheckResult {
        let leader = (self.has_primary && !facts.is_recovering).then(|| facts.primary());
        let expected = (facts.current.view, leader, facts.is_recovering);
        if self.shown.replace(expected) == Some(expected) {
            return Ok(());
        }
        let status = protocol.status();
        let found = (View(status.epoch), status.leader, status.needs_key);
        ensure!(
            facts,
            found == expected,
            "claims-are-true",
            "shows (view, leader, needs key) = {found:?} instead of {expected:?}"
        );
        let durable = facts.log.durable_members().index;
        ensure!(
            facts,
            status.adopted.is_some_and(|adopted| adopted <= durable.0),
            "claims-are-true",
            "shows the configuration {:?} as adopted, but its disk has {durable}",
            status.adopted
        );
        Ok(())
    }
}

/// Checks the reasons for which the replica may ignore a vote.
fn check_exemptions(facts: &Facts, replica: &Replica) -> CheckResult {
    ensure!(
        facts,
        facts.has_lost_data || !replica.context().is_recovering(),
        "claims-are-true",
        "waits for a new key, but has lost no data"
    );
    let Standing { stable, executed, .. } = facts.current;
    let window = facts.options.window;
    let lowest = stable.0.saturating_sub(EXAMINED_WINDOWS * window);
    let horizon = executed.min(facts.previous_stable).0.max(lowest);
    let expected = (horizon, stable.0 + window);
    let found = (replica.horizon().0, replica.high_water_mark().0);
    ensure!(
        facts,
        found == expected,
        "claims-are-true",
        "examines the votes between {found:?} instead of {expected:?}"
    );
    Ok(())
}

/// Checks that only evidence convicts, and that evidence convicts each member that still has its first key.
fn check_convictions(facts: &Facts, replica: &Replica) -> CheckResult {
    for id in replica.convicted() {
        ensure!(
            facts,
            replica.accused().any(|accused| accused == id),
            "claims-are-true",
            "convicts node {id} without evidence"
        );
    }
    for id in replica.accused() {
        let has_first_key =
            replica.context().configuration.get(id).is_some_and(|member| member.key.is_none());
        ensure!(
            facts,
            !has_first_key || replica.convicted().any(|convicted| convicted == id),
            "claims-are-true",
            "does not convict node {id} in spite of evidence"
        );
    }
    Ok(())
}

/// Whether the replica is a backup at which a transfer holds the timer of a late request. Such a backup may stop its
/// leases.
fn is_held_up(replica: &Replica) -> bool {
    replica.context().patience.awaits_transfer()
        && replica.timed_request().is_some()
        && !replica.serves_in_time()
}
