//! [`Turn`]: under load, the replicas take turns as primary (Aardvark, NSDI'09 §4.3).
//!
//! A faulty primary has many ways to be slow that no backup can tell from bad luck. Turns bound the damage of all of
//! them: each of n replicas is the primary for about one n-th of the time. If weak hosts [pass](super::Passes) their
//! turns, a replica's share can grow to one (n − f)-th.
//!
//! A turn is a budget of time. Load uses the budget up, and idle time refills it, so a quiet cluster keeps its primary.
//! Each replica counts the used time on a *clock* of its own. The clocks nearly agree, because they follow the executed
//! commands. A primary counts each command as more load than a backup does, so an honest primary's clock is ahead.
//!
//! A view change repeats every slot since the last stable checkpoint, which takes seconds on a narrow link. So an
//! honest primary first proposes a *closing slot*: a null request, after which every replica takes a checkpoint. The
//! primary resigns when that checkpoint is stable. The backups leave a primary that overstays.

use std::time::Duration;

use consensusctl_core::Time;

use crate::message::{Sequence, View};
use crate::state::context::ReplicaContext;

/// For how long each executed command lets the clock run. The clock runs all the time at 100 commands per second. Below
/// half of that rate, the clock runs back more than it advances.
const LOAD_PER_COMMAND: Duration = Duration::from_millis(10);
/// [`LOAD_PER_COMMAND`] for the primary. It is higher, so that an honest primary sees its turn end before others do.
const PRIMARY_LOAD_PER_COMMAND: Duration = Duration::from_millis(12);
/// For how long after a burst of commands the clock runs at most.
const MAX_LOAD_AHEAD: Duration = Duration::from_secs(1);
/// A cluster counts as busy for f + `BUSY_EXTRA_TURNS` turns after a heavy load. That is enough for the turn of a weak
/// host, and for f faulty primaries that overstay after that host.
const BUSY_EXTRA_TURNS: u32 = 2;

/// The number of waiting commands that counts as load in a cluster that has not been fast recently.
const BACKLOG_COMMANDS: usize = 32;
/// How many times as long a turn lasts with such a backlog. The likely cause is a narrow link, which another primary
/// would not widen.
const BACKLOG_SLOWDOWN: u32 = 12;

/// The length of a turn for each voter, in percent of `request_timer_ms`: five seconds for four voters, by default.
/// Larger clusters have longer turns, because their view changes cost more.
const LENGTH_PERCENT_PER_VOTER: u32 = 250;
/// The part of its turn before which a primary proposes no closing slot, in percent.
const EARLIEST_END_PERCENT: u32 = 60;
/// The part of a turn after which a backup expects the resignation even without a closing slot, in percent. The margin
/// allows for clocks that differ.
const EXPECTED_END_PERCENT: u32 = 40;
/// How long the backups wait for a resignation after the end of a turn, in request timeouts.
const GRACE_TIMEOUTS: u32 = 2;
/// A turn has failed if it executes fewer commands than the previous turn divided by this number.
const MAX_SHORTFALL: u32 = 3;

/// Detects heavy load: a leaky bucket, which overflows if the load is enough for turns. Views do not affect the bucket.
#[derive(Debug, Default)]
struct LoadMeter {
    level: Duration,
    last_overflow: Option<Time>,
}

impl LoadMeter {
    fn fill(&mut self, load: Duration, now: Time) {
        self.level += load;
        if self.level > MAX_LOAD_AHEAD {
            self.level = MAX_LOAD_AHEAD;
            self.last_overflow = Some(now);
        }
    }

    /// Lets `time` pass. A turn's clock advances on balance if load fills more than half of the time.
    fn drain(&mut self, time: Duration) {
        self.level = self.level.saturating_sub(time / 2);
    }

    /// Whether the load has been heavy recently.
    fn is_busy(&self, ctx: &ReplicaContext) -> bool {
        let turns = ctx.quorum.f() as u32 + BUSY_EXTRA_TURNS;
        let is_recent = |at| length(ctx).is_some_and(|length| ctx.now.since(at) / turns < length);
        self.last_overflow.is_some_and(is_recent)
    }
}

/// How much of its turn the current primary has used.
#[derive(Debug, Default)]
pub(crate) struct Turn {
    used: Duration,
    /// For how much longer the executed commands let the clock run.
    load_ahead: Duration,
    /// The load as a backup counts it.
    backup_meter: LoadMeter,
    /// The load as a primary counts it. Both meters run in both roles, so that a new primary finds the cluster busy
    /// whenever its backups do.
    primary_meter: LoadMeter,
    /// How many commands have been executed in this turn, since the clock last stood at zero.
    commands: u32,
    /// How many commands were executed in the turn before.
    previous_commands: u32,
    /// The closing slot that the primary has proposed.
    closing_slot: Option<Sequence>,
    /// How many closing slots of this turn have been executed.
    closings: u32,
    /// When the current planned view change began.
    handover: Option<Time>,
    /// The number of views that planned view changes have ended.
    planned_views: u64,
}

/// The length of a turn; `None` in a cluster that tolerates no faulty replica, and so needs no turns.
fn length(ctx: &ReplicaContext) -> Option<Duration> {
    let percent = LENGTH_PERCENT_PER_VOTER * ctx.quorum.n() as u32;
    (ctx.quorum.f() > 0).then(|| ctx.options.request_timer().saturating_mul(percent) / 100)
}

/// The clock.
impl Turn {
    /// Starts the turn of a new primary.
    pub(crate) fn begin(&mut self) {
        self.used = Duration::ZERO;
        self.previous_commands = std::mem::take(&mut self.commands);
        self.closing_slot = None;
        self.closings = 0;
        self.handover = None;
    }

    /// Counts the commands of a slot that the current primary has ordered.
    pub(crate) fn on_executed(&mut self, commands: usize, is_primary: bool, now: Time) {
        self.commands = self.commands.saturating_add(commands as u32);
        let per_command = if is_primary { PRIMARY_LOAD_PER_COMMAND } else { LOAD_PER_COMMAND };
        self.load_ahead = (self.load_ahead + per_command * commands as u32).min(MAX_LOAD_AHEAD);
        self.backup_meter.fill(LOAD_PER_COMMAND * commands as u32, now);
        self.primary_meter.fill(PRIMARY_LOAD_PER_COMMAND * commands as u32, now);
    }

    /// Lets `time` pass, during which `waiting` commands have waited at this replica.
    ///
    /// In a busy cluster, any waiting command lets the clock run. Otherwise, a primary could stop its clock by being
    /// very slow.
    pub(crate) fn pass(&mut self, time: Duration, waiting: usize, is_primary: bool, ctx: &ReplicaContext) {
        self.backup_meter.drain(time);
        self.primary_meter.drain(time);
        let loaded = time.min(self.load_ahead);
        let rest = time.saturating_sub(loaded);
        self.load_ahead = self.load_ahead.saturating_sub(loaded);
        self.used += loaded;
        let meter = if is_primary { &self.primary_meter } else { &self.backup_meter };
        if waiting > 0 && meter.is_busy(ctx) {
            self.used += rest;
        } else if waiting >= BACKLOG_COMMANDS {
            self.used += rest / BACKLOG_SLOWDOWN;
        } else {
            self.used = self.used.saturating_sub(rest);
            if self.used.is_zero() && self.load_ahead.is_zero() {
                self.commands = 0;
            }
        }
    }
}

/// The end of a turn. Each `timeout` is the current request timeout.
impl Turn {
    /// Whether the primary should propose its closing slot now.
    ///
    /// A turn always includes a slot with commands, because turns would otherwise prevent all progress on a very slow
    /// network.
    pub(crate) fn should_close(&self, timeout: Duration, ctx: &ReplicaContext) -> bool {
        let Some(length) = length(ctx).filter(|_| self.commands > 0) else { return false };
        let earliest = length / 100 * EARLIEST_END_PERCENT;
        self.closing_slot.is_none() && self.used >= length.saturating_sub(timeout).max(earliest)
    }

    pub(crate) fn on_closing_proposed(&mut self, sequence: Sequence) {
        self.closing_slot = Some(sequence);
    }

    pub(crate) fn on_closing_executed(&mut self) {
        self.closings = self.closings.saturating_add(1);
    }

    /// Whether the `stable` checkpoint covers the closing slot.
    fn is_closed(&self, stable: Sequence) -> bool {
        self.closing_slot.is_some_and(|closing| closing <= stable)
    }

    /// Whether the cluster has been under load in this turn, so that the turn shows what its primary can do.
    pub(crate) fn has_had_load(&self, ctx: &ReplicaContext) -> bool {
        self.used >= ctx.options.request_timer() / 2
    }

    /// Whether a turn that ends now has failed: it is not closed, or has achieved far less than the turn before.
    pub(crate) fn has_failed(&self, stable: Sequence) -> bool {
        !self.is_closed(stable) || self.commands < self.previous_commands / MAX_SHORTFALL
    }

    /// Whether the primary should resign now: its turn is closed, or the backups will not wait for much longer.
    pub(crate) fn should_resign(&self, stable: Sequence, timeout: Duration, ctx: &ReplicaContext) -> bool {
        let is_late = length(ctx).is_some_and(|length| self.used >= length + timeout / 2);
        self.is_closed(stable) || is_late && self.commands > 0
    }

    /// Whether an honest primary may resign about now.
    pub(crate) fn is_ending(&self, timeout: Duration, ctx: &ReplicaContext) -> bool {
        let Some(length) = length(ctx) else { return false };
        let is_expected = self.closing_slot.is_some() || self.used >= length / 100 * EXPECTED_END_PERCENT;
        is_expected && self.used < length + timeout && self.closings <= 1
    }

    /// Whether an honest primary would have resigned by now.
    ///
    /// A second closing slot is also overstaying. Otherwise, a primary could force checkpoints faster than a lagging
    /// replica can ask for them.
    pub(crate) fn is_overstayed(&self, timeout: Duration, ctx: &ReplicaContext) -> bool {
        self.closings > 1 || length(ctx).is_some_and(|length| self.used >= length + timeout * GRACE_TIMEOUTS)
    }
}

/// Why a replica leaves a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Departure {
    /// A turn is over. The timeouts stay as they are.
    Planned,
    /// Something has failed, or the operator has intervened. The timeouts grow.
    Unplanned,
}

/// Planned view changes.
impl Turn {
    /// Records that the replica moves from one view to a later view.
    pub(crate) fn on_left(&mut self, from: View, to: View, departure: Departure, now: Time) {
        if departure == Departure::Planned {
            self.planned_views = self.planned_views.saturating_add(to.0 - from.0);
            self.handover.get_or_insert(now);
        } else {
            self.handover = None;
        }
    }

    /// When the current planned view change began.
    pub(crate) fn handover(&self) -> Option<Time> {
        self.handover
    }

    /// The number of views that planned view changes have ended since the replica started.
    pub(crate) fn planned_views(&self) -> u64 {
        self.planned_views
    }
}
