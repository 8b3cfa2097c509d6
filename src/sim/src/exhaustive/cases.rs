//! The small cases. They depend only on a protocol's fault model.

use consensusctl_core::simulation::Simulated;
use consensusctl_core::{FaultModel, NodeId};

use super::cluster::{NodeAction, Place};

/// A test case of the exhaustive search: a small cluster and a script.
///
/// The script's lines run in order. Each line lists alternative [`Choice`]s, and the search tries all of them.
#[derive(Debug)]
pub(super) struct Case {
    pub(super) name: &'static str,
    pub(super) about: &'static str,
    /// The ids of the nodes, indexed by [`Place`]. An id that occurs twice stands for a Byzantine node that runs as two
    /// independent copies (twins).
    pub(super) nodes: &'static [NodeId],
    pub(super) script: Vec<Vec<Choice>>,
}

/// One of the alternatives that a line of a [`Case`]'s script offers to the search.
#[derive(Clone, Copy, Debug)]
pub(super) enum Choice {
    At(Place, NodeAction),
    /// Divides the cluster between the two copies (twins) of the Byzantine node. The value has one bit for each
    /// [`Place`]: a node talks to the second twin if its bit is set, and otherwise to the first twin.
    Split(u8),
}

const THREE: &[NodeId] = &[NodeId(1), NodeId(2), NodeId(3)];
const FOUR: &[NodeId] = &[NodeId(1), NodeId(2), NodeId(3), NodeId(4)];
const TWINS: &[NodeId] = &[NodeId(1), NodeId(2), NodeId(3), NodeId(4), NodeId(1)];

/// The position, in the list of nodes, of the Byzantine node's second copy (its twin).
pub(super) const TWIN: Place = 4;

/// Builds a script line with one alternative for each node in `places`: that this node performs `action`.
fn at(places: &[Place], action: NodeAction) -> Vec<Choice> {
    places.iter().map(|place| Choice::At(*place, action)).collect()
}

pub(super) fn of<P: Simulated>() -> Vec<Case> {
    match P::FAULT_MODEL {
        FaultModel::Crash => with_crashes(P::RECONFIGURABLE),
        FaultModel::Byzantine => with_lies(),
    }
}

fn with_crashes(is_reconfigurable: bool) -> Vec<Case> {
    use NodeAction::{Crash, Propose, Read, Remove, Timer};
    let any = |action| at(&[0, 1, 2], action);
    // A follower refuses its vote until its own timer has expired, so it takes two to replace the first leader.
    let first = || at(&[0], Timer);
    let second = || at(&[1], Timer);
    let third = || at(&[2], Timer);
    let mut cases = vec![
        Case {
            name: "election",
            about: "3 nodes; an election, a crash of any node, and two more timeouts",
            nodes: THREE,
            script: vec![first(), any(Crash), second(), at(&[0, 2], Timer)],
        },
        Case {
            name: "read",
            about: "3 nodes; two elections, a command, and a read at any node",
            nodes: THREE,
            script: vec![first(), second(), third(), at(&[2], Propose), any(Read)],
        },
    ];
    if is_reconfigurable {
        let removal = [1, 2].map(|id| Choice::At(0, Remove(NodeId(id)))).to_vec();
        cases.push(Case {
            name: "membership",
            about: "3 nodes; an election, a command, the removal of the leader or a follower, a crash of any node, \
                    two timeouts, and a command at any node",
            nodes: THREE,
            script: vec![first(), at(&[0], Propose), removal, any(Crash), second(), third(), any(Propose)],
        });
    }
    cases
}

fn with_lies() -> Vec<Case> {
    use NodeAction::{Crash, Propose, Resign};
    // The twins are interchangeable, so node 2 begins with the first one.
    let splits = |step| (0..16).step_by(step).map(Choice::Split).collect();
    vec![
        Case {
            name: "restart",
            about: "4 honest nodes; a command, a crash of the next leader or of another node, and a view change",
            nodes: FOUR,
            script: vec![at(&[0], Propose), at(&[1, 2], Crash), at(&[0], Resign)],
        },
        Case {
            name: "equivocation",
            about: "4 nodes; the leader proposes two commands for one slot to any two groups, and resigns to any two \
                    groups",
            nodes: TWINS,
            script: vec![
                splits(4),
                at(&[0], Propose),
                at(&[TWIN], Propose),
                splits(2),
                at(&[0], Resign),
                at(&[TWIN], Resign),
            ],
        },
    ]
}
