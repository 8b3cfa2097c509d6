//! [`Leaderless`]: measures for how long a replica has been without a leader.

use std::time::Duration;

use consensusctl_core::{NodeId, Time};

/// How far a replica must overshoot a timer deadline for its process to count as having been suspended.
const FREEZE_THRESHOLD: Duration = Duration::from_millis(500);

/// Measures how long a replica has been without a leader. A follower notices a failure only after a timeout, so the
/// outage is counted from the leader's last message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Leaderless {
    pub(crate) total: Duration,
    leader: Option<NodeId>,
    /// When `total`, the accumulated time without a leader, was last brought up to date.
    settled: Time,
    me: NodeId,
}

impl Leaderless {
    pub(crate) fn new(me: NodeId, now: Time) -> Self {
        Self { total: Duration::ZERO, leader: None, settled: now, me }
    }

    /// Checks whether the process has been suspended. Must be called before each input to the protocol.
    ///
    /// A suspension is assumed if the protocol's next `deadline` is long overdue. The suspension then counts as time
    /// without a leader, even if this node is the leader.
    pub(crate) fn wake(&mut self, now: Time, deadline: impl FnOnce() -> Option<Time>) {
        if now.since(self.settled) > FREEZE_THRESHOLD
            && deadline().is_some_and(|due| now.since(due) > FREEZE_THRESHOLD)
        {
            self.leader = None;
        }
    }

    /// Updates the total time spent without a leader, after the replica has handled an input.
    ///
    /// `leader` is the leader that the replica now knows. `sender` is set if the input was a message or a part of one.
    pub(crate) fn observe(&mut self, now: Time, leader: Option<NodeId>, sender: Option<NodeId>) {
        if std::mem::replace(&mut self.leader, leader) != leader || leader.is_none() {
            self.total += now.since(self.settled);
        } else if leader != sender && leader != Some(self.me) {
            return;
        }
        self.settled = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frozen_leader_is_none_but_an_idle_one_is() {
        let me = NodeId(1);
        let at = |seconds| Time::from_origin(Duration::from_secs(seconds));
        let mut time = Leaderless::new(me, Time::ZERO);
        for (now, due, total) in [(0, 0, 0), (5, 5, 0), (12, 6, 7)] {
            time.wake(at(now), || Some(at(due)));
            time.observe(at(now), Some(me), None);
            assert_eq!(time.total.as_secs(), total);
        }
    }

    #[test]
    fn an_outage_lasts_from_the_last_message_of_one_leader_to_the_first_of_the_next() {
        let mut time = Leaderless::new(NodeId(1), Time::ZERO);
        for (ms, leader, sender, total) in [
            (100, Some(2), Some(2), 100),
            (1000, Some(2), Some(2), 100),
            (1200, Some(2), Some(3), 100),
            (1300, None, None, 400),
            (1500, Some(3), Some(3), 600),
            (1510, Some(1), Some(2), 610),
            (9000, Some(1), None, 610),
            (9005, Some(2), Some(2), 615),
        ] {
            time.observe(
                Time::from_origin(Duration::from_millis(ms)),
                leader.map(NodeId),
                sender.map(NodeId),
            );
            assert_eq!(time.total.as_millis(), total, "at {ms} ms");
        }
    }

    #[test]
    fn a_leader_is_frozen_only_if_both_its_last_input_and_its_deadline_are_long_past() {
        let me = NodeId(1);
        let at = |ms| Time::from_origin(Duration::from_millis(ms));
        for (now, due, outage) in [(1500, 0, 0), (1501, 1001, 0), (1501, 1000, 501)] {
            let mut time = Leaderless::new(me, at(1000));
            time.observe(at(1000), Some(me), None);
            time.wake(at(now), || Some(at(due)));
            time.observe(at(now), Some(me), None);
            assert_eq!(time.total.as_millis(), outage, "at {now} ms, due at {due} ms");
        }
    }
}
