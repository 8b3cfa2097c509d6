//! [`LinkMonitor`]: measures the link from one peer by its heartbeats.
//!
//! The protocol's own messages would not do: their answers wait for the disk, and followers do not talk to each other. So
//! each node sends [`Heartbeat`]s to each peer, on the connection that it has opened, and waits for no answer. A cut in one
//! direction therefore looks different from one in both. Round trips are measured as in RTCP (RFC 3550, §6.4.1): a heartbeat
//! echoes the time in the last one from the other side.
//!
//! A Byzantine peer can make only its own links look better or worse.

use std::collections::VecDeque;
use std::time::Duration;

use consensusctl_core::transport::RoundTrip;
use consensusctl_core::{Time, WallTime};
use consensusctl_telemetry::{Latency, LinkReport, SILENCE_TIMEOUT};

/// How long a sample counts towards the loss rate of a link.
const LOSS_WINDOW: Duration = Duration::from_secs(10);
/// The maximum number of samples that are kept, however fast a peer sends.
const MAX_SAMPLES: usize = 128;
/// How long a sample counts towards the round-trip time. A link is no longer lossy if nothing was lost for this long.
const RECENT_WINDOW: Duration = Duration::from_secs(4);
/// The minimum number of separate losses that indicates a lossy link.
const MIN_LOSSES: usize = 3;
/// How long the heartbeats that were queued during an outage may take to arrive once the link works again.
const BACKLOG_TIME: Duration = Duration::from_millis(500);
/// How long a peer must be silent before it is assumed to be retransmitting unacknowledged TCP segments.
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(600);
/// How long a round trip counts for the protocol's timers, which should soon recover from a slow spell.
const TIMER_WINDOW: Duration = Duration::from_secs(2);
/// The protocol learns of a round trip that has changed by more than one part in this many.
const NOTICEABLE_PARTS: u32 = 8;
/// The protocol learns of no smaller change of a round trip, because timers are no finer.
const NOTICEABLE_CHANGE: Duration = Duration::from_millis(1);

/// What a node sends to each peer several times a second.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Heartbeat {
    /// Counts the heartbeats of a connection.
    pub(crate) number: u64,
    /// The sender's monotonic clock.
    pub(crate) sent: Time,
    /// The sender's wall clock.
    pub(crate) wall: WallTime,
    /// The `sent` time of the last heartbeat in the opposite direction, plus the time since that heartbeat arrived. The
    /// receiver subtracts this value from its clock to get the round-trip time.
    pub(crate) echo: Option<Time>,
    /// The number of TCP segments that the sender has sent on the connection, if its operating system reports it.
    pub(crate) segments: u64,
    /// How many of the sender's TCP segments were lost.
    pub(crate) lost_segments: u64,
}

#[derive(Clone, Copy, Debug)]
struct ReceivedHeartbeat {
    arrived: Time,
    heartbeat: Heartbeat,
    /// The sender's wall clock less the receiver's.
    ahead_ms: i64,
}

impl ReceivedHeartbeat {
    fn round_trip(&self) -> Option<Duration> {
        self.heartbeat.echo.filter(|echo| *echo <= self.arrived).map(|echo| self.arrived.since(echo))
    }
}

/// Tracks the recent heartbeats of one peer. Times are measured from the moment at which the peer became known.
#[derive(Debug, Default)]
pub(crate) struct LinkMonitor {
    samples: VecDeque<ReceivedHeartbeat>,
    heard: Time,
    /// The time at which the peer's heartbeats last resumed after a gap.
    returned: Time,
    /// The latest sample of the total `(packets, bytes)` received from the peer.
    ///
    /// Samples are taken only while the peer's heartbeats are overdue, to tell whether packets still arrive.
    packets: Option<(u64, u64)>,
    packets_arrive: bool,
    /// The round trips that the protocol has last learned of.
    announced: RoundTrip,
}

impl LinkMonitor {
    /// Notes that the peer has connected anew, so its counters begin again.
    pub(crate) fn on_connected(&mut self) {
        self.samples.clear();
    }

    /// Records a heartbeat. Returns the round-trip time, if the heartbeat shows it.
    pub(crate) fn on_heartbeat(
        &mut self,
        now: Time,
        wall: WallTime,
        heartbeat: Heartbeat,
    ) -> Option<Duration> {
        if now.since(std::mem::replace(&mut self.heard, now)) >= SILENCE_TIMEOUT {
            self.returned = now;
        }
        if now.since(self.returned) < BACKLOG_TIME {
            self.samples.clear();
        }
        self.packets = None;
        self.packets_arrive = false;
        while self.samples.front().is_some_and(|it| now.since(it.arrived) > LOSS_WINDOW)
            || self.samples.len() >= MAX_SAMPLES
        {
            self.samples.pop_front();
        }
        let sample = ReceivedHeartbeat {
            arrived: now,
            heartbeat,
            ahead_ms: heartbeat.wall.0.wrapping_sub(wall.0) as i64,
        };
        self.samples.push_back(sample);
        sample.round_trip()
    }

    /// Returns the recent round trips for the protocol, if they differ noticeably from the last ones returned.
    ///
    /// Heartbeats that were queued during an outage do not count, because they show only the length of the outage.
    pub(crate) fn take_changed_round_trip(&mut self, now: Time) -> Option<RoundTrip> {
        if now.since(self.returned) < BACKLOG_TIME {
            return None;
        }
        let recent = self.samples.iter().filter(|sample| now.since(sample.arrived) < TIMER_WINDOW);
        let trips = recent.filter_map(ReceivedHeartbeat::round_trip);
        let shortest = trips.clone().min()?;
        let longest = trips.max()?;
        let differs =
            |old: Duration, new: Duration| old.abs_diff(new) > NOTICEABLE_CHANGE.max(old / NOTICEABLE_PARTS);
        if !differs(self.announced.shortest, shortest) && !differs(self.announced.longest, longest) {
            return None;
        }
        self.announced = RoundTrip { shortest, longest };
        Some(self.announced)
    }

    /// The [echo](Heartbeat::echo) for a heartbeat to the peer.
    pub(crate) fn echo(&self, now: Time) -> Option<Time> {
        let last = self.samples.back().filter(|last| now.since(last.arrived) < SILENCE_TIMEOUT)?;
        Some(Time::from_origin(last.heartbeat.sent.since_origin().saturating_add(now.since(last.arrived))))
    }

    /// Checks whether a peer whose heartbeats have stopped still sends TCP packets without new data, such as
    /// retransmissions.
    ///
    /// Must be called regularly. `count` returns the total numbers of packets and of new bytes received on the peer's
    /// connection.
    pub(crate) fn watch_packets(&mut self, now: Time, count: impl FnOnce() -> Option<(u64, u64)>) {
        if now.since(self.heard) >= RETRANSMISSION_DELAY
            && let Some((packets, bytes)) = count()
            && let Some(before) = self.packets.replace((packets, bytes))
        {
            self.packets_arrive = bytes == before.1 && (self.packets_arrive || packets > before.0);
        }
    }

    /// Reports the link's measurements, such as round-trip time and loss. Fields that the monitor does not measure have
    /// their defaults, for the caller to fill in.
    pub(crate) fn report(&self, now: Time) -> LinkReport {
        let recent = self.samples.iter().filter(|sample| now.since(sample.arrived) < RECENT_WINDOW);
        let fastest =
            recent.clone().filter_map(|it| Some((it.round_trip()?.as_millis() as i64, it.ahead_ms))).min();
        let of_segments = self.loss(now, |it, _| (it.segments, it.lost_segments));
        LinkReport {
            silent_ms: now.since(self.heard).as_millis() as u64,
            packets_arrive: self.packets_arrive,
            is_deaf: self.samples.len() >= Latency::SAMPLES
                && self.samples.back().is_some_and(|last| last.heartbeat.echo.is_none()),
            round_trip: Latency::of(recent.filter_map(ReceivedHeartbeat::round_trip)),
            loss_per_mille: self
                .loss(now, |it, arrived| (it.number, it.number.saturating_sub(arrived)))
                .max(of_segments),
            // The heartbeat has taken an unknown part of the round trip.
            clock_offset_ms: fastest.map_or(0, |(trip, ahead)| ahead.saturating_add(trip).min(0).max(ahead)),
            ..LinkReport::default()
        }
    }

    /// Returns the link's loss rate in thousandths, or 0 unless there were several losses and at least one is recent.
    ///
    /// `totals` is called with each recorded heartbeat and its position in the list of samples. It must return the
    /// cumulative `(sent, lost)` counts as of that heartbeat.
    fn loss(&self, now: Time, totals: fn(&Heartbeat, u64) -> (u64, u64)) -> u64 {
        let totals: Vec<_> =
            self.samples.iter().zip(0..).map(|(it, n)| (totals(&it.heartbeat, n), it.arrived)).collect();
        let [((first_sent, first_lost), _), .., ((sent, lost), _)] = totals[..] else { return 0 };
        let sent = sent.saturating_sub(first_sent);
        let lost = lost.saturating_sub(first_lost);
        let mut losses = totals.windows(2).filter(|pair| pair[1].0.1 > pair[0].0.1).map(|pair| pair[1].1);
        let is_lossy = losses.clone().count().min(lost as usize) >= MIN_LOSSES
            && losses.any(|at| now.since(at) < RECENT_WINDOW);
        if is_lossy { lost.saturating_mul(1000) / sent.max(lost) } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Time {
        Time::from_origin(Duration::from_millis(ms))
    }

    /// Returns a monitor that has received ten seconds of heartbeats from a peer whose clock is 5 s ahead.
    ///
    /// `trip` maps a heartbeat's number to its round-trip time in milliseconds, or to `None` if the heartbeat is lost.
    fn measure(trip: fn(u64) -> Option<u64>) -> LinkMonitor {
        let mut monitor = LinkMonitor::default();
        for (number, trip) in (10..110).filter_map(|number| Some((number, trip(number)?))) {
            let now = 100 * number;
            let wall = WallTime(100 * number + 5000);
            let heartbeat = Heartbeat { number, wall, echo: Some(at(now - trip)), ..Heartbeat::default() };
            monitor.on_heartbeat(at(now), WallTime(now), heartbeat);
        }
        monitor
    }

    #[test]
    fn the_protocol_learns_of_noticeable_changes_but_not_of_outages() {
        let mut monitor = measure(|n| Some(if n < 80 { 500 } else { 50 }));
        for (now, trip, expected) in [
            (11_000, 50, Some((50, 50))),
            (11_100, 53, None),
            (11_200, 90, Some((50, 90))),
            (30_000, 18_000, None),
        ] {
            let heartbeat = Heartbeat { echo: Some(at(now - trip)), ..Heartbeat::default() };
            monitor.on_heartbeat(at(now), WallTime(now), heartbeat);
            let changed = monitor.take_changed_round_trip(at(now));
            assert_eq!(
                changed.map(|it| (it.shortest.as_millis(), it.longest.as_millis())),
                expected,
                "at {now} ms"
            );
        }
    }

    #[test]
    fn only_repeated_and_recent_losses_count() {
        let loss = |trip| measure(trip).report(at(11_000)).loss_per_mille;
        assert_eq!(loss(|n| (n % 5 != 2).then_some(1)), 202);
        assert_eq!(loss(|n| (n % 5 != 2 || n > 60).then_some(1)), 0, "it is over");
        assert_eq!(loss(|n| (!(80..95).contains(&n)).then_some(1)), 0, "a short cut");
    }

    #[test]
    fn a_busy_machine_does_not_raise_the_fastest_round_trip() {
        let report = measure(|n| Some(if n % 10 == 0 { 1 } else { 200 })).report(at(11_000));
        assert_eq!(report.round_trip, Some(Latency { min_us: 1000, median_us: 200_000 }));
        assert_eq!(report.clock_offset_ms, 5000);
    }

    #[test]
    fn retransmissions_of_a_silent_peer_show_the_direction_of_a_cut() {
        let mut monitor = measure(|_| Some(1));
        for (ms, packets, arrive) in
            [(11_000, 5, false), (12_000, 8, false), (13_000, 8, false), (14_000, 9, true)]
        {
            monitor.watch_packets(at(ms), || Some((packets, 70)));
            assert_eq!(monitor.report(at(ms)).packets_arrive, arrive);
        }
    }

    #[test]
    fn an_echo_leaves_out_the_time_at_the_peer_and_ends_with_silence() {
        let mut monitor = LinkMonitor::default();
        monitor.on_heartbeat(at(1000), WallTime(0), Heartbeat { sent: at(50), ..Heartbeat::default() });
        let answer = Heartbeat { echo: monitor.echo(at(1030)), ..Heartbeat::default() };
        assert_eq!(
            LinkMonitor::default().on_heartbeat(at(87), WallTime(0), answer),
            Some(Duration::from_millis(7))
        );
        assert_eq!(monitor.report(at(1030)).silent_ms, 30);
        assert_eq!(monitor.echo(at(1000) + SILENCE_TIMEOUT), None);
        monitor.on_connected();
        assert_eq!(monitor.echo(at(1030)), None);
    }

    #[test]
    fn a_peer_is_deaf_after_several_heartbeats_without_echo_that_are_no_backlog() {
        let mut monitor = measure(|_| Some(1));
        assert!(!monitor.report(at(11_000)).is_deaf);
        let first_deaf = (20_000..22_000).step_by(100).find(|ms| {
            monitor.on_heartbeat(at(*ms), WallTime(0), Heartbeat::default());
            monitor.report(at(*ms)).is_deaf
        });
        assert_eq!(first_deaf, Some(20_800));
    }

    #[test]
    fn samples_are_limited_by_age_and_by_number() {
        for (interval_ms, kept) in [(1000, 11), (300, 34), (10, MAX_SAMPLES)] {
            let mut monitor = LinkMonitor::default();
            for number in 0..200 {
                monitor.on_heartbeat(at(number * interval_ms), WallTime(0), Heartbeat::default());
            }
            assert_eq!(monitor.samples.len(), kept);
        }
        let stale = measure(|n| (n % 2 == 1).then_some(1)).report(at(10_900) + RECENT_WINDOW);
        assert_eq!((stale.round_trip, stale.loss_per_mille), (None, 0));
    }
}
