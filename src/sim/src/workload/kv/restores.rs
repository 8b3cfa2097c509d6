//! [`FormerCluster`]: the cluster from whose backup some runs start.
//!
//! The former cluster has the run's own clients. The clients stay connected, so they go on with their old sessions and
//! leases, and try their old logins.

use std::collections::BTreeSet;
use std::sync::Arc;

use consensusctl_check::Invocation;
use consensusctl_core::simulation::{CheckResult, Rng, Simulated, Violation};
use consensusctl_core::{Committed, Encode as _, Epoch, NodeId, Proposal, RequestId, State, WallTime};
use consensusctl_engine::apply_slot;
use consensusctl_kv::{
    Command, Delegation, KvError, Maintenance, Model, Op, Payload, Reply, Response, Restoration,
    SequenceNumbers, SessionTag, Store,
};

use super::Kv;
use super::leases::expiry_vote;
use crate::world::{CLUSTER_ID, World};

/// The incarnation number in the request ids of the [`FormerCluster`].
///
/// It is higher than that of any simulated node, because nodes derive their incarnation numbers from the wall clock,
/// which never reaches this value.
const FORMER_INCARNATION: u64 = 1 << 60;

/// When a restored cluster gets its id if the operator's clock is right, in Unix milliseconds: the start of 2026.
const CREATED_MS: u64 = 1_767_225_600_000;

/// The default first revision of a cluster that was created at [`CREATED_MS`]: 100 for each millisecond of 2025.
const REVISION_AT_CREATION: i64 = 100 * 365 * 86_400_000;

/// The history of the cluster from whose backup the run starts. Its nodes had the same ids as the run's initial
/// members.
#[derive(Debug, Default)]
pub(super) struct FormerCluster {
    /// The former cluster's committed slots that are included in its backup, in log order.
    pub(super) order: Vec<Committed>,
    /// The sessions that the former cluster has opened, before and after the backup.
    sessions: BTreeSet<u64>,
    /// The login credentials that users created before this cluster was replaced by a restored one.
    pub(super) logins: Vec<Arc<Delegation>>,
    /// How the backup was restored; `None` if the run's cluster has started empty.
    restoration: Option<Restoration>,
}

impl FormerCluster {
    /// Whether the restore may have skipped or compacted revisions, which no call in the clients' history explains.
    pub(super) fn has_left_a_gap(&self) -> bool {
        self.restoration.is_some_and(|it| it.bump != Some(0) || it.mark_compacted == Some(true))
    }

    /// Takes `model` from the backup's revision to the new cluster's first revision, and compares the `restored` store.
    pub(super) fn bump(&self, model: &mut Model, restored: &Store) -> CheckResult {
        let Some(restoration) = self.restoration else { return Ok(()) };
        let saved = model.revision();
        let first = match (restoration.bump, restoration.created_ms) {
            (Some(bump), _) => saved + bump,
            (None, Some(CREATED_MS)) => REVISION_AT_CREATION,
            (None, _) => saved + 1_000_000_000,
        };
        model.skip_to(first, restoration.mark_compacted.unwrap_or(first > saved));
        let found = (restored.revision(), restored.compacted());
        let expected = (first, model.compacted());
        if found == expected {
            return Ok(());
        }
        let detail =
            format!("after {restoration:?}, revision and compacted revision are {found:?}, not {expected:?}");
        Err(Violation::new("restores-are-noticed", detail))
    }

    /// Checks that no session id of the former cluster is given out again. Otherwise, a client that is still connected
    /// would get another client's cached replies.
    pub(super) fn check_reply(&self, reply: &Reply) -> CheckResult {
        match reply {
            Ok(Response::OpenSession(new)) if self.sessions.contains(&new.session) => {
                let detail = format!("a restored cluster hands out the id of session {} again", new.session);
                Err(Violation::new("restores-forget-clients", detail))
            }
            _ => Ok(()),
        }
    }
}

impl<P: Simulated> World<P, Kv> {
    /// Simulates an earlier cluster, and returns the state of its backup, from which the run's cluster is restored.
    pub(super) fn run_former_cluster(&mut self, rng: &mut Rng) -> State<Store> {
        let mut state = self.empty_state();
        let clients = self.workload.clients.len() as u64;
        let origins = self.plan.participants.bootstrap();
        for _ in 0..rng.between(1, 200) {
            let origin = *rng.pick(&origins);
            if rng.chance(50) && !self.plan.participants.adversaries().contains(&origin) {
                let expired = state.leases().renewed_after(0).take(1).map(expiry_vote).collect();
                let now = self.wall_time(0).0 / 1000;
                let vote =
                    [Maintenance::Quota(0), Maintenance::Time(now), Maintenance::ExpireLeases(expired)];
                let _ =
                    self.execute_former(&mut state, origin, &Payload::Maintenance(rng.pick(&vote).clone()));
            } else {
                self.call_former(&mut state, origin, rng.below(clients) as usize);
            }
        }
        let backup = state.machine.clone();
        let covered = self.workload.former.order.len();
        // This session is lost with the cluster.
        self.workload.sessions.pop_first();
        for c in 0..clients as usize {
            if self.workload.clients[c].session.is_some_and(|it| !self.workload.sessions.contains_key(&it)) {
                self.call_former(&mut state, origins[0], c);
            }
        }
        let Kv { former, logins, .. } = &mut self.workload;
        former.order.truncate(covered);
        former.logins = logins.all().map(|(delegation, _)| Arc::clone(delegation)).collect();
        let restoration = Restoration {
            bump: *rng.pick(&[None, None, Some(0), Some(10)]),
            mark_compacted: *rng.pick(&[None, None, Some(false), Some(true)]),
            created_ms: *rng.pick(&[Some(CREATED_MS), Some(CREATED_MS), Some(u64::MAX), None]),
        };
        former.restoration = Some(restoration);
        restoration.first_state(backup, CLUSTER_ID)
    }

    /// Executes the next request of client `c` directly on `state`, the state of the former cluster whose backup is
    /// restored.
    fn call_former(&mut self, state: &mut State<Store>, origin: NodeId, c: usize) {
        let now = self.wall_time(0);
        let Kv { clients, sessions, logins, .. } = &mut self.workload;
        let client = &mut clients[c];
        let credential = logins.log_in(client.user, origin, state, now);
        let (op, consistency) = client.next_request(sessions);
        let session = client.session.and_then(|it| sessions.get_mut(&it)).filter(|_| !op.is_read_only());
        let tag = session.and_then(|(session, numbers)| {
            let sequence = numbers.allocate(1)?.start;
            numbers.release(sequence);
            Some(SessionTag { session: *session, sequence })
        });
        let payload = Payload::Client(credential, Command { session: tag, op: op.clone() });
        let reply = self.execute_former(state, origin, &payload);
        let Kv { clients, sessions, settings, former, recorder, .. } = &mut self.workload;
        if let Ok(response) = &reply {
            clients[c].requests.learn(response);
        }
        if reply == Err(KvError::SessionExpired) {
            sessions.retain(|_, (id, _)| Some(*id) != tag.map(|tag| tag.session));
            return clients[c].requests.put_back(op);
        }
        if let (Ok(Response::OpenSession(opened)), Some(session)) = (&reply, clients[c].session) {
            former.sessions.insert(opened.session);
            sessions.insert(session, (opened.session, SequenceNumbers::new(settings.store.session_window)));
        } else if super::client::is_recorded(&op) && op != Op::OpenSession {
            let at = 2 * state.applied.0;
            let ticket = recorder.invoke(at, Invocation { client: c as u64, session: None, op, consistency });
            recorder.complete(at + 1, ticket, None, super::outcome_of(reply));
        }
    }

    fn execute_former(&mut self, state: &mut State<Store>, origin: NodeId, payload: &Payload) -> Reply {
        let index = state.applied.next();
        let id = RequestId { origin, incarnation: FORMER_INCARNATION, counter: index.0 };
        let proposal = Proposal { id, time: WallTime(0), command: payload.to_bytes() };
        let slot = Committed::new(index, Epoch::ZERO, vec![proposal]);
        let result = apply_slot(state, &slot, P::FAULT_MODEL, &mut ()).pop();
        self.workload.former.order.push(slot);
        result.and_then(|(_, result)| result.into_reply()).expect("the request is new")
    }
}
