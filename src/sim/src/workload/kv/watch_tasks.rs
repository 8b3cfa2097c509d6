//! The task that serves a client's watches.

use consensusctl_core::simulation::{CheckResult, Simulated, Violation};
use consensusctl_core::text::counted;
use consensusctl_kv::{Changes, Compacted, WatchResponse, WatchResponseKind};
use consensusctl_telemetry::ClientFact;

use super::watchers::WatchStream;
use super::{Kv, Task};
use crate::world::World;
use crate::world::event::{SimEvent, StageStep};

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
        programs.feed.drain().for_each(|update| stream.buffer.push(update));
        for request in programs.watcher.reconnect() {
            stream.watches.create(request, &stream.buffer);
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
    pub(super) fn publish(&mut self, n: usize) -> CheckResult {
        let programs = &mut self.workload.programs[n];
        let Some(stream) = &mut programs.stream else { return Ok(()) };
        if programs.feed.drain().map(|update| stream.buffer.push(update)).count() == 0 {
            return Ok(());
        }
        let replica = self.nodes[n].replica.as_ref().expect("only a running node has results");
        programs.eavesdropper.check_access(replica.executor.state(), &stream.buffer)?;
        self.wake_stream(n, 0);
        self.wake_lock_calls(n)?;
        self.check_sleep(n)
    }

    /// Triggers the periodic progress notifications of the watches on node `n`.
    pub(super) fn notify_progress(&mut self, n: usize) {
        self.workload.programs[n].stream.iter_mut().for_each(|stream| stream.watches.notify_progress());
        self.wake_stream(n, 0);
    }

    /// Hands the result of reading past changes to node `n`'s watch stream, and wakes the stream.
    pub(super) fn past_read(&mut self, n: usize, result: Result<Changes, Compacted>) {
        if let Some(stream) = &mut self.workload.programs[n].stream {
            stream.past = Some(result);
            self.wake_stream(n, 0);
        }
    }

    /// Serves a node's stream of watches, as the task in production does each time that it wakes up.
    pub(super) fn serve_watches(&mut self, n: usize) -> CheckResult {
        let is_calm = self.progress.calm.is_some();
        let response_bytes = self.workload.settings.watches.response_bytes;
        let node = &mut self.nodes[n];
        let programs = &mut self.workload.programs[n];
        let replica = node.replica.as_mut().expect("steps reach only running nodes");
        let Some(stream) = &mut programs.stream else { return Ok(()) };
        stream.is_due = false;
        if stream.watches.are_ahead_of(&stream.buffer) {
            // The node's state was wrong, and so is what the client was sent. It does not come back.
            programs.stream = None;
            return Ok(());
        }
        programs.eavesdropper.serve(replica.executor.state(), &stream.buffer)?;
        if let Some(result) = stream.past.take() {
            stream.watches.on_read(result, &stream.buffer);
        }
        if self.progress.quiet.is_none()
            && let Some(request) = programs.watcher.begin_again()
        {
            stream.watches.cancel(request.id);
            stream.watches.create(request, &stream.buffer);
        }
        if programs.watcher.asks_for_progress() {
            stream.watches.request_progress();
            stream.careless.request(&stream.buffer, &mut programs.watcher.rng)?;
        }
        stream.watches.skip(&stream.buffer);
        let more = stream.watches.advance(&stream.buffer);
        if let Some(lacking) = stream.watches.next_read() {
            let result = replica.executor.state().changes(&lacking.keys, lacking.from, response_bytes);
            let at = self.now + programs.watcher.reading_time();
            let step = StageStep::Task(Task::PastRead(Box::new(result)));
            self.queue.at(at, SimEvent::Node { node: n, incarnation: node.incarnation, step });
        }
        let responses: Vec<WatchResponse> = std::iter::from_fn(|| stream.watches.next_response()).collect();
        if more || !responses.is_empty() {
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
                if let Some(stream) = &mut self.workload.programs[n].stream {
                    stream.watches.create(request, &stream.buffer);
                }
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
                    stream.watches.request_progress();
                }
                self.notify_progress(n);
                first = first.or(Some(n));
            }
        }
        first
    }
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
