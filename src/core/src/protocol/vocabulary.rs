//! [`Vocabulary`]: what a protocol calls its roles and counters.

use serde::Serialize;

use super::status::Role;

/// The words that a protocol uses for common concepts, such as PBFT's "primary" for the leader and "view" for an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Vocabulary {
    /// The term for the node that orders the commands.
    pub leader: &'static str,
    /// The term for a node that follows the leader.
    pub follower: &'static str,
    /// The term for a node that is trying to replace the leader.
    pub candidate: &'static str,
    /// The term for the numbered period of one leader.
    pub epoch: &'static str,
    /// The term for a position in the agreed order.
    pub index: &'static str,
    /// The names in [`Status::details`](crate::Status::details) that `status` shows, each with a short column title.
    pub details: &'static [(&'static str, &'static str)],
}

impl Vocabulary {
    /// The protocol-independent words, such as "leader" and "epoch".
    pub const NEUTRAL: Self = Self {
        leader: Role::Leader.name(),
        follower: Role::Follower.name(),
        candidate: Role::Candidate.name(),
        epoch: "epoch",
        index: "index",
        details: &[],
    };

    /// The protocol's term for a role.
    pub const fn role(&self, role: Role) -> &'static str {
        match role {
            Role::Leader => self.leader,
            Role::Follower => self.follower,
            Role::Candidate => self.candidate,
            Role::PreCandidate => role.name(),
        }
    }
}
