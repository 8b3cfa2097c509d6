//! [`StreamDriver`]: carries out the steps of a [`WatchLoop`], as the task of a stream does in a real node.

use std::collections::{BTreeMap, VecDeque};

use consensusctl_kv::{
    Action, CatchUpRead, Compacted, EventBuffer, KeyRange, MissedChanges, SubscriberId, Subscribers, Update,
    WatchLimits, WatchRequest, WatchResponse, Watches,
};
use consensusctl_kv::{WatchCheck, WatchLoop, WatchStep};

/// Something that a stream of watches waits for, apart from new changes.
#[derive(Debug)]
pub(crate) enum StreamInput {
    /// The client creates a watch. The check is the one that the request has passed, if the client needs permission.
    Create(WatchRequest, Option<WatchCheck>),
    Cancel(i64),
    RequestProgress,
    NotifyProgress,
    /// Past changes were read for a watch.
    Past(Result<MissedChanges, Compacted>),
}

/// A stream of watches, and the inputs that the stream has not taken yet.
#[derive(Debug)]
pub(super) struct StreamDriver {
    pub(super) stream: WatchLoop,
    pub(super) inputs: VecDeque<StreamInput>,
    is_waiting: bool,
    subscription: Subscription,
}

/// The stream's entry in an index of subscribers.
#[derive(Debug)]
struct Subscription {
    index: Subscribers<()>,
    id: SubscriberId,
    /// The keys of each watch, by its id.
    followed: BTreeMap<i64, KeyRange>,
    /// Whether the index has woken the stream since its last look.
    has_news: bool,
}

impl Subscription {
    fn look(&mut self, watches: &mut Watches, events: &EventBuffer) {
        self.has_news = false;
        watches.skip(self.index.look(self.id, events.through()));
    }

    /// Lets the watch `id` follow other keys, or none.
    fn replace(&mut self, id: i64, keys: Option<KeyRange>) {
        if let Some(old) = self.followed.remove(&id) {
            self.index.unfollow(self.id, &old);
        }
        if let Some(keys) = keys {
            self.index.follow(self.id, &keys);
            self.followed.insert(id, keys);
        }
    }
}

/// What a stream has done until it had to wait, or to let other tasks run.
#[derive(Debug, Default)]
pub(super) struct Turn {
    pub(super) responses: Vec<WatchResponse>,
    pub(super) read: Option<CatchUpRead>,
}

impl StreamDriver {
    pub(super) fn new(limits: WatchLimits, events: &EventBuffer) -> Self {
        let mut index = Subscribers::default();
        let id = index.subscribe((), events.through());
        Self {
            stream: WatchLoop::new(limits, events),
            inputs: VecDeque::new(),
            is_waiting: false,
            subscription: Subscription { index, id, followed: BTreeMap::new(), has_news: false },
        }
    }

    /// Whether the stream has nothing to do before its next input.
    pub(super) fn is_asleep(&self) -> bool {
        self.is_waiting && !self.subscription.has_news && self.inputs.is_empty()
    }

    /// Offers an update to the stream. The node has published the changes up to `revision` before it.
    pub(super) fn on_update(&mut self, update: &Update, revision: i64) {
        let Subscription { index, has_news, .. } = &mut self.subscription;
        index.publish(update, revision, |()| *has_news = true);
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
            let latest = |watches: &mut Watches| {
                self.subscription.look(watches, events);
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
        self.subscription.look(&mut self.stream.watches, events);
        match input {
            StreamInput::Create(request, check) => {
                if let Some(check) = check {
                    self.stream.on_admitted(&check);
                }
                let keys = request.keys.clone();
                if let Some(id) = self.stream.watches.create(request, events) {
                    self.subscription.replace(id, Some(keys));
                }
            }
            StreamInput::Cancel(id) => {
                self.stream.watches.cancel(id);
                self.subscription.replace(id, None);
            }
            StreamInput::RequestProgress => self.stream.watches.request_progress(),
            StreamInput::NotifyProgress => self.stream.watches.notify_progress(),
            StreamInput::Past(result) => self.stream.watches.on_read(result, events),
        }
    }
}
