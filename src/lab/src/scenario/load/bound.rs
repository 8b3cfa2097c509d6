//! The clients that are bound to a node.
//!
//! The clients of the workload look for the leader, and leave a node that does not serve them. So they would never see
//! what a follower, or a node that is cut off, answers. To see that, each honest node has a writer and a linearizable
//! reader that call no other node. They are separate clients, so that a write that hangs holds up no read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consensusctl_client::{Error, Options};
use consensusctl_core::NodeId;
use consensusctl_scenario::{BOUND_CLIENT_BACKOFF, ClientKind, MIN_BOUND_CLIENT_INTERVAL};
use rand_chacha::ChaCha8Rng;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use super::clients::{BlindWriter, LinearizableReader, LoadClient, SharedKeyWriter};
use super::{PATIENT, STANDARD, ScenarioClients};
use crate::scenario::StepResult;

/// How long a bound client of another system waits for an answer. A node may give its stale answer only after it has
/// tried for a while to reach the others.
const STANDARD_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a scenario's bound clients.
#[derive(Debug, Default)]
pub(super) struct BoundClients {
    /// What each node needs: `Writes` once the workload writes, and `Reads` once it reads.
    kinds: BTreeSet<ClientKind>,
    running: BTreeMap<(NodeId, ClientKind), AbortHandle>,
    /// The nodes that a step has made lie.
    liars: BTreeSet<NodeId>,
}

impl BoundClients {
    /// Notes that the workload has a client of this kind.
    pub(super) fn follow(&mut self, kind: ClientKind) {
        match kind {
            ClientKind::Writes | ClientKind::Transactions => self.kinds.insert(ClientKind::Writes),
            ClientKind::Reads => self.kinds.insert(ClientKind::Reads),
            _ => false,
        };
    }
}

/// A client that pauses after each step.
struct Yielding<C> {
    client: C,
    /// The length of the pause, as a multiple of the step's duration. On a busy cluster, the bound clients then take
    /// about the same small share from the workload, however many nodes there are.
    factor: u32,
}

impl<C: LoadClient> LoadClient for Yielding<C> {
    async fn step(&mut self, rng: &mut ChaCha8Rng) -> Result<(), Error> {
        let began = Instant::now();
        let result = self.client.step(rng).await;
        sleep(match result {
            Ok(()) => (began.elapsed() * self.factor).min(BOUND_CLIENT_BACKOFF),
            // A node that fails at once would fill the history with writes of unknown outcome, each of which makes the
            // checker's search longer.
            Err(_) => BOUND_CLIENT_BACKOFF,
        })
        .await;
        result
    }
}

impl ScenarioClients {
    /// Starts the bound clients that honest members lack, and aborts those of all other nodes.
    pub(crate) async fn bind_to_members(&mut self) -> StepResult {
        let members = self.trusted().map(|(id, _)| id);
        let members: Vec<NodeId> = members.filter(|id| !self.bound.liars.contains(id)).collect();
        for (_, task) in self.bound.running.extract_if(.., |(id, _), _| !members.contains(id)) {
            task.abort();
        }
        let options = if self.is_standard {
            Options { timeout: STANDARD_TIMEOUT, attempt_timeout: STANDARD_TIMEOUT, ..STANDARD }
        } else {
            PATIENT
        };
        // Under a rate, the writers together go at the pace of one client of the workload, and so do the readers.
        let interval = self.interval.unwrap_or_default() * members.len() as u32;
        let interval = Some(interval.max(MIN_BOUND_CLIENT_INTERVAL));
        let factor = members.len() as u32 / 2;
        for kind in self.bound.kinds.clone() {
            for &id in &members {
                if self.bound.running.contains_key(&(id, kind)) {
                    continue;
                }
                let caller = self.caller_of(id, options.clone()).await?.uncounted();
                let task = if kind == ClientKind::Reads {
                    self.spawn(Yielding { client: LinearizableReader { caller }, factor }, interval)
                } else {
                    let client = BlindWriter(SharedKeyWriter::new(caller, self.seed));
                    self.spawn(Yielding { client, factor }, interval)
                };
                self.bound.running.insert((id, kind), task);
            }
        }
        Ok(())
    }

    /// Aborts the bound clients of nodes that are about to lie, whose answers prove nothing from then on.
    pub(crate) async fn unbind_from(&mut self, liars: &BTreeSet<NodeId>) -> StepResult {
        self.bound.liars.extend(liars);
        self.bind_to_members().await
    }
}
