//! Which state of a node may decide what a caller can do, and when a stream of watches is checked again.
//!
//! The store decides about a command when it executes it. For everything else, a node asks its own store, whose state
//! may be from before `auth enable`. So the node first catches up to a read point.

use consensusctl_core::Index;
use consensusctl_kv::{Action, EventBuffer, KeyRange, Watches};

/// What a node's state must include before it decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// The state includes everything that was acknowledged before the call. This needs a quorum.
    Current,
    /// The state includes everything that was acknowledged before the node started. This needs a quorum only once.
    SinceStart,
}

impl Freshness {
    /// The index that the node must have applied, given its `first` read point since its start. `None` if the node
    /// needs a new read point.
    pub fn read_point(self, first: Option<Index>) -> Option<Index> {
        match self {
            Self::Current => None,
            Self::SinceStart => first,
        }
    }
}

/// Decides when the permissions of a stream of watches are checked. Changes of permissions arrive in one order with the
/// changes of keys, so a stream is checked again before it is sent anything that follows a change of permissions.
#[derive(Debug)]
pub struct WatchAccess {
    /// The number of changes to permissions that had arrived when all watches were last checked.
    checked: u64,
}

/// A question for the node's own store, in the name of a stream's client.
#[derive(Clone, Debug)]
pub struct WatchCheck {
    /// What the client must be allowed.
    pub action: Action,
    /// The number of changes to permissions that had arrived before the check began.
    permissions: u64,
}

impl WatchAccess {
    /// How fresh the state must be at which a stream begins.
    pub const FRESHNESS: Freshness = Freshness::Current;

    /// The initial state, for a stream without watches.
    pub fn new(events: &EventBuffer) -> Self {
        Self { checked: events.permissions() }
    }

    /// The check that must pass before a watch of these keys is created.
    pub fn before_creating(keys: KeyRange, events: &EventBuffer) -> WatchCheck {
        WatchCheck { action: Action::Watch(vec![keys]), permissions: events.permissions() }
    }

    /// Notes that the check for a new watch has passed. Permissions may have changed during the check.
    pub fn on_created(&mut self, check: &WatchCheck) {
        self.checked = self.checked.min(check.permissions);
    }

    /// The check that must pass before the watches advance to these events, if any.
    pub fn before_advancing(&self, watches: &Watches, events: &EventBuffer) -> Option<WatchCheck> {
        let permissions = Some(events.permissions()).filter(|permissions| *permissions != self.checked)?;
        Some(WatchCheck { action: Action::Watch(watches.keys().cloned().collect()), permissions })
    }

    /// Notes that the check from `before_advancing` has passed.
    pub fn on_checked(&mut self, check: &WatchCheck) {
        self.checked = check.permissions;
    }
}
