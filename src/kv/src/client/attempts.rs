//! [`Attempts`]: one call of a client that trusts any node, and its retries.
//!
//! # Invariants
//!
//! 1. A write is repeated only if it cannot be executed twice.
//! 2. A call is reported as refused only if none of its attempts can have had an effect.

use std::time::Duration;

use consensusctl_core::{Backoff, MembershipError, RejectReason, Time, probe};

use crate::{KvError, LeaseOp, Op};

/// The pause after a client has tried all endpoints without success.
///
/// The pause stays short so that the client resumes soon after an election, which takes a few hundred milliseconds.
const BACKOFF: Backoff = Backoff { first: Duration::from_millis(10), limit: Duration::from_millis(100) };

/// The minimum time that must be left for a further attempt. A shorter attempt would probably time out, and turn a
/// definite failure into an unknown outcome.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(20);

/// When a call may be sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// Retry after any failure: the call changes nothing that matters.
    Always,
    /// Retry after any failure: the call is a write in a session, so the store executes it at most once.
    InSession,
    /// Retry only while no earlier attempt can have been executed.
    IfNotExecuted,
}

impl Retry {
    /// The retry rule for an operation. `in_session` is whether the operation has a sequence number of a session.
    pub fn of(op: &Op, in_session: bool) -> Self {
        match op {
            _ if op.is_read_only() => Self::Always,
            _ if in_session => Self::InSession,
            // An unused session expires by itself.
            Op::OpenSession | Op::Lease(LeaseOp::KeepAlive(_)) => Self::Always,
            _ => Self::IfNotExecuted,
        }
    }
}

/// How an attempt failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptFailure {
    /// The request was refused, and every node would refuse it. The value is the store's error, if there is one.
    Final(Option<KvError>),
    /// The request had no effect. Another node may execute it, or the same one later.
    NotExecuted,
    /// There was no connection to the node.
    NotConnected,
    /// The request may have been executed, or may be later.
    Unknown,
    /// There was no answer in time. The request may have been executed, or may be later.
    TimedOut,
}

impl AttemptFailure {
    /// The failure of a request that a node has [rejected](consensusctl_core::Rejection).
    pub fn rejected(reason: RejectReason, never_executed: bool) -> Self {
        use MembershipError::{Demotion, NoVoters, RemovedId};
        match reason {
            _ if !never_executed => Self::Unknown,
            RejectReason::TooLarge | RejectReason::MembershipChange(NoVoters | Demotion | RemovedId) => {
                Self::Final(None)
            }
            _ => Self::NotExecuted,
        }
    }
}

/// What follows a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterFailure {
    /// Retry the call at the given time, using the [next endpoint](next_endpoint).
    Again(Time),
    /// The call ends, and has had no effect.
    Refused,
    /// Give up with an unknown outcome: the call may have been executed, or may still be executed later.
    Unknown,
}

/// The attempts of one call.
#[derive(Clone, Debug)]
pub struct Attempts {
    retry: Retry,
    deadline: Time,
    /// The timeout for the call's next attempt. It applies only if the call can be retried.
    timeout: Duration,
    failed: usize,
    maybe_executed: bool,
}

impl Attempts {
    /// Creates the retry state for a call that must end by `deadline`.
    ///
    /// `timeout` limits the first attempt, and doubles after each attempt that gets no answer.
    pub fn new(retry: Retry, deadline: Time, timeout: Duration) -> Self {
        Self { retry, deadline, timeout, failed: 0, maybe_executed: false }
    }

    /// When an attempt that begins now times out. If the call cannot be repeated after a timeout, the attempt gets all
    /// remaining time.
    pub fn times_out(&self, now: Time) -> Time {
        match self.retry {
            Retry::Always | Retry::InSession => now + self.timeout.min(self.deadline.since(now)),
            Retry::IfNotExecuted => self.deadline,
        }
    }

    /// Decides what follows a failed attempt. The client pauses each time that it has tried all of its `endpoints`.
    pub fn on_failure(&mut self, now: Time, failure: AttemptFailure, endpoints: usize) -> AfterFailure {
        match failure {
            AttemptFailure::Final(error) => return self.after_refusal(error),
            AttemptFailure::NotExecuted | AttemptFailure::NotConnected => {}
            AttemptFailure::Unknown => self.maybe_executed = true,
            // The node may only be slow, so the next one gets more time.
            AttemptFailure::TimedOut => {
                self.maybe_executed = true;
                self.timeout = self.timeout.saturating_mul(2);
            }
        }
        self.failed += 1;
        let rounds = self.failed.is_multiple_of(endpoints).then(|| self.failed / endpoints);
        let next = now + rounds.map_or(Duration::ZERO, |rounds| BACKOFF.delay(rounds as u32 - 1));
        let is_safe = self.retry != Retry::IfNotExecuted || !self.maybe_executed;
        if is_safe && next + MIN_ATTEMPT_TIME <= self.deadline {
            AfterFailure::Again(next)
        } else if self.maybe_executed {
            AfterFailure::Unknown
        } else {
            AfterFailure::Refused
        }
    }

    /// Decides whether a call whose last attempt was refused with `error` has definitely failed, or has an unknown
    /// outcome.
    ///
    /// The outcome is unknown if an earlier attempt may have been executed, and `error` does not rule that out. This
    /// applies to an expired session and to a reply that is no longer stored. Within a session, it also applies to
    /// denied access and lack of space, because both are checked before the stored replies.
    fn after_refusal(&self, error: Option<KvError>) -> AfterFailure {
        let precedes_reply_cache = |error: KvError| error.is_denial() || error == KvError::NoSpace;
        let is_open = |error: KvError| {
            !error.never_executed() || (self.retry == Retry::InSession && precedes_reply_cache(error))
        };
        if self.maybe_executed && error.is_some_and(is_open) {
            probe!("a refusal leaves open whether an earlier attempt was executed");
            return AfterFailure::Unknown;
        }
        AfterFailure::Refused
    }
}

/// The position of the endpoint to try after `from`. That is the leader's position if it is known and differs from
/// `from`, and otherwise the next position.
pub fn next_endpoint(from: usize, leader: Option<usize>, endpoints: usize) -> usize {
    leader.filter(|leader| *leader != from).unwrap_or((from + 1) % endpoints)
}

#[cfg(test)]
mod tests {
    use crate::RangeRequest;

    use super::AttemptFailure::{Final, NotExecuted, TimedOut};
    use super::*;

    fn at(ms: u64) -> Time {
        Time::from_origin(Duration::from_millis(ms))
    }

    fn after(retry: Retry, failures: &[AttemptFailure]) -> AfterFailure {
        let mut attempts = Attempts::new(retry, at(1000), Duration::from_millis(100));
        failures.iter().map(|failure| attempts.on_failure(at(0), *failure, 2)).last().unwrap()
    }

    #[test]
    fn only_a_session_makes_an_unanswered_write_safe_to_repeat() {
        assert_eq!(after(Retry::IfNotExecuted, &[NotExecuted, NotExecuted]), AfterFailure::Again(at(10)));
        assert_eq!(after(Retry::IfNotExecuted, &[TimedOut]), AfterFailure::Unknown);
        assert_eq!(after(Retry::InSession, &[TimedOut]), AfterFailure::Again(at(0)));
    }

    #[test]
    fn a_refusal_before_the_reply_cache_says_nothing_about_earlier_attempts() {
        for error in [KvError::SessionExpired, KvError::PermissionDenied, KvError::NoSpace] {
            assert_eq!(after(Retry::InSession, &[TimedOut, Final(Some(error))]), AfterFailure::Unknown);
            assert_eq!(after(Retry::InSession, &[NotExecuted, Final(Some(error))]), AfterFailure::Refused);
        }
        assert_eq!(
            after(Retry::InSession, &[TimedOut, Final(Some(KvError::LeaseNotFound))]),
            AfterFailure::Refused
        );
    }

    #[test]
    fn an_operation_is_repeated_freely_only_if_that_is_harmless() {
        let revoke = Op::Lease(LeaseOp::Revoke(1));
        assert_eq!(Retry::of(&Op::Range(RangeRequest::default()), true), Retry::Always);
        assert_eq!(Retry::of(&Op::OpenSession, false), Retry::Always);
        assert_eq!(Retry::of(&revoke, true), Retry::InSession);
        assert_eq!(Retry::of(&revoke, false), Retry::IfNotExecuted);
    }

    #[test]
    fn a_rejection_is_final_only_if_every_node_would_repeat_it() {
        assert_eq!(AttemptFailure::rejected(RejectReason::TooLarge, true), Final(None));
        assert_eq!(AttemptFailure::rejected(RejectReason::NoLeader, true), NotExecuted);
        assert_eq!(AttemptFailure::rejected(RejectReason::NoLeader, false), AttemptFailure::Unknown);
    }

    #[test]
    fn timeouts_and_pauses_grow_until_too_little_time_is_left() {
        let mut attempts = Attempts::new(Retry::Always, at(1000), Duration::from_millis(100));
        for (now, times_out, again) in [(0, 100, 0), (0, 200, 10), (0, 400, 0), (960, 1000, 980)] {
            assert_eq!(attempts.times_out(at(now)), at(times_out));
            assert_eq!(attempts.on_failure(at(now), TimedOut, 2), AfterFailure::Again(at(again)));
        }
        assert_eq!(attempts.on_failure(at(981), NotExecuted, 2), AfterFailure::Unknown);
    }

    #[test]
    fn a_client_turns_to_the_leader_unless_the_leader_has_just_failed() {
        assert_eq!([0, 1, 2].map(|from| next_endpoint(from, None, 3)), [1, 2, 0]);
        assert_eq!([0, 1, 2].map(|from| next_endpoint(from, Some(2), 3)), [2, 2, 0]);
    }
}
