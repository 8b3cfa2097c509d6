//! What a faulty node can send to its peers.
//!
//! The fuzzer is node 1 of a running cluster, and has its key. The parts of an input are [`Instruction`]s. After each,
//! the other nodes exchange messages until they come to rest. Under BFT, all invariants must hold. Otherwise, a node that
//! lies can break any of them, but no peer may panic.

use std::collections::{BTreeSet, VecDeque};

use consensusctl_core::simulation::Simulated;
use consensusctl_core::transport::Lane;
use consensusctl_core::{FaultModel, NodeId, Signature};
use consensusctl_raft::{self as raft, Raft};
use consensusctl_sim::{NodeAction, Place, Reaction, SteppedCluster};

use crate::{find, join, split};

pub(crate) const LIAR: NodeId = NodeId(1);

/// The most messages that may follow from one instruction.
const MOST_MESSAGES: usize = 10_000;

const ACTIONS: [NodeAction; 6] = [
    NodeAction::Timer,
    NodeAction::Propose,
    NodeAction::Read,
    NodeAction::Resign,
    NodeAction::Crash,
    NodeAction::Remove(NodeId(3)),
];

/// A protocol that the fuzzer can take part in.
pub(crate) trait Fuzzed: Simulated {
    const NODES: &[NodeId];

    /// Settings with which a few commands lead to a snapshot.
    fn options() -> Self::Options;

    /// Adds the signatures in a message of an honest node to those that the liar has `seen`.
    fn observe(_seen: &mut BTreeSet<Signature>, _message: &Self::Message) {}

    /// Signs the faulty node's statements in a message, and invalidates all other signatures that are not in `seen`.
    ///
    /// This is needed because the fuzzer's seeds contain signatures that honest nodes made in other runs.
    fn sign(_cluster: &SteppedCluster<Self>, _seen: &BTreeSet<Signature>, _message: &mut Self::Message) {}
}

/// One step of a fuzzed run. A set of nodes is given as a bit mask of their positions.
#[derive(Clone, Debug)]
enum Instruction<M> {
    /// One of [`ACTIONS`], at a place.
    Act(Place, usize),
    /// The liar sends a message to these places.
    Send(u8, M),
    /// From now on, these places get no messages from honest nodes.
    Cut(u8),
}

impl<M> Instruction<M> {
    fn decode<P: Fuzzed<Message = M>>(part: &[u8]) -> Option<Self> {
        match *part {
            [0, place, action] => {
                Some(Self::Act(usize::from(place) % P::NODES.len(), usize::from(action) % ACTIONS.len()))
            }
            [1, to, lane, ref message @ ..] => {
                let number = usize::from(lane / 2) % P::LANES.len();
                let lane = if lane % 2 == 0 { Lane::Request(number) } else { Lane::Response(number) };
                Some(Self::Send(to, P::decode(lane, message).ok()?))
            }
            [2, places] => Some(Self::Cut(places)),
            _ => None,
        }
    }

    fn encode<P: Fuzzed<Message = M>>(self) -> Vec<u8> {
        match self {
            Self::Act(place, action) => vec![0, place as u8, action as u8],
            Self::Send(to, message) => {
                let lane = P::lane(&message);
                let mut part =
                    vec![1, to, 2 * lane.number() as u8 + u8::from(matches!(lane, Lane::Response(_)))];
                P::encode(message, &mut part);
                part
            }
            Self::Cut(places) => vec![2, places],
        }
    }
}

struct Network<P: Fuzzed> {
    cluster: SteppedCluster<P>,
    seen: BTreeSet<Signature>,
    cut: u8,
    /// Senders, receivers and messages between the honest nodes.
    queue: VecDeque<(NodeId, Place, P::Message)>,
    /// Every message that any node has sent. Recorded only to make seeds, when node 1 runs the real protocol.
    recorded: Option<Vec<(NodeId, Place, P::Message)>>,
}

impl<P: Fuzzed> Network<P> {
    fn new() -> Self {
        let unchecked = if P::FAULT_MODEL == FaultModel::Byzantine { &[LIAR] } else { P::NODES };
        let cluster = SteppedCluster::new(P::NODES, unchecked, &P::options()).unwrap();
        Self { cluster, seen: BTreeSet::new(), cut: 0, queue: VecDeque::new(), recorded: None }
    }

    fn runs(&self, place: Place) -> bool {
        P::NODES[place] != LIAR || self.recorded.is_some()
    }

    fn follow(&mut self, instruction: Instruction<P::Message>) {
        match instruction {
            Instruction::Act(place, action) if self.runs(place) => {
                let reaction = self.cluster.act(place, ACTIONS[action]).unwrap();
                self.react(place, reaction);
            }
            Instruction::Act(..) => {}
            Instruction::Send(to, mut message) => {
                P::sign(&self.cluster, &self.seen, &mut message);
                let places = (1..P::NODES.len()).filter(|place| to & (1 << place) != 0);
                self.queue.extend(places.map(|place| (LIAR, place, message.clone())));
            }
            Instruction::Cut(places) => self.cut = places,
        }
        for _ in 0..MOST_MESSAGES {
            let Some((from, to, message)) = self.queue.pop_front() else { return };
            let reaction = self.cluster.deliver(to, from, message).unwrap();
            self.react(to, reaction);
        }
        panic!("the nodes never come to rest");
    }

    fn react(&mut self, place: Place, reaction: Reaction<P::Message>) {
        let from = P::NODES[place];
        for (to, message) in reaction.sent {
            P::observe(&mut self.seen, &message);
            let to = P::NODES.iter().position(|id| *id == to);
            let Some(to) = to.filter(|to| self.runs(*to) && self.cut & (1 << to) == 0) else { continue };
            self.recorded.iter_mut().for_each(|recorded| recorded.push((from, to, message.clone())));
            self.queue.extend((from != LIAR).then_some((from, to, message)));
        }
        if reaction.needs_sync {
            let reaction = self.cluster.act(place, NodeAction::Sync).unwrap();
            self.react(place, reaction);
        }
    }
}

pub(crate) fn messages<P: Fuzzed>(input: &[u8]) -> bool {
    let mut network = Network::<P>::new();
    let parts = split(input);
    let instructions: Vec<_> = parts.iter().filter_map(|part| Instruction::decode::<P>(part)).collect();
    let are_valid = instructions.len() == parts.len();
    for instruction in instructions {
        network.follow(instruction);
    }
    are_valid
}

/// The scripts from which the fuzzer's seeds are made.
///
/// A digit selects a node by its position. The letters `tprscd` stand for the [`ACTIONS`], in order, at the selected
/// node. `x` cuts that node off, and `o` reconnects it.
const SCRIPTS: [&str; 5] = [
    "0t 0p 1p 1r 0s 1p",
    "1t 1p 0p 0r 1s 0s 0t 1t",
    "0t 2x 0pppppp 0o 0t 1t 2t 0t 2t",
    "1t 0s 0x 1pppppp 0o 1t 0t 1t 0t",
    "0t 0p 0d 1c 0s 1t 2t",
];

/// Runs `script` with node 1 behaving honestly. Returns the run encoded as a fuzzer input, and the messages that all
/// nodes sent.
pub(crate) fn record<P: Fuzzed>(script: &str) -> (Vec<u8>, Vec<P::Message>) {
    let mut network = Network::<P> { recorded: Some(Vec::new()), ..Network::new() };
    let mut parts = Vec::new();
    let mut all = Vec::new();
    let mut place = 0;
    for letter in script.bytes().filter(|letter| *letter != b' ') {
        let mut next = VecDeque::from([match letter {
            b'0'..=b'9' => {
                place = usize::from(letter - b'0');
                continue;
            }
            b'x' => Instruction::Cut(1 << place),
            b'o' => Instruction::Cut(0),
            _ => Instruction::Act(place, find(b"tprscd", &[letter]).unwrap()),
        }]);
        while let Some(instruction) = next.pop_front() {
            parts.push(instruction.clone().encode::<P>());
            network.follow(instruction);
            for (from, to, message) in network.recorded.replace(Vec::new()).unwrap() {
                next.extend((from == LIAR).then(|| Instruction::Send(1 << to, message.clone())));
                all.push(message);
            }
        }
    }
    (join(&parts), all)
}

pub(crate) fn seeds<P: Fuzzed>() -> Vec<Vec<u8>> {
    SCRIPTS.iter().map(|script| record::<P>(script).0).collect()
}

impl Fuzzed for Raft {
    const NODES: &[NodeId] = &[LIAR, NodeId(2), NodeId(3)];

    fn options() -> raft::Options {
        raft::Options { snapshot_log_bytes: 256, keep_log_bytes: 0, ..raft::Options::default() }
    }
}
