//! A scripted sans-I/O client, and replicas that are controlled by a test.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use consensusctl_core::testing::{Toy, ToyMessage};
use consensusctl_core::{
    Checked, ClientOutput, ClientSetup, Configuration, Distrust, Encode, NodeId, Proposal, Protocol,
    RejectReason, Rejection, RequestId, Time, TrustedCheckpoint, VotingClient,
};
use consensusctl_kv::{KvError, PutResponse, Reply, Response};
use consensusctl_net::voting::Replicas;
use tokio::sync::{mpsc, watch};

/// How many replicas must give the same answer.
pub(super) const VOTES: usize = 2;
/// The lowest scripted answer that produces bytes that are not a valid reply. The range of such answers ends before
/// `STORE_ERROR`.
pub(super) const GARBLED: u64 = 1_000;
/// The lowest number that, used as a scripted replica's answer, produces the error `KvError::KeyNotFound`.
pub(super) const STORE_ERROR: u64 = 2_000;
/// The lowest number that, as a scripted test answer, stands for a response of the wrong type for its request.
pub(super) const MISMATCHED: u64 = 3_000;
/// An answer with this number reports that the replicas have dropped the client's incarnation.
pub(super) const INCARNATION_ENDED: u64 = 4_000;

/// A BFT client for tests, which sends each request to all members and is controlled by their replies.
///
/// Each reply applies to the oldest pending call. `Answer { number }` is a vote for a result: a put at revision
/// `number`, unless `number` is one of this module's special constants. `Tell { number }` rejects the call, and reports
/// it as never executed if `number` is even.
pub(super) struct ScriptedClient {
    setup: ClientSetup,
    members: Arc<Configuration>,
    waiting: BTreeSet<u64>,
    votes: BTreeMap<u64, BTreeSet<NodeId>>,
    due: Option<Time>,
    /// How many faults the operator's checkpoint requires the members to tolerate.
    min_faults: usize,
}

impl ScriptedClient {
    fn id(&self, counter: u64) -> RequestId {
        RequestId { origin: self.setup.id, incarnation: self.setup.incarnation, counter }
    }
}

fn reply_of(number: u64) -> Bytes {
    let reply: Reply = match number {
        ..GARBLED => Ok(Response::Put(PutResponse { revision: number as i64, prev_kv: None })),
        GARBLED..STORE_ERROR => return Bytes::from_static(b"garble"),
        STORE_ERROR..MISMATCHED => Err(KvError::KeyNotFound),
        _ => Ok(Response::Compact(consensusctl_kv::CompactionResponse { revision: 1, pending: false })),
    };
    reply.to_bytes()
}

impl VotingClient for ScriptedClient {
    type Protocol = Toy;

    fn new(setup: ClientSetup) -> Self {
        let members = Arc::new(setup.bootstrap.clone());
        Self { setup, members, waiting: BTreeSet::new(), votes: BTreeMap::new(), due: None, min_faults: 0 }
    }

    fn start_incarnation(&mut self, incarnation: u64) {
        let members = Arc::clone(&self.members);
        *self = Self {
            members,
            min_faults: self.min_faults,
            ..Self::new(ClientSetup { incarnation, ..self.setup.clone() })
        };
    }

    fn trust(
        &mut self,
        _now: Time,
        given: TrustedCheckpoint,
        _contacts: Vec<NodeId>,
        _out: &mut ClientOutput<ToyMessage>,
    ) {
        self.min_faults = given.min_faults;
    }

    fn distrust(&self) -> Option<Distrust> {
        let min_faults = self.min_faults;
        (min_faults >= VOTES).then_some(Distrust::TooWeak { index: self.members.index, min_faults })
    }

    fn checker(&self) -> <Toy as Protocol>::Checker {}

    fn configuration(&self) -> &Arc<Configuration> {
        &self.members
    }

    fn propose(&mut self, now: Time, proposals: Vec<Proposal>, out: &mut ClientOutput<ToyMessage>) {
        for Proposal { id, command, .. } in proposals {
            assert_eq!(id, self.id(id.counter), "the proposal belongs to another incarnation");
            assert!(self.waiting.insert(id.counter), "a counter was used twice");
            for member in self.setup.bootstrap.ids() {
                out.messages.push((member, ToyMessage::Ask { number: id.counter, payload: command.clone() }));
            }
        }
        self.due = Some(now + self.setup.retry);
    }

    fn on_message(
        &mut self,
        _now: Time,
        from: NodeId,
        message: Checked<ToyMessage>,
        out: &mut ClientOutput<ToyMessage>,
    ) {
        let Some(&counter) = self.waiting.first() else { return };
        match message.into_inner() {
            ToyMessage::Answer { number } => {
                let votes = self.votes.entry(number).or_default();
                votes.insert(from);
                if votes.len() == VOTES {
                    self.votes.clear();
                    self.waiting.remove(&counter);
                    if number == INCARNATION_ENDED {
                        out.ended = Some(self.setup.incarnation);
                    } else {
                        out.answers.push((self.id(counter), reply_of(number)));
                    }
                }
            }
            ToyMessage::Tell { number } => {
                self.waiting.remove(&counter);
                let never_executed = number % 2 == 0;
                let reason = RejectReason::TooManyRequests;
                out.rejected.push((self.id(counter), Rejection { reason, never_executed, leader: None }));
            }
            ToyMessage::Ask { .. } => {}
        }
    }

    fn on_timeout(&mut self, now: Time, out: &mut ClientOutput<ToyMessage>) {
        self.due = (!self.waiting.is_empty()).then(|| now + self.setup.retry);
        for counter in &self.waiting {
            out.messages.push((NodeId(1), ToyMessage::ask(*counter)));
        }
    }

    fn deadline(&self) -> Option<Time> {
        self.due
    }
}

/// Marks a message as checked.
pub(super) fn checked(message: ToyMessage) -> Checked<ToyMessage> {
    Checked::new::<Toy>(&(), NodeId(1), message).unwrap()
}

/// Replicas for a test, which controls how many are connected and receives the messages to them.
pub(super) struct TestReplicas {
    pub(super) connected: watch::Receiver<usize>,
    pub(super) sent: mpsc::UnboundedSender<(NodeId, ToyMessage)>,
}

impl Replicas<Toy> for TestReplicas {
    fn set_members(&mut self, _members: &Configuration) {}

    fn send(&self, to: NodeId, message: ToyMessage) {
        let _ = self.sent.send((to, message));
    }

    fn connected_count(&self) -> usize {
        *self.connected.borrow()
    }

    async fn changed(&self) {
        let mut connected = self.connected.clone();
        let before = *connected.borrow_and_update();
        let _ = connected.wait_for(|now| *now != before).await;
    }

    /// Returns immediately, because the test receives messages as soon as they are sent.
    async fn drained(&self) {}
}
