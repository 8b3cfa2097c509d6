//! How up to date a node's state must be to authorize a caller, and when a watch stream is authorized again.
//!
//! The store decides about a command when it executes it. For everything else, a node asks its own store, whose state
//! may be from before `auth enable`. So the node first catches up, as it would for a linearizable read.

use consensusctl_core::Index;

use crate::{Action, EventBuffer, KeyRange, Watches};

/// How up to date a node's state must be before the node uses it to authorize a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The state includes everything that was acknowledged before the call. This needs a quorum.
    Current,
    /// The state includes all writes that were acknowledged before this node started.
    ///
    /// The node has to contact a quorum only once after each start to guarantee this.
    SinceStart,
}

impl Freshness {
    /// The index that the node must have applied before it authorizes a caller; `None` if it must first get a new index
    /// with a linearizable read.
    ///
    /// `first` is the index of the node's first linearizable read since it started, if any.
    pub fn read_point(self, first: Option<Index>) -> Option<Index> {
        match self {
            Self::Current => None,
            Self::SinceStart => first,
        }
    }
}

/// Decides when a watch stream must be authorized again.
///
/// Changes to permissions and to keys arrive in one sequence. After permissions have changed, the stream is checked
/// before it is sent any later event.
#[derive(Debug)]
pub struct WatchAccess {
    /// The count of permission changes as of the last access check of all watches. The watches are checked again when
    /// the count changes.
    checked: u64,
}

/// A permission check for the client of a watch stream, which the node runs against its own store.
#[derive(Clone, Debug)]
pub struct WatchCheck {
    /// The action for which the watching client needs permission.
    pub action: Action,
    /// The number of changes to permissions that had arrived before the check began.
    permissions: u64,
}

impl WatchAccess {
    /// How up to date the node's state must be when a watch stream opens.
    pub const FRESHNESS: Freshness = Freshness::Current;

    /// The initial state, for a stream without watches.
    pub fn new(events: &EventBuffer) -> Self {
        Self { checked: events.permissions() }
    }

    /// The check that must pass before a watch of these keys is created.
    pub fn before_creating(keys: KeyRange, events: &EventBuffer) -> WatchCheck {
        WatchCheck { action: Action::Watch(vec![keys]), permissions: events.permissions() }
    }

    /// Records that a new watch has passed the permission check `check`.
    ///
    /// If permissions have changed since that check began, the stream is due for another check.
    pub fn on_created(&mut self, check: &WatchCheck) {
        self.checked = self.checked.min(check.permissions);
    }

    /// The check that must pass before the watches advance to these events, if any.
    pub fn before_advancing(&self, watches: &Watches, events: &EventBuffer) -> Option<WatchCheck> {
        let permissions = Some(events.permissions()).filter(|permissions| *permissions != self.checked)?;
        Some(WatchCheck { action: Action::Watch(watches.keys().cloned().collect()), permissions })
    }

    /// Records that the watches passed `check`, the permission check that `before_advancing` returned.
    pub fn on_checked(&mut self, check: &WatchCheck) {
        self.checked = check.permissions;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_read_is_reused_unless_the_state_must_be_current() {
        for first in [None, Some(Index(5))] {
            assert_eq!(Freshness::SinceStart.read_point(first), first);
            assert_eq!(Freshness::Current.read_point(first), None);
        }
    }
}
