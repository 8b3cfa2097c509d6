//! [`Progress`]: how far the slow messages of one stream have got, and what their receiver has learned of that.

use std::collections::VecDeque;

use consensusctl_core::transport::TRANSFER_REPORT_INTERVAL;

use super::Part;

/// How long a message is under way before its link reports the message, in microseconds.
pub(super) const REPORT_AFTER_US: u64 = TRANSFER_REPORT_INTERVAL.as_micros() as u64;

/// A message whose bytes pass a throttle evenly, between the times `begins_at` and `ends_at`.
pub(super) struct Paced {
    pub(super) whole: Part,
    /// Since when the message waits on its host.
    pub(super) ready_at: u64,
    pub(super) begins_at: u64,
    pub(super) ends_at: u64,
    pub(super) reported_bytes: usize,
}

/// The progress of one stream. All times are microseconds of the run.
#[derive(Default)]
pub(super) struct Progress {
    /// The throttled messages, the oldest first.
    pub(super) paced: VecDeque<Paced>,
    /// When the first frame of the incomplete message left, or when that message was last reported.
    unreported_since: Option<u64>,
    unreported_bytes: usize,
}

impl Progress {
    /// Counts a frame that leaves at the time `at`. Returns what the receiver's link then reports, if anything.
    pub(super) fn on_frame(&mut self, at: u64, frame: Part, ends_message: bool) -> Option<Part> {
        if ends_message {
            self.unreported_since = None;
            self.unreported_bytes = 0;
            return None;
        }
        self.unreported_bytes += frame.bytes;
        if at < *self.unreported_since.get_or_insert(at) + REPORT_AFTER_US {
            return None;
        }
        self.unreported_since = Some(at);
        Some(Part { bytes: std::mem::take(&mut self.unreported_bytes), ..frame })
    }

    /// Returns the unreported bytes that the throttle has passed of its current message, if that message is slow.
    pub(super) fn take_paced(&mut self, now: u64) -> Option<Part> {
        while self.paced.pop_front_if(|paced| paced.ends_at <= now).is_some() {}
        let paced = self.paced.front_mut().filter(|paced| paced.begins_at + REPORT_AFTER_US <= now)?;
        let passed = paced.whole.bytes as u64 * (now - paced.begins_at) / (paced.ends_at - paced.begins_at);
        let bytes = passed as usize - paced.reported_bytes;
        paced.reported_bytes += bytes;
        (bytes > 0).then_some(Part { bytes, ..paced.whole })
    }

    /// Since when the oldest message that the throttle still holds has waited.
    pub(super) fn throttled_since(&self, now: u64) -> Option<u64> {
        self.paced.iter().find(|paced| paced.ends_at > now).map(|paced| paced.ready_at)
    }
}
