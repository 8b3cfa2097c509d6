//! The clients that watch keys, and the streams on which the nodes serve those clients.

mod careless;
pub(super) mod driver;
pub(super) mod eavesdroppers;
pub(super) mod gateway;
pub(super) mod watchers;

use std::sync::Arc;

use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_core::text::counted;
use consensusctl_kv::{Store, WatchResponse, WatchResponseKind};
use consensusctl_telemetry::ClientFact;
use driver::{StreamInput, Turn};
use watchers::WatchStream;

use super::{Kv, Task};
use crate::world::World;
use crate::world::event::{SimEvent, StageStep};
use crate::world::node::WrongState;

impl<P: Simulated> World<P, Kv> {
    /// Opens a watch stream on the newly started node `n`, and resumes its client's watches. Does nothing for a
    /// Byzantine node.
    pub(crate) fn open_stream(&mut self, n: usize) {
        if self.nodes[n].byzantine {
            return;
        }
        let programs = &mut self.workload.programs[n];
        let replica = self.nodes[n].replica.as_ref().expect("the node has just started");
        let mut stream = WatchStream::new(&self.workload.settings);
        programs.feed.set_watched(true, replica.executor.state());
        programs.feed.drain().for_each(|update| stream.publish(update));
        for request in programs.watcher.reconnect() {
            stream.driver.inputs.push_back(StreamInput::Create(request, None));
        }
        programs.stream = Some(stream);
        self.wake_stream(n, 0);
    }

    /// Schedules node `n`'s watch stream to be served after `delay`, unless it is already scheduled.
    fn wake_stream(&mut self, n: usize, delay: u64) {
        let Some(stream) = &mut self.workload.programs[n].stream else { return };
        if !std::mem::replace(&mut stream.is_due, true) {
            self.later(n, delay, StageStep::Task(Task::Watches));
        }
    }

    /// Moves the store's new changes into node `n`'s watch buffer, and wakes the watch stream and the waiting lock
    /// calls.
    pub(crate) fn publish(&mut self, n: usize) -> CheckResult {
        let programs = &mut self.workload.programs[n];
        let Some(stream) = &mut programs.stream else { return Ok(()) };
        let updates: Vec<_> = programs.feed.drain().collect();
        if updates.is_empty() {
            return Ok(());
        }
        for update in updates {
            programs.eavesdropper.on_update(&update, stream.buffer.through());
            stream.publish(update);
        }
        let replica = self.nodes[n].replica.as_ref().expect("only a running node has results");
        programs.eavesdropper.check_woken(replica.executor.state(), &stream.buffer)?;
        self.wake_stream(n, 0);
        self.wake_lock_calls(n)?;
        self.check_sleep(n)
    }

    /// Triggers the periodic progress notifications of the watches on node `n`.
    pub(crate) fn notify_progress(&mut self, n: usize) {
        self.tell_stream(n, StreamInput::NotifyProgress);
    }

    /// Queues an input for node `n`'s watch stream, and wakes the stream.
    pub(crate) fn tell_stream(&mut self, n: usize, input: StreamInput) {
        if let Some(stream) = &mut self.workload.programs[n].stream {
            stream.driver.inputs.push_back(input);
            self.wake_stream(n, 0);
        }
    }

    /// Serves a node's stream of watches for one turn, and lets the client send new requests.
    pub(crate) fn serve_watches(&mut self, n: usize) -> CheckResult {
        let is_calm = self.progress.calm.is_some();
        let response_bytes = self.workload.settings.watches.response_bytes;
        let node = &mut self.nodes[n];
        let programs = &mut self.workload.programs[n];
        let replica = node.replica.as_mut().expect("steps reach only running nodes");
        let Some(stream) = &mut programs.stream else { return Ok(()) };
        stream.is_due = false;
        programs.eavesdropper.serve(replica.executor.state(), &stream.buffer)?;
        if self.progress.quiet.is_none()
            && let Some(request) = programs.watcher.begin_again()
        {
            stream
                .driver
                .inputs
                .extend([StreamInput::Cancel(request.id), StreamInput::Create(request, None)]);
        }
        if programs.watcher.asks_for_progress() {
            stream.driver.inputs.push_back(StreamInput::RequestProgress);
            stream.careless.request(&stream.buffer, &mut programs.watcher.rng)?;
        }
        let Some(Turn { responses, read }) = stream.driver.run(&stream.buffer, |_| true) else {
            // The node's state was wrong, and so is what the client was sent. The client does not come back.
            programs.stream = None;
            if node.wrong_state == WrongState::Correct && !self.plan.participants.outside_the_fault_model {
                let detail = format!("node {} ends a stream, although its state was never wrong", node.id);
                return Err(Violation::new("watches-miss-nothing", detail));
            }
            return Ok(());
        };
        if let Some(lacking) = read {
            let result = replica.executor.state().missed_changes(&lacking, response_bytes);
            let at = self.now + programs.watcher.reading_time();
            let step = StageStep::Task(Task::PastRead(Box::new(result)));
            self.queue.at(at, SimEvent::Node { node: n, incarnation: node.incarnation, step });
        }
        let store = replica.executor.state();
        let responses: Vec<_> = responses
            .into_iter()
            .flat_map(|response| with_changes(response, store, response_bytes))
            .collect();
        if !stream.driver.is_asleep() || !responses.is_empty() {
            let delay = programs.watcher.delay(!is_calm);
            self.wake_stream(n, delay);
        }
        responses.into_iter().try_for_each(|response| self.tell(n, response))
    }

    /// Delivers a watch response to the client.
    fn tell(&mut self, n: usize, response: WatchResponse) -> CheckResult {
        self.trace_at(n, || describe(&response));
        match self.workload.programs[n].watcher.on_response(response) {
            Ok(None) => Ok(()),
            Ok(Some(request)) => {
                self.tell_stream(n, StreamInput::Cancel(request.id));
                self.tell_stream(n, StreamInput::Create(request, None));
                Ok(())
            }
            Err(detail) => {
                let detail = format!("at node {}: {detail}", self.nodes[n].id);
                Err(Violation::new("watches-miss-nothing", detail))
            }
        }
    }

    /// Returns the first of `nodes` whose watch client has not yet been told of the node's latest revision.
    ///
    /// As a side effect, triggers a progress notification for all such clients.
    pub(crate) fn uninformed(&mut self, nodes: &[usize]) -> Option<usize> {
        let mut first = None;
        for n in nodes.iter().copied() {
            let node = &mut self.nodes[n];
            let programs = &mut self.workload.programs[n];
            let Some(replica) = &mut node.replica else { continue };
            let Some(stream) = &mut programs.stream else { continue };
            if !programs.watcher.has_seen(replica.executor.state().revision()) {
                if !programs.watcher.is_notified() {
                    stream.driver.inputs.push_back(StreamInput::RequestProgress);
                }
                self.notify_progress(n);
                first = first.or(Some(n));
            }
        }
        first
    }
}

/// Replaces a response that only names a large revision by responses with its changes, which are read in parts of about
/// `part_bytes`.
fn with_changes(response: WatchResponse, store: &Store, part_bytes: usize) -> Vec<WatchResponse> {
    let WatchResponse { id, revision, what: WatchResponseKind::LargeRevision(request) } = response else {
        return vec![response];
    };
    let mut changes = Vec::new();
    let mut next = Some(0);
    while let Some(position) = next {
        let part = match store.revision_part(&request.keys, revision, position, part_bytes) {
            Ok(part) => part,
            // A real node ends the stream, and says this on the client's next one.
            Err(end) => return vec![WatchResponse { id, revision, what: WatchResponseKind::Compacted(end) }],
        };
        let all = part.changes.into_iter().map(|(_, change)| change);
        changes.extend(all.filter(|change| request.selects(change)).map(Arc::new));
        next = part.next;
    }
    let fragments = changes.chunks(if request.fragment { 1 } else { usize::MAX });
    let count = fragments.len();
    let respond = |(number, changes): (usize, &[_])| {
        let what = WatchResponseKind::Changes {
            changes: changes.to_vec(),
            prev_kv: request.prev_kv,
            more: number < count,
        };
        WatchResponse { id, revision, what }
    };
    (1..).zip(fragments).map(respond).collect()
}

fn describe(response: &WatchResponse) -> ClientFact {
    let WatchResponse { id, revision, what } = response;
    let summary = match what {
        WatchResponseKind::Changes { changes, .. } => {
            format!("{} up to revision {revision}", counted(changes.len() as u64, "change", "changes"))
        }
        what => format!("{what:?} at revision {revision}"),
    };
    ClientFact::WatchNotified { watch: *id, summary }
}
