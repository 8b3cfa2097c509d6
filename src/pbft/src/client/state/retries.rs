//! A [`Client`]'s timeouts and retries, and what its timers learn from each request.

use std::time::Duration;

use consensusctl_core::{RejectReason, Time};

use super::{Client, ClientOut, Ending, SentRequest};
use crate::message::{Request, Signed};

/// How often in each retry interval the client checks whether the transfer that holds a retry has ended.
const HOLD_CHECKS: u32 = 4;

impl Client {
    /// Rejects the commands that have timed out, and sends the retries that are due.
    ///
    /// `is_under_way` tells whether a transfer explains the wait for a heavy request that was sent at the given time.
    pub(crate) fn run_timers(
        &mut self,
        now: Time,
        is_under_way: impl Fn(&Signed<Request>, Time) -> bool,
        out: &mut ClientOut,
    ) {
        while let Some((_, counter)) = self.first_timeout().filter(|(at, _)| *at <= now) {
            let never_sent = !self.commands.contains_key(&counter);
            self.forget(now, counter, Ending::TimedOut);
            self.reject(counter, RejectReason::TimedOut, never_sent, out);
        }
        while let Some((_, number)) = self.retries.first().copied().filter(|(at, _)| *at <= now) {
            let is_oldest = self.requests.keys().next() == Some(&number);
            let sent = &self.requests[&number];
            let is_held = sent.is_heavy()
                && (sent.request.is_large() || self.may_be_congested(now))
                && self.audience.may_hold(now)
                && (now.since(sent.last_sent_at) < self.allowance_for_size(sent)
                    || is_under_way(&sent.request, sent.last_sent_at));
            if is_held {
                self.set_timer(number, now + self.congestion.retry() / HOLD_CHECKS);
            } else if self.congestion.admit_retry(now, sent.request.size(), is_oldest, self.is_congested(now))
            {
                self.send_again(now, number, out);
            } else {
                self.set_timer(number, now + self.congestion.timer(sent.doublings));
            }
        }
        self.send_queued(now, out);
    }

    /// How long a heavy request may take without any sign of a transfer.
    ///
    /// Only replicas learn of transfers from their links. So any other client assumes narrow links until it has a
    /// measurement. If the backups lack the request, half of a call's time is left for replacing the primary.
    fn allowance_for_size(&self, sent: &SentRequest) -> Duration {
        if !sent.request.is_large() {
            let target = self.congestion.targets(self.request_timeout, true).overload;
            let longest = target.saturating_mul(2).min(self.request_timeout / 2);
            return self.window.allowance().min(longest);
        }
        let assumed = sent.request.narrow_transfer_time(self.members.quorum.n());
        match self.congestion.large_timer(sent.bytes) {
            Some(measured) => measured,
            None if self.is_built_in() => Duration::ZERO,
            None if sent.is_private => assumed.min(self.request_timeout / 2),
            None => assumed,
        }
    }

    /// Resends the request with this `number` to all replicas, and restarts its timer with backoff.
    ///
    /// Sending to the primary alone would not be enough, because it may have been replaced or be faulty.
    pub(super) fn send_again(&mut self, now: Time, number: u64, out: &mut ClientOut) {
        let sent = self.requests.get_mut(&number).expect("a request with a retry timer is kept");
        sent.doublings = sent.doublings.saturating_add(1);
        if sent.is_heavy() {
            self.audience.on_heavy_retry();
        }
        if sent.is_private && !sent.request.is_large() {
            self.audience.on_private_retry(now, sent.sent_at);
        }
        sent.is_private = false;
        sent.last_sent_at = now;
        let retry_at = now + self.congestion.timer(sent.doublings);
        let request = sent.request.clone();
        self.send_to_all(&request, out);
        self.set_timer(number, retry_at);
    }

    fn set_timer(&mut self, number: u64, retry_at: Time) {
        let sent = self.requests.get_mut(&number).expect("a request with a retry timer is kept");
        self.retries.remove(&(sent.retry_at, number));
        sent.retry_at = retry_at;
        self.retries.insert((sent.retry_at, number));
    }

    pub(super) fn learn_from_answer(&mut self, now: Time, sent: &SentRequest) {
        if sent.is_private {
            self.audience.rely_on_primary();
        }
        if sent.timed_in.is_none() || sent.timed_in != self.confirmed_view() {
            return;
        }
        if sent.request.is_large() {
            // The answer may belong to either copy. Counting the whole wait before the retry would double the timer
            // with each request that the primary ignores. Counting half keeps the timer, and adds what was missing.
            let before_retry = sent.last_sent_at.since(sent.sent_at);
            self.congestion.on_large_latency(sent.bytes, before_retry / 2 + now.since(sent.last_sent_at));
        } else {
            self.congestion.on_small_latency(now.since(sent.sent_at));
        }
    }

    /// Adapts to a heavy request that has timed out. Replies to other requests tell a slow cluster from a dead one.
    pub(super) fn learn_from_heavy_timeout(&mut self, now: Time, sent: &SentRequest) {
        if sent.is_private && self.primary() != self.id {
            self.audience.on_unseen_timeout(now);
        }
        if !sent.request.is_large() {
            return;
        }
        if !self.is_built_in() && self.last_reply > Some(sent.sent_at) {
            self.congestion.on_large_latency(sent.bytes, now.since(sent.last_sent_at));
        } else {
            self.congestion.forget_large_latency();
        }
    }

    /// When the oldest command times out, and the counter of that command.
    fn first_timeout(&self) -> Option<(Time, u64)> {
        self.deadlines
            .first()
            .map(|(at, counter)| (self.overtime.extend(*at, self.request_timeout), *counter))
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let retry = self.retries.first().map(|(at, _)| *at);
        Time::earliest(&[retry, self.first_timeout().map(|(at, _)| at)])
    }
}
