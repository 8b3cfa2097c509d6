//! [`WatchLoop`]: in which order a stream of watches sends, waits, checks permissions and advances.

use consensusctl_core::probe;

use super::access::{WatchAccess, WatchCheck};
use crate::{Action, CatchUpRead, EventBuffer, WatchLimits, WatchResponse, Watches};

/// The loop that serves one stream of watches. A driver carries out one [step](Self::step) after another.
///
/// The driver asks for a step only while the client reads. So no work is done for a client that has stopped reading.
#[derive(Debug)]
pub struct WatchLoop {
    /// The stream's watches. During a [`WatchStep::Wait`], the driver passes one input to the watches.
    pub watches: Watches,
    access: WatchAccess,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// The driver is sending the queued responses. If `has_more` is set, the watches have further changes to report.
    Sending { has_more: bool },
    /// The driver waits for an input, after which the watches advance.
    Waiting,
    /// The watches must not advance to these events before the client has passed the check.
    Authorizing(WatchCheck, EventBuffer),
    /// The watches advance to these events next. Later events may need another check.
    Authorized(EventBuffer),
}

/// What the driver of a [`WatchLoop`] does next.
#[derive(Debug)]
pub enum WatchStep {
    /// Send a response to the client.
    Send(WatchResponse),
    /// Wait for one input: a request, new changes, the result of a read, or the time for progress notifications.
    Wait,
    /// Call [`WatchLoop::on_authorized`] if the client may still do this action. Otherwise, end the stream.
    Authorize(Action),
    /// The watches have advanced.
    Advanced {
        /// The past changes to read in the background, for a watch that is behind.
        read: Option<CatchUpRead>,
        /// Whether more changes follow. Other tasks should run first, because many changes take a while.
        has_more: bool,
    },
    /// End the stream, because the client was sent changes of a wrong state. The client continues on a new stream.
    End,
}

impl WatchLoop {
    /// Opens a stream without watches at a server that has published `events`.
    pub fn new(limits: WatchLimits, events: &EventBuffer) -> Self {
        let stage = Stage::Sending { has_more: false };
        Self { watches: Watches::new(limits), access: WatchAccess::new(events), stage }
    }

    /// Returns the next step. Calls `latest` if the step needs the events that the server has published by now. That
    /// function first lets the watches [skip](Watches::skip) the revisions that do not concern them.
    pub fn step(&mut self, latest: impl FnOnce(&mut Watches) -> EventBuffer) -> WatchStep {
        if matches!(self.stage, Stage::Sending { .. })
            && let Some(response) = self.watches.next_response()
        {
            return WatchStep::Send(response);
        }
        let events = match std::mem::replace(&mut self.stage, Stage::Waiting) {
            Stage::Sending { has_more: false } => return WatchStep::Wait,
            Stage::Sending { has_more: true } | Stage::Waiting => latest(&mut self.watches),
            Stage::Authorizing(_, events) | Stage::Authorized(events) => events,
        };
        if self.watches.are_ahead_of(&events) {
            probe!(Rare, "a repair takes back changes that a watch was sent");
            return WatchStep::End;
        }
        if let Some(check) = self.access.before_advancing(&self.watches, &events) {
            let action = check.action.clone();
            self.stage = Stage::Authorizing(check, events);
            return WatchStep::Authorize(action);
        }
        let has_more = self.watches.advance(&events);
        self.stage = Stage::Sending { has_more };
        WatchStep::Advanced { read: self.watches.next_read(), has_more }
    }

    /// Records that the client has passed the check of a [`WatchStep::Authorize`].
    pub fn on_authorized(&mut self) {
        if let Stage::Authorizing(check, events) = &self.stage {
            self.access.on_checked(check);
            self.stage = Stage::Authorized(events.clone());
        }
    }

    /// Records that a new watch has passed the `check` from [`WatchAccess::before_creating`].
    pub fn on_admitted(&mut self, check: &WatchCheck) {
        self.access.on_created(check);
    }

    /// Whether the watches would advance to `events` without a check of the client's permissions.
    pub fn is_authorized(&self, events: &EventBuffer) -> bool {
        self.access.before_advancing(&self.watches, events).is_none()
    }
}

#[cfg(test)]
mod tests {
    use crate::{KeyRange, Update};

    use super::*;

    #[test]
    fn a_change_of_permissions_causes_a_check_even_of_a_watch_that_was_being_admitted() {
        let mut events = EventBuffer::new(100);
        let mut stream = WatchLoop::new(WatchLimits::default(), &events);
        let admission = WatchAccess::before_creating(KeyRange::default(), &events);
        assert!(matches!(stream.step(|_| events.clone()), WatchStep::Wait));
        events.push(Update::Permissions);
        assert!(matches!(stream.step(|_| events.clone()), WatchStep::Authorize(_)));
        stream.on_authorized();
        assert!(matches!(stream.step(|_| events.clone()), WatchStep::Advanced { .. }));
        assert!(matches!(stream.step(|_| events.clone()), WatchStep::Wait));
        events.push(Update::Permissions);
        assert!(matches!(stream.step(|_| events.clone()), WatchStep::Authorize(_)));
        stream.on_authorized();
        assert!(stream.is_authorized(&events));
        stream.on_admitted(&admission);
        assert!(!stream.is_authorized(&events));
    }
}
