//! [`ViewChanges`]: the VIEW-CHANGEs that a replica has, and the timer of the view change.

use std::collections::BTreeMap;
use std::time::Duration;

use consensusctl_core::{Backoff, Lsn, NodeId, Time};

use crate::message::{Sequence, Signed, View, ViewChange};
use crate::options::Options;

/// How many VIEW-CHANGEs are kept per replica: those for its latest views, and the one that is needed next.
const KEPT_PER_REPLICA: usize = 3;

/// How many request timers a view must last before it counts as stable.
const LASTING: u32 = 4;

/// The VIEW-CHANGEs, and the timer of the view change.
#[derive(Debug, Default)]
pub(super) struct ViewChanges {
    /// The latest VIEW-CHANGEs of each replica, for views above the installed one. This replica's own is added once it
    /// is durable.
    of: BTreeMap<NodeId, BTreeMap<View, Signed<ViewChange>>>,
    /// This replica's own VIEW-CHANGE, and its record.
    own: Option<(Signed<ViewChange>, Lsn)>,
    /// When to move on to the next view if there is no NEW-VIEW by then.
    deadline: Option<Time>,
    /// The number of view changes since the timers were last reset. Each one after the first doubles the timers.
    changes_since_reset: u32,
    /// When this view was installed; `None` for the view in which this replica started.
    installed: Option<Time>,
    /// A slot of the installed view that has been handed to the store.
    progress: Option<Sequence>,
}

impl ViewChanges {
    /// Restores the VIEW-CHANGE that this replica sent before a restart, if it was still waiting for the NEW-VIEW.
    pub(super) fn recover(own: Signed<ViewChange>, lsn: Lsn) -> Self {
        let of = BTreeMap::from([(own.body.replica, BTreeMap::from([(own.body.view, own.clone())]))]);
        Self { of, own: Some((own, lsn)), deadline: None, changes_since_reset: 1, ..Self::default() }
    }

    pub(super) fn own(&self) -> Option<&Signed<ViewChange>> {
        self.own.as_ref().map(|(view_change, _)| view_change)
    }

    /// The log record that makes this replica's VIEW-CHANGE durable.
    pub(super) fn own_lsn(&self) -> Lsn {
        self.own.as_ref().map_or(Lsn::ZERO, |(_, lsn)| *lsn)
    }

    /// Notes that this replica leaves its view.
    pub(super) fn leave(&mut self, own: Signed<ViewChange>, lsn: Lsn) {
        self.changes_since_reset = self.changes_since_reset.saturating_add(1);
        self.progress = None;
        self.deadline = None;
        self.own = Some((own, lsn));
    }

    /// Starts the timer, if it is not running.
    pub(super) fn start_timer(&mut self, now: Time, options: &Options) {
        if self.deadline.is_none() {
            self.restart_timer(now, options);
        }
    }

    pub(super) fn restart_timer(&mut self, now: Time, options: &Options) {
        self.deadline = Some(now + self.with_backoff(options.view_change_timer(), options));
    }

    /// When the view change times out.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.deadline
    }

    /// Notes that a slot of the installed view has been handed to the store.
    pub(super) fn await_progress(&mut self, sequence: Sequence) {
        self.progress.get_or_insert(sequence);
    }

    /// Notes that the store has executed the slots up to `applied`; `oldest` is when the oldest request started to
    /// wait. If a slot of the installed view was among them, and the initial timers are long enough, the timers return
    /// to them. They are long enough if no request is waiting any more, or if the view has lasted for a while and no
    /// request has waited for long. (The paper resets the timers immediately. On a machine that is too slow for them,
    /// the view changes would then never end, with a little progress in each view.)
    pub(super) fn on_applied(
        &mut self,
        applied: Sequence,
        now: Time,
        oldest: Option<Time>,
        options: &Options,
    ) {
        if self.progress.take_if(|sequence| *sequence <= applied).is_none() {
            return;
        }
        let timer = options.request_timer();
        let lasted = self.installed.is_none_or(|installed| now.since(installed) >= timer * LASTING);
        if oldest.is_none_or(|oldest| lasted && now.since(oldest) < timer) {
            self.changes_since_reset = 0;
        }
    }

    /// How long a request may wait.
    pub(super) fn request_timeout(&self, options: &Options) -> Duration {
        self.with_backoff(options.request_timer(), options)
    }

    fn with_backoff(&self, timer: Duration, options: &Options) -> Duration {
        Backoff { first: timer, limit: options.max_timer() }.delay(self.changes_since_reset.saturating_sub(1))
    }

    /// Keeps a VIEW-CHANGE, unless the replica has already sent one for the same view. `current` is this replica's
    /// view.
    ///
    /// Later ones never displace the one that is needed next. Otherwise, a replica that once asked for views far ahead
    /// could never take part in a view change again, even after it was repaired.
    pub(super) fn keep(&mut self, view_change: Signed<ViewChange>, current: View) {
        let of = self.of.entry(view_change.body.replica).or_default();
        of.entry(view_change.body.view).or_insert(view_change);
        if of.len() > KEPT_PER_REPLICA {
            let needed = of.range(current..).next().map(|(view, _)| *view);
            let oldest = of.keys().copied().find(|view| Some(*view) != needed);
            of.retain(|view, _| Some(*view) != oldest);
        }
    }

    /// The number of VIEW-CHANGEs kept for the replica with the most.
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

    /// A view is installed: drops the VIEW-CHANGEs for it and for earlier views.
    pub(super) fn installed(&mut self, view: View, now: Time) {
        self.installed = Some(now);
        self.progress = None;
        self.own = None;
        self.deadline = None;
        for of in self.of.values_mut() {
            *of = of.split_off(&view.next());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::Stable;
    use crate::testing::Signers;

    #[test]
    fn a_replica_that_asked_for_views_far_ahead_still_counts_for_the_next_one() {
        let (signers, mut changes) = (Signers::new(4), ViewChanges::default());
        for (view, current) in [(1000, 0), (1001, 1), (1002, 2), (4, 3), (1003, 4), (5, 5)] {
            changes.keep(signers.view_change(4, View(view), Stable::default(), Vec::new()), View(current));
            assert!(current < 3 || changes.for_view(View(current.max(4))).count() == 1, "in view {current}");
        }
        let kept: Vec<u64> = changes.all_of(NodeId(4)).map(|signed| signed.body.view.0).collect();
        assert_eq!(kept, [5, 1002, 1003]);
    }
}
