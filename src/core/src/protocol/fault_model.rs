//! [`FaultModel`]: the faults that a protocol tolerates, and the thresholds that follow from them.

use crate::{Configuration, NodeId};

/// The faults that a protocol tolerates. This also decides whose answer a client accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultModel {
    /// Nodes may crash, but otherwise follow the protocol. A client gets its answer from the state machine of the node
    /// that it asked.
    Crash,
    /// Faulty nodes may behave arbitrarily.
    ///
    /// Members and clients have signing keys, and a client accepts a result only if enough nodes send the same reply.
    ///
    /// The protocol is responsible for delivering replies. It receives them from the state machine in
    /// [`Input::Applied`](crate::Input::Applied), and sends them to clients in its own messages. For this node's own
    /// proposals, it reports the reply in [`Output::answers`](crate::Output::answers) once enough nodes agree.
    ///
    /// Replies are stored in the client table, so that a repeated request gets the same reply.
    Byzantine,
}

impl FaultModel {
    /// How many nodes each additional fault takes: `nodes_per_fault * f + 1` nodes tolerate `f` faults.
    pub const fn nodes_per_fault(self) -> usize {
        match self {
            Self::Crash => 2,
            Self::Byzantine => 3,
        }
    }

    /// How many of the members may be faulty at the same time.
    pub const fn max_faulty(self, members: usize) -> usize {
        members.saturating_sub(1) / self.nodes_per_fault()
    }

    /// How many of the members may be Byzantine. Any larger set includes an honest one.
    pub const fn max_byzantine(self, members: usize) -> usize {
        match self {
            Self::Crash => 0,
            Self::Byzantine => self.max_faulty(members),
        }
    }

    /// The size of a quorum of the members. Any two quorums share a node, and under BFT an honest one.
    pub const fn quorum(self, members: usize) -> usize {
        (members + 1 + self.max_byzantine(members)).div_ceil(2)
    }

    /// Whether the voters of `members` for which `agrees` holds are a quorum. Only crash faults have joint consensus.
    pub fn has_quorum(self, members: &Configuration, agrees: impl Fn(NodeId) -> bool) -> bool {
        let voters = || members.ids().filter(|id| members.is_voter(*id));
        match self {
            Self::Crash => members.has_quorum(agrees),
            Self::Byzantine => voters().filter(|id| agrees(*id)).count() >= self.quorum(voters().count()),
        }
    }

    /// The tolerated faults in a few words, for people.
    pub const fn summary(self) -> &'static str {
        match self {
            Self::Crash => "a minority of the nodes may crash",
            Self::Byzantine => "fewer than a third of the nodes may lie or crash",
        }
    }
}
