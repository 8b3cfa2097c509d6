//! [`Patience`]: how long a replica waits for the others, on the machines and links that it has.
//!
//! The configured timers fit a healthy local network. Two measurements adapt them, so that slowness does not look like
//! a faulty primary:
//!
//! * **The step** is how long one message, sync or wake-up may take. A request needs several steps in a row, so
//!   timeouts are a multiple of the step. The step comes from this replica's own machine and from f + 1 links, so a
//!   faulty primary cannot choose the step.
//! * **Excused time** does not count against the primary. Time is excused while this replica itself does not run, and
//!   while a large message is under way.
//!
//! A faulty replica can get time excused by trickling bytes. Therefore bytes buy time only at [`MIN_UPLINK_RATE`], at
//! most [`TRANSFER_TIMEOUTS`] are excused until the next slot is executed, and a turn ends regardless of excuses.

use std::collections::VecDeque;
use std::time::Duration;

use consensusctl_core::transport::{RoundTrip, TRANSFER_REPORT_INTERVAL};
use consensusctl_core::{Backoff, Time};

use crate::options::Options;

/// A request takes four messages and three syncs in a row. The timeout has one step to spare.
const STEPS_PER_TIMEOUT: u32 = 8;
/// A message must be handled, and the answer must come back, before the sender can tell that the message was lost.
const STEPS_PER_REPEAT: u32 = 2;
/// The delays of one such period count as one sample: the longest of them.
const SAMPLE_PERIOD: Duration = Duration::from_secs(1);
/// How long a sample is remembered.
const SAMPLE_LIFETIME: Duration = Duration::from_secs(16);
/// How many of the longest samples are ignored, so that a single pause does not delay the next view change.
const IGNORED_SAMPLES: usize = 2;

/// A timer that fires less late than this is on time.
const TIMER_PRECISION: Duration = Duration::from_millis(10);

/// The narrowest uplink that is told apart from a faulty primary, in bytes per second: 1 Mbit/s. On a narrower link,
/// view changes lengthen the timeouts until slots get through.
const MIN_UPLINK_RATE: u32 = 125_000;
/// How much time transfers can excuse between two executed slots, in request timeouts. `max_timer_ms` is a second
/// limit, because view changes lengthen the request timeout.
const TRANSFER_TIMEOUTS: u32 = 20;
/// For how long a transfer may stand still, in request timeouts. When several connections share a narrow uplink, TCP
/// can starve one of them for seconds.
pub(crate) const STALL_TIMEOUTS: u32 = 6;
/// How much time the report of a queued request excuses. The link repeats the report sooner than that.
const QUEUED_CREDIT: Duration = TRANSFER_REPORT_INTERVAL.saturating_mul(5);

/// How long an honest primary may need to send `bytes` to each of its `peers`.
pub(crate) fn transfer_time(bytes: usize, peers: usize) -> Duration {
    Duration::from_secs(bytes.saturating_mul(peers) as u64) / MIN_UPLINK_RATE
}

/// What a replica has measured about its machine and its links.
#[derive(Debug, Default)]
pub(crate) struct Patience {
    /// The start and the longest delay of each recent [`SAMPLE_PERIOD`].
    samples: VecDeque<(Time, Duration)>,
    step: Duration,
    round_trip: RoundTrip,
    /// The end and the length of each excused period within the last `max_timer_ms`.
    excused: VecDeque<(Time, Duration)>,
    /// How much more time the reported transfers excuse.
    credit: Duration,
    /// How much credit transfers have earned since the last progress.
    earned: Duration,
}

/// The step.
impl Patience {
    /// Records how long a message, a sync or a wake-up has taken.
    pub(crate) fn note_delay(&mut self, delay: Duration, now: Time, options: &Options) {
        let delay = delay.min(options.request_timer());
        match self.samples.back_mut().filter(|(began, _)| now.since(*began) < SAMPLE_PERIOD) {
            Some((_, longest)) if delay <= *longest => return,
            Some((_, longest)) => *longest = delay,
            None => self.samples.push_back((now, delay)),
        }
        self.samples.retain(|(began, _)| now.since(*began) < SAMPLE_LIFETIME);
        let mut delays: Vec<Duration> = self.samples.iter().map(|(_, delay)| *delay).collect();
        delays.sort_unstable();
        self.step = delays.into_iter().nth_back(IGNORED_SAMPLES).unwrap_or_default();
    }

    /// Takes the round trips to all other voters, of which `f` may be forged.
    pub(crate) fn set_round_trips(&mut self, all: &[RoundTrip], f: usize) {
        let confirmed = |value: fn(&RoundTrip) -> Duration| {
            let mut values: Vec<Duration> = all.iter().map(value).collect();
            values.sort_unstable();
            values.into_iter().nth_back(f).unwrap_or_default()
        };
        self.round_trip = RoundTrip {
            shortest: confirmed(|round_trip| round_trip.shortest),
            longest: confirmed(|round_trip| round_trip.longest),
        };
    }

    /// The shortest recent round trip to a quorum.
    pub(crate) fn distance(&self) -> Duration {
        self.round_trip.shortest
    }

    /// How long one message, sync or wake-up may take.
    pub(crate) fn step(&self) -> Duration {
        self.step
    }

    /// Lengthens the `pauses` between the copies of a message, so that copies do not add to the load of busy machines.
    pub(crate) fn stretch(&self, pauses: Backoff) -> Backoff {
        let least = self.step * STEPS_PER_REPEAT;
        Backoff { first: pauses.first.max(least), limit: pauses.limit.max(least) }
    }

    /// How long an honest primary may need for a request.
    pub(crate) fn least_timeout(&self) -> Duration {
        self.step * STEPS_PER_TIMEOUT
    }
}

/// The time between two inputs of a replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Interval {
    pub(crate) end: Time,
    pub(crate) length: Duration,
    /// For how long at the end of the interval the replica should have run, but did not.
    pub(crate) lateness: Duration,
}

/// Excused time.
impl Patience {
    /// Lets time pass, and returns how much of the `interval` is excused. Transfers excuse time only while
    /// the primary `may_be_alive`.
    pub(crate) fn pass(&mut self, interval: Interval, may_be_alive: bool, options: &Options) -> Duration {
        let Interval { end, length, lateness } = interval;
        self.note_delay(lateness.max(self.round_trip.longest / 2), end, options);
        let paused = if lateness < TIMER_PRECISION { Duration::ZERO } else { lateness };
        let transferring = self.credit.min(length.saturating_sub(paused));
        self.credit = self.credit.saturating_sub(transferring);
        let excused = if may_be_alive { paused + transferring } else { paused };
        if excused.is_zero() {
            return excused;
        }
        let adjacent = self.excused.pop_back_if(|(previous, _)| end.since(*previous) <= excused);
        self.excused.push_back((end, excused + adjacent.map_or(Duration::ZERO, |(_, length)| length)));
        while self.excused.pop_front_if(|(old, _)| end.since(*old) > options.max_timer()).is_some() {}
        excused
    }

    /// Excuses the `time` that arriving bytes may need, and a stall of the transfer. `timeout` is the current request
    /// timeout.
    ///
    /// The credit outlasts the transfer, because the other backups may get their copies later.
    pub(crate) fn on_arriving(&mut self, time: Duration, timeout: Duration, options: &Options) {
        let stall = timeout.saturating_mul(STALL_TIMEOUTS).saturating_sub(self.earned);
        self.grant(time + stall, timeout, options);
    }

    fn grant(&mut self, time: Duration, timeout: Duration, options: &Options) {
        let limit = timeout.saturating_mul(TRANSFER_TIMEOUTS).min(options.max_timer());
        let granted = time.min(limit.saturating_sub(self.earned));
        self.earned += granted;
        self.credit += granted;
    }

    /// Excuses the time until the next report, because a request for the primary has not left this host yet.
    pub(crate) fn on_queued(&mut self, timeout: Duration, options: &Options) {
        self.grant(QUEUED_CREDIT.saturating_sub(self.credit), timeout, options);
    }

    /// Ends most of the excuses for the transfers so far, because a slot was executed.
    ///
    /// A link reports the next proposal only after a whole frame. The remaining credit bridges that gap, because the
    /// gaps would add up for a request that waits for several slots.
    pub(crate) fn on_executed(&mut self, options: &Options) {
        self.credit = self.credit.min(options.request_timer());
        self.earned = self.credit;
    }

    /// Ends the excuses for the transfers so far, because the view has changed.
    pub(crate) fn on_view_left(&mut self) {
        self.credit = Duration::ZERO;
        self.earned = Duration::ZERO;
    }

    /// Whether a transfer currently holds the timers.
    pub(crate) fn awaits_transfer(&self) -> bool {
        !self.credit.is_zero()
    }

    /// How much of the time after `since` is excused.
    pub(crate) fn excused_since(&self, since: Time) -> Duration {
        let later = self.excused.iter().rev().take_while(|(end, _)| *end > since);
        later.map(|(end, length)| end.since(since).min(*length)).sum()
    }
}
