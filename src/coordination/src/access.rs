//! Which state of a node may decide what a caller can do, and when a stream of watches is checked again.
//!
//! The store decides about a command when it executes it. For everything else, a node asks its own store, whose state may
//! be from before `auth enable`. So it first catches up to a read point.

use consensusctl_core::Index;
use consensusctl_kv::{Action, EventBuffer, KeyRange, Watches};

/// What a node's state must include before it decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Everything that was acknowledged before the call. This needs a quorum.
    Current,
    /// Everything that was acknowledged before the node started. This needs a quorum only once.
    SinceStart,
}

impl Freshness {
    /// The index that the node must have applied, given its `first` read point since its start. `None` if it needs a new
    /// read point.
    pub fn read_point(self, first: Option<Index>) -> Option<Index> {
        match self {
            Self::Current => None,
            Self::SinceStart => first,
        }
    }
}

/// Decides when the permissions of a stream of watches are checked. Changes of permissions arrive in one order with the
/// changes of keys, so a stream is checked again before it is sent anything that follows one.
#[derive(Debug)]
pub struct WatchAccess {
    /// All watches were checked after this many changes to permissions.
    checked: u64,
}

/// A question for the node's own store, in the name of a stream's client.
#[derive(Clone, Debug)]
pub struct WatchCheck {
    /// What the client must be allowed.
    pub action: Action,
    /// The changes to permissions that had arrived before it was asked.
    permissions: u64,
}

impl WatchAccess {
    /// How fresh the state must be at which a stream begins.
    pub const FRESHNESS: Freshness = Freshness::Current;

    /// For a stream without watches.
    pub fn new(events: &EventBuffer) -> Self {
        Self { checked: events.permissions() }
    }

    /// The check that must pass before a watch of these keys is created.
    pub fn before_creating(keys: KeyRange, events: &EventBuffer) -> WatchCheck {
        WatchCheck { action: Action::Watch(vec![keys]), permissions: events.permissions() }
    }

    /// That check has passed. Permissions may have changed while it was under way.
    pub fn on_created(&mut self, check: &WatchCheck) {
        self.checked = self.checked.min(check.permissions);
    }

    /// The check that must pass before the watches advance to these events, if any.
    pub fn before_advancing(&self, watches: &Watches, events: &EventBuffer) -> Option<WatchCheck> {
        let permissions = Some(events.permissions()).filter(|permissions| *permissions != self.checked)?;
        Some(WatchCheck { action: Action::Watch(watches.keys().cloned().collect()), permissions })
    }

    /// That check has passed.
    pub fn on_checked(&mut self, check: &WatchCheck) {
        self.checked = check.permissions;
    }
}
