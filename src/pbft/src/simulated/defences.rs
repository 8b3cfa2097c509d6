//! Checks the defences of a replica against floods, and against slow or negligent primaries.

use std::time::Duration;

use consensusctl_core::simulation::{CheckResult, Violation};
use consensusctl_core::{Input, NodeId, Time, VecMap};

use crate::message::{Batch, Message, Sequence, View};
use crate::replica::Replica;
use crate::state::ordering::Accepted;

/// How many CHECKPOINTs of a replica may be kept in addition to those that fit into the window.
const MOST_CHECKPOINTS_AHEAD: usize = 2;

/// How many VIEW-CHANGEs of a replica may be kept.
const MOST_VIEW_CHANGES: usize = 3;
/// The memory that a waiting command takes in addition to its request, in bytes.
const COMMAND_OVERHEAD: usize = 256;

/// How long a view serves requests promptly before a replica must reset its timers, in request timeouts.
const GOOD_SERVICE: u32 = 6;

/// Checks that replicas bound their memory, leave faulty primaries in time, and reset their timeouts afterwards.
#[derive(Debug, Default)]
pub(super) struct Defences {
    nodes: VecMap<NodeId, Measurements>,
    /// Whether an input of the current step may have added a CHECKPOINT or VIEW-CHANGE to the replica's votes.
    has_new_vote: bool,
}

/// What has been measured at one replica since its start.
#[derive(Debug, Default)]
struct Measurements {
    wait: Option<Wait>,
    service: Option<Service>,
    /// The number of requests that the replica had admitted after its last step, and the number that were waiting.
    requests: Option<(u64, usize)>,
}

/// An ongoing period in which a replica has seen all requests served promptly within one view.
#[derive(Clone, Copy, Debug)]
struct Service {
    view: View,
    since: Time,
    /// The last slot that was handed to the store.
    executed: Sequence,
    /// The first slot passed to the store once the view had served requests promptly for [`GOOD_SERVICE`] request
    /// timeouts; `None` until then.
    progress: Option<Sequence>,
}

#[derive(Clone, Copy, Debug)]
struct Wait {
    view: View,
    ticket: u64,
    since: Time,
    /// The longest request timeout that the replica has used while this request was waiting.
    patience: Duration,
}

impl Defences {
    pub(super) fn handling(&mut self, input: &Input<Message>) {
        self.has_new_vote |= match input {
            Input::Message { message, .. } => {
                matches!(message.get(), Message::Checkpoint(_) | Message::ViewChange(_))
            }
            Input::Durable(_) => true,
            _ => false,
        };
    }

    /// Checks a replica's defences after a simulation step.
    ///
    /// The replica must keep its queues within their limits, and leave a view whose primary is too slow or has let a
    /// request time out.
    pub(super) fn stepped(&mut self, node: NodeId, replica: &Replica) -> CheckResult {
        let admitted = replica.admitted_requests();
        let waiting = replica.waiting_requests().len();
        let measurements = self.nodes.entry(node).or_default();
        let before = measurements.requests.replace((admitted, waiting));
        let has_new_request = before.is_none_or(|(admitted_before, waiting_before)| {
            admitted != admitted_before || waiting > waiting_before
        });
        if has_new_request && too_many_requests(replica) {
            return Err(Violation::new("queues-bounded", format!("node {node} keeps too many requests")));
        }
        if let Some((slots, most)) = too_many_slots(replica) {
            let detail = format!("node {node} keeps {slots} undecided slots, but at most {most} are allowed");
            return Err(Violation::new("queues-bounded", detail));
        }
        if std::mem::take(&mut self.has_new_vote) {
            votes_bounded(node, replica)?;
        }
        if replica.is_primary_slow() {
            let detail = format!("node {node} stays in a view whose primary it knows to be slow");
            return Err(Violation::new("slow-primaries-left", detail));
        }
        measurements.timers_reset(node, replica)?;
        measurements.time(node, replica)
    }

    /// Discards the measurements for a replica that has restarted.
    pub(super) fn restarted(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }
}

impl Measurements {
    /// Checks that the request timeout, which grows with view changes, returns to its initial value once a view has
    /// served requests promptly for a while.
    fn timers_reset(&mut self, node: NodeId, replica: &Replica) -> CheckResult {
        if !replica.serves_in_time() {
            self.service = None;
            return Ok(());
        }
        let view = replica.view();
        let now = replica.context().now;
        let executed = replica.executed();
        let fresh = Service { view, since: now, executed, progress: None };
        let service = self.service.get_or_insert(fresh);
        if service.view != view {
            *service = fresh;
        }
        let timer = replica.context().options.request_timer();
        let before = std::mem::replace(&mut service.executed, executed);
        if executed > before && service.progress.is_none() && now.since(service.since) >= timer * GOOD_SERVICE
        {
            let mut new = replica.slots().range(before.next()..=executed);
            let is_progress =
                |accepted: &Accepted| accepted.pre_prepare.body.digest != Batch::default().digest();
            let found = new.find(|(_, slot)| slot.accepted_in(view).is_some_and(is_progress));
            service.progress = found.map(|(sequence, _)| *sequence);
        }
        let timeout = replica.request_timeout();
        if timeout <= timer || service.progress.is_none_or(|progress| replica.applied() < progress) {
            return Ok(());
        }
        let detail = format!(
            "node {node} gives requests {timeout:?}, although view {view} has served them in time for {:?}",
            now.since(service.since)
        );
        Err(Violation::new("timers-are-reset", detail))
    }

    fn time(&mut self, node: NodeId, replica: &Replica) -> CheckResult {
        let Some((ticket, patience)) = replica.timed_request() else {
            self.wait = None;
            return Ok(());
        };
        let fresh = Wait { view: replica.view(), ticket, since: replica.context().now, patience };
        let wait = self.wait.get_or_insert(fresh);
        if (wait.view, wait.ticket) != (fresh.view, fresh.ticket) {
            *wait = fresh;
        }
        wait.patience = wait.patience.max(patience);
        let excused = replica.context().patience.excused_since(wait.since);
        let waited = replica.context().now.since(wait.since + excused);
        if waited <= wait.patience {
            return Ok(());
        }
        let detail = format!(
            "node {node} stays in view {}, but has waited {waited:?} for a request with a timeout of {:?}",
            wait.view, wait.patience
        );
        Err(Violation::new("requests-time-out", detail))
    }
}

/// Checks that the replica keeps only a bounded number of CHECKPOINTs and VIEW-CHANGEs from each peer.
fn votes_bounded(node: NodeId, replica: &Replica) -> CheckResult {
    let options = &replica.context().options;
    let in_window = options.checkpoints_in_window();
    let (checkpoints, view_changes) = replica.votes_kept();
    let kept = [
        ("CHECKPOINTs", checkpoints, in_window + MOST_CHECKPOINTS_AHEAD),
        ("VIEW-CHANGEs", view_changes, MOST_VIEW_CHANGES),
    ];
    match kept.into_iter().find(|(_, count, most)| count > most) {
        None => Ok(()),
        Some((what, count, most)) => {
            let detail =
                format!("node {node} keeps {count} {what} of one replica, but at most {most} are allowed");
            Err(Violation::new("votes-are-bounded", detail))
        }
    }
}

/// Whether more requests wait than allowed, in total or for one client. A single request may exceed the byte limit.
fn too_many_requests(replica: &Replica) -> bool {
    let options = &replica.context().options;
    let count = replica.waiting_requests().len();
    let bytes: usize = replica
        .waiting_requests()
        .map(|request| request.size() + request.body.commands.len() * COMMAND_OVERHEAD)
        .sum();
    let of_client =
        |client: NodeId| replica.waiting_requests().filter(|request| request.body.client == client).count();
    // A client with too many requests still has one after any `max_client_requests` requests are skipped.
    let mut surplus = replica.waiting_requests().skip(options.max_client_requests);
    count > options.max_pending_requests
        || count > 1 && bytes > options.max_pending_bytes
        || surplus.any(|request| of_client(request.body.client) > options.max_client_requests)
}

/// Returns `(count, limit)` if the replica holds more undecided slots than it should.
///
/// The limit is four times the window size. It covers the current window, the two windows before it, and the slots that
/// are next to be executed.
///
/// Decided slots are not counted, because they must be kept until they are executed. After a restart, that applies to
/// all slots since the last snapshot.
fn too_many_slots(replica: &Replica) -> Option<(usize, usize)> {
    let most = 4 * replica.context().options.window as usize;
    if replica.slots().len() <= most {
        return None;
    }
    let slots = replica.slots().values().filter(|slot| !slot.decision_logged).count();
    (slots > most).then_some((slots, most))
}
