//! The only place that reads the real clocks.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use consensusctl_core::{Time, WallTime};

/// A node's monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    origin: Instant,
}

impl Clock {
    /// Creates a clock whose origin is now.
    #[expect(clippy::disallowed_methods, reason = "this is the only place that reads the monotonic clock")]
    pub fn start() -> Self {
        Self { origin: Instant::now() }
    }

    /// The time since the origin.
    pub fn now(&self) -> Time {
        Time::from_origin(self.origin.elapsed())
    }

    /// Converts a time of this clock to an instant, for timers.
    pub fn instant(&self, time: Time) -> Instant {
        self.origin + time.since_origin()
    }

    /// Runs `work`, and returns how long it took and its result.
    pub fn time<T>(&self, work: impl FnOnce() -> T) -> (Duration, T) {
        let start = self.now();
        let result = work();
        (self.now().since(start), result)
    }
}

/// The current wall-clock time. It is used for display, and for the votes with which replicas agree on the time.
pub fn wall_time() -> WallTime {
    WallTime(since_epoch().as_millis() as u64)
}

/// The wall-clock time in microseconds since the Unix epoch, for events.
pub fn unix_micros() -> u64 {
    since_epoch().as_micros() as u64
}

#[expect(clippy::disallowed_methods, reason = "this is the only place that reads the wall clock")]
fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO)
}
