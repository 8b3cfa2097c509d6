//! [`StreamDriver`]: carries out the steps of a [`WatchLoop`], as the task of a stream does in a real node.

use std::collections::VecDeque;

use consensusctl_coordination::{WatchCheck, WatchLoop, WatchStep};
use consensusctl_kv::{
    Action, CatchUpRead, Changes, Compacted, EventBuffer, WatchLimits, WatchRequest, WatchResponse,
};

/// Something that a stream of watches waits for, apart from new changes.
#[derive(Debug)]
pub(crate) enum StreamInput {
    /// The client creates a watch. The check is the one that the request has passed, if the client needs permission.
    Create(WatchRequest, Option<WatchCheck>),
    Cancel(i64),
    RequestProgress,
    NotifyProgress,
    /// Past changes were read for a watch.
    Past(Result<Changes, Compacted>),
}

/// A stream of watches, and the inputs that the stream has not taken yet.
#[derive(Debug)]
pub(super) struct StreamDriver {
    pub(super) stream: WatchLoop,
    pub(super) inputs: VecDeque<StreamInput>,
    is_waiting: bool,
    /// Whether the node has published changes that the stream has neither seen nor slept through.
    has_news: bool,
}

/// What a stream has done until it had to wait, or to let other tasks run.
#[derive(Debug, Default)]
pub(super) struct Turn {
    pub(super) responses: Vec<WatchResponse>,
    pub(super) read: Option<CatchUpRead>,
}

impl StreamDriver {
    pub(super) fn new(limits: WatchLimits, events: &EventBuffer) -> Self {
        Self {
            stream: WatchLoop::new(limits, events),
            inputs: VecDeque::new(),
            is_waiting: false,
            has_news: false,
        }
    }

    /// Whether the stream has nothing to do before its next input.
    pub(super) fn is_asleep(&self) -> bool {
        self.is_waiting && !self.has_news && self.inputs.is_empty()
    }

    /// Offers new `events` to the stream. `permissions` is the count of permission changes before those events.
    pub(super) fn on_published(&mut self, events: &EventBuffer, permissions: u64) {
        self.has_news |=
            !(self.is_waiting && WatchLoop::sleep_through(&mut self.stream.watches, events, permissions));
    }

    /// Runs the stream for one turn. Returns `None` if the stream has ended.
    pub(super) fn run(&mut self, events: &EventBuffer, is_allowed: impl Fn(Action) -> bool) -> Option<Turn> {
        let mut turn = Turn::default();
        while !self.is_asleep() {
            if std::mem::take(&mut self.is_waiting)
                && let Some(input) = self.inputs.pop_front()
            {
                self.handle(input, events);
            }
            let latest = || {
                self.has_news = false;
                events.clone()
            };
            match self.stream.step(latest) {
                WatchStep::Send(response) => turn.responses.push(response),
                WatchStep::Wait => self.is_waiting = true,
                WatchStep::Authorize(action) => is_allowed(action).then(|| self.stream.on_authorized())?,
                WatchStep::Advanced { read, has_more } => {
                    turn.read = turn.read.or(read);
                    if has_more {
                        break;
                    }
                }
                WatchStep::End => return None,
            }
        }
        Some(turn)
    }

    fn handle(&mut self, input: StreamInput, events: &EventBuffer) {
        match input {
            StreamInput::Create(request, check) => {
                if let Some(check) = check {
                    self.stream.on_admitted(&check);
                }
                self.stream.watches.create(request, events);
            }
            StreamInput::Cancel(id) => self.stream.watches.cancel(id),
            StreamInput::RequestProgress => self.stream.watches.request_progress(),
            StreamInput::NotifyProgress => self.stream.watches.notify_progress(),
            StreamInput::Past(result) => self.stream.watches.on_read(result, events),
        }
    }
}
