//! [`ViewChanges`]: the VIEW-CHANGEs that a replica has, and the timer of the view change.

use std::collections::BTreeMap;
use std::time::Duration;

use consensusctl_core::{Backoff, Lsn, NodeId, Time};

use crate::message::{Sequence, Signed, View, ViewChange};
use crate::options::Options;
use crate::state::context::ReplicaContext;

/// The maximum number of VIEW-CHANGEs that are stored for each sender.
///
/// The sender's first VIEW-CHANGE at or above the current view is always kept. The remaining places go to its highest
/// views.
const KEPT_PER_REPLICA: usize = 3;

/// How long a slow request keeps the view change timeouts from shrinking, in multiples of the request timeout.
///
/// While requests are waiting, a new view must also have lasted this long before the timeouts shrink.
const WAIT_MEMORY_TIMERS: u32 = 4;

/// The safety margin when the request timeout shrinks: it stays above this multiple of the recent request latencies.
const TIMER_MARGIN_FACTOR: u32 = 2;

/// The VIEW-CHANGEs, and the timer of the view change.
#[derive(Debug, Default)]
pub(super) struct ViewChanges {
    /// The latest VIEW-CHANGEs of each replica, for views above the installed one. This replica's own is added once it
    /// is durable.
    of: BTreeMap<NodeId, BTreeMap<View, Signed<ViewChange>>>,
    /// This replica's own VIEW-CHANGE, and the number of the log record that stores it.
    own: Option<(Signed<ViewChange>, Lsn)>,
    /// When to move on to the next view if there is no NEW-VIEW by then.
    deadline: Option<Time>,
    /// The level of exponential backoff for the request and view change timeouts.
    ///
    /// Each unplanned view change adds one.
    /// Levels 0 and 1 use the configured timeouts, and each further level doubles them.
    backoff: u32,
    /// Maps each value of `backoff` to the last time that a request in this view was slow enough to need it.
    ///
    /// The timeouts do not shrink below the highest value that was needed recently.
    needed: BTreeMap<u32, Time>,
    /// When the replica installed its current view; `None` if it has installed no view since it started.
    installed: Option<Time>,
    /// A slot of the current view that was passed to the state machine and has not been applied yet.
    ///
    /// Once it is applied, the view is known to make progress, so the timeouts that view changes have lengthened may
    /// shrink again.
    progress: Option<Sequence>,
}

impl ViewChanges {
    /// Restores the VIEW-CHANGE that this replica sent before a restart, if it was still waiting for the NEW-VIEW.
    pub(super) fn recover(own: Signed<ViewChange>, lsn: Lsn) -> Self {
        let of = BTreeMap::from([(own.body.replica, BTreeMap::from([(own.body.view, own.clone())]))]);
        Self { of, own: Some((own, lsn)), deadline: None, backoff: 1, ..Self::default() }
    }

    pub(super) fn own(&self) -> Option<&Signed<ViewChange>> {
        self.own.as_ref().map(|(view_change, _)| view_change)
    }

    /// The log record that makes this replica's VIEW-CHANGE durable.
    pub(super) fn own_lsn(&self) -> Lsn {
        self.own.as_ref().map_or(Lsn::ZERO, |(_, lsn)| *lsn)
    }

    /// Records that this replica has started a view change.
    ///
    /// `own` is the replica's VIEW-CHANGE, and `lsn` is the number of its log record.
    pub(super) fn leave(&mut self, own: Signed<ViewChange>, lsn: Lsn) {
        self.progress = None;
        self.deadline = None;
        self.own = Some((own, lsn));
    }

    pub(super) fn back_off(&mut self) {
        self.backoff = self.backoff.saturating_add(1);
    }

    pub(super) fn postpone(&mut self, time: Duration) {
        self.deadline = self.deadline.map(|deadline| deadline + time);
    }

    /// Starts the view-change timer, unless it is already running.
    pub(super) fn start_timer(&mut self, ctx: &ReplicaContext) {
        if self.deadline.is_none() {
            self.restart_timer(ctx);
        }
    }

    pub(super) fn restart_timer(&mut self, ctx: &ReplicaContext) {
        let configured = with_backoff(ctx.options.view_change_timer(), self.backoff, &ctx.options);
        let timeout = configured.max(ctx.patience.least_timeout()).min(ctx.options.max_timer());
        self.deadline = Some(ctx.now + timeout);
    }

    /// When the view change times out.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.deadline
    }

    /// Remembers `sequence` as the slot whose execution will show that the current view makes progress.
    ///
    /// Does nothing if such a slot is already remembered.
    pub(super) fn await_progress(&mut self, sequence: Sequence) {
        self.progress.get_or_insert(sequence);
    }

    /// Records the lowest backoff level at which the request timeout would be long enough for the oldest waiting
    /// request.
    ///
    /// `since` is when that request arrived. Time that it spent waiting before the current view was installed does not
    /// count.
    pub(super) fn note_wait(&mut self, since: Time, now: Time, options: &Options) {
        let waited = now.since(since.max(self.installed.unwrap_or(since)));
        let suffices = |backoff: &u32| {
            let timeout = with_backoff(options.request_timer(), *backoff, options);
            timeout / TIMER_MARGIN_FACTOR > waited || timeout == options.max_timer()
        };
        self.needed.insert((0..self.backoff).find(suffices).unwrap_or(self.backoff), now);
    }

    /// Reduces the timeouts, which grow with each view change, once the current view makes progress.
    ///
    /// `applied` is the last slot that the store has executed. If a slot of the current view has been executed, the
    /// timeouts shrink to what recent requests have needed. They do so only if no request is waiting (`is_idle`) or the
    /// view has lasted for a while, because only then is that need known.
    ///
    /// The PBFT paper resets the timeouts instead. That would cause endless view changes if disks or links are too slow
    /// for the initial timeouts. Slow requests alone never increase the timeouts, because a Byzantine primary could
    /// then stretch them step by step.
    pub(super) fn on_applied(&mut self, applied: Sequence, now: Time, is_idle: bool, options: &Options) {
        if self.progress.take_if(|sequence| *sequence <= applied).is_none() {
            return;
        }
        let is_recent = |time: Time, backoff: u32| {
            now.since(time) / WAIT_MEMORY_TIMERS < with_backoff(options.request_timer(), backoff, options)
        };
        // While the cluster is slow, a longer wait is remembered for longer, because there are fewer slots to learn from.
        let is_slow = self.needed.range(1..).any(|(_, when)| is_recent(*when, 0));
        self.needed.retain(|backoff, when| is_slow && is_recent(*when, *backoff));
        if is_idle || !self.installed.is_some_and(|installed| is_recent(installed, 0)) {
            self.backoff = self.needed.last_key_value().map_or(0, |(backoff, _)| *backoff);
        }
    }

    /// Returns how long a request may wait before this replica asks for a view change, including exponential backoff.
    pub(super) fn request_timeout(&self, options: &Options) -> Duration {
        with_backoff(options.request_timer(), self.backoff, options)
    }

    /// Stores a VIEW-CHANGE, unless one from the same sender for the same view is already stored.
    ///
    /// If the sender then has too many, the one for the lowest view is evicted. The sender's first VIEW-CHANGE at or
    /// above `current`, this replica's view, is exempt because it is needed next. Otherwise, a sender that once asked
    /// for views far ahead could never take part in a view change again.
    pub(super) fn keep(&mut self, view_change: Signed<ViewChange>, current: View) {
        let of = self.of.entry(view_change.body.replica).or_default();
        of.entry(view_change.body.view).or_insert(view_change);
        if of.len() > KEPT_PER_REPLICA {
            let needed = of.range(current..).next().map(|(view, _)| *view);
            let oldest = of.keys().copied().find(|view| Some(*view) != needed);
            of.retain(|view, _| Some(*view) != oldest);
        }
    }

    /// The highest number of VIEW-CHANGEs that are kept from any one replica.
    pub(super) fn most_kept(&self) -> usize {
        self.of.values().map(BTreeMap::len).max().unwrap_or_default()
    }

    pub(super) fn all_of(&self, id: NodeId) -> impl Iterator<Item = &Signed<ViewChange>> + '_ {
        self.of.get(&id).into_iter().flat_map(BTreeMap::values)
    }

    /// The VIEW-CHANGEs for exactly this view, in ascending order of replicas.
    pub(super) fn for_view(&self, view: View) -> impl Iterator<Item = &Signed<ViewChange>> + '_ {
        self.of.values().filter_map(move |of| of.get(&view))
    }

    /// The latest view that each replica wants to enter.
    pub(super) fn wanted(&self) -> impl Iterator<Item = (NodeId, View)> + '_ {
        self.of.iter().filter_map(|(id, of)| of.last_key_value().map(|(view, _)| (*id, *view)))
    }

    /// How many replicas want to enter this view or a later one.
    pub(super) fn wanting(&self, view: View) -> usize {
        self.wanted().filter(|(_, wanted)| *wanted >= view).count()
    }

    /// Records that `view` was installed, and drops the VIEW-CHANGEs for it and for earlier views.
    pub(super) fn installed(&mut self, view: View, now: Time) {
        self.installed = Some(now);
        self.needed.clear();
        self.progress = None;
        self.own = None;
        self.deadline = None;
        for of in self.of.values_mut() {
            *of = of.split_off(&view.next());
        }
    }
}

fn with_backoff(timer: Duration, backoff: u32, options: &Options) -> Duration {
    Backoff { first: timer, limit: options.max_timer() }.delay(backoff.saturating_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::Stable;
    use crate::testing::Signers;

    #[test]
    fn a_replica_that_asked_for_views_far_ahead_still_counts_for_the_next_one() {
        let signers = Signers::new(4);
        let mut changes = ViewChanges::default();
        for (view, current) in [(1000, 0), (1001, 1), (1002, 2), (4, 3), (1003, 4), (5, 5)] {
            changes.keep(signers.view_change(4, View(view), Stable::default(), Vec::new()), View(current));
            assert!(current < 3 || changes.for_view(View(current.max(4))).count() == 1, "in view {current}");
        }
        let kept: Vec<u64> = changes.all_of(NodeId(4)).map(|signed| signed.body.view.0).collect();
        assert_eq!(kept, [5, 1002, 1003]);
    }
}
